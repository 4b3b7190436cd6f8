"""How a rollout and its nodes are kept in the registry. Pure: no I/O."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import msgspec

from ...client.features import FEATURES_PREFIX
from ...registry.client import NODES_PREFIX
from ...resources.messages import APPLIED_PREFIX, ROLLOUT_KEY
from ..model.declaration import CHECKS_FEATURE, FEATURE, Declaration
from .services import SERVICE_PREFIXES
from .state import Change, Node, Progress, Rollout

PROGRESS_KEY = ROLLOUT_KEY
"""The `Progress` of the last rollout. Whoever writes a rollout compares this key and rewrites it."""

CHANGES_KEY = "/declared-rollout/changes"
"""The changes of an open rollout, compressed. One key keeps an apply within the operations of a transaction."""

REPORTS_PREFIX = "/declared-rollout/reports/"
"""Each node's last `Report` under its number, until the rollout is complete."""

CLUSTER_PREFIXES = (NODES_PREFIX, FEATURES_PREFIX, APPLIED_PREFIX, *SERVICE_PREFIXES)
"""The keys about nodes and failover services on which a rollout depends."""

MAX_CHANGES_BYTES = 960 * 1024
"""The stored size of the changes, which must fit in one value."""


class Applied(msgspec.Struct, frozen=True):
    """What a node stores about its work outside its turns.

    `digests` are those of the applied declarations with `drift: report`. `given_up` and `failing` have reasons by name.
    """

    digests: dict[str, str] = {}
    given_up: dict[str, str] = {}
    given_up_digests: dict[str, str] = {}
    failing: dict[str, str] = {}


class Member(NamedTuple):
    """A defined node. One that `is_outdated` runs a release without rollouts, and takes no turns.

    `failing` says why the node keeps retrying some declarations outside a turn.
    """

    number: int
    node: Node
    is_outdated: bool
    failing: Mapping[str, str] = {}


def read_members(
    entries: Mapping[str, Any], online: Collection[int], wanted: Mapping[str, Declaration]
) -> list[Member]:
    """Return the nodes in order, given the values under `CLUSTER_PREFIXES` and the nodes with a Resource Manager."""
    advertised = {
        value["definition_id"]: value["features"] for key, value in entries.items() if key.startswith(FEATURES_PREFIX)
    }
    applied = {value["node"]: value for key, value in entries.items() if key.startswith(APPLIED_PREFIX)}
    members = []
    for definition in (value for key, value in entries.items() if key.startswith(NODES_PREFIX)):
        number, features = definition["number"], advertised.get(definition["definition_id"])
        is_outdated = number in online if features is None else FEATURE not in features
        is_upgraded = CHECKS_FEATURE in (features or ())
        node = Node(
            definition["definition_id"], definition["name"], number in online and not is_outdated, {}, is_upgraded
        )
        own = msgspec.convert(applied.get(number, {}), Applied)
        # An offline node cannot take back what it has given up, so that counts until the values change.
        given_up = {
            name: reason
            for name, reason in own.given_up.items()
            if name in wanted
            and (node.is_online or own.given_up_digests.get(name) == wanted[name].for_node(node.name).digest)
        }
        members.append(Member(number, node._replace(given_up=given_up), is_outdated, own.failing))
    return sorted(members)


def decode_progress(value: Any) -> Progress:
    """Return the progress in `PROGRESS_KEY`."""
    return msgspec.convert(value or {}, Progress)


def decode_changes(value: str | None) -> dict[str, Change]:
    """Return the changes in `CHANGES_KEY`."""
    return msgspec.json.decode(zlib.decompress(base64.b64decode(value)), type=dict[str, Change]) if value else {}


def encode_rollout(rollout: Rollout) -> dict[str, Any]:
    """Return the values to store. Without `CHANGES_KEY`, that key must be deleted."""
    values = {PROGRESS_KEY: msgspec.to_builtins(rollout.progress)}
    if rollout.progress.is_open:
        values[CHANGES_KEY] = base64.b64encode(zlib.compress(msgspec.json.encode(rollout.changes))).decode()
    return values

"""How a rollout and its nodes are kept in the registry. Pure: no I/O."""

import base64
import zlib
from collections.abc import Collection, Mapping
from typing import Any

import msgspec
from covey.components.management.declared.model.actors import ACTORS_PREFIX, actor_definitions, read_actors
from covey.components.management.declared.model.declaration import SECTION, Declaration
from covey.components.management.declared.model.halts import HaltedStep
from covey.components.management.declared.model.references import Reading
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.messages import APPLIED_PREFIX, ROLLOUT_KEY
from covey.components.sections.owners import OWNERS_KEY, split_path

from .services import SERVICE_PREFIXES, values_under
from .state import Change, Node, Progress, Rollout

PROGRESS_KEY = ROLLOUT_KEY
"""The `Progress` of the last rollout. Whoever writes a rollout compares this key and rewrites it."""

CHANGES_KEY = "/declared-rollout/changes"
"""The changes of an open rollout, compressed. One key keeps an apply within the operations of a transaction."""

REPORTS_PREFIX = "/declared-rollout/reports/"
"""Each node's last `TurnReport` under its number, until the rollout is complete."""

CLUSTER_PREFIXES = (NODES_PREFIX, APPLIED_PREFIX, ACTORS_PREFIX, OWNERS_KEY, *SERVICE_PREFIXES)
"""The keys about nodes, owners and failover services on which a rollout depends."""

MAX_CHANGES_BYTES = 960 * 1024
"""The stored size of the changes, which must fit in one value."""


class Applied(msgspec.Struct, frozen=True):
    """What a node stores about its work besides its turns' outcomes. It refers to declarations by name."""

    digests: dict[str, str] = {}
    """The digests of the declarations with `drift: report` that it has applied."""
    normal_forms: dict[str, dict[str, str]] = {}
    """For those, by attribute, the digest of the declared value with its normal form."""
    given_up: dict[str, str] = {}
    """Why it no longer tries some declarations."""
    given_up_digests: dict[str, str] = {}
    """The digests of the versions that it has given up."""
    failing: dict[str, str] = {}
    """Why it keeps retrying some declarations."""
    awaiting: list[str] = []
    """The declarations for which it needs a turn, because their secret files or their sources have changed."""
    selected: list[str] = []
    """The declarations with selectors whose resources it has begun to change, or has found as declared."""
    halted: list[HaltedStep] = []
    is_copying: bool = False
    """Whether it is waiting for a call that saves, deletes or restores data, which has a time limit of its own."""
    readings: dict[str, Reading] = {}
    """The values that the references of other nodes need, by their `text`."""
    definition_id: str = ""
    """Whose `readings` these are, if there are any. A former node with the same number may have left them."""

    def readings_of(self, definition_id: str) -> dict[str, Reading]:
        """Return the readings, unless they are another node's."""
        return self.readings if definition_id == self.definition_id else {}


def read_nodes(entries: Mapping[str, Any], online: Collection[int], wanted: Mapping[str, Declaration]) -> list[Node]:
    """Return the actors and the nodes in order, given the values under `CLUSTER_PREFIXES` and who is `online`."""
    stored_work = {value["node"]: value for value in values_under(APPLIED_PREFIX, entries).values()}
    actors = actor_definitions(read_actors(entries))
    nodes = []
    for definition in (*actors, *values_under(NODES_PREFIX, entries).values()):
        number = definition["number"]
        applied = msgspec.convert(stored_work.get(number, {}), Applied)
        node = Node(
            id=definition["definition_id"],
            name=definition["name"],
            number=number,
            is_online=number in online,
            labels=definition.get("labels", {}),
            awaiting=frozenset(wanted.keys() & applied.awaiting if number in online else ()),
            readings=applied.readings_of(definition["definition_id"]),
            failing=applied.failing,
            is_copying=applied.is_copying,
        )
        nodes.append(node._replace(given_up=_still_given_up(applied, node, wanted)))
    return sorted(nodes, key=lambda node: node.number)


def read_owners(entries: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the owner of each declaration that has one, given the values under `CLUSTER_PREFIXES`."""
    owners = {}
    for path, owner in entries.get(OWNERS_KEY, {}).items():
        section, name = split_path(path)
        if section == SECTION:
            owners[name] = owner
    return owners


def _still_given_up(applied: Applied, node: Node, wanted: Mapping[str, Declaration]) -> dict[str, str]:
    """Return the reasons for what a node has given up, unless its report is outdated.

    An offline node cannot update its report, so that counts only until the declared values change.
    """
    given_up = {}
    for name, reason in applied.given_up.items():
        if name not in wanted:
            continue
        if node.is_online or applied.given_up_digests.get(name) == wanted[name].for_node(node.name).digest:
            given_up[name] = reason
    return given_up


def decode_progress(value: Any) -> Progress:
    """Return the progress in `PROGRESS_KEY`."""
    return msgspec.convert(value or {}, Progress)


def decode_changes(value: str | None) -> dict[str, Change]:
    """Return the changes in `CHANGES_KEY`."""
    if not value:
        return {}
    return msgspec.json.decode(zlib.decompress(base64.b64decode(value)), type=dict[str, Change])


def encode_rollout(rollout: Rollout) -> dict[str, Any]:
    """Return the registry values that store a rollout, by key.

    A complete rollout has no `CHANGES_KEY` among them, and the caller must then delete that key.
    """
    values = {PROGRESS_KEY: msgspec.to_builtins(rollout.progress)}
    if rollout.progress.is_open:
        values[CHANGES_KEY] = base64.b64encode(zlib.compress(msgspec.json.encode(rollout.changes))).decode()
    return values

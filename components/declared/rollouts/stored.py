"""How a rollout is kept in the registry, and how it is described. Pure: no I/O."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec

from ...client.features import FEATURES_PREFIX
from ...interfaces.rollouts import RolloutNode, RolloutStatus
from ...registry.client import NODES_PREFIX
from ...resources.messages import APPLIED_PREFIX, ROLLOUT_KEY
from ..model.declaration import FEATURE
from ..node.record import NEW_AND_STAYING
from .turns import ACTIVE, HALTING, Change, Node, Progress, Rollout, RolloutState, TurnRecord

PROGRESS_KEY = ROLLOUT_KEY
"""The `Progress` of the last rollout. Whoever writes a rollout compares this key and rewrites it."""

CHANGES_KEY = "/declared-rollout/changes"
"""The changes of an open rollout, compressed. One key keeps an apply within the operations of a transaction."""

REPORTS_PREFIX = "/declared-rollout/reports/"
"""Each node's last `Report` under its number, until the rollout is complete."""

MEMBER_PREFIXES = (NODES_PREFIX, FEATURES_PREFIX, APPLIED_PREFIX)

MAX_CHANGES_BYTES = 960 * 1024
"""The stored size of the changes, which must fit in one value."""

MAX_NAMED = 5
"""Nodes that one message names."""

HINTS = {
    "running": "watch it with `covey cluster rollout status`",
    "stuck": "fix the cause, apply a correction, or roll back; see `covey cluster rollout status`",
    "halted": "apply a correction, roll back, or fix the cause and run `covey cluster rollout retry`",
    "waiting": "it continues when one of these nodes is online",
}


class Member(NamedTuple):
    """A defined node. One that `is_outdated` runs a release without rollouts, and takes no turns."""

    number: int
    node: Node
    is_outdated: bool


def read_members(entries: Mapping[str, Any], online: Collection[int]) -> list[Member]:
    """Return the nodes in order, given the values under `MEMBER_PREFIXES` and the nodes with a Resource Manager."""
    advertised = {
        value["definition_id"]: value["features"] for key, value in entries.items() if key.startswith(FEATURES_PREFIX)
    }
    given_up = {
        value["node"]: value.get("given_up") for key, value in entries.items() if key.startswith(APPLIED_PREFIX)
    }
    members = []
    for definition in (value for key, value in entries.items() if key.startswith(NODES_PREFIX)):
        number, features = definition["number"], advertised.get(definition["definition_id"])
        is_outdated = number in online if features is None else FEATURE not in features
        is_online = number in online and not is_outdated
        node = Node(definition["definition_id"], definition["name"], is_online, given_up.get(number) or {})
        members.append(Member(number, node, is_outdated))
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


def describe_rollout(rollout: Rollout, members: Iterable[Member], revision: int) -> RolloutStatus:
    """Return the status of a rollout. It also counts as halted while an online node has given up a declaration."""
    progress, rows = rollout.progress, []
    done = {node_id for change in rollout.changes.values() for node_id in change.done}
    records = dict(progress.turns)
    for number, node, is_outdated in members:
        record, given_up = records.pop(node.id, None), min(node.given_up.keys() & rollout.wanted.keys(), default="")
        if is_outdated:
            rows.append(RolloutNode(number, node.name, "unsupported", message="it runs an older release"))
        elif given_up and node.is_online and (record is None or record.state in ("done", "offline")):
            message = f"it was given up outside a turn: {node.given_up[given_up]}"
            rows.append(RolloutNode(number, node.name, "failed", given_up, message))
        elif record and record.state == "offline" and node.is_online:
            rows.append(RolloutNode(number, node.name, "late", message="it was offline, and catches up by itself"))
        elif record:
            rows.append(_row(number, node.name, record))
        elif rollout.pending(node):
            rows.append(RolloutNode(number, node.name, "waiting" if node.is_online else "offline"))
        elif node.id in done:
            rows.append(RolloutNode(number, node.name, "done"))
    rows += [_row(0, "an undefined node", record) for record in records.values() if record.state in HALTING]
    names = sorted(rollout.changes) if progress.is_open else list(progress.completed)
    failed = [row for row in rows if row.state == "failed"]
    state = "halted" if failed and progress.state not in ("running", "stuck") else progress.state
    message, hint = _summarize(state, rows), HINTS.get(state, "")
    if any(NEW_AND_STAYING in row.message for row in failed):
        hint = hint.replace("roll back", "roll back with --undefine, which removes the new resource")
    return RolloutStatus(state, progress.id, progress.started, revision, names, rows, message, hint)


def _row(number: int, name: str, record: TurnRecord) -> RolloutNode:
    return RolloutNode(number, name, record.state, record.declaration, record.message)


def _summarize(state: RolloutState, rows: list[RolloutNode]) -> str:
    def named(*states: str) -> str:
        names = [row.name for row in rows if row.state in states]
        return ", ".join(names[:MAX_NAMED]) + (f" and {len(names) - MAX_NAMED} more" if names[MAX_NAMED:] else "")

    def cause(*states: str) -> str:
        row = next((row for row in rows if row.state in states), None)
        if row is None:
            return ""
        return f" on {named(*states)}: " + (f"resources/{row.declaration}: " if row.declaration else "") + row.message

    match state:
        case "none":
            return "there has been no rollout"
        case "running":
            done = sum(row.state == "done" for row in rows)
            return f"the rollout is running on {named(*ACTIVE)}; {done} of {len(rows)} nodes are done"
        case "stuck":
            return f"the rollout is stuck{cause('failing')}"
        case "halted":
            return f"the rollout has halted{cause(*HALTING)}"
        case "waiting":
            nodes = named("waiting", "offline", "unsupported")
            return f"the rollout waits for {nodes}, because no online node could try all of its changes"
    return "the rollout is complete" + (f", without waiting for {named('offline')}" if named("offline") else "")

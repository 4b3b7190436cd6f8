"""Describes a rollout for `covey cluster rollout status`. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import UNSET

from ....config.suggestions import format_some
from ...interfaces.rollouts import RolloutNode, RolloutStatus
from ..model.assignment import NEW_AND_STAYING
from ..model.declaration import source_name
from .state import ACTIVE, HALTING, Node, Rollout, RolloutState, TurnRecord
from .stored import Member

MAX_NAMED = 5
"""Nodes that one message names."""

HINTS = {
    "running": "watch it with `covey cluster rollout status`",
    "stuck": "fix the cause, apply a correction, or roll back; see `covey cluster rollout status`",
    "halted": "apply a correction, roll back, or fix the cause and run `covey cluster rollout retry`",
    "waiting": "it continues when one of these nodes is online",
}


def describe_rollout(rollout: Rollout, members: Sequence[Member], revision: int) -> RolloutStatus:
    """Return the status of a rollout. It also counts as halted while a change is parked, or a node has given one up."""
    progress, rows = rollout.progress, []
    done = {node_id for change in rollout.changes.values() for node_id in change.done}
    records = dict(progress.turns)
    parked = {each.node: TurnRecord("", "failed", each.declaration, each.message) for each in rollout.parked.values()}
    for number, node, is_outdated, _ in members:
        record, earlier_failure = records.pop(node.id, None), parked.pop(node.id, None)
        if given_up := min(node.given_up, default=""):
            message = f"it was given up outside a turn: {node.given_up[given_up]}"
            earlier_failure = TurnRecord("", "failed", given_up, message)
        if is_outdated:
            rows.append(RolloutNode(number, node.name, "unsupported", message="it runs an older release"))
        elif earlier_failure and (record is None or record.state in ("done", "offline")):
            rows.append(_row(number, node.name, earlier_failure))
        elif record and record.state == "offline" and node.is_online:
            rows.append(RolloutNode(number, node.name, "late", message="it was offline, and catches up by itself"))
        elif record:
            rows.append(_row(number, node.name, record))
        elif rollout.pending(node):
            rows.append(RolloutNode(number, node.name, "waiting" if node.is_online else "offline"))
        elif node.id in done:
            rows.append(RolloutNode(number, node.name, "done"))
    rows += [_row(0, "an undefined node", each) for each in (parked | records).values() if each.state in HALTING]
    failed = [row for row in rows if row.state == "failed"]
    state = "halted" if failed and progress.state not in ("running", "stuck") else progress.state
    message, hint = _summarize(state, rows), HINTS.get(state, "")
    if any(NEW_AND_STAYING in row.message for row in failed):
        hint = hint.replace("roll back", "roll back with --undefine, which removes the new resource")
    unchecked = _source_names(progress.unchecked)
    if state == "waiting" and unchecked:
        message = f"the rollout is not complete: no node could check {format_some(unchecked, MAX_NAMED)}"
        hint = "the change is checked when its failover service starts on a node that has it"
    names = _source_names(rollout.changes if progress.is_open else progress.completed)
    unfinished = _source_names(unfinished_changes(rollout, [member.node for member in members]))
    details = progress.id, progress.started, revision, names, rows, message, hint
    return RolloutStatus(state, *details, unchecked or UNSET, unfinished or UNSET)


def unfinished_changes(rollout: Rollout, nodes: Iterable[Node]) -> set[str]:
    """Return the declarations that are parked or given up, or that some online node has yet to apply."""
    names = set(rollout.parked)
    for node in nodes:
        names.update(node.given_up)
        if rollout.turn_state(node) != "done" and (node.is_online or rollout.turn_state(node) in HALTING):
            names |= rollout.turn_names(node)
    return names | ((rollout.changes.keys() & rollout.unproved) - rollout.progress.unchecked.keys())


def _source_names(names: Iterable[str]) -> list[str]:
    return sorted(set(map(source_name, names)))


def _row(number: int, name: str, record: TurnRecord) -> RolloutNode:
    return RolloutNode(number, name, record.state, source_name(record.declaration), record.message)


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
        case "running" if not named(*ACTIVE):
            return "the rollout waits for a failover service that is being moved or restarted"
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

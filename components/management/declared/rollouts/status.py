"""Describes a rollout for `covey cluster rollout status`. Pure: no I/O.

`state.py` defines the states of a rollout, a turn and a change. A node has *given up* a declaration if that has failed
there outside a turn, and the node no longer tries it.
"""

from collections.abc import Iterable, Sequence

from covey.components.interfaces.rollouts import OwnerFailure, RolloutNode, RolloutStatus
from covey.components.management.declared.model.declaration import source_name
from covey.config.hints.suggestions import format_some
from msgspec import UNSET
from msgspec.structs import replace

from .blame import find_failed_changes
from .state import ACTIVE, HALTING, Node, Rollout, RolloutState, TurnRecord

UNDEFINED_NODE = "an undefined node"

HINTS = {
    "running": "watch it with `covey cluster rollout status`",
    "stuck": "fix the cause, apply a correction, or roll back; see `covey cluster rollout status`",
    "halted": "apply a correction, roll back, or fix the cause and run `covey cluster rollout retry`",
    "waiting": "it continues when one of these nodes is online",
}


def describe_rollout(rollout: Rollout, nodes: Sequence[Node], revision: int = 0) -> RolloutStatus:
    """Return the status of a rollout. It also counts as halted while a change is parked, or a node has given one up.

    `revision` is that of the declarations. It is only copied into the status.
    """
    progress = rollout.progress
    rows = _node_rows(rollout, nodes)
    failed = [row for row in rows if row.state == "failed"]
    state = progress.state
    # A failed row may stand for a parked or given-up change, which the stored state need not show.
    if failed and state not in ("running", "stuck"):
        state = "halted"
    message = _summarize(state, rows)
    if state == "running" and (awaited := _describe_queued(rollout)):
        message = f"{message}; {awaited}" if _name_nodes(rows, ACTIVE) else awaited
    hint = HINTS.get(state, "")
    unchecked = _source_names(progress.unchecked)
    if state == "waiting" and unchecked:
        message = f"the rollout is not complete: no node could check {format_some(unchecked)}"
        hint = "the change is checked when its failover service starts on a node that has it"
        if progress.skipped:  # Such a change has no failover service whose start would check it.
            hint = "it is checked by the next apply or `covey cluster rollout retry` at which its check can run"
    unfinished = _source_names(unfinished_changes(rollout, nodes))
    return RolloutStatus(
        state=state,
        id=progress.id,
        started=progress.started,
        revision=revision,
        declarations=_source_names(rollout.changes if progress.is_open else progress.completed),
        nodes=rows,
        message=message,
        hint=hint,
        unchecked=unchecked or UNSET,
        unfinished=unfinished or UNSET,
        failures=_list_failures(rollout, nodes) or UNSET,
    )


def _describe_queued(rollout: Rollout) -> str:
    """Say what the queued changes wait for, or return "" if there are none."""
    names = sorted(rollout.changes.keys() & rollout.progress.queued)
    awaited = sorted({each.text for name in names for each in rollout.wanted[name].references if each.nodes})
    if not names:
        return ""
    subject = f"the rollout of {format_some(_source_names(names))}"
    if not awaited:  # They are queued for a package.
        return f"{subject} waits until all nodes have the other changes"
    return f"{subject} waits for {format_some(awaited)} from all nodes"


def as_continuing(status: RolloutStatus) -> RolloutStatus:
    """Return the status of a failed rollout whose held-up changes are about to go on, so that callers keep waiting."""
    message = f"the changes of other owners continue, although {status.message}"
    return replace(status, state="running", message=message, hint=HINTS["running"])


def _list_failures(rollout: Rollout, nodes: Sequence[Node]) -> list[OwnerFailure]:
    """Return the latest failure of each owner, or nothing if no change has an owner."""
    if not any(change.owner for change in rollout.changes.values()):
        return []
    node_names = {node.id: node.name for node in nodes}
    by_owner = {rollout.changes[name].owner: each for name, each in find_failed_changes(rollout, nodes).items()}
    return [
        OwnerFailure(owner, node_names.get(each.node, UNDEFINED_NODE), source_name(each.declaration), each.message)
        for owner, each in by_owner.items()
    ]


def unfinished_changes(rollout: Rollout, nodes: Iterable[Node]) -> set[str]:
    """Return the declarations that the rollout has not finished.

    These are the parked, queued and given-up ones, those of a halting turn, those that an online node has yet to apply,
    and the unproved ones that are not unchecked.
    """
    names = set(rollout.sidelined)
    for node in nodes:
        names.update(node.given_up)
        state = rollout.turn_state(node)
        if state in HALTING or (node.is_online and state != "done"):
            names |= rollout.turn_names(node)
    untried = (rollout.changes.keys() & rollout.unproved) - rollout.progress.unchecked.keys()
    return names | untried


def _node_rows(rollout: Rollout, nodes: Sequence[Node]) -> list[RolloutNode]:
    """Return a row for each node that has a part in the rollout.

    A node that is no longer defined gets a row, with the number 0, if its failure still halts the rollout.
    """
    # The failure of a parked change is shown like a failed turn of its node. Such a turn has no id.
    parked = {each.node: TurnRecord("", "failed", each.declaration, each.message) for each in rollout.parked.values()}
    done_earlier = {node_id for change in rollout.changes.values() for node_id in change.done}
    rows = []
    for node in nodes:
        if row := _node_row(rollout, node, parked.get(node.id)):
            rows.append(row)
        elif node.id in done_earlier:
            rows.append(RolloutNode(node.number, node.name, "done"))
    defined = {node.id for node in nodes}
    for node_id, record in (parked | rollout.progress.turns).items():
        if node_id not in defined and record.state in HALTING:
            rows.append(_row(0, UNDEFINED_NODE, record))
    return rows


def _node_row(rollout: Rollout, node: Node, parked: TurnRecord | None) -> RolloutNode | None:
    """Return a node's row, if it has or needs a turn. `parked` is its failure with a change that is parked."""
    record = rollout.progress.turns.get(node.id)
    has_nothing_to_show = record is None or record.state in ("done", "offline")
    if has_nothing_to_show and node.given_up:  # The first one is shown like a failed turn.
        name = min(node.given_up)
        message = f"it was given up outside a turn: {node.given_up[name]}"
        return RolloutNode(node.number, node.name, "failed", source_name(name), message)
    if has_nothing_to_show and parked:
        return _row(node.number, node.name, parked)
    # The rollout has gone on without the node, which has returned since.
    if record and record.state == "offline" and node.is_online:
        return RolloutNode(node.number, node.name, "late", message="it was offline, and catches up by itself")
    if record:
        return _row(node.number, node.name, record)
    if rollout.pending(node):
        return RolloutNode(node.number, node.name, "waiting" if node.is_online else "offline")
    return None


def _source_names(names: Iterable[str]) -> list[str]:
    """Return the names as the cluster file has them, each once. A tombstone gets that of its former declaration."""
    return sorted(set(map(source_name, names)))


def _row(number: int, name: str, record: TurnRecord) -> RolloutNode:
    """Return a node's row for a turn. A tombstone at fault is shown under the name of its former declaration."""
    return RolloutNode(number, name, record.state, source_name(record.declaration), record.message)


def _summarize(state: RolloutState, rows: list[RolloutNode]) -> str:
    """Return the one-line message of a status."""
    match state:
        case "none":
            return "there has been no rollout"
        case "running" if active := _name_nodes(rows, ACTIVE):
            done = sum(row.state == "done" for row in rows)
            return f"the rollout is running on {active}; {done} of {len(rows)} nodes are done"
        case "running":  # No node is taking a turn.
            return "the rollout waits for a failover service that is being moved or restarted"
        case "stuck":
            return f"the rollout is stuck{_describe_cause(rows, ['failing'])}"
        case "halted":
            return f"the rollout has halted{_describe_cause(rows, HALTING)}"
        case "waiting":
            nodes = _name_nodes(rows, ["waiting", "offline"])
            return f"the rollout waits for {nodes}, because no online node could try all of its changes"
    # The only state left is "complete".
    if offline := _name_nodes(rows, ["offline"]):
        return f"the rollout is complete, without waiting for {offline}"
    return "the rollout is complete"


def _name_nodes(rows: Sequence[RolloutNode], states: Sequence[str]) -> str:
    """List the nodes that are in one of `states`, or return "" if there are none."""
    return format_some([row.name for row in rows if row.state in states])


def _describe_cause(rows: Sequence[RolloutNode], states: Sequence[str]) -> str:
    """Return the end of a sentence with the nodes that are in one of `states`, and the failure of the first."""
    first = next((row for row in rows if row.state in states), None)
    if first is None:
        return ""
    declaration = f"resources/{first.declaration}: " if first.declaration else ""
    return f" on {_name_nodes(rows, states)}: {declaration}{first.message}"

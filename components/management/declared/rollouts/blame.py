"""Decides which changes a failed turn stops. Pure: no I/O.

All owners share one rollout, and a failure halts all of it. A change is *held up* if only another owner's failure keeps
it from its nodes. The driver then starts a successor that parks that owner's changes. The changes without an owner
count as those of one further owner. `state.py` defines the other terms.
"""

from collections.abc import Collection, Sequence

from .state import HALTING, Failure, Node, Rollout


def find_failed_changes(rollout: Rollout, nodes: Sequence[Node]) -> dict[str, Failure]:
    """Return the failure of each change that is parked, or is part of a turn that has halted the rollout or is stuck.

    If one change of the turn is at fault, only those of its owner have failed. A removal counts as failed with its
    companions. If it has no recorded ones, any change of the turn may be one.
    """
    failures = dict(rollout.parked)
    nodes_by_id = {node.id: node for node in nodes}
    for node_id, record in rollout.progress.turns.items():
        is_stuck = record.state == "failing" and rollout.progress.state == "stuck"
        if not (is_stuck or record.state in HALTING):
            continue
        # The turn of a node that has been undefined since may have had any of the changes.
        in_turn = rollout.turn_names(nodes_by_id[node_id]) if node_id in nodes_by_id else rollout.changes
        suspects = [record.declaration] if record.declaration in in_turn else in_turn
        owners = {rollout.changes[name].owner for name in suspects or rollout.changes}
        failure = Failure(node_id, record.declaration, record.message)
        for name, change in rollout.changes.items():
            if change.owner in owners and (name in in_turn or _may_be_replaced_by(rollout, name, in_turn)):
                failures.setdefault(name, failure)
    return failures


def find_stopped_changes(rollout: Rollout, nodes: Sequence[Node]) -> dict[str, Failure]:
    """Return the outstanding changes of each owner that has a failed turn, also those for other nodes."""
    by_owner = _find_new_failures(rollout, nodes)
    stopped = {}
    for name in _list_outstanding(rollout, nodes):
        if failure := by_owner.get(rollout.changes[name].owner):
            stopped[name] = failure
    return stopped


def has_held_up_changes(rollout: Rollout, nodes: Sequence[Node]) -> bool:
    """Return whether parking the changes of the owners that have a failed turn would let others go on."""
    if rollout.progress.state not in ("halted", "stuck"):
        return False
    failed_owners = _find_new_failures(rollout, nodes)
    if not failed_owners:
        return False
    outstanding = _list_outstanding(rollout, [node for node in nodes if node.is_online])
    return any(rollout.changes[name].owner not in failed_owners for name in outstanding)


def is_held_up(rollout: Rollout, name: str) -> bool:
    """Return whether a rollout has stopped at a change only because of failures of other owners' changes."""
    owners = {each: change.owner for each, change in rollout.changes.items() if not change.parked}
    if name not in owners or rollout.progress.state not in ("halted", "stuck"):
        return False
    at_fault = [each.declaration for each in rollout.progress.turns.values() if each.state in ("failing", *HALTING)]
    return bool(at_fault) and all(each in owners and owners[each] != owners[name] for each in at_fault)


def needs_continuation(rollout: Rollout, nodes: Sequence[Node]) -> bool:
    """Return whether to start the successor for the held-up changes now. It must not interrupt a turn that may pass."""
    if any(record.state == "applying" for record in rollout.progress.turns.values()):
        return False
    return has_held_up_changes(rollout, nodes)


def _find_new_failures(rollout: Rollout, nodes: Sequence[Node]) -> dict[str | None, Failure]:
    """Return a failure for each owner that has one which is not parked yet."""
    failures = find_failed_changes(rollout, nodes)
    return {rollout.changes[name].owner: each for name, each in failures.items() if name not in rollout.parked}


def _list_outstanding(rollout: Rollout, nodes: Sequence[Node]) -> set[str]:
    """Return the changes that are not parked, and that one of these nodes has yet to apply or to prove."""
    untried = rollout.unproved.difference(rollout.progress.unchecked)
    names = rollout.sidelined - rollout.parked.keys()  # These are queued.
    for node in nodes:
        if rollout.turn_state(node) == "done":
            names |= rollout.pending(node) & untried
        else:
            names |= rollout.turn_names(node)
    return names


def _may_be_replaced_by(rollout: Rollout, name: str, others: Collection[str]) -> bool:
    """Return whether a change is a removal, and one of the `others` may take the place of its resource.

    Only its companions may. If none are recorded, any declaration may be one.
    """
    if not rollout.is_removal(name):
        return False
    companions = rollout.changes[name].companions
    return not companions or any(companion in others for companion in companions)

"""Computes the rollout that an apply or a retry puts in place of the present one. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence

from msgspec.structs import replace

from ..model.declaration import Declaration, source_name
from .services import Service, services_of
from .state import ACTIVE, HALTING, Change, Failure, Node, Progress, Received, Rollout, concerns, own_version
from .turns import advance

Identify = Callable[[Declaration], Hashable]
"""Returns what identifies the resource of a declaration, or None if that is unknown."""

MAX_COMPANIONS = 32
"""A removal from a larger apply records none, and so stays parked while any declaration does."""

_FUTURE_NODE = Node("", "")


def successor(
    present: Rollout,
    wanted: Mapping[str, Declaration],
    nodes: Sequence[Node],
    start: Progress,
    identify: Identify = lambda declaration: None,
    services: Sequence[Service] = (),
    listed: Collection[str] | None = None,
) -> Rollout:
    """Return the rollout that leads from what the nodes have now to `wanted`. With the same, this is a retry.

    `start` has its id and its time. Of the changes that have failed, only the `listed` ones are retried, or else all.
    """
    is_upgraded = all(node.is_upgraded for node in nodes)
    changed = {name for name in wanted.keys() | present.wanted.keys() if wanted.get(name) != present.wanted.get(name)}
    parked: dict[str, Failure] = {}
    if is_upgraded and listed is not None:
        retried = changed | {name for name in wanted if source_name(name) in listed}
        parked = _park(present, nodes, retried)
        nodes = [node._replace(given_up=dict.fromkeys(node.given_up.keys() & retried, "")) for node in nodes]
    nodes = [_with_its_removals(node, wanted) for node in nodes]
    names = wanted.keys() & changed.union(present.changes, *(node.given_up for node in nodes))
    names = {name for name in names if is_upgraded or not wanted[name].tombstone}
    inherited = {node.id: _inherited(present, wanted, names, node, identify) for node in (*nodes, _FUTURE_NODE)}
    undoing = {node.id for node in nodes if _undoes_rename(present, wanted, node)}
    declared = {name for name in changed & wanted.keys() if not wanted[name].tombstone}
    changes, unproved, unchecked = {}, [], {}
    for name in sorted(names):
        doubtful = _doubtful(present, name, nodes, name in changed or name in parked) if is_upgraded else ()
        marks = Change(doubtful=doubtful, parked=parked.get(name))
        if wanted[name].tombstone:
            marks = replace(marks, companions=_companions(present, name, declared, wanted))
        change = _change(present, name, wanted[name], nodes, inherited, marks, undoing)
        is_proved = wanted[name] in (change.previous, *(each.declaration for each in change.received))
        is_proved |= name not in changed and name not in present.unproved
        awaited = [node for node in nodes if node.is_online or not is_proved]
        if not (change.parked or any(change.needs_turn(wanted[name], node) for node in awaited)):
            continue
        changes[name] = change
        unproved += [] if is_proved else [name]
        if name in present.progress.unchecked and not is_proved:
            own = services_of(wanted[name], services)
            if name not in changed or (own and all(service.state != "running" for service in own)):
                unchecked[name] = present.progress.unchecked[name] and wanted[name].rollout is not None
    failed_on = {failure.node for name, failure in present.parked.items() if name not in parked}
    ranks = {node.id: rank for node in nodes if (rank := -1 if node.id in failed_on else _rank(present, node))}
    progress = Progress(start.id, start.started, "running", tuple(unproved), ranks=ranks, unchecked=unchecked)
    rollout = Rollout(wanted, changes, progress)
    rollout.set_progress(advance(rollout, nodes, services=services))
    return rollout


def _failed_changes(rollout: Rollout, nodes: Sequence[Node]) -> dict[str, Failure]:
    """Return the parked changes, and those of the turns that keep the rollout from going on, with all removals."""
    failures, by_id = dict(rollout.parked), {node.id: node for node in nodes}
    for node_id, record in rollout.progress.turns.items():
        if record.state in HALTING or (record.state, rollout.progress.state) == ("failing", "stuck"):
            own = rollout.turn_names(by_id[node_id]) if node_id in by_id else rollout.changes
            names = [name for name in rollout.changes if name in own or rollout.wanted[name].tombstone]
            failures = dict.fromkeys(names, Failure(node_id, record.declaration, record.message)) | failures
    return failures


def _park(present: Rollout, nodes: Sequence[Node], retried: Collection[str]) -> dict[str, Failure]:
    """A file does not list a removal, so it is retried with its companions, or else with what has failed beside it."""
    failures = _failed_changes(present, nodes)
    parked = {name: failure for name, failure in failures.items() if name not in retried}
    revived = {failure for name, failure in failures.items() if name in retried}
    declarations = {name for name in parked if not present.wanted[name].tombstone}
    for name in parked.keys() - declarations:
        companions = present.changes[name].companions
        if parked[name] in revived and declarations.isdisjoint(companions or declarations):
            del parked[name]
    return parked


def _companions(present: Rollout, name: str, changed: Collection[str], wanted: Collection[str]) -> tuple[str, ...]:
    """If an apply drops a companion, what it changes may be the next replacement."""
    earlier = present.changes[name].companions if name in present.changes else ()
    if name in present.wanted and all(each in wanted for each in earlier):
        return earlier
    names = {*changed, *(each for each in earlier if each in wanted)}
    return tuple(sorted(names)) if len(names) <= MAX_COMPANIONS else ()


def _with_its_removals(node: Node, wanted: Mapping[str, Declaration]) -> Node:
    """A node's removals wait for what it has given up, and may be what that needs, so they share the new turn."""
    names = [name for name, each in wanted.items() if each.tombstone and concerns(each, node)] if node.given_up else []
    return node._replace(given_up={**node.given_up, **dict.fromkeys(names, "")})


def _doubtful(present: Rollout, name: str, nodes: Sequence[Node], is_interrupted: bool) -> tuple[str, ...]:
    """Return the nodes that have tried a version without showing that it works, and have had no good turn since."""
    if (old := present.changes.get(name)) is None:
        return ()

    def is_doubtful(node: Node) -> bool:
        state = present.turn_state(node) if name in present.pending(node) else None
        has_tried = state in (*ACTIVE, *HALTING) or (state == "done" and name in present.progress.unchecked)
        return (is_interrupted and has_tried) or (node.id in old.doubtful and state != "done")

    return tuple(node.id for node in nodes if is_doubtful(node))


def _change(
    present: Rollout,
    name: str,
    wanted: Declaration,
    nodes: Sequence[Node],
    inherited: Mapping[str, dict[str, Declaration]],
    marks: Change,
    undoing: Collection[str],
) -> Change:
    """Return `marks` with the versions that the nodes have. The `undoing` nodes take an unfinished rename back."""
    old = present.changes.get(name) or Change(present.wanted.get(name))
    previous = old.previous or inherited[_FUTURE_NODE.id].get(name)
    is_unchanged = wanted == present.wanted.get(name)
    received: list[Received] = []
    done, begun = [], []
    for node in (node for node in nodes if concerns(wanted, node)):
        version = _proved_version(present, name, node) or inherited[node.id].get(name)
        if name in node.given_up:
            version = None  # The node needs a turn, and must not try that version before it, or after a failure.
        elif is_unchanged and name in present.progress.unchecked:
            begun += [node.id] if present.has_wanted(name, node) else []
        elif node.id in undoing and name in present.pending(node) and old.earlier(node) is None:
            version = None
        elif is_unchanged and version is present.wanted[name]:
            has_finished = present.turn_state(node) == "done" and not old.parked
            if has_finished or node.id in old.done or name in present.kept(node):
                done.append(node.id)
                continue
            begun.append(node.id)
            version = old.earlier(node)
        if own_version(version, node) == own_version(previous, node):
            continue
        if group := next((each for each in received if each.declaration == version), None):
            group.nodes.append(node.id)
        else:
            received.append(Received(version, [node.id]))
    return replace(marks, previous=previous, received=tuple(received), done=tuple(done), begun=tuple(begun))


def _undoes_rename(present: Rollout, wanted: Mapping[str, Declaration], node: Node) -> bool:
    """Return whether a node has begun removals together with a new declaration that it cannot go on with.

    It then takes both back, since it would otherwise be left with the old and the new resource, or with neither.
    """
    begun = [name for name in present.pending(node) if present.version(name, node)]
    if present.turn_state(node) == "done" or not any(present.wanted[name].tombstone for name in begun):
        return False
    new = [name for name in begun if not (present.wanted[name].tombstone or present.changes[name].earlier(node))]
    return any(wanted.get(name) != present.wanted[name] or name in present.unproved for name in new)


def _proved_version(present: Rollout, name: str, node: Node) -> Declaration | None:
    """Return the version that a node keeps if its turn is interrupted."""
    version = present.version(name, node)
    if version is not None and name in present.unproved and name in present.changes:
        return present.changes[name].earlier(node)
    return version


def _inherited(
    present: Rollout, wanted: Mapping[str, Declaration], names: Collection[str], node: Node, identify: Identify
) -> dict[str, Declaration]:
    """Find the declarations that take a resource over from another, which the node keeps until its turn."""
    released = {}
    for name in (name for name, each in present.wanted.items() if not each.tombstone):
        is_released = name not in wanted or not wanted[name].concerns(node.name)
        if is_released and (own := own_version(version := _proved_version(present, name, node), node)):
            released[identify(own)] = version
    released.pop(None, None)
    heirs = ((name, own_version(wanted[name], node)) for name in names if released and not wanted[name].tombstone)
    return {name: version for name, own in heirs if own and (version := released.get(identify(own)))}


def _rank(present: Rollout, node: Node) -> int:
    """Let the node with a doubtful change try it again, so that the change reaches no second host.

    A node that fails at what others have applied goes last, so that it holds nothing up.
    """
    state = present.turn_state(node) if present.progress.is_open else None
    if state in HALTING or (state in ACTIVE and not present.pending(node).isdisjoint(present.unproved)):
        return -1
    return 1 if state == "failing" or node.given_up else 0

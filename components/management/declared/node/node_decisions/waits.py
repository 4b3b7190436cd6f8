"""Decides, for each declaration on this node, which other declaration must finish first. Pure: no I/O.

A declaration is either a *change*, which creates or alters a resource, or a *removal*. These rules order them:

- A declaration waits for the declarations that its `after` names.
- A change waits for the changes of the classes that its class `depends` on, and for the removals of its own class.
- A removal waits for the changes and removals of the classes that depend on its class.
- A removal that cannot be undone also waits until the changes are known to work.

`removal_order.py` defines the exceptions: *early* and *late* removals. `providers.py` has the rules for packages.

`after` names prerequisites, so a failed prerequisite holds the declaration up. `depends` relates whole classes, whose
resources may be unrelated, so a failure holds up less: see `_GroupWaits`.

A `Wait` has the name and the state (`standing`) of the awaited work. The state "busy" means about to finish. In any
other state, the wait is *stuck*. A *group* is either all changes or all removals of one class.

A *turn* is this node's step in a rollout (see `turn_outcome.py`). `names_in_turn` are the names of the declarations
that the current turn applies. Without a turn, there are none.
"""

import math
from collections.abc import Collection, Iterable

from covey.components.management.declared.node.state.entries import Entry, Wait
from covey.components.management.declared.node.state.workload import Workload

from .providers import find_dependent_removal
from .removal_order import find_early_removals, find_late_removals
from .turn_outcome import LocalTurn, is_rename


def update_waits(workload: Workload, turn: LocalTurn | None) -> None:
    """Visit the declarations in their order, and set the `wait` of each."""
    # Usually only the `linked` declarations matter: those that may wait for another, or be waited for.
    # After a failure, every declaration of the turn must stop, whether it has a predecessor or not.
    names = workload.ordered if turn and turn.failure else workload.linked
    if not names:
        return
    walk = _Walk(workload, turn)
    for name in names:
        walk.visit(name)


def find_unsettled_changes(workload: Workload) -> dict[str, Wait]:
    """Return a `Wait` for each removal that a failed or unfinished change holds up, by the removal's name.

    Only changes with a policy are considered. An *owner* is the team that a declaration's cluster file names, and all
    removals of one owner wait for the same change.
    """
    owners = {name: workload.assignment.owners.get(name) for name in workload.removals}
    by_owner = {owner: _find_unsettled_change(workload, owner) for owner in set(owners.values())}
    return {name: wait for name, owner in owners.items() if (wait := by_owner[owner])}


def _find_unsettled_change(workload: Workload, owner: str | None) -> Wait | None:
    """Return the wait of a removal for the changes with a policy, or None if all of those have finished.

    Outside a turn, a removal waits for these changes because one of them may replace the removed resource. The wait
    names a failed change ("failed"), or else the first unfinished one ("postponed").

    `owner` is the team to which the removal belongs, or None. If there is one, the changes of other teams are ignored.
    """
    first_unfinished = None
    for name, entry in workload.entries.items():
        if entry.declaration.policy is None or entry.declaration.tombstone:
            continue
        if owner is not None and workload.assignment.owners.get(name) not in (None, owner):
            continue
        record = workload.record_of(name)
        if record.has_failed:
            return Wait(name, "failed")
        is_finished = entry.standing != "busy" and record.has_passed
        if not is_finished and first_unfinished is None:
            first_unfinished = Wait(name, "postponed")
    return first_unfinished


class _GroupWaits:
    """What each of some groups makes its successors wait for.

    Work that is about to finish holds up every successor. Stuck work in a turn holds up only the rest of that turn.
    Outside a turn, only a stuck removal holds anything up: the removals outside the turn, which might take its resource
    with them, whoever owns it.
    """

    def __init__(self, names_in_turn: Collection[str]) -> None:
        self._names_in_turn = names_in_turn
        self._busy: dict[str, Wait] = {}
        self._stuck_in_turn: dict[str, Wait] = {}
        self._stuck_outside_turn: dict[str, Wait] = {}

    def add(self, group: str, name: str, wait: Wait, is_removal: bool = False) -> None:
        """Note the wait that the declaration `name` causes for the successors of a group."""
        if not wait.is_stuck:
            self._busy.setdefault(group, wait)
        elif name in self._names_in_turn:
            self._stuck_in_turn[group] = wait
        elif is_removal:
            self._stuck_outside_turn[group] = wait

    def get(self, group: str, name: str) -> Wait | None:
        """Return what the declaration `name` must wait for as a successor of a group."""
        stuck = self._stuck_in_turn if name in self._names_in_turn else self._stuck_outside_turn
        return stuck.get(group) or self._busy.get(group)


class _Walk:
    """One pass through the order. It remembers what the visited declarations make their successors wait for."""

    def __init__(self, workload: Workload, turn: LocalTurn | None) -> None:
        self._workload = workload
        self._turn = turn
        names_in_turn = turn.names if turn else frozenset()
        self._wait_by_name: dict[str, Wait | None] = {}
        """For each visited declaration, what those that have it in `after` must wait for."""
        self._wait_by_group = _GroupWaits(names_in_turn)
        """For each group, what the groups that depend on it must wait for."""
        self._changed_at_by_group: dict[str, float] = {}
        self._removal_by_class = _GroupWaits(names_in_turn)
        """For each class, a removal that must precede its changes."""
        self._dependant_by_class = _find_dependent_changes(workload, names_in_turn)
        self._early = find_early_removals(workload, names_in_turn)
        self._late = find_late_removals(workload, self._early)
        self._unsettled = find_unsettled_changes(workload)
        self._awaits_rename = bool(workload.removals) and is_rename(workload.assignment.lacking.values())
        """Whether the declarations that a later turn brings both remove and change resources of one class."""

    def visit(self, name: str) -> None:
        """Set the wait of a declaration whose predecessors have been visited, and note what its successors wait for."""
        entry = self._workload.entries[name]
        wait = _worst(self._waits_of(name, entry))
        self._workload.class_of(name).follow(entry, wait, self._predecessors_changed_at(entry))
        self._pass_on(name, entry)

    def _waits_of(self, name: str, entry: Entry) -> list[Wait | None]:
        """Return what a declaration waits for, with None for each reason that does not apply.

        The reasons are its `after`, the groups that its own depends on, the order of removals, and a failed turn.
        """
        declaration, turn = entry.declaration, self._turn
        waits = [self._wait_by_name.get(other) for other in declaration.after]
        waits += [self._wait_by_group.get(group, name) for group in self._workload.depends.get(declaration.group, ())]
        if not declaration.tombstone:  # A resource that is being removed may conflict with its successor.
            waits.append(self._removal_by_class.get(declaration.cls, name))
        elif name not in self._early and entry.standing != "ok":  # With "ok", it has been carried out.
            waits.append(self._postponement(name, entry))
            waits.append(self._dependant_by_class.get(declaration.cls, name))
        if turn and turn.failure and name in turn.names:
            waits.append(Wait(turn.failure.name, "failed"))
        return waits

    def _postponement(self, name: str, entry: Entry) -> Wait | None:
        """Return what a removal waits for, apart from its predecessors, or None if it may go ahead.

        In a turn, a removal that can be undone goes first, and any other waits until the rest of the turn has passed.
        Outside a turn, it normally waits until a running turn is over, and until the node's changes with a policy are
        known to work, because any of them may be what replaces the resource.
        """
        turn = self._turn
        if entry.declaration.is_package and (dependant := find_dependent_removal(self._workload, entry)):
            return Wait(dependant, "postponed")
        description = self._workload.observe(entry.declaration.cls).description
        can_be_undone = description is not None and description.is_restorable and entry.declaration.is_reversible
        if turn and name in turn.names:
            if can_be_undone or turn.has_passed:
                return None
            return Wait("the other changes and their checks", "postponed")
        if can_be_undone and self._awaits_rename:
            # A pending rename may create this resource's replacement, so keep the resource until then.
            return Wait("the rollout of a rename", "postponed")
        unsettled = self._unsettled.get(name)
        has_failure = unsettled is not None and unsettled.standing == "failed"
        if can_be_undone and entry.declaration.policy and not has_failure:
            return None  # A node that catches up keeps the order of a turn, and undoes the removal after a failure.
        if turn and not turn.is_over:
            return Wait("this node's turn", "postponed")
        return unsettled

    def _predecessors_changed_at(self, entry: Entry) -> float:
        """Return when a predecessor of another class was last changed, or -inf if none was.

        Such a change may have created or altered this resource, as a package brings its service. So the declaration
        needs a discovery that began after that time. Predecessors of the same class do not count, because the Resource
        Manager learns the result of their changes from this class's own controller.
        """
        declaration = entry.declaration
        times = [-math.inf]
        for name in declaration.after:
            is_visited = name in self._wait_by_name  # A predecessor that is not assigned to this node never is.
            if is_visited and self._workload.entries[name].declaration.cls != declaration.cls:
                times.append(self._workload.entries[name].changed_at)
        for group in self._workload.depends.get(declaration.group, ()):
            times.append(self._changed_at_by_group.get(group, -math.inf))
        return max(times)

    def _pass_on(self, name: str, entry: Entry) -> None:
        """Note what the successors of a declaration must wait for: itself if it is unfinished, or what it waits for."""
        group = entry.declaration.group
        is_removal = entry.declaration.tombstone is not None
        wait = self._wait_by_name[name] = entry.as_wait(name) or entry.wait
        if wait:
            self._wait_by_group.add(group, name, wait, is_removal)
        self._changed_at_by_group[group] = max(self._changed_at_by_group.get(group, -math.inf), entry.changed_at)
        if wait is None or not is_removal or name in self._late:
            return
        # A removal that is postponed or stuck is not `is_busy`. It then holds up its class only if it must go first.
        if entry.is_busy or name in self._early:
            self._removal_by_class.add(entry.declaration.cls, name, Wait(name, wait.standing))


def _find_dependent_changes(workload: Workload, names_in_turn: Collection[str]) -> _GroupWaits:
    """Return, by class, the unfinished changes of dependent classes. The class's removals wait for these changes.

    A stuck change holds up a removal only if both are among `names_in_turn`, the declarations of the current turn.
    """
    waits = _GroupWaits(names_in_turn)
    if not workload.removals:
        return waits
    for name, entry in workload.entries.items():
        if not entry.declaration.tombstone and (wait := entry.as_wait(name)):
            for cls in workload.depends.get(entry.declaration.cls, ()):
                waits.add(cls, name, wait)
    return waits


def _worst(waits: Iterable[Wait | None]) -> Wait | None:
    """Return the first wait that is stuck, or else the first one, or None if there is none."""
    return max(filter(None, waits), key=lambda wait: wait.is_stuck, default=None)

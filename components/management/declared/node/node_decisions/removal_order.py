"""Finds the removals that leave their usual place among a node's changes. Pure: no I/O.

Usually a removal that can be undone precedes the changes of its class, and any other follows all changes and checks.

- An *early* removal precedes a creation in a class with `replace: remove_first`, even if it cannot be undone. An A
  record must go before a CNAME can have its name.
- A *late* removal follows the changes of the classes that depend on its own, even if it can be undone. A group can only
  go once its members have moved to the new one, so the changes of its own class do not wait for it.

A removal is a declaration with a `tombstone`. Its `group` stands for all removals of its class, and its `after` names
the removals that must precede it. `workload.linked` names the declarations whose order matters, predecessors first.
"""

from collections.abc import Collection

from covey.components.management.declared.node.state.entries import Entry
from covey.components.management.declared.node.state.workload import Workload


def find_early_removals(workload: Workload, names_in_turn: Collection[str]) -> set[str]:
    """Return the names of the early removals.

    `names_in_turn` are the declarations of the node's current rollout turn. They are examined apart from the others,
    so a creation makes a removal early only if both are inside the turn, or both outside.
    """
    if not workload.removals:
        return set()
    in_turn = [name for name in workload.linked if name in names_in_turn]
    outside_turn = [name for name in workload.linked if name not in names_in_turn]
    return _find_early_among(workload, in_turn) | _find_early_among(workload, outside_turn)


def _find_early_among(workload: Workload, ordered: list[str]) -> set[str]:
    """Return the removals that make way for a creation, together with the removals that must precede them."""
    entries = {name: workload.entries[name] for name in ordered}
    replacing = {entry.declaration.cls for entry in entries.values() if _needs_removals_first(workload, entry)}
    early = set()
    preceding_names: set[str] = set()
    preceding_groups: set[str] = set()
    # `ordered` has predecessors first, so one backward pass also finds the predecessors of predecessors.
    for name, entry in reversed(entries.items()):
        declaration = entry.declaration
        if not declaration.tombstone:
            continue
        makes_way = declaration.cls in replacing
        if makes_way or name in preceding_names or declaration.group in preceding_groups:
            early.add(name)
            preceding_names.update(declaration.after)
            preceding_groups.update(workload.depends.get(declaration.group, ()))
    return early


def _needs_removals_first(workload: Workload, entry: Entry) -> bool:
    """Return whether a declaration is about to create a resource in a class with `replace: remove_first`."""
    description = workload.classes[entry.declaration.cls].description
    if description is None or not description.removes_first:
        return False
    # `wait` names the declaration that must go first. It is stuck if that one is not about to finish.
    is_stuck_behind_change = entry.wait and entry.wait.is_stuck and entry.wait.name not in workload.removals
    if is_stuck_behind_change:
        return False  # The new resource cannot be created yet, so the old one must not be removed yet.
    # If the declaration was applied before, `define` only recreates a lost resource, and replaces no other.
    return entry.action == "define" and not entry.applied


def find_late_removals(workload: Workload, early: Collection[str]) -> set[str]:
    """Return the names of the late removals.

    A removal that is not `early` is late if a change is due in a class that depends on the removal's class. Any removal
    that must follow a late one is late too.
    """
    if not workload.removals:
        return set()
    needed_classes: set[str] = set()
    for entry in workload.entries.values():
        if entry.is_busy and entry.action and not entry.declaration.tombstone:
            needed_classes.update(workload.depends.get(entry.declaration.cls, ()))
    late: set[str] = set()
    late_groups: set[str] = set()
    for name in workload.linked:
        declaration = workload.entries[name].declaration
        if not declaration.tombstone:
            continue
        follows_change = declaration.cls in needed_classes and name not in early
        follows_late_removal = not late.isdisjoint(declaration.after)
        follows_late_group = not late_groups.isdisjoint(workload.depends.get(declaration.group, ()))
        if follows_change or follows_late_removal or follows_late_group:
            late.add(name)
            late_groups.add(declaration.group)
    return late

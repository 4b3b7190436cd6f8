"""Keeps the work on a class in step with the package that provides its code. Pure: no I/O.

- A declaration waits for its package as for one in `after`, and is not even compared meanwhile: the description of its
  class may be about to change. While no controller has the class, any package may bring it.
- A failed change is undone after its package has gone back, so that the faulty code does not run the undo. The
  package's next change waits for that.
- A first version has no code to go back to. It undoes the changes of its classes itself, and is removed afterwards.
- The removal of a package follows the removals of its classes.

`model/packages.py` defines *package* and *provide*. An actor follows the packages of the node that plays it.
"""

import math
from collections.abc import Iterator

from covey.components.management.declared.model.order import list_successors
from covey.components.management.declared.model.packages import NAME_ATTRIBUTE, list_controllers
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Entry, Provision, Wait
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import Applying, Failed, Reverting, SetBack
from covey.components.management.declared.node.state.workload import Workload


def find_provision(host: Workload, cls: str) -> Provision:
    """Return how the packages of the node's own workload `host` stand for a class."""
    package_classes = [each for each in host.classes.values() if each.has_plugins]
    if not package_classes or host.classes.get(cls) in package_classes:
        return Provision()
    description = host.observe(cls).description
    controller = description.controller if description else None
    packages = {
        name: entry
        for declared in package_classes
        for name, entry in declared.entries.items()
        if not entry.declaration.tombstone and controller in (None, *list_controllers(entry.declaration))
    }
    returning = [record for declared in package_classes for record in _list_returning(host, declared, controller)]
    return Provision(
        wait=_find_wait(host, cls, packages, is_described=description is not None),
        changed_at=max((entry.changed_at for entry in packages.values()), default=-math.inf),
        is_going_back=bool(returning),
        has_failing_undo=any(record.error for record in returning),
    )


def _find_wait(host: Workload, cls: str, packages: dict[str, Entry], *, is_described: bool) -> Wait | None:
    """Return the package for which the declarations of a class must wait, if there is one."""
    waits = {name: wait for name, entry in packages.items() if (wait := entry.as_wait(name))}
    if not waits:
        return None
    # A package that comes `after` a declaration cannot also precede it.
    earlier_classes = {cls}
    if not is_described:
        earlier_classes.update(each for each in host.classes if host.observe(each).description is None)
        waits = {name: wait for name, wait in waits.items() if not wait.is_stuck}  # It may be unrelated.
    earlier = [name for name, entry in host.entries.items() if entry.declaration.cls in earlier_classes]
    later = list_successors({name: entry.declaration.after for name, entry in host.entries.items()}, earlier)
    return next((wait for name, wait in waits.items() if name not in later), None)


def _list_returning(host: Workload, packages: DeclaredClass, controller: str | None) -> Iterator[Record]:
    """Yield the records of a controller's packages, or of all for None, that have yet to go back to earlier code."""
    own_id = packages.id_of({NAME_ATTRIBUTE: controller}) if controller else None
    for resource_id, record in packages.records.items():
        if own_id not in (None, resource_id) or not (isinstance(record.undo, SetBack) and record.undo.values):
            continue
        if isinstance(record.state, Failed | Reverting) or _is_about_to_fail(host, packages, resource_id):
            yield record


def _is_about_to_fail(host: Workload, declared: DeclaredClass, resource_id: str) -> bool:
    """Return whether the next step or plan will have a guarded change undone, since it or its turn is over."""
    record = declared.records[resource_id]
    if not isinstance(record.state, Applying) or record.undo is None:
        return False
    if declared.is_outdated(resource_id):
        return True
    turn_id = declared.guarded.get(record.name)
    return turn_id is not None and any(each.failed_turn == turn_id for each in host.active_records())


def is_needed_for_undos(workload: Workload, packages: DeclaredClass, resource_id: str) -> bool:
    """Return whether the present code of a package must stay, because changes of its classes are being undone."""
    for declared, other_id, record in workload.active():
        if declared.description is None or declared is packages:
            continue
        is_provided = packages.id_of({NAME_ATTRIBUTE: declared.description.controller}) == resource_id
        if is_provided and (record.is_about_to_be_undone or _is_about_to_fail(workload, declared, other_id)):
            return True
    return False


def find_dependent_removal(workload: Workload, package: Entry) -> str | None:
    """Return a pending removal that needs the code of a package whose own removal is pending.

    Even one that has been carried out does, since a node needs the class to tell that a removal is finished.
    """
    controllers = list_controllers(package.declaration)
    for name in workload.removals:
        entry = workload.entries[name]
        if entry.declaration.is_package:
            continue
        description = workload.observe(entry.declaration.cls).description
        if description is None and entry.standing == "busy":  # Its controller may be starting.
            return name
        if description is not None and description.controller in controllers:
            return name
    return None

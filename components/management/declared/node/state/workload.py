"""All that a node is assigned, across classes and in order. Pure: no I/O."""

from collections.abc import Callable, Collection, Iterator, Mapping

from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import Declaration, removal_group, source_name
from covey.components.management.declared.model.order import sort_declarations
from covey.controllers.schema.key_notation import names_resource, to_key_text

from .declared_class import DeclaredClass
from .entries import Entry, Observation
from .record import Record, Records
from .states import Settled

RUNNING_ATTRIBUTE = "ShouldRun"
"""A resource of any class is meant to be stopped where this is declared as false."""


class Workload:
    """The declarations of a node, and the records of its journal."""

    def __init__(
        self, records: Records, new_class: Callable[[], DeclaredClass], observe: Callable[[str], Observation]
    ) -> None:
        self.assignment = Assignment({})
        self.node_name = ""
        self.classes: dict[str, DeclaredClass] = {}
        self.entries: dict[str, Entry] = {}
        self.depends: dict[str, tuple[str, ...]] = {}
        """The groups that must precede each group. A *group* is a class, or the removals of a class."""
        self.ordered: list[str] = []
        """The names of all declarations, each after its predecessors."""
        self.linked: list[str] = []
        """Those of `ordered` that may wait for another, or that another may wait for."""
        self.removals: list[str] = []
        """The names of the tombstones."""
        self.records = records
        self.observe = observe
        self._new_class = new_class
        self._stopped_keys: dict[str, list[str]] = {}

    def add_classes(self, assignment: Assignment) -> None:
        """Make sure that each class of an assignment or of the journal has a `DeclaredClass`."""
        needed = {declaration.cls for declaration in assignment.declarations.values()} | self.records.keys()
        for cls in sorted(needed - self.classes.keys()):
            self.classes[cls] = self._new_class()
            self.classes[cls].records = self.records.setdefault(cls, {})

    def assign(self, node_name: str, assignment: Assignment, since: float, applied: Mapping[str, str]) -> None:
        """Replace the declarations. A changed one needs a discovery that began at `since` or later.

        `applied` has, by name, the digests of the declarations that an earlier run has applied. `add_classes` must have
        been called with this assignment.
        """
        self.assignment = assignment
        self.node_name = node_name
        by_class: dict[str, dict[str, Declaration]] = {}
        for name, declaration in assignment.declarations.items():
            by_class.setdefault(declaration.cls, {})[name] = declaration
        # A later turn brings these declarations or their removals, so their records must be kept until then.
        awaited = {source_name(name) for name in assignment.lacking}
        self.entries = {}
        for cls, declared in self.classes.items():
            declared.node_name = node_name
            declared.awaited = awaited
            declared.assignment = assignment
            declared.declare(since, by_class.get(cls, {}), applied)
            declared.note_verdicts(since, assignment.verdicts)
            self.entries |= declared.entries
        self._sort()

    def learn_dependencies(self, cls: str, depends: tuple[str, ...]) -> None:
        """Note which classes must precede a class. Their removals have the opposite order."""
        if self.depends.get(cls, ()) == depends:
            return
        self.depends[cls] = depends
        for group in map(removal_group, depends):
            self.depends[group] = (*self.depends.get(group, ()), removal_group(cls))
        self._sort()

    def _sort(self) -> None:
        """Compute `removals`, `ordered` and `linked`. The removals come first in the order."""
        declarations = {name: entry.declaration for name, entry in self.entries.items()}
        self.removals = [name for name, declaration in declarations.items() if declaration.tombstone]
        linked = self._find_linked()
        # If nothing is linked, any order will do.
        in_order = sort_declarations(declarations, self.depends) if linked else list(declarations)
        self.ordered = sorted(in_order, key=lambda name: not declarations[name].tombstone)
        self.linked = [name for name in self.ordered if name in linked]

    def _find_linked(self) -> set[str]:
        """Return the declarations whose order matters. Usually few do, and a step need not visit the others.

        It matters in a class that has removals, in the classes on either side of a dependency, and on either side of an
        `after`. A declaration that is still waiting is included, so that its wait can be cleared.
        """
        classes = {self.entries[name].declaration.cls for name in self.removals}
        for cls, depends in self.depends.items():
            if depends:
                classes.update((cls, *depends))
        names: set[str] = set()
        for name, entry in self.entries.items():
            if entry.declaration.after or entry.wait or entry.declaration.cls in classes:
                names.update((name, *entry.declaration.after))
        return names

    def classes_in_use(self) -> list[str]:
        """Return the classes that have declarations, or records of more than a finished removal."""
        return [cls for cls, declared in self.classes.items() if declared.is_in_use]

    def class_of(self, name: str) -> DeclaredClass:
        """Return the class of a declaration."""
        return self.classes[self.entries[name].declaration.cls]

    def record_of(self, name: str) -> Record:
        """Return the record of a declaration's resource, or a blank one that must not be changed."""
        return self.class_of(name).record_of(self.entries[name])

    def active(self) -> list[tuple[DeclaredClass, str, Record]]:
        """Return the records that are not settled, each after its class and the id of its resource."""
        return [
            (declared, resource_id, record)
            for declared in self.classes.values()
            for resource_id, record in declared.records.items()
            if not isinstance(record.state, Settled)
        ]

    def active_records(self, names: Collection[str] | None = None) -> list[Record]:
        """Return the records that are not settled, of all declarations or of those with these `names`."""
        return [record for _, _, record in self.active() if names is None or record.name in names]

    def list_due_undos(self) -> list[tuple[DeclaredClass, Record]]:
        """Return the records that are about to be undone, without those that wait for a package's failing undo."""
        active = [(declared, record) for declared, _, record in self.active() if record.is_about_to_be_undone]
        return [(declared, record) for declared, record in active if not declared.provision.has_failing_undo]

    def observe_active(self) -> Iterator[tuple[Observation, str, Record]]:
        """Like `active`, with an observation in place of the class. It omits the classes without a description."""
        for cls, declared in self.classes.items():
            active = {each: record for each, record in declared.records.items() if record.change}
            if active and declared.description is not None:
                observation = self.observe(cls)
                yield from ((observation, resource_id, record) for resource_id, record in active.items())

    def proves_nothing(self, name: str) -> bool:
        """Return whether this node cannot show that a declaration works, because its actions or check do not run.

        That is so if the node lacks the declaration or its class ("absent"), or must leave the resource alone
        ("skipped"). It is also so if the target of an action, or the resource to check, is meant to be stopped here.
        """
        entry = self.entries.get(name)
        if entry is None or entry.standing == "absent":
            return True
        # One that is skipped only because a changed secret waits for a turn still has its drift repaired and checked.
        if entry.standing == "skipped" and not entry.awaits_turn:
            return True
        declaration = entry.declaration
        if any(self.is_stopped(trigger.cls, trigger.key) for trigger in declaration.on_change):
            return True
        has_check = declaration.rollout is not None and bool(declaration.rollout.check)
        return has_check and self.is_stopped(declaration.cls, entry.key)

    def is_stopped(self, cls: str, key: str) -> bool:
        """Return whether failover or a declaration means a resource not to run on this node."""
        if cls not in self._stopped_keys:
            self._stopped_keys[cls] = self._list_stopped(cls)
        stopped = self._stopped_keys[cls]
        if not stopped:
            return False
        text = to_key_text(cls, key)
        if text in stopped:
            return True
        # Two texts may name the same resource in different ways, so compare with the discovered resource too.
        found = self.observe(cls).find(text)
        if found is None:
            return False
        resource_id, resource_key = found
        return any(names_resource(each, resource_id, resource_key) for each in stopped)

    def _list_stopped(self, cls: str) -> list[str]:
        """Return the keys of the resources of a class that are meant not to run on this node.

        These are the resources that failover manages and keeps stopped here, and those declared not to run.
        """
        keys = [each.key for each in self.observe(cls).managed if each.is_stopped_on(self.node_name)]
        if cls in self.classes:
            for entry in self.classes[cls].entries.values():
                if entry.target and entry.target.values.get(RUNNING_ATTRIBUTE) is False:
                    keys.append(entry.key)
        return [to_key_text(cls, key) for key in keys]

    def forget_stopped(self) -> None:
        """Empty the cache of `is_stopped`. Failover may move a service, so each `Convergence.step` begins with this."""
        self._stopped_keys = {}

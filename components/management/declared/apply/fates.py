"""Decides the fates in the plan of one apply, and keeps only the removals that they allow.

The steps of planning read and change only the `fate` of a row. `explain_row` fills in what follows from it, last.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import Fate
from covey.components.interfaces.resources import DeclaredChange
from covey.components.management.declared.model.declaration import Classes, is_built_in_file
from covey.components.management.declared.model.fate import Circumstances, ability_of, decide_fate
from covey.components.management.declared.model.packages import is_package_class
from covey.components.management.declared.model.selectors import bind_selectors
from covey.components.sections.plan import ClusterFile
from covey.errors import ChangedMeanwhile, Refused
from msgspec import UNSET
from msgspec.structs import replace

from .context import Apply, PlacedResource, declared_resources


@dataclass
class Fates:
    """The fates under one apply. `slips` says, by a declaration's name, why its removal does not seem intended."""

    file: ClusterFile
    classes: Classes
    slips: Mapping[str, str]
    failed_additions: Collection[PlacedResource] = ()
    """The resources that only a failed rollout has declared."""
    last_undeclared: Mapping[str, int] = field(default_factory=dict)
    """For a rollback, the last version without the resource of each declaration."""

    def decide(
        self,
        row: DeclaredChange,
        node: str,
        *,
        may_add_data: bool = False,
        is_edited: bool = False,
        was_never_deleted: bool = False,
    ) -> Fate:
        """Return the fate of the resource of one node's row. `Circumstances` explains the options."""
        if row.ability is None:  # The node has not said, so the descriptions decide.
            descriptions = self.classes.get(row.cls, ())
            can_restore = bool(descriptions) and all(each.is_restorable for each in descriptions)
            row = replace(row, ability=ability_of(row.cls, can_restore=can_restore))
        circumstances = Circumstances(
            is_file=self.is_file(row.cls),
            is_package=self.is_package(row.cls),
            is_rollback=self.file.is_rollback,
            last_undeclared=self.last_undeclared.get(row.name),
            slip=self.slips.get(row.name, ""),
            is_failed_addition=(row.cls, row.key, node) in self.failed_additions,
            changes_controller=self.file.changes_settings_of(row.cls),
            may_add_data=may_add_data,
            is_edited=is_edited,
            was_never_deleted=was_never_deleted,
        )
        return decide_fate(row, circumstances)

    def list_allowed(self, confirmed: Sequence[PlacedResource], rows: Sequence[NodeChange]) -> list[PlacedResource]:
        """Return the confirmed removals, except those whose row says to leave the resource in place.

        Raises Refused if a row refuses a removal, and ChangedMeanwhile if a row that is needed is missing.
        """
        releases = {(row.cls, row.key, node): row for row in rows if row.action == "release" for node in row.nodes}
        allowed = []
        for cls, key, node in confirmed:
            row = releases.get((cls, key, node))
            if row is None:
                self._check_removal_without_row(cls, key, node)
            elif row.outcome == "refuse":
                message = f"cannot undefine resources/{row.name} on {node}: {explain_row(row).note}"
                raise Refused(message, "nothing was changed")
            elif row.outcome == "leave":
                continue
            allowed.append((cls, key, node))
        return allowed

    def _check_removal_without_row(self, cls: str, key: str, node: str) -> None:
        """Check a confirmed removal for which the node has sent no `release` row in its preview.

        Without the row, it is unknown whether covey has created the resource. Raise ChangedMeanwhile if such a resource
        is left in place. Also raise it if the apply seems to release any resource by mistake (`slips`), since only the
        row would show whether this is that resource.
        """
        if self.slips or self.decide(DeclaredChange("", cls, key, "release", ""), node).outcome == "leave":
            message = f"{node} has not confirmed that it may remove {cls} {key}; nothing was changed"
            raise ChangedMeanwhile(message, "run the command again")

    def is_file(self, cls: str) -> bool:
        """Return whether a class is covey's own `File`."""
        descriptions = self.classes.get(cls, ())
        return bool(descriptions) and all(map(is_built_in_file, descriptions))

    def is_package(self, cls: str) -> bool:
        """Return whether a class is covey's own `Plugin` or `App`."""
        return any(map(is_package_class, self.classes.get(cls, ())))


def explain_row(row: NodeChange) -> NodeChange:
    """Return a row with the notes and the marks that follow from its fate."""
    assert row.fate
    text = row.fate.describe()
    row = replace(row, is_irreversible=row.fate.is_irreversible or UNSET)
    if row.action == "release":
        removal = "restore" if row.outcome == "restore_original" else row.outcome
        return replace(row, note=text if removal == "refuse" else "", removal=removal, removal_note=text or UNSET)
    if row.action == "undefine":
        return replace(row, removal_note=text or UNSET)
    return replace(row, note="; ".join(filter(None, (text, row.note))))


def find_failed_additions(apply: Apply) -> set[PlacedResource]:
    """Return the class, key and node of each resource that a stopped change has added, and an apply replaces.

    A change has *added* a resource if no earlier version of the same declaration had that resource on that node.
    """
    found: set[PlacedResource] = set()
    for name in apply.stopped & apply.replaced.keys():
        declaration = apply.before[name]
        versions = apply.open_changes[name].earlier_versions
        earlier = bind_selectors({str(index): each for index, each in enumerate(versions)}, apply.labels)
        for node in declaration.nodes or apply.nodes:  # No `nodes` means all nodes.
            resources = declared_resources({name: declaration}, apply.classes, node).keys()
            added = resources - declared_resources(earlier, apply.classes, node).keys()
            found.update((cls, key, node) for cls, key in added)
    return found

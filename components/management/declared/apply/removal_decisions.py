"""Looks up each resource that an apply releases in the removal table, and keeps only the removals that it allows.

An apply *releases* a resource by no longer declaring it. `model/removal_table.py` has the table and its terms.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from .....errors import ChangedMeanwhile, Refused
from ....interfaces.cluster_file import MAY_NOT_EXIST, NodeChange
from ....interfaces.resources import DeclaredChange
from ....sections.plan import ClusterFile
from ..model.declaration import is_built_in_file
from ..model.removal_table import (
    MISSED_RELEASE,
    OTHER_OPTIONS,
    Ability,
    Decision,
    Origin,
    Reason,
    ability_of,
    decide,
    decide_declined,
    has_missed_release,
    mark_lost_copies,
)
from ..model.selectors import bind_selectors
from .context import Apply, Classes, PlacedResource, declared_resources

SAVED_FIRST = "covey saves a copy first, but anything written after the save is lost"


@dataclass
class RemovalDecisions:
    """The decisions of one apply. `slips` says, by a declaration's name, why its removal does not seem intended."""

    file: ClusterFile
    classes: Classes
    slips: Mapping[str, str]
    failed_additions: Collection[PlacedResource] = ()
    """The resources that only a failed rollout has declared."""
    last_undeclared: Mapping[str, int] = field(default_factory=dict)
    """For a rollback, the last version without the resource of each declaration."""

    def decide(self, row: DeclaredChange, node: str) -> Decision:
        """Return what `--undefine` does with the resource of one node's `release` row."""
        origin = Origin(row.origin) if row.origin else Origin.UNKNOWN
        if origin is Origin.ADOPTED and self._is_failed_adoption(row, node):
            origin = Origin.FOREIGN
        ability = self._ability(row)
        if row.name in self.slips:
            return decide(Reason.SLIP, origin, ability)._replace(explanation=self.slips[row.name])
        if has_missed_release(row.managed_since or None, self.last_undeclared.get(row.name)):
            return MISSED_RELEASE
        if row.has_other_options or (row.has_had_other_options and self.file.is_rollback):
            return OTHER_OPTIONS
        decision = decide(Reason.ROLLED_BACK if self.file.is_rollback else Reason.DROPPED, origin, ability)
        if decision.outcome == "leave":
            return decision._replace(explanation=MAY_NOT_EXIST) if row.is_unlisted else decision
        if row.note:  # It says why the key may not name the resource that is meant.
            return Decision("refuse", row.note)
        if decision.outcome == "restore" and row.has_original is False and not self.is_file(row.cls):
            return Decision("leave", "covey has saved no original to go back to")
        if decision.outcome == "delete" and row.stays:
            decision = decide_declined(row.stays, origin, is_file=self.is_file(row.cls))
        has_copy = None if row.has_copy is UNSET else row.has_copy
        decision = mark_lost_copies(decision, is_file=self.is_file(row.cls), has_copy=has_copy)
        if decision.outcome == "delete" and ability is Ability.RESTORE and not self.is_file(row.cls):
            return decision._replace(explanation="; ".join(filter(None, (SAVED_FIRST, decision.explanation))))
        return decision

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
            elif row.removal == "refuse":
                raise Refused(f"cannot undefine resources/{row.name} on {node}: {row.note}", "nothing was changed")
            elif row.removal == "leave":
                continue
            allowed.append((cls, key, node))
        return allowed

    def _check_removal_without_row(self, cls: str, key: str, node: str) -> None:
        """Check a confirmed removal for which the node has sent no `release` row in its preview.

        Without the row, it is unknown whether covey has created the resource. Raise ChangedMeanwhile if the removal
        table leaves such a resource in place. Also raise it if the apply seems to release any resource by mistake
        (`slips`), since only the row would show whether this is that resource.
        """
        unknown = DeclaredChange("", cls, key, "release", "", origin=Origin.UNKNOWN.value)
        if self.slips or self.decide(unknown, node).outcome == "leave":
            message = f"{node} has not confirmed that it may remove {cls} {key}; nothing was changed"
            raise ChangedMeanwhile(message, "run the command again")

    def _is_failed_adoption(self, row: DeclaredChange, node: str) -> bool:
        """Return whether only a failed rollout has declared an adopted resource.

        *Adopted* means that the node has no record of creating the resource. Return False if covey may have created it
        nevertheless, or if it is a file that covey may have written.
        """
        if row.is_failed:  # The failed change has called `define`, which may have created the resource.
            return False
        # The original is saved before covey's first write. `has_original` is unset if that is not known.
        may_have_written_file = self.is_file(row.cls) and row.has_original is not False
        if may_have_written_file:
            return False  # The written file may be the cause of the failure, so its controller decides on the removal.
        return (row.cls, row.key, node) in self.failed_additions

    def _ability(self, row: DeclaredChange) -> Ability:
        """Return whether the row's class can delete or restore. If its node has not said, the descriptions decide."""
        if row.ability:
            return Ability(row.ability)
        descriptions = self.classes.get(row.cls, ())
        can_restore = bool(descriptions) and all(each.is_restorable for each in descriptions)
        return ability_of(row.cls, can_restore=can_restore)

    def is_file(self, cls: str) -> bool:
        """Return whether a class is covey's own `File`."""
        descriptions = self.classes.get(cls, ())
        return bool(descriptions) and all(map(is_built_in_file, descriptions))


def with_decision(row: NodeChange, decision: Decision) -> NodeChange:
    """Return a `release` row with what `--undefine` would do with its resource."""
    note = decision.explanation or UNSET
    return replace(row, removal=decision.outcome, removal_note=note, is_irreversible=decision.is_irreversible or UNSET)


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

"""Decides about the removals that earlier applies have confirmed, and that are still pending.

A confirmation holds for the settings with which it was given. So a pending removal is *in question* if an apply changes
the settings after its replacement has failed, or if a rollback goes to before it. The plan then lists its resource as
released, and cancels the removal unless the user confirms it again.

*Released* means no longer declared. The *replacements* of a removal are the unfinished declarations of the apply that
has confirmed it, since they may take the place of its resource.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import Cause, Fate
from covey.components.interfaces.resources import DeclaredChange
from covey.components.management.declared.model.declaration import SECTION
from covey.components.management.declared.model.fate import Circumstances, ability_of, decide_fate
from covey.components.management.declared.model.removals import Removal, Removals
from covey.controllers.schema.catalog import FILE_CLASS
from msgspec import UNSET
from msgspec.structs import replace

from .context import Apply, PlacedResource
from .removal_plan import note_cancelled


@dataclass
class PendingRemovals:
    """Reviews the `stored` removals for one apply."""

    apply: Apply
    stored: Removals

    def list_newly_confirmed(self, rows: Sequence[NodeChange]) -> list[PlacedResource]:
        """Return the resources whose removal the user has confirmed, except those with a pending removal.

        A resource that `rows` release again counts as new, even if an earlier removal of it is pending.
        """
        pending = {(*item.resource, node) for item in self.stored.items for node in self._node_names(item)}
        pending -= {(row.cls, row.key, node) for row in rows if row.action == "release" for node in row.nodes}
        return [each for each in self.apply.file.undefine if each not in pending]

    async def review(self, removals: Removals) -> tuple[Removals, list[NodeChange]]:
        """Cancel each pending removal that is in question, unless the user has confirmed it again.

        Even a confirmed one is cancelled if its resource is now to be left in place. If any removal is
        cancelled or changed, the plan must be committed.

        Return the remaining removals, and the plan's rows about the removals of earlier applies.
        """
        earlier = {item.tombstone_name for item in self.stored.items}
        changed = {change.name for change in self.apply.plan.changes}
        confirmed = set(self.apply.file.undefine)
        kept = []
        cancelled = []
        rows: list[NodeChange] = []
        for item in removals.items:
            if item.tombstone_name not in earlier:  # This apply has added the removal.
                kept.append(item)
                continue
            fate = self._reconsider(item, changed)
            if fate is None:  # The removal is not in question.
                kept.append(item)
                rows += self._list_continuing(item)
                continue
            row = NodeChange(SECTION, item.name, self._node_names(item), item.cls, item.key, "release", "", fate=fate)
            rows.append(row)
            is_confirmed = all((*item.resource, node) in confirmed for node in row.nodes)
            if fate.outcome == "leave" or not is_confirmed:
                cancelled.append(item)
            elif fate.outcome == "restore_original":
                kept.append(replace(item, restores=True, last_values={}))
            else:
                kept.append(item)
        await note_cancelled(self.apply, cancelled)
        if kept != removals.items:
            self.apply.plan.must_commit = True
        return replace(removals, items=kept), rows

    def _reconsider(self, item: Removal, changed: set[str]) -> Fate | None:
        """Return the new fate of a pending removal, or None if that is not in question, and so simply continues.

        `changed` names the declarations that this apply changes.
        """
        # A rollback puts later removals in question, except those that a rollback has confirmed (`restores`).
        if self.apply.rolls_back_past(item) and not item.restores:
            return _decide(item, is_rollback=True)
        if not changed or not self.apply.file.may_change(item.owner):
            return None  # This apply changes nothing, or the removal belongs to another owner (such as a team).
        replacements = self._list_replacements(item)
        if self._has_unmatched_successor(replacements, changed):
            return _decide(item, slip="the selector of its replacement matches no node")  # That is probably a typo.
        # A removal that a failure has stopped is in question if this apply retries one of its replacements. A rollback
        # retries only those that it changes, and any other apply all that it does not leave alone.
        retried = replacements & changed if self.apply.file.is_rollback else replacements - self.apply.left_alone
        if not retried or item.tombstone_name not in self.apply.stopped:
            return None
        if self.apply.file.is_rollback or item.restores:
            return _decide(item, is_rollback=True)
        return replace(_decide(item), causes=(Cause.HELD_UP,))

    def _list_replacements(self, removal: Removal) -> set[str]:
        """Return the unfinished *companions* of a removal, which are the declarations that its apply has changed."""
        changes = self.apply.open_changes
        own = changes.get(removal.tombstone_name)
        if own is None:  # The removal is not part of the present rollout.
            return set()
        # A large apply records no companions, so assume all changes of the same owner.
        companions = own.companions or [name for name, change in changes.items() if change.owner == own.owner]
        return self.apply.unfinished.intersection(companions)

    def _has_unmatched_successor(self, replacements: set[str], changed: set[str]) -> bool:
        """Return whether a successor of the `replacements` has a selector that matches no node.

        The *successors* are the replacements that this apply changes. If the apply drops a replacement, any changed
        declaration may take its place, so all changed declarations count.
        """
        after = self.apply.after
        keeps_all_replacements = replacements <= after.keys()
        successors = changed & replacements if keeps_all_replacements else changed & after.keys()
        # `named_nodes` has the nodes to which the selector was resolved.
        return any(after[name].selector and not after[name].named_nodes for name in successors)

    def _list_continuing(self, item: Removal) -> Iterator[NodeChange]:
        """Yield a row that reminds the user of a removal which stays pending.

        There is a row only if this apply may resume the removal, or rolls back to a version from before the removal.
        """
        has_work = self.apply.plan.changes or self.apply.plan.unfinished.get(SECTION) or self.apply.file.is_rollback
        may_resume = has_work and item.name in self.apply.unfinished and self.apply.file.may_change(item.owner)
        if may_resume or self.apply.rolls_back_past(item):
            note = f"pending from an earlier apply; `covey resource keep {item.cls} {item.key}` prevents it"
            yield as_pending_row(item, self._node_names(item), note)

    def _node_names(self, item: Removal) -> list[str]:
        names = {number: name for name, number in self.apply.nodes.items()}
        # The id of an actor's definition is its name.
        return [names.get(number) or self.stored.definitions[str(number)] for number in item.nodes]


def _decide(item: Removal, *, is_rollback: bool = False, slip: str = "") -> Fate:
    """Decide the fate of a removal's resource. Its nodes are not asked, so the origin is not known."""
    is_file = item.cls == FILE_CLASS
    ability = ability_of(item.cls, can_restore=is_file or item.is_reversible)
    # Only the plan that has confirmed the removal may have ruled out an earlier copy.
    is_without_copy = set(item.nodes) <= set(item.nodes_without_copy)
    facts = DeclaredChange(item.name, item.cls, item.key, "release", "", ability=ability)
    facts = replace(facts, has_copy=False if is_without_copy else UNSET)
    return decide_fate(facts, Circumstances(is_file=is_file, is_rollback=is_rollback, slip=slip))


def decide_pending(item: Removal) -> Fate:
    """Return the fate of a removal that goes on. For a class that is not restorable, even a rollback's deletes."""
    return _decide(item, is_rollback=item.restores and (item.is_reversible or item.cls == FILE_CLASS))


def as_pending_row(item: Removal, nodes: list[str], note: str) -> NodeChange:
    """Return the row of a removal that goes on. The plan that has confirmed it has given the causes."""
    fate = replace(decide_pending(item), causes=())
    return NodeChange(SECTION, item.name, nodes, item.cls, item.key, "undefine", note, fate=fate)

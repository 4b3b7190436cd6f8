"""Collects what a node knows about a resource, for `decide_fate` in a plan and before a change. Pure: no I/O."""

from covey.components.interfaces.resources import DeclaredChange
from covey.components.management.declared.model.fate import ability_of
from covey.components.management.declared.node.state.declared_class import DeclaredClass, Identity
from covey.components.management.declared.node.state.entries import Entry


def collect_change_facts(declared: DeclaredClass, name: str, entry: Entry, action: str) -> DeclaredChange:
    """Return the facts about a declared resource that needs an `action`."""
    restores_copy = action == "define" and declared.has_copy_for(entry)
    needs_copy = restores_copy or declared.record_of(entry).is_restoring
    has_copy = declared.has_unused_copy(entry.id) and not needs_copy
    cls = entry.declaration.cls
    return DeclaredChange(name, cls, entry.key, action, note="", restores_copy=restores_copy, has_copy=has_copy)


def collect_release_facts(declared: DeclaredClass, name: str, cls: str, identity: Identity) -> DeclaredChange:
    """Return the facts about a resource that is no longer declared."""
    record = declared.records.get(identity.id) or declared.new_record(name)
    return DeclaredChange(
        name,
        cls,
        identity.key,
        "release",
        note="",
        origin=record.apparent_origin,
        ability=ability_of(cls, can_restore=declared.is_restorable),
        is_failed=record.is_new and record.has_failed,
        overwritten=dict(record.overwritten),
        has_original=record.origin.has_original,
        managed_since=record.managed_since,
        has_copy=declared.has_unused_copy(identity.id) or record.is_restoring,
        has_had_other_options=declared.has_had_other_options(record),
        has_earlier_original=declared.has_earlier_original(record),
        has_other_options=declared.has_other_options(record),
    )

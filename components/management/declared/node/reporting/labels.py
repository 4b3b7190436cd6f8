"""How far a node has got with the declarations that its labels select. Pure: no I/O."""

from collections.abc import Collection, Mapping

from covey.components.management.declared.node.state.workload import Workload
from covey.components.records.catch_up import CaughtUp, Prerequisites
from covey.config.labels import matches


def update_caught_up(
    before: CaughtUp, labels: Mapping[str, str], prerequisites: Collection[Prerequisites], workload: Workload
) -> CaughtUp:
    """Return what to tell failover about a node that has these `labels` now, and the workload that they give it."""
    unmet = {each.id: _find_unmet(before, each, workload) for each in prerequisites}
    kept = dict(before.labels.items() & labels.items())
    if kept != labels and (name := _find_unapplied(workload, kept)):
        return CaughtUp(before.definition_id, kept, waiting_for=name, prerequisites=unmet)
    return CaughtUp(before.definition_id, dict(labels), prerequisites=unmet)


def _find_unmet(before: CaughtUp, prerequisites: Prerequisites, workload: Workload) -> str:
    """Return a declaration that a node must apply before it takes a service, or ""."""
    if before.prerequisites.get(prerequisites.id) == "":
        return ""  # A later rollout or failure must not prevent a takeover.
    for name in prerequisites.declarations:
        if name in workload.assignment.lacking:
            return name
        entry = workload.entries.get(name)
        if entry and entry.standing != "absent" and not _has_succeeded(workload, name):
            return name
    return ""


def _find_unapplied(workload: Workload, earlier_labels: Mapping[str, str]) -> str | None:
    """Return a declaration that a node must apply before it has caught up with its new labels.

    What the new labels select must have succeeded. Any other declaration is waited for only while it makes progress, so
    that an unrelated failure does not keep a service from the node.
    """
    for name, declaration in workload.assignment.lacking.items():
        if not matches(declaration.selector, earlier_labels):
            return name
    for name in workload.ordered:
        is_newly_selected = not matches(workload.entries[name].declaration.selector, earlier_labels)
        if is_newly_selected and not _has_succeeded(workload, name):
            return name
        if _is_in_progress(workload, name):
            return name
    return None


def _has_succeeded(workload: Workload, name: str) -> bool:
    turn = workload.assignment.turn
    if turn and name in turn.names:
        return False  # The turn may still fail, and undo it.
    # What is skipped may be waiting for the very service that waits for this node.
    is_in_place = workload.entries[name].standing in ("ok", "skipped")
    return is_in_place and workload.record_of(name).has_passed


def _is_in_progress(workload: Workload, name: str) -> bool:
    entry = workload.entries[name]
    if entry.standing != "ok":
        return entry.is_busy
    record = workload.record_of(name)
    return not (record.has_passed or record.has_failed or record.error)


def list_selected(workload: Workload, before: Collection[str]) -> list[str]:
    """Return `Applied.selected`. A name that was listed `before` stays for as long as it concerns this node."""
    names = {name for name in before if name in workload.entries or name in workload.assignment.lacking}
    for name, entry in workload.entries.items():
        if entry.declaration.selector and (entry.applied or workload.record_of(name).change):
            names.add(name)
    return sorted(names)

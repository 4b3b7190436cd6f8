"""Decides whether a rollout that has ended has carried out the change for which an apply has waited."""

from collections.abc import Collection, Sequence

import msgspec
from covey.components.interfaces.cluster_file import Applied, Change, ChangeSummary, RolledBack, VersionSummary
from covey.components.interfaces.rollouts import RolloutStatus
from covey.config.hints.suggestions import format_some
from covey.errors import Failed

from .operation import Operation


def list_removed(applied: Applied) -> set[str]:
    """Return the names of the former declarations whose resources this apply removes or restores.

    A row without a `removal` is about a pending one of an earlier apply, which counts only if it gets another attempt.
    """
    rows = [row for row in applied.node_changes or () if row.action == "undefine"]
    return {row.name for row in rows if row.removal or row.is_another_attempt}


async def list_changed_since(operation: Operation, rollback: RolledBack) -> set[str]:
    """Return the declarations that have changed since a rollback's version, even if they have changed back.

    If that version is still the current one, return those that it has changed itself. An owner's rollback gets only
    that owner's declarations.
    """
    history = await operation.dcm().cluster_history()
    later = [each for each in history if each.version > rollback.version]
    changes: list[Change | ChangeSummary] = []
    for summary in later or history[-1:]:
        changes += summary.changes
        is_abridged = summary.count > len(summary.changes)
        if is_abridged:
            changes += (await operation.dcm().cluster_diff(old=summary.version - 1, new=summary.version)).changes
    if rollback.owner:
        changes = [change for change in changes if change.owner == rollback.owner]
    return {change.name for change in changes if change.section == "resources"}


def require_carried_out(
    applied: Applied, names: Collection[str], rollout: RolloutStatus, history: Sequence[VersionSummary]
) -> None:
    """Raise Failed if one of the declarations `names` was rolled back, or if a removal of the apply was skipped.

    A removal is *skipped* if a node leaves the resource in place. That is no failure if the apply's plan predicted it.
    """
    version = applied.current_version or 0
    removed = list_removed(applied) - _list_expected_skips(applied)
    if undone := _find_rolled_back(version, names, history):
        rollback = next(iter(undone.values()))
        message = f"{rollback.by} has rolled back {format_some(sorted(undone))} in version {rollback.version}"
        hint = "find out why before you apply it again; see `covey cluster history`"
    elif rows := rollout.find_skipped_removals(removed):
        message = f"a removal was skipped on {format_some([row.name for row in rows])}: {rows[0].message}"
        hint = "covey no longer manages the resource; remove it by hand if it should go"
    elif skipped := removed & _list_recorded_skips(version, history):
        message = f"the removal of {format_some(sorted(skipped))} was skipped, or given up with `covey resource keep`"
        hint = "see `covey log audit`"
    else:
        return
    raise Failed(f"the settings were applied, but {message}", hint, rollout=msgspec.to_builtins(rollout))


def _list_expected_skips(applied: Applied) -> set[str]:
    """Return the removed declarations whose resources, according to the plan, every node will decline to delete."""
    # A row's `removal` is "restore" if the resource returns to how covey found it. An apply plans that only if the
    # controller objects to a deletion. In a rollback, restoring is the goal, so nothing is declined.
    if isinstance(applied, RolledBack):
        return set()
    rows = applied.node_changes or ()
    restored = {row.name for row in rows if row.removal == "restore"}
    return restored - {row.name for row in rows if row.removal == "delete"}


def _list_recorded_skips(version: int, history: Sequence[VersionSummary]) -> set[str]:
    """Return the names of the removals that the history records as skipped for a version of the settings.

    The rollout's status is not enough, because a node's message there names only the first few.
    """
    return {name for each in history if each.version == version for name in each.skipped_removals or ()}


def _find_rolled_back(
    version: int, names: Collection[str], history: Sequence[VersionSummary]
) -> dict[str, VersionSummary]:
    """Find the declarations among `names` whose change in `version` was undone by a later rollback.

    Return the summary of that rollback for each, under the key `resources/NAME`.
    """
    undone = {}
    for summary in history:
        if summary.version <= version or summary.rollback_to is None:
            continue
        changed = {change.name for change in summary.changes if change.section == "resources"}
        for name in changed.intersection(names):
            if summary.rollback_to < version:
                undone[f"resources/{name}"] = summary
            elif summary.rollback_to == version:  # This rollback has brought the change back.
                undone.pop(f"resources/{name}", None)
    return undone

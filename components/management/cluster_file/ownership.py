"""Decides who owns the entries after an apply, and refuses changes of another owner's entries.

The planners only limit their pruning, through `ClusterFile.prunes`. Everything else is done here, on their merged plan.
"""

from collections.abc import Collection, Iterator

from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.sections import versions
from covey.components.sections.owners import Owners, entry_path, list_affected
from covey.components.sections.plan import GUARDS, ClusterFile, OwnersUpdate, Plan
from covey.components.sections.section import locate_problems
from covey.components.sections.service import read_stored
from covey.components.sections.versions import Content, Settings
from covey.config.hints.suggestions import closest_match, format_some
from covey.config.loading.findings import Finding, Problem

from .history.recorder import SettingsHistory
from .needs import SECTIONS_WITH_NEEDS, find_broken_needs


async def plan_owners(
    bus: Client, history: SettingsHistory, file: ClusterFile, sections: Collection[str], plan: Plan
) -> list[Finding]:
    """Add the owners to the valid plan of a file that has these sections. Return the errors."""
    plan.owners = OwnersUpdate(file.owners, file.owners)
    if not (file.owner or file.owners or file.restored_owners):
        return []
    guards = await read_stored(bus, GUARDS)  # Read first, so that they cover the settings.
    before = Content((await history.current()).settings, file.owners).without_stale_owners()
    settings, _ = versions.with_changes(before.settings, plan.changes)
    listed = _list_paths(settings, sections, plan)
    after = Content(settings, _assign(file, before.owners, listed)).without_stale_owners()

    problems = list(_find_foreign_changes(file, plan))
    may_break_needs = any(change.action != "create" for change in plan.changes)
    if may_break_needs and not problems and not file.is_whole_rollback:
        problems += await find_broken_needs(bus, plan, before, after)
        for section in SECTIONS_WITH_NEEDS:
            plan.compare.setdefault(GUARDS + section, guards.revisions.get(section, 0))

    marked = versions.with_owners(plan.changes, before, after)
    plan.reassignments = marked[len(plan.changes) :]
    plan.changes = marked[: len(plan.changes)]
    plan.owners = OwnersUpdate(file.owners, after.owners)
    _add_role(plan)
    _describe(file, plan, listed)
    _warn_of_similar_owner(file, plan)
    await _warn_of_former_owners(history, file, plan)
    return await locate_problems(file, problems)


def _list_paths(settings: Settings, sections: Collection[str], plan: Plan) -> list[str]:
    """Return the entries that the file lists, given the settings after it."""
    paths = []
    for section in sections:
        names = set(settings.get(section) or ()).difference(plan.kept.get(section, ()))
        paths += [entry_path(section, name) for name in sorted(names)]
    return paths


def _assign(file: ClusterFile, before: Owners, listed: Collection[str]) -> Owners:
    """Return the owners after the `listed` entries have got theirs."""
    after = dict(before)
    for path in listed:
        owner = file.assign_owner(path, before.get(path))
        if owner is None:
            after.pop(path, None)
        else:
            after[path] = owner
    return after


def _find_foreign_changes(file: ClusterFile, plan: Plan) -> Iterator[Problem]:
    for change in plan.changes:
        path = entry_path(change.section, change.name)
        owner = file.owners.get(path)
        if change.action == "create" or file.may_change(owner):
            continue
        if change.action == "delete" or change.name in plan.kept.get(change.section, ()):
            hint = f"that follows from the other changes, so {owner} must change the entry first"
        elif file.owner is None:
            hint = f"add `owner: {owner}` to the file, or pass --take-over to leave all its entries without an owner"
        else:
            hint = f"choose another name, or apply with --take-over to give the entry to {file.owner}"
        message = f"{path} belongs to {owner}, and this would {change.action} it"
        yield Problem((change.section, change.name), "cluster.other_owner", message, hint, at_key=True)


def _add_role(plan: Plan) -> None:
    """The owner decides which file prunes an entry, so changing it takes the same role as changing the entry."""
    admin_entries = set(plan.admin_entries)
    for change in plan.reassignments:
        if entry_path(change.section, change.name) in admin_entries:
            plan.role = max(plan.role, Role.ADMIN)
            if change.section not in plan.privileged:
                plan.privileged.append(change.section)


def _describe(file: ClusterFile, plan: Plan, listed: Collection[str]) -> None:
    """Add the warnings about other owners, and limit `kept` to what `--prune` would delete."""
    if file.is_single_command:  # It tells from `kept` which entries its file has.
        return
    others = ", ".join(owner for owner in list_affected(plan.all_changes) if owner != file.owner)
    if others and file.is_whole_rollback:
        plan.warnings.append(f"this rollback affects the entries of {others}; --owner limits it to those of one owner")
    elif others:
        plan.warnings.append(f"this takes entries from {others}")
    shared = [f"{path} ({owner})" for path in listed if not file.may_change(owner := plan.owners.after.get(path))]
    if shared and file.owner:
        plan.warnings.append(f"these entries stay with their owners without --take-over: {format_some(shared)}")
    kept = {
        section: [name for name in names if file.owner_of(section, name) == file.owner]
        for section, names in plan.kept.items()
    }
    plan.kept = {section: names for section, names in kept.items() if names}


def _warn_of_similar_owner(file: ClusterFile, plan: Plan) -> None:
    """A misspelt owner would get entries that the corrected file can neither change nor prune."""
    known = set(file.owners.values())
    if file.owner is None or file.owner in known or file.is_rollback:
        return
    if match := closest_match(file.owner, known):
        plan.warnings.append(f"{file.owner} is a new owner; did you mean {match}?")


async def _warn_of_former_owners(history: SettingsHistory, file: ClusterFile, plan: Plan) -> None:
    """Name the deleted entries that were taken over. If that was a mistake, their former owners still need them."""
    deleted = {entry_path(change.section, change.name) for change in plan.changes if change.action == "delete"}
    if not deleted or file.is_whole_rollback:
        return
    origins: dict[str, str] = {}
    for summary in await history.summaries():
        for change in summary.changes:
            path = entry_path(change.section, change.name)
            if change.action == "create":
                origins.pop(path, None)
            elif change.previous_owner:
                origins[path] = f"{path} (from {change.previous_owner} in version {summary.version})"
    if taken := [origins[path] for path in sorted(deleted & origins.keys())]:
        plan.warnings.append(f"this deletes entries that were taken over: {format_some(taken)}")

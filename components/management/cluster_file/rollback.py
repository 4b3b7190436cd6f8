"""Works out the file that a rollback applies. Pure: no I/O."""

from collections.abc import Sequence
from typing import Any

from covey.components.interfaces.cluster_file import VersionSummary
from covey.components.sections.owners import entry_path, find_reassigned, split_path
from covey.components.sections.versions import Content
from covey.config.hints.suggestions import format_some
from covey.errors import NotFound, Refused

ROLLBACK_COMMAND = "cluster rollback"
"""How the command of a rollback begins in the history."""


class Rollback:
    """The `sections` that lead from the `current` settings to the `wanted` ones of a `version`, with pruning.

    With an `owner`, they have only its entries.
    """

    def __init__(
        self, version: int, wanted: Content, current: Content, owner: str | None, summaries: Sequence[VersionSummary]
    ) -> None:
        self.sections: dict[str, dict[str, Any]] = {}
        self.warnings: list[str] = []
        if owner is not None:
            wanted = self._limit_to_owner(version, wanted, current, owner, summaries)
            current = current.of_owner(owner)
        self._wanted = wanted
        reassigned = {split_path(path)[0] for path in find_reassigned(current.owners, wanted.owners)}
        for section in wanted.settings | current.settings:
            entries = wanted.settings.get(section, {})
            if entries is None:
                self.warnings.append(f"the section '{section}' is left as it is: version {version} has no record of it")
            elif entries != current.settings.get(section, {}) or section in reassigned:
                self.sections[section] = entries

    def include(self, section: str) -> None:
        """Add a section to the rollback even if it equals the current settings.

        A section that the target version did not record has the value None, and is left out.
        """
        entries = self._wanted.settings.get(section, {})
        if entries is not None:
            self.sections[section] = entries

    def _limit_to_owner(
        self, version: int, wanted: Content, current: Content, owner: str, summaries: Sequence[VersionSummary]
    ) -> Content:
        """Return the entries of a version that the owner has now, has deleted since, or had then and nobody has now.

        An entry that it has acquired since existed before, so it is not deleted. Nor is it given back, because the file
        of its former owner probably omits it by now, and would prune it.
        """
        deleted = dict.fromkeys(_list_deleted(summaries, owner), owner)
        owners = wanted.owners | deleted | current.owners
        limited = Content(wanted.settings, owners).without_stale_owners().of_owner(owner)
        earlier = wanted.of_owner(owner).owners
        if lost := sorted(earlier.keys() - limited.owners.keys()):
            names = format_some([f"{path} ({current.owners[path]})" for path in lost])
            self.warnings.append(f"these entries have other owners now, and are left as they are: {names}")
        if acquired := sorted(limited.owners.keys() - earlier.keys()):
            message = f"{owner} keeps what it has acquired since version {version}: {format_some(acquired)}"
            if former := sorted({wanted.owners[path] for path in acquired if path in wanted.owners}):
                message += f"; {format_some(former)} can take entries back by applying them with --take-over"
            self.warnings.append(message)
        if predecessors := _list_predecessors(wanted, limited, current, owner):
            self.warnings.append(
                f"this does not restore {format_some(predecessors)}, which {owner} did not own; "
                "check that it deletes no declaration that has replaced them"
            )
        return limited


def _list_deleted(summaries: Sequence[VersionSummary], owner: str) -> list[str]:
    """Return the entries that no longer exist, and that belonged to an owner when they were deleted."""
    last = {entry_path(each.section, each.name): each for summary in summaries for each in summary.changes}
    return [path for path, change in last.items() if change.action == "delete" and change.owner == owner]


def _list_predecessors(wanted: Content, restored: Content, current: Content, owner: str) -> list[str]:
    """Return others' deleted declarations of a version whose resources an owner's rollback may leave undeclared."""
    staying = restored.entries("resources").keys()
    own = current.of_owner(owner).entries("resources")
    classes = {own[name]["class"] for name in own.keys() - staying}
    earlier = wanted.entries("resources")
    gone = earlier.keys() - staying - current.entries("resources").keys()
    return [entry_path("resources", name) for name in sorted(gone) if earlier[name]["class"] in classes]


def find_previous_version(summaries: Sequence[VersionSummary], owner: str) -> int:
    """Return the version before an owner's last change, which has its entries as its previous change left them.

    Raises NotFound if there is no previous change, since undoing the first one would delete all that it created.
    Raises Refused if the last change is a rollback, since a repeated command would bring back what that has undone.
    """
    own = [summary for summary in summaries if owner in (summary.owners or ())]
    if len(own) < 2:
        hint = "name a version; see `covey cluster history`"
        raise NotFound(f"the history has no previous change of {owner} to return to", hint)
    last = own[-1]
    if last.rollback_to is not None:
        hint = f"name a version; {last.version - 1} undoes that rollback, and `covey cluster history` lists the others"
        raise Refused(f"the last change of {owner} was already a rollback", hint)
    return last.version - 1

"""The owners of entries. Pure: no I/O.

An *owner* is the name under the key `owner` of a cluster file, usually that of a team. The owners of all sections are
stored in one registry key, so the entries keep their form, and a section needs no code for them.
"""

from collections.abc import Iterable, Mapping, Sequence

from covey.components.interfaces.cluster_file import Change, ChangeSummary
from msgspec import UNSET
from msgspec.structs import replace

OWNERS_KEY = "/owners"
"""Only `SettingsHistory` writes it, in the transaction that changes the entries."""


Owners = dict[str, str]
"""The owner of each entry that has one, by the entry's `entry_path`."""


def entry_path(section: str, name: str) -> str:
    """Return the name of an entry among those of all sections."""
    return f"{section}/{name}"


def split_path(path: str) -> tuple[str, str]:
    """Return the section and the name of an entry. Only the name can contain a slash."""
    section, _, name = path.partition("/")
    return section, name


def find_reassigned(before: Mapping[str, str], after: Mapping[str, str]) -> set[str]:
    """Return the paths whose owners differ."""
    return {path for path, _ in before.items() ^ after.items()}


def mark_owner(change: Change, before: Owners, after: Owners) -> Change:
    """Return a change with its `owner`, and with `previous_owner` if it gives an existing entry to another."""
    path = entry_path(change.section, change.name)
    if change.action == "delete":
        return replace(change, owner=before.get(path, UNSET))
    if change.action == "update" and before.get(path) != after.get(path):
        change = replace(change, previous_owner=before.get(path))
    return replace(change, owner=after.get(path, UNSET))


def list_affected(changes: Iterable[Change | ChangeSummary]) -> list[str]:
    """Return the owners that have or had the changed entries."""
    return sorted({owner for change in changes for owner in (change.owner, change.previous_owner) if owner})


def follow_rename(owners: Owners, changes: Sequence[Change]) -> Owners:
    """Return the owners after a single command. If it replaces one entry of a section by one other, it is a rename."""
    deleted = [change for change in changes if change.action == "delete"]
    created = [change for change in changes if change.action == "create"]
    match deleted, created:
        case [old], [new] if old.section == new.section:
            if owner := owners.get(entry_path(old.section, old.name)):
                return owners | {entry_path(new.section, new.name): owner}
    return owners

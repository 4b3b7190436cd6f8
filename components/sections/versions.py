"""How versions of the settings are compared, and stored in the registry. Pure: no I/O.

The key `/history/head` lists the retained versions. A version has a summary, and its whole content in compressed parts.
Every writer compares and rewrites the head, so the numbers follow the order of the changes.
"""

import base64
import json
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from covey.components.interfaces.cluster_file import Change, ChangeSummary, VersionSummary
from covey.components.registry.settings import KIB, MAX_OPERATIONS, MAX_TRANSACTION_BYTES, MIB

from .owners import OWNERS_KEY, Owners, entry_path, find_reassigned, list_affected, mark_owner, split_path
from .plan import Plan

HEAD_KEY = "/history/head"
SUMMARIES_PREFIX = "/history/versions/"
CONTENTS_PREFIX = "/history/contents/"

MAX_VERSIONS = 100
MAX_HISTORY_BYTES = 8 * MIB
"""Older versions are dropped beyond this size, except that the last two always stay."""

MAX_SUMMARY_BYTES = 512 * KIB
PART_BYTES = 512 * KIB
UNKNOWN_AUTHOR = "unknown"

Settings = dict[str, dict[str, Any] | None]
"""The entries of each section, as in a dump. None stands for a section whose planner could not be asked."""

Operation = dict[str, Any]


class Content(NamedTuple):
    """The settings at some time, and the owners of their entries."""

    settings: Settings
    owners: Owners

    @classmethod
    def unpack(cls, packed: Settings) -> Content:
        """Reverse `pack`."""
        settings = dict(packed)
        owners = settings.pop(OWNERS_KEY, None)
        return cls(settings, owners or {})

    def pack(self) -> Settings:
        """Return the stored form. Any owners are a further section."""
        return {**self.settings, OWNERS_KEY: self.owners} if self.owners else self.settings

    def entries(self, section: str) -> dict[str, Any]:
        """Return the known entries of a section."""
        return self.settings.get(section) or {}

    def without_stale_owners(self) -> Content:
        """Drop the owners of the entries that are known not to exist."""
        owners = {}
        for path, owner in self.owners.items():
            section, name = split_path(path)
            entries = self.settings.get(section, {})
            if entries is None or name in entries:
                owners[path] = owner
        return Content(self.settings, owners)

    def of_owner(self, owner: str | None) -> Content:
        """Return only the entries of one owner, or all for None."""
        if owner is None:
            return self
        owners = {path: each for path, each in self.owners.items() if each == owner}
        settings = dict(self.settings)
        for section, entries in self.settings.items():
            if entries is not None:
                settings[section] = {name: entries[name] for name in entries if entry_path(section, name) in owners}
        return Content(settings, owners)


class Retained(msgspec.Struct, frozen=True):
    """A version, the number of parts of its content, and the bytes that it takes."""

    version: int
    parts: int
    size: int

    def registry_keys(self) -> list[str]:
        """Return the key of its summary, followed by those of its parts."""
        parts = (f"{CONTENTS_PREFIX}{self.version}/{index}" for index in range(self.parts))
        return [f"{SUMMARIES_PREFIX}{self.version}", *parts]


class Restore(msgspec.Struct, frozen=True):
    """When the registry was restored, by whom, and with which command."""

    at: str
    by: str
    command: str


class Head(msgspec.Struct, frozen=True):
    """The retained versions, oldest first. The next writer deletes the keys in `garbage`.

    That writer also adds the version for a `restore`, which runs without the components that can read the settings.
    """

    versions: tuple[Retained, ...] = ()
    garbage: tuple[str, ...] = ()
    restore: Restore | msgspec.UnsetType = msgspec.UNSET

    @property
    def newest(self) -> int:
        """The number of the last version, or 0."""
        return self.versions[-1].version if self.versions else 0

    def put(self) -> Operation:
        """Return the operation that stores it."""
        return {"op": "put", "key": HEAD_KEY, "value": msgspec.to_builtins(self)}


def differences(before: Settings, after: Settings) -> list[Change]:
    """Return the changes from one state to another. A missing section is empty, and an unreadable one unchanged."""
    plan = Plan()
    for section in after | before:
        if (entries := after.get(section, {})) is not None:
            plan.describe(section, before.get(section) or {}, entries, None)
    return plan.changes


def with_owners(changes: list[Change], before: Content, after: Content) -> list[Change]:
    """Return the changes with their owners, followed by an update for each entry of which only the owner differs."""
    if not before.owners and not after.owners:
        return changes
    changed = {entry_path(change.section, change.name) for change in changes}
    reassignments = []
    for path in sorted(find_reassigned(before.owners, after.owners) - changed):
        section, name = split_path(path)
        entries = after.entries(section)
        if name in entries:
            reassignments.append(Change(section, name, "update", entries[name], entries[name]))
    return [mark_owner(change, before.owners, after.owners) for change in (*changes, *reassignments)]


def updated(settings: Settings, observed: Settings) -> Settings:
    """Return the settings with the observed sections replaced. One that could not be read stays as last seen."""
    return settings | {
        section: settings.get(section) if entries is None else as_stored(entries)
        for section, entries in observed.items()
    }


def with_changes(settings: Settings, changes: Iterable[Change]) -> tuple[Settings, list[Change]]:
    """Return the settings after some changes, and those of the changes that have an effect."""
    result: Settings = {section: None if entries is None else dict(entries) for section, entries in settings.items()}
    effective = []
    for change in changes:
        entries, after = result.setdefault(change.section, {}), as_stored(change.after)
        if entries is None:  # The section's content is unknown, so the change is assumed to have an effect.
            effective.append(change)
        elif change.action == "delete":
            if change.name in entries:
                effective.append(Change(change.section, change.name, "delete", entries.pop(change.name)))
        elif change.name not in entries or entries[change.name] != after:
            effective.append(Change(change.section, change.name, "update" if change.name in entries else "create"))
            entries[change.name] = after
    return result, effective


def as_stored(value: Any) -> Any:
    """Return a value as it reads back from a version, in which a tuple has become a list."""
    return msgspec.json.decode(msgspec.json.encode(value))


def summarize(head: Head, at: str, by: str, command: str, changes: Sequence[Change]) -> VersionSummary:
    """Return the summary of the version that follows those of `head`."""
    listed = [ChangeSummary(each.section, each.name, each.action, each.owner, each.previous_owner) for each in changes]
    while _size(listed) > MAX_SUMMARY_BYTES:
        del listed[len(listed) * 3 // 4 :]
    return VersionSummary(
        head.newest + 1, at, by, command, len(changes), listed, list_affected(changes) or msgspec.UNSET
    )


def append_version(
    head: Head, summary: VersionSummary, content: Settings, operations: Sequence[Operation]
) -> list[list[Operation]]:
    """Return the transactions that add a version. The last one has `operations`, and makes the version visible.

    There is more than one only if the registry's limits require it.
    """
    text = base64.b64encode(zlib.compress(msgspec.json.encode(content))).decode()
    values = [msgspec.to_builtins(summary), *(text[at : at + PART_BYTES] for at in range(0, len(text), PART_BYTES))]
    new = Retained(summary.version, len(values) - 1, _size(values))
    puts = [{"op": "put", "key": key, "value": value} for key, value in zip(new.registry_keys(), values, strict=True)]
    versions, dropped = [*head.versions, new], []
    while len(versions) > MAX_VERSIONS or (
        len(versions) > 2 and sum(version.size for version in versions) > MAX_HISTORY_BYTES
    ):
        dropped += versions.pop(0).registry_keys()
    # An interrupted writer may have left keys with this version number. Those are overwritten, not deleted.
    garbage = [key for key in head.garbage if key not in new.registry_keys()]
    single = [*operations, *puts, *_deletes([*garbage, *dropped]), Head(tuple(versions)).put()]
    if len(single) <= MAX_OPERATIONS and _size(single) <= MAX_TRANSACTION_BYTES:
        return [single]
    # Until the last transaction, the head lists the new keys as garbage, so the next writer cleans up if this one stops
    # halfway. The last transaction must have room for `operations`, so it leaves the dropped keys as garbage.
    staging = Head(head.versions, tuple(new.registry_keys())).put()
    return [
        [*_deletes(garbage), staging],
        *([put, staging] for put in puts),
        [*operations, Head(tuple(versions), tuple(dropped)).put()],
    ]


def decode_content(parts: Iterable[str]) -> Settings:
    """Return the settings that the parts of a version hold."""
    return msgspec.json.decode(zlib.decompress(base64.b64decode("".join(parts))), type=Settings)


def as_cluster_file(sections: Mapping[str, Mapping[str, Any]]) -> str:
    """Return a cluster file with these sections, and one entry on each line."""
    lines = ["covey: 1"]
    for section, entries in sections.items():
        lines.append(f"{_flow(section)}:" + ("" if entries else " {}"))
        lines += [f"  {_flow(name)}: {_flow(entry)}" for name, entry in entries.items()]
    return "\n".join(lines) + "\n"


def _flow(value: Any) -> str:
    """Return JSON, which is valid YAML once the characters that YAML forbids or folds are escaped."""
    text = json.dumps(value, ensure_ascii=False)
    return re.sub("[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]", lambda match: f"\\u{ord(match[0]):04x}", text)


def _deletes(keys: Iterable[str]) -> list[Operation]:
    return [{"op": "delete", "key": key} for key in keys]


def _size(value: Any) -> int:
    return len(msgspec.msgpack.encode(value))

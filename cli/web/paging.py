"""Paging for the API: slices of a list, and one level of the registry's keys."""

import time
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

from covey.bus.text.trace_ids import short_trace_id
from covey.cli.core.output import truncate
from covey.cli.core.session import Session
from covey.cli.registry.commands import value_text
from covey.components.interfaces.registry import Consistency
from covey.errors import UsageError

from .words import contains_words

PAGE_ENTRIES = 100
"""Keys and folders per page of the registry browser."""

PREVIEW_LENGTH = 160
"""Characters of a value in that list."""

SEARCHED_KEYS_PER_CALL = 1000

SEARCH_SECONDS = 5.0
"""How long one request searches the registry. The next page goes on from there."""

_AFTER_ALL = "\U0010ffff"


def whole_number(parameters: Mapping[str, str], name: str, default: int) -> int:
    """Return a query parameter as a number that is not negative; raises UsageError."""
    text = parameters.get(name, str(default))
    if not text.isdecimal() or len(text) > 12:
        raise UsageError(f"{name} must be a whole number, got {text[:20]!r}")
    return int(text)


@dataclass(frozen=True)
class Paging:
    """A slice of the rows that contain the words `search`.

    `sort` names a field or a resource attribute, with `-` in front for descending order.
    """

    offset: int
    limit: int
    sort: str
    search: str = ""

    @classmethod
    def take(cls, parameters: MutableMapping[str, str]) -> Paging | None:
        """Remove the paging parameters, and return None if there are none."""
        given = {name: parameters.pop(name) for name in ("offset", "limit", "sort", "search") if name in parameters}
        if not given:
            return None
        offset = whole_number(given, "offset", 0)
        return cls(offset, whole_number(given, "limit", 100), given.get("sort", ""), given.get("search", ""))

    def select(self, rows: list[Any]) -> list[Any]:
        """Return the rows of all pages."""
        return [row for row in rows if not self.search or contains_words(_searched_values(row), self.search)]

    def apply(self, rows: list[Any]) -> list[Any]:
        """Return the slice. Rows without a value sort last in both directions."""
        if self.sort:
            known = [row for row in rows if self._value(row) is not None]
            known.sort(key=self._order, reverse=self.sort.startswith("-"))
            rows = known + [row for row in rows if self._value(row) is None]
        return rows[self.offset : self.offset + self.limit]

    def _value(self, row: Any) -> Any:
        name = self.sort.removeprefix("-")
        return row.get("attributes", {}).get(name, row.get(name))

    def _order(self, row: Any) -> tuple[bool, Any]:
        value = self._value(row)
        return (False, value) if isinstance(value, int | float) else (True, str(value))


def _searched_values(row: Any) -> list[Any]:
    """Return a row with the short form of its trace id, and without its own id, which has many words by chance."""
    return [{**row, "id": None}, short_trace_id(row.get("cause") or "")]


async def browse(session: Session, prefix: str, after: str, consistency: Consistency, words: str) -> dict[str, Any]:
    """List the keys under a prefix that have the words in their name or value.

    A folder whose name has them stands for all that it contains, which is not read. Without words, the result is
    therefore one level. `next` is the `after` of the following page, or None.
    """
    entries: list[dict[str, Any]] = []
    deadline = time.monotonic() + SEARCH_SECONDS
    limit = SEARCHED_KEYS_PER_CALL if words else PAGE_ENTRIES
    while True:
        page = await session.registry().ls(prefix=prefix, consistency=consistency, after=after, limit=limit)
        for item in page.items:
            if item.key <= after:
                continue
            if len(entries) == PAGE_ENTRIES:
                return {"entries": entries, "next": after}
            if folder := _find_folder(item.key, prefix, words):
                entries.append({"key": folder, "folder": True})
                after = max(item.key, f"{folder}{_AFTER_ALL}")
                continue
            after = item.key
            text = value_text(item.value)
            if contains_words([item.key, text], words):
                preview = truncate(text, PREVIEW_LENGTH)
                entries.append({"key": item.key, "mod_revision": item.mod_revision, "preview": preview})
        if not page.more:
            return {"entries": entries, "next": None}
        if time.monotonic() > deadline:
            return {"entries": entries, "next": after}


def _find_folder(key: str, prefix: str, words: str) -> str | None:
    """Return the outermost folder between a prefix and a key whose path has the words."""
    folders = (key[: index + 1] for index in range(len(prefix), len(key)) if key[index] == "/")
    return next((folder for folder in folders if contains_words(folder, words)), None)

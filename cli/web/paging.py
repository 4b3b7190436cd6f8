"""Paging for the API: slices of a list, and one level of the registry's keys."""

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


async def browse(session: Session, prefix: str, after: str, consistency: Consistency) -> dict[str, Any]:
    """List the keys and folders directly under a prefix, without reading all that the folders contain.

    `next` is the `after` of the following page, or None.
    """
    entries: list[dict[str, Any]] = []
    while True:
        page = await session.registry().ls(prefix=prefix, consistency=consistency, after=after, limit=PAGE_ENTRIES)
        for item in page.items:
            if item.key <= after:
                continue
            if len(entries) == PAGE_ENTRIES:
                return {"entries": entries, "next": after}
            name, slash, _ = item.key.removeprefix(prefix).partition("/")
            if slash:
                entries.append({"key": f"{prefix}{name}/", "folder": True})
                after = max(item.key, f"{prefix}{name}/{_AFTER_ALL}")
            else:
                preview = truncate(value_text(item.value), PREVIEW_LENGTH)
                entries.append({"key": item.key, "mod_revision": item.mod_revision, "preview": preview})
                after = item.key
        if not page.more:
            return {"entries": entries, "next": None}

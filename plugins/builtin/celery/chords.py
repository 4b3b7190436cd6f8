"""Counts the finished parts of a chord. Every step can be repeated, by the same worker or by another.

A part has a key of its own, which is written in one transaction with the chord's counter.
"""

import random
import time
from typing import Any
from urllib.parse import quote

import covey

from .store import Store, guard

MIN_LIFETIME_SECONDS = 86_400
"""The keys are deleted when the chord ends, so they can outlast a short `result_expires`, as a slow header does."""


class ChordCounter:
    """The state of one chord in the registry."""

    def __init__(self, store: Store, chord_id: str, lifetime: float | None) -> None:
        self._store = store
        self._lifetime = lifetime and max(lifetime, MIN_LIFETIME_SECONDS)
        self._prefix = f"{store.prefix}chords/{quote(chord_id, safe='')}/"
        self._key = f"{self._prefix}0-counter"  # It sorts first, so it is deleted before the parts.

    def set_size(self, size: int) -> None:
        """Record the number of parts. Celery does so before it sends the last one."""
        self._update(f"size/{size}", None, size=size)

    def mark_nested(self) -> None:
        """Record that the header has groups in it, so that the list of its parts is not its result."""
        self._update("nested", None, is_nested=True)

    def add_part(self, task_id: str) -> None:
        """Expect one more part."""
        self._update(f"added/{quote(task_id, safe='')}", None, increment="added")

    def finish_part(self, task_id: str, index: int | None, value: Any) -> bool:
        """Keep a part's first outcome, and return whether all parts have finished."""
        position = "last" if index is None else f"{index:010d}"
        return _is_complete(self._update(f"parts/{position}-{quote(task_id, safe='')}", value, increment="finished"))

    def read_parts(self) -> tuple[int, list[Any] | None] | None:
        """Return the revision that completed the chord, and the parts in order.

        The parts are None if some have expired, or the header is nested. The whole result is None if another worker
        has ended the chord meanwhile.
        """
        entries = self._store.bus.registry.ls(self._prefix)
        if not entries or entries[0].key != self._key or not _is_complete(entries[0].value):
            return None
        parts = [entry.value for entry in entries if entry.key.startswith(f"{self._prefix}parts/")]
        counter = entries[0].value
        is_whole = len(parts) == counter["finished"] and not counter.get("is_nested")
        return entries[0].mod_revision, parts if is_whole else None

    def delete(self) -> None:
        """End the chord. A part that finishes again finds no size, and so cannot complete it again."""
        self._store.bus.registry.delete_prefix(self._prefix)

    def _update(self, name: str, value: Any, increment: str = "", **fields: int) -> dict[str, Any]:
        """Change the counter and write the key `name`, unless that exists. Return the counter."""
        key = self._prefix + name
        conflicts = 0
        while True:
            entries = {entry.key: entry for entry in self._store.bus.registry.ls([self._key, f"{key}/"])}
            entry = entries.pop(self._key, None)
            counter: dict[str, Any] = entry.value if entry else {"size": None, "added": 0, "finished": 0}
            if entries or _is_complete(counter):
                return counter
            counter |= {increment: counter[increment] + 1} if increment else fields
            values = {self._key: counter, f"{key}/value": value}
            if self._store.write(values, self._lifetime, [guard(self._key, entry)]):
                return counter
            time.sleep(random.uniform(0, covey.backoff(0.002, 0.5, conflicts)))
            conflicts += 1


def _is_complete(counter: dict[str, Any]) -> bool:
    return counter["size"] is not None and counter["finished"] >= counter["size"] + counter["added"]

"""Decides which methods, services or error codes have statistics of their own.

Programs may use a new name for each job, so names must leave again. A broker knows which names are *provided*, that is,
served by one of its clients. It does not learn when a service ends on another node, and goes by the last use instead.
"""

from collections.abc import Callable, Hashable
from typing import NamedTuple

IDLE_SECONDS = 300.0
"""Time without use after which a name is idle."""

MAX_UNUSED_NAMES = 100
"""Unused names that are kept, so that a service keeps its figures if it restarts or is rarely called."""

NAMES_PER_EVICTION = 100
"""An eviction compares all names, so it makes room for many."""


class _Use(NamedTuple):
    at: float
    was_provided: bool


class CountedNames[Name: Hashable]:
    """At most `limit` names. `on_forget` is called for each one that leaves."""

    def __init__(self, limit: int, is_provided: Callable[[Name], bool], on_forget: Callable[[Name], None]) -> None:
        self._limit = limit
        self._is_provided = is_provided
        self._on_forget = on_forget
        self._last_uses: dict[Name, _Use] = {}  # Least recently used first.
        self._now = 0.0
        self._can_evict = True  # False until the next sweep, once an eviction has run out of candidates.

    def admit(self, name: Name) -> bool:
        """Record a use of a name. Return False if there is no room for it."""
        self._last_uses.pop(name, None)
        if len(self._last_uses) >= self._limit and self._can_evict:
            self._evict()
        if len(self._last_uses) >= self._limit:
            return False
        self._last_uses[name] = _Use(self._now, self._is_provided(name))
        return True

    def sweep(self, now: float) -> None:
        """Advance the time, and forget all but the latest unused names."""
        self._now = now
        self._can_evict = True
        if len(self._last_uses) > MAX_UNUSED_NAMES:
            unused = list(filter(self._is_unused, self._last_uses))
            self._forget(unused[:-MAX_UNUSED_NAMES])

    def _is_idle(self, name: Name) -> bool:
        return self._now - self._last_uses[name].at >= IDLE_SECONDS

    def _is_unused(self, name: Name) -> bool:
        """Whether a name is out of use: its local provider has gone, or the name has no local provider and is idle."""
        if self._is_provided(name):
            return False
        return self._last_uses[name].was_provided or self._is_idle(name)

    def _evict(self) -> None:
        """Make room. Provided names go last, and only if idle: callers can make up methods of a real service."""
        candidates = [name for name in self._last_uses if self._is_idle(name) or not self._is_provided(name)]
        candidates.sort(key=lambda name: (self._is_provided(name), not self._is_unused(name)))
        self._forget(candidates[:NAMES_PER_EVICTION])
        self._can_evict = len(candidates) >= NAMES_PER_EVICTION

    def _forget(self, names: list[Name]) -> None:
        for name in names:
            del self._last_uses[name]
            self._on_forget(name)

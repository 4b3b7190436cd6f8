"""Confirms that a resource of a class with `settle` has really vanished. Pure: no I/O.

A late backend may leave an existing resource out of a listing. Defining it again would then duplicate or reset it, and
its removal would be skipped. So a resource that was seen before is *in doubt* from the time when it is first missed. It
is gone once a discovery that began `settle` later misses it too, provided that none in between has listed it.

`settle` is the number of seconds that a class's backend may need to show a change.
"""

from collections.abc import Collection, Mapping

from .settling import next_discovery_time


class Absences:
    """The resources of one controller whose absence would be unexpected, by their paths."""

    def __init__(self) -> None:
        self._settle_by_path: dict[str, float] = {}
        self._missed_at: dict[str, float] = {}
        self._compared_at = float("-inf")

    def expect(self, settle_by_path: Mapping[str, float]) -> None:
        """Note resources that have been seen, each with the `settle` time of its class."""
        self._settle_by_path.update(settle_by_path)

    def forget(self, path: str) -> None:
        """Stop expecting a resource, because it is removed or has become another node's."""
        self._settle_by_path.pop(path, None)
        self._missed_at.pop(path, None)

    def note_missing(self, now: float, path: str) -> None:
        """Record when a resource was first missed, which puts it in doubt. Ignore a resource not expected to exist."""
        is_expected = path in self._settle_by_path
        if is_expected:
            self._missed_at.setdefault(path, now)

    def is_in_doubt(self, path: str) -> bool:
        """Return whether a resource was missed, and is not yet known to be gone."""
        return path in self._missed_at

    def compare(self, now: float, began_at: float, listed: Collection[str], missing: Collection[str]) -> None:
        """Note the result of a discovery. A resource about which it says nothing is neither `listed` nor `missing`."""
        self._compared_at = began_at
        self._missed_at = {path: at for path, at in self._missed_at.items() if path not in listed}
        for path in missing:
            self.note_missing(now, path)
            if self.is_in_doubt(path) and began_at >= self._expires_at(path):
                self.forget(path)

    def next_look_at(self, now: float) -> float | None:
        """Return when to discover again, or None if no absence calls for that."""
        times = []
        for path, missed_at in self._missed_at.items():
            # A doubt outlasts its time only if the listing was partial. Repeating that at once would never end.
            if self._compared_at < self._expires_at(path):
                times.append(next_discovery_time(now, missed_at, self._expires_at(path)))
        return min(times, default=None)

    def _expires_at(self, path: str) -> float:
        """Return the time from which a discovery can confirm that a missing resource is gone."""
        return self._missed_at[path] + self._settle_by_path[path]

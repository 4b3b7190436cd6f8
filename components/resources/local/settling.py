"""Bridges the time that a backend needs to show a change, which is its class's `settle`. Pure: no I/O.

For that long, a discovery that contradicts the change says nothing about the resource. The resource is *settling* while
the last discovery has not shown the change, and discoveries are repeated meanwhile. One that begins after that time is
believed, whatever it shows.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

MIN_DISCOVERY_INTERVAL_SECONDS = 1.0
"""The shortest pause between discoveries. It grows with the age of the change, so a long `settle` costs few calls."""

Values = Mapping[str, Any] | None
"""The attributes of a resource, or None if it does not exist."""


@dataclass
class _Expectation:
    """What a change should make a discovery show."""

    values: Values
    changed_at: float
    expires_at: float
    is_shown: bool = False

    def matches(self, found: Values) -> bool:
        if self.values is None or found is None:
            return self.values is found
        return all(found.get(name, value) == value for name, value in self.values.items())


class RecentChanges:
    """The changes of one controller whose settle time has not passed, by the paths of their resources."""

    def __init__(self) -> None:
        self._expected: dict[str, _Expectation] = {}

    def expect(self, now: float, path: str, values: Values, settle: float) -> None:
        """Note a change. The values of earlier ones that it does not replace are still expected."""
        earlier = self._expected.get(path)
        if values is not None and earlier is not None and earlier.values:
            values = {**earlier.values, **values}
        self._expected[path] = _Expectation(values, now, now + settle)

    def is_settling(self, path: str) -> bool:
        """Return whether a change of the resource may be about to appear."""
        return path in self._expected and not self._expected[path].is_shown

    def is_recent(self, now: float, path: str) -> bool:
        """Return whether the backend may still contradict a change of the resource."""
        return path in self._expected and now < self._expected[path].expires_at

    def settling_paths(self) -> set[str]:
        """Return the paths of the resources that are settling."""
        return set(filter(self.is_settling, self._expected))

    def compare(self, began_at: float, find: Callable[[str], Values]) -> set[str]:
        """Compare the changes with a discovery, and return the paths about which it must not be believed."""
        self._expected = {path: each for path, each in self._expected.items() if began_at < each.expires_at}
        for path, expectation in self._expected.items():
            if began_at >= expectation.changed_at:
                expectation.is_shown = expectation.matches(find(path))
        return self.settling_paths()

    def next_look_at(self, now: float) -> float | None:
        """Return when to discover again, or None if nothing is settling."""
        times = []
        for expectation in self._expected.values():
            if not expectation.is_shown:
                times.append(next_discovery_time(now, expectation.changed_at, expectation.expires_at))
        return min(times, default=None)


def next_discovery_time(now: float, since: float, expires_at: float) -> float:
    """Return the time of the next discovery during a wait that began at `since` and ends at `expires_at`.

    The pause is half of the time waited so far, so discoveries become less frequent.
    """
    pause = max((now - since) / 2, MIN_DISCOVERY_INTERVAL_SECONDS)
    return min(now + pause, expires_at)

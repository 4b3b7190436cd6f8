"""Tracks the changes that have timed out, and may still be running in their controller. Pure: no I/O.

Python cannot stop a thread, so such an *outstanding* call can take effect at any time. Until it has returned, no
discovery shows what will become of its resource. Each discovery names the calls that were outstanding when it began.
"""

from collections.abc import Collection

from .settling import next_discovery_time

MAX_DISCOVERY_INTERVAL_SECONDS = 30.0
"""The longest pause between the discoveries that wait for a call to return."""


class OutstandingCalls:
    """The outstanding calls of one controller, by the paths of their resources."""

    def __init__(self) -> None:
        self._noticed_at: dict[str, float] = {}

    def note_timeout(self, now: float, path: str) -> None:
        """Count a call as outstanding, until a later discovery shows that it has returned."""
        self._noticed_at[path] = now

    def is_outstanding(self, path: str) -> bool:
        """Return whether a call may still change a resource, or have changed it since the last discovery began."""
        return path in self._noticed_at

    def compare(self, began_at: float, reported: Collection[str]) -> None:
        """Note the calls that a discovery has `reported`. It says nothing about a timeout that came after its start."""
        later = {path: at for path, at in self._noticed_at.items() if at > began_at}
        self._noticed_at = later | {path: self._noticed_at.get(path, began_at) for path in reported}

    def next_look_at(self, now: float) -> float | None:
        """Return when to discover again, or None if no call is outstanding."""
        if not self._noticed_at:
            return None
        return next_discovery_time(now, max(self._noticed_at.values()), now + MAX_DISCOVERY_INTERVAL_SECONDS)

"""Resolves disagreement among a member's observers. Pure: no I/O.

After `dispute_timeout`, the leader and all observers re-probe the member for `reprobe_timeout`. It is declared failed
if the leader cannot reach it on any network and a majority of the observers agree. This keeps one lossy member from
blocking other removals indefinitely.
"""

from collections.abc import Set

from .cut_detection import Observers, Reporters
from .failure_detector import FailureDetector
from .settings import Settings
from .topology import dispute_threshold


class Disputes:
    """The members that are disputed, being re-probed, or declared failed after a re-probe."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.disputed_since: dict[int, float] = {}
        self.reprobe_deadlines: dict[int, float] = {}
        self.failed: set[int] = set()

    def update(self, now: float, observers: Observers, reporters: Reporters, cut: Set[int]) -> None:
        """Update from the current alerts. The nodes in `cut` are removed anyway.

        A member is disputed if enough of its observers suspect it on every one of its networks. When that ends, its
        timers and the result of its re-probe are dropped, so a member that recovers starts afresh.
        """
        disputed = set()
        for number in {number for number, _ in reporters} - cut:
            enough_reports = [
                len(reporters.get((number, network), ())) >= dispute_threshold(len(nodes[number]))
                for network, nodes in observers.items()
                if number in nodes
            ]
            if enough_reports and all(enough_reports):
                disputed.add(number)
        self.disputed_since = {n: self.disputed_since.get(n, now) for n in sorted(disputed)}
        self.reprobe_deadlines = {n: until for n, until in self.reprobe_deadlines.items() if n in disputed}
        self.failed &= disputed

    def forget(self, departed: Set[int]) -> None:
        """Drop the disputes about members that have departed. The next `update` ends their re-probes."""
        self.disputed_since = {n: since for n, since in self.disputed_since.items() if n not in departed}
        self.failed -= departed

    def start_due_reprobes(self, now: float) -> list[int]:
        """Start the re-probes that are due and return their nodes."""
        started = [number for number, start_at in self._reprobe_start_times().items() if now >= start_at]
        self.reprobe_deadlines.update(dict.fromkeys(started, now + self.settings.reprobe_timeout))
        return started

    def _reprobe_start_times(self) -> dict[int, float]:
        """Return when each disputed member is due for a re-probe, unless one is running or has found it failed."""
        return {
            number: since + self.settings.dispute_timeout
            for number, since in self.disputed_since.items()
            if number not in self.reprobe_deadlines and number not in self.failed
        }

    def finish_reprobes(
        self,
        now: float,
        observers: Observers,
        reporters: Reporters,
        cut: Set[int],
        detector: FailureDetector,
    ) -> set[int]:
        """Conclude the expired re-probes and return their nodes, whether they failed or not.

        `detector` is the leader's own. Observers that are in `cut`, or that fail here too, do not count.
        """
        finished = {n for n, until in self.reprobe_deadlines.items() if now >= until}
        failed = {n for n in finished if detector.is_suspected(n)}
        while unsupported := {n for n in failed if not self._majority_suspects(n, observers, reporters, cut | failed)}:
            failed -= unsupported  # These nodes stay, so their votes on the others count again.
        self.failed |= failed
        for number in finished:
            del self.reprobe_deadlines[number]
        # A member that passed is re-probed again only after another full `dispute_timeout`.
        self.disputed_since.update(dict.fromkeys(finished - failed, now))
        return finished

    @staticmethod
    def _majority_suspects(number: int, observers: Observers, reporters: Reporters, cut: Set[int]) -> bool:
        """Return whether, on every network, a majority of a member's remaining observers suspect it."""
        for network, nodes in observers.items():
            if number in nodes:
                staying = set(nodes[number]) - cut
                if 2 * len(reporters.get((number, network), set()) & staying) <= len(staying):
                    return False
        return True

    @property
    def deadline(self) -> float | None:
        """When the next re-probe starts or ends."""
        return min([*self._reprobe_start_times().values(), *self.reprobe_deadlines.values()], default=None)

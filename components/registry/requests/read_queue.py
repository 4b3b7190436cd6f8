"""Reads that wait for the next slice of work. Pure: no I/O.

One heartbeat can confirm a thousand listings, and one write can wake a thousand watches. Building all those responses
at once would keep the server from its heartbeats for many seconds. So a read runs at once only while the reads before
it have cost less than a slice. A read that runs later sees a newer state, which is still linearizable.

Waiting reads are grouped by *area*, the first segment of their key. The areas take turns, so that a flood of reads
below `/app/` delays the reads of locks and components only by one turn.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, NamedTuple

from covey.components.interfaces.registry import Prefix
from covey.components.registry.state.jobs import ROW_COST_BYTES
from covey.errors import CoveyError, Overloaded

MAX_WAIT_SECONDS = 5.0
"""Seconds after which a waiting read is rejected. Otherwise the queue would grow with reads that nobody waits for."""

MAX_SKIPPED_SLICES = 8
"""A read that exceeds its slice uses up the next ones. A renewal takes several iterations of the loop, and would
otherwise wait for a large listing in each."""


class _Read(NamedTuple):
    execute: Callable[[], Any]
    respond: Callable[[Any], None]
    queued_at: float


class ReadQueue:
    """The reads of one server. While `needs_slice` is true, its owner calls `run_slice` after a pause."""

    def __init__(self, slice_bytes: int) -> None:
        self._slice_bytes = slice_bytes
        self._cost = 0  # What the current slice has been charged.
        self._areas: OrderedDict[str, deque[_Read]] = OrderedDict()  # In the order of their turns.

    @property
    def needs_slice(self) -> bool:
        """Whether the current slice is used up. Reads wait only then."""
        return self._cost >= self._slice_bytes

    def count_row(self, size: int) -> None:
        """Count a row that the running read has put into its result."""
        self._cost += ROW_COST_BYTES + size

    def submit(self, now: float, prefix: Prefix, execute: Callable[[], Any], respond: Callable[[Any], None]) -> None:
        """Pass the result or the CoveyError of `execute` to `respond`, now or in a later slice."""
        if self.needs_slice:
            self._areas.setdefault(_area_of(prefix), deque()).append(_Read(execute, respond, now))
        else:
            respond(_result_of(execute))

    def run_slice(self, now: float) -> None:
        """Run waiting reads until they have cost one slice."""
        excess = max(self._cost - self._slice_bytes, 0)
        self._cost = min(excess, MAX_SKIPPED_SLICES * self._slice_bytes)
        while self._areas and not self.needs_slice:
            area, reads = self._areas.popitem(last=False)
            read = reads.popleft()
            if reads:
                self._areas[area] = reads
            if now - read.queued_at > MAX_WAIT_SECONDS:
                read.respond(Overloaded("too many large reads are waiting", "try again in a moment"))
            else:
                read.respond(_result_of(read.execute))

    def fail_all(self, error: CoveyError) -> None:
        """Fail the waiting reads."""
        while self._areas:
            _, reads = self._areas.popitem()
            for read in reads:
                read.respond(error)


def _result_of(execute: Callable[[], Any]) -> Any:
    try:
        return execute()
    except CoveyError as error:
        return error


def _area_of(prefix: Prefix) -> str:
    first = prefix if isinstance(prefix, str) else min(prefix, default="")
    return first.removeprefix("/").partition("/")[0]

"""The client's state of a tap on one broker, across reconnections."""

import math
import operator
import time
from dataclasses import dataclass, field

from covey.bus.capture.record import Record, TapCounters
from covey.bus.server.interface import TapBatch
from covey.errors import CoveyError
from msgspec.structs import astuple, replace

from .selection import Selection


@dataclass
class BrokerTap:
    """The state of one node's tap.

    `target` is the node to call, or None for the local one. `tap` is the broker's id for the tap, or 0 before it is
    attached. `clock_offset` is in seconds, or 0 if too small to measure. `counters` includes `earlier_counters`, the
    totals of earlier taps. `last_response_at` is local time. `outage` is the error that began the current outage, and
    `gone` means that there will be no further attempt. With `tries_bodies`, bodies are fetched unless that is denied.
    """

    target: int | None
    node: int
    selection: Selection
    tries_bodies: bool = False
    tap: int = 0
    clock_offset: float = 0.0
    received: int = 0
    lost_in_transit: int = 0
    reported_lost: int = 0
    beyond_count: int = 0
    outage: CoveyError | None = None
    gone: bool = False
    last_response_at: float = field(default_factory=time.time)
    counters: TapCounters = field(default_factory=TapCounters)
    earlier_counters: TapCounters = field(default_factory=TapCounters)
    snapshot_at: float = math.inf
    """For a tap on the flight recorder, the local time at which it ends, however long it takes to read."""
    last_loss_at: float = 0.0
    """The local time at which the broker last reported lost messages."""

    @property
    def connected(self) -> bool:
        """Whether the last request to the broker succeeded."""
        return self.outage is None and not self.gone

    @property
    def lost(self) -> int:
        """The number of matching messages dropped by the broker or lost in transit."""
        return self.counters.dropped + self.counters.fetched - self.received

    @property
    def incomplete_until(self) -> float:
        """The local time up to which messages of this node may be missing."""
        return math.inf if self.outage else self.last_loss_at

    @property
    def left_over(self) -> int:
        """The number of matching messages left over when the capture stopped."""
        return self.beyond_count + self.counters.waiting

    def take(self, response: TapBatch) -> list[Record]:
        """Update the totals from a response, and return its matching records."""
        lost_before = self.lost
        self.counters = TapCounters(
            *map(operator.add, astuple(response.counters), astuple(self.earlier_counters), strict=True)
        )
        self.last_response_at = response.at - self.clock_offset
        # A broker that has just started does not know its node number yet.
        records = [replace(record, node=self.node) for record in response.records]
        self.received += len(records)
        if self.lost > lost_before:
            self.last_loss_at = self.last_response_at
        missing = self.counters.fetched - self.received - self.lost_in_transit
        if records and missing > 0:
            self.lost_in_transit += missing
            records[0] = replace(records[0], lost=records[0].lost + missing)
        return self.selection.select(records, self.complete_until(response))

    def complete_until(self, response: TapBatch) -> float:
        """Return the time up to which the broker has sent all matches, or 0 if it has more."""
        return 0.0 if self.counters.waiting or self.counters.past else response.at

    def switch_tap(self, tap: int) -> None:
        """Switch to a new tap. Messages known to be queued in the old one count as dropped."""
        self.tap = tap
        dropped = self.counters.dropped + self.counters.waiting
        self.counters = self.earlier_counters = replace(self.counters, dropped=dropped, waiting=0)

"""The leader's replication state for one follower. Pure: no I/O.

A follower that reports damage is excluded from quorums until it acknowledges its rebuild. Delayed responses from before
the damage carry another `run_id` and an old round, and are ignored (INV-8).
"""

from mmap import mmap

import msgspec
from covey.components.registry.state.jobs import Computation

from .byte_window import ByteWindow


class InFlight(msgspec.Struct, frozen=True, gc=False):
    """An append or a snapshot chunk that is not acknowledged yet."""

    end: int  # The index of an append's last entry, or the offset after a chunk.
    size: int
    round: int  # The heartbeat round in which it was sent.


def _acknowledge(inflight: list[InFlight], end: int) -> int:
    """Remove the messages up to `end`, and return their size."""
    size = 0
    while inflight and inflight[0].end <= end:
        size += inflight.pop(0).size
    return size


class SnapshotTransfer(msgspec.Struct):
    """A snapshot transfer in progress. The follower has the first `offset` bytes."""

    index: int
    encoding: Computation[mmap]  # Nothing is sent until this is done.
    offset: int = 0
    offset_round: int = 0  # The round in which `offset` last changed.
    inflight: list[InFlight] = []

    @property
    def next_offset(self) -> int:
        """The offset of the next chunk to send."""
        return self.inflight[-1].end if self.inflight else self.offset

    def on_response(self, offset: int, round: int, current_round: int) -> int:
        """Record that the follower had `offset` bytes after a chunk of `round`. Return the bytes newly acknowledged."""
        if offset < self.offset:
            if round <= self.offset_round:
                return 0  # The response may merely be late.
            self.inflight.clear()  # The follower has discarded what it had.
        if offset != self.offset:
            self.offset = offset
            self.offset_round = current_round
        size = _acknowledge(self.inflight, offset)
        if self.inflight and self.inflight[0].round < round:
            self.inflight.clear()  # A later chunk has arrived, so this one was lost and those after it were ignored.
        return size


class Progress(msgspec.Struct):
    """One follower's replication state."""

    next_index: int  # The next entry to send.
    match_index: int = 0  # The highest entry known to be durable on the follower.
    probing: bool = True  # The match point is unknown, so only one append is in flight.
    inflight: list[InFlight] = []  # The unacknowledged appends, oldest first.
    window: ByteWindow = msgspec.field(default_factory=ByteWindow)
    tracked_since: float = float("-inf")  # Silence before this time does not count; reset when the link closes.
    last_response_at: float = float("-inf")
    is_spare: bool = False  # A quorum does not need this follower, so it gets entries in batches.
    last_sent_at: float = float("-inf")
    disk_full_reason: str = ""
    write_seconds: float | None = None  # The latency of its disk, if it is known.
    is_reluctant: bool = False  # It wants to lead only if no other server can.
    round: int = 0  # The newest heartbeat round that it answered.
    run_id: int = 0  # The follower's current `Raft.run_id`, or 0 until it responds.
    run_first_seen_round: int = 0  # Responses to rounds up to this one may come from an earlier run.
    damaged: bool = False
    rebuild_min_index: int = 0  # A snapshot that rebuilds the damaged replica must include this entry.
    snapshot: SnapshotTransfer | None = None
    snapshot_cheaper_since: float = float("inf")  # Since when it has lacked far more log than a snapshot would take.
    is_catching_up: bool = False  # It is being sent a snapshot or the entries after it, so compaction waits for it.

    @property
    def sent_index(self) -> int:
        """The last entry that the follower will have if nothing is lost."""
        return self.inflight[-1].end if self.inflight else self.next_index - 1

    def accept_response(self, run_id: int, round: int, current_round: int) -> bool:
        """Record a response, or return False if it is from an earlier run of the follower."""
        if run_id != self.run_id:
            if self.run_id and round <= self.run_first_seen_round:
                return False
            self.run_id, self.run_first_seen_round = run_id, current_round
            self.snapshot = None
        self.round = max(self.round, round)
        return True

    def mark_damaged(self, run_id: int, round: int, current_round: int) -> bool:
        """Record a damage report, or return False if it is a duplicate or outdated."""
        # Damage always changes the run id, so a report under the known one has been handled already.
        if run_id == self.run_id or (self.run_id and round <= self.run_first_seen_round):
            return False
        self.run_id, self.run_first_seen_round = run_id, current_round
        self.damaged = True
        self.match_index = 0
        self.rebuild_min_index = 0
        self.snapshot = None
        self.inflight.clear()
        self.probing = True
        return True

    def on_append_accepted(self, match_index: int) -> int:
        """Record that the follower's log matches up to `match_index`. Return the bytes newly acknowledged."""
        self.match_index = max(self.match_index, match_index)
        if self.snapshot and match_index >= self.snapshot.index:
            self.snapshot = None
            self.probe_after(match_index)
        size = _acknowledge(self.inflight, self.match_index)
        # A lower index answers a heartbeat or an earlier append, and says nothing about a probe.
        if match_index >= self.next_index - 1:
            self.next_index = max(self.sent_index, self.match_index) + 1
            self.probing = False
        return size

    def on_append_rejected(self, index: int, round: int) -> None:
        """Record that an append of `round` was rejected, and that the logs match up to `index`.

        Every append behind a lost one is rejected, and together they must cause only one retransmission.
        """
        is_probing_there = self.probing and self.next_index == max(index, self.match_index) + 1
        if is_probing_there and self.inflight and round <= self.inflight[0].round:
            return
        self.probe_after(index)

    def probe_after(self, index: int) -> None:
        """Resume probing after `index`."""
        self.next_index = max(index, self.match_index) + 1
        self.probing = True
        self.inflight.clear()

"""The leader's replication state for one follower. Pure: no I/O.

A follower that reports damage is excluded from quorums until it acknowledges its rebuild. Delayed responses from before
the damage carry another `run_id` and an old round, and are ignored (INV-8).
"""

from __future__ import annotations

from mmap import mmap

import msgspec

from ..settings import BASE_FORMAT
from ..state.jobs import Job


class SnapshotTransfer(msgspec.Struct):
    """A snapshot transfer in progress. The follower has the first `offset` bytes."""

    index: int
    encoding: Job[mmap]  # Nothing is sent until this is done.
    offset: int = 0
    idle_heartbeats: int = 0  # Heartbeats since the last chunk was sent.


class Progress(msgspec.Struct):
    """One follower's replication state."""

    next_index: int  # The next entry to send.
    match_index: int = 0  # The highest entry known to be durable on the follower.
    probing: bool = True  # The match point is unknown, so only one append is in flight.
    inflight: int = 0  # The number of unacknowledged appends.
    idle_heartbeats: int = 0  # Heartbeats since an append was last acknowledged.
    tracked_since: float = float("-inf")  # When the leader began to track it; reset when the link closes.
    last_response_at: float = float("-inf")
    is_spare: bool = False  # A quorum does not need this follower, so it gets entries in batches.
    last_sent_at: float = float("-inf")
    disk_full_reason: str = ""
    write_seconds: float | None = None  # The latency of its disk, if it is known.
    round: int = 0  # The newest heartbeat round that it answered.
    run_id: int = 0  # The follower's current `Raft.run_id`, or 0 until it responds.
    run_first_seen_round: int = 0  # Responses to rounds up to this one may come from an earlier run.
    damaged: bool = False
    rebuild_min_index: int = 0  # A snapshot that rebuilds the damaged replica must include this entry.
    snapshot: SnapshotTransfer | None = None
    is_catching_up: bool = False  # It is being sent a snapshot or the entries after it, so compaction waits for it.
    format: int = BASE_FORMAT  # The newest log format that it reads.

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
        self.inflight = 0
        self.probing = True
        return True

    def on_append_accepted(self, match_index: int) -> None:
        """Record that the follower's log matches up to `match_index`."""
        self.match_index = max(self.match_index, match_index)
        if self.probing and self.inflight and match_index < self.next_index - 1:
            return  # This answers an append that was sent before the probe.
        self.next_index = max(self.next_index, self.match_index + 1)
        self.probing = False
        self.idle_heartbeats = 0
        self.inflight = max(self.inflight - 1, 0)

    def on_append_rejected(self, index: int) -> None:
        """Record a rejected append. Repeated rejections for the same `index` cause only one probe."""
        if not (self.probing and self.inflight and self.next_index == max(index, self.match_index) + 1):
            self.probe_after(index)

    def probe_after(self, index: int) -> None:
        """Resume probing after `index`."""
        self.next_index = max(index, self.match_index) + 1
        self.probing = True
        self.inflight = 0
        self.idle_heartbeats = 0

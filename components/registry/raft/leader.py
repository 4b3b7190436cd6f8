"""The Raft leader: log replication, commitment, snapshot transfer and leadership transfer. Pure: no I/O.

An entry of the current term is committed once it is durable on a majority of voters (thesis 3.6.2). A round is one
heartbeat broadcast. A majority's responses prove that no other server led when it started, which linearizable reads
rely on (thesis 6.4). Leadership itself does not depend on clocks.

Entries go at once only to as many followers as a quorum needs. The others are spare, and get them in batches.

On a slow line an append can take many seconds, so no timer can tell whether it was lost. Two empty messages take the
place of such a timer:

- A *heartbeat* refers only to what the follower has acknowledged. It is therefore valid when it overtakes the appends
  in flight, and leadership never waits for them.
- A *loss check* refers to the last entry or snapshot byte that was sent, and travels behind it. If the follower lacks
  that when the check arrives, it was lost and is sent again. Otherwise the response replaces any lost acknowledgement.

Safety does not depend on this order. If a check overtakes the data after all, the data is merely sent twice.
"""

from math import inf

import msgspec
from covey.components.registry.messages import ChangeServers
from covey.components.registry.state import entries
from covey.components.registry.state.store import Store
from covey.errors import Busy, NotFound, Refused

from . import membership, peer_messages
from .follower_progress import InFlight, Progress, SnapshotTransfer
from .interfaces import RaftNode
from .memory_log import EMPTY_LOG_POSITION, Position
from .states import ESTABLISHED

MAX_INFLIGHT_APPENDS = 2
"""Appends in flight per follower: one in transit and one being synced. They share the follower's window."""

MAX_DELAYED_ENTRY_BYTES = 32 * 1024
"""Size in bytes below which an entry may be delayed for a spare follower."""

IDLE_HEARTBEAT_FACTOR = 2
"""Heartbeat interval multiplier while idle. The shortest election timeout still tolerates one lost heartbeat."""

MAX_INFLIGHT_CHUNKS = 8
"""Snapshot chunks in flight per follower. They share its window too."""


class LeadershipTransfer(msgspec.Struct, frozen=True):
    """A leadership transfer in progress: its target and deadline."""

    target: int
    deadline: float


class Leadership:
    """The leader's state for one term."""

    def __init__(self, raft: RaftNode, now: float) -> None:
        self._raft = raft
        self.term = raft.current_term
        self.round = 0
        self.confirmed_round = 0  # The newest round that a majority answered.
        self.transfer: LeadershipTransfer | None = None
        self._next_hand_over_at = now
        self.round_requested = False  # A read waits for a round that starts at the end of this event loop iteration.
        # By server, the errors of the full disks that prevent any commit.
        self.blocking_full_disks: dict[int, str] = {}
        self.followers: dict[int, Progress] = {}
        assert raft.state_machine is not None
        self._log_time_at_election = raft.state_machine.log_time()
        self._elected_at = now
        self._next_heartbeat_at = now
        self._next_spare_send_at = inf  # When spare followers get the entries that were delayed.
        # The commit index that `AppendEntries` carries lags, so that followers apply entries in batches.
        self._announced_commit = raft.log.commit_index
        self._commit_announced_at = -inf
        self._uncommitted_since = inf  # Since when entries have been pending without any commit.
        self.on_configuration_changed(now)

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next, or None if there are no followers."""
        if not self.followers:
            return None
        deadline = min(self._next_heartbeat_at, self._next_spare_send_at)
        return min(deadline, self.transfer.deadline) if self.transfer else deadline

    def log_time(self, now: float) -> int:
        """Return the log time: the milliseconds for which this cluster has had a leader, over all terms."""
        return self._log_time_at_election + max(int((now - self._elected_at) * 1000), 0)

    def tick(self, now: float) -> None:
        """Run the expired timers: check quorum, and send heartbeats and loss checks."""
        if self.transfer and now >= self.transfer.deadline:
            self.transfer = None
        if now >= self._next_spare_send_at:
            self.broadcast_append(now)
        if now < self._next_heartbeat_at:
            return
        self._discount_own_pause(now)
        self._next_heartbeat_at = now + self._raft.settings.heartbeat_seconds
        if not self._check_quorum(now):
            return
        self.hand_over_if_reluctant(now)
        self._choose_spare_followers()
        is_idle = self._is_idle()
        self.broadcast_heartbeat(now)
        for server, progress in self.followers.items():
            self._maybe_send_loss_check(server, progress)
            self._maybe_skip_entries(now, server, progress)
        if is_idle:
            self._next_heartbeat_at = now + IDLE_HEARTBEAT_FACTOR * self._raft.settings.heartbeat_seconds

    def _is_idle(self) -> bool:
        """Whether every entry is committed, and every follower has them all and has answered the last round."""
        log = self._raft.log
        caught_up = all(
            progress.match_index == log.last_index and progress.round == self.round
            for progress in self.followers.values()
        )
        return caught_up and log.commit_index == log.last_index

    def _choose_spare_followers(self) -> None:
        """Mark as spare all voters except the most up-to-date ones that a quorum needs."""
        # The leader counts toward the quorum, unless its disk is full. Then no follower is spare.
        needed = len(self._other_voters) if self._raft.disk_full_reason else self._quorum_size - int(self._is_voter)
        voters = [self.followers[server] for server in self._other_voters]
        # On a tie the current choice stands, so that equally fast followers do not keep swapping roles.
        ranked = sorted(
            voters,
            key=lambda follower: (
                follower.damaged,
                follower.disk_full_reason != "",
                -follower.match_index,
                follower.is_spare,
            ),
        )
        for rank, progress in enumerate(ranked):
            progress.is_spare = rank >= needed

    def on_configuration_changed(self, now: float) -> None:
        """Track the followers of the current membership."""
        log = self._raft.log
        last_index = log.last_index
        self.followers = {
            server: self.followers.get(server) or Progress(next_index=last_index + 1, tracked_since=now)
            for server in sorted(membership.all_servers(log.configuration))
            if server != self._raft.node
        }
        voters = log.configuration.voters
        self._other_voters = [server for server in voters if server != self._raft.node]
        self._is_voter = len(self._other_voters) < len(voters)
        self._quorum_size = membership.quorum_size(log.configuration)

    def plan_membership_change(self, store: Store, change: ChangeServers, now: float) -> entries.Configuration | None:
        """Validate a membership change and return the result, or None if it has no effect.

        Raises Busy during another change or just after an election, NotFound for an unknown node, or Refused if quorum
        would be lost.
        """
        log = self._raft.log
        if log.configuration_index > log.commit_index or self.transfer:
            raise Busy("another registry server change is in progress", "retry when it has finished")
        if (
            change.server not in membership.all_servers(log.configuration)
            and store.get(f"/nodes/{change.server}") is None
        ):
            raise NotFound(f"no node has the number {change.server}", "`covey node ls` lists the nodes")
        new_configuration = membership.apply_change(log.configuration, change.change, change.server)
        if new_configuration is None:
            return None
        # "undefine" removes a server. "stop" takes it offline, although it still counts toward the quorum size.
        if change.change in ("undefine", "stop") and not change.forced:
            staying = set(new_configuration.voters) - {*new_configuration.stopped, change.server}
            available = self.healthy_servers(now) & staying
            if len(available) < membership.quorum_size(new_configuration):
                # A new leader has had no responses yet. If those still due could make a quorum, a retry may succeed.
                not_yet_heard = {
                    server
                    for server, progress in self.followers.items()
                    if progress.last_response_at < progress.tracked_since
                }
                maybe_available = available | (not_yet_heard & self.presumed_live_servers(now) & staying)
                if len(maybe_available) >= membership.quorum_size(new_configuration):
                    raise Busy("the new primary has not heard from the other servers yet", "retry in a moment")
                raise Refused(
                    f"without node {change.server} only {len(available)} of {len(new_configuration.voters)} registry"
                    f" servers would accept writes, and {membership.quorum_size(new_configuration)} are needed",
                    "bring the other servers online and let them catch up first; see `covey registry status`"
                    + ("; --force stops it anyway" if change.change == "stop" else ""),
                )
        return new_configuration

    # --- follower liveness ---

    def responded_recently(self, now: float, server: int) -> bool:
        """Whether a follower responded recently in this term."""
        return self.followers[server].last_response_at > now - self._raft.settings.max_election_seconds

    def is_far_behind(self, now: float, server: int) -> bool:
        """Whether a follower needs a snapshot or lacks an old committed entry. Commits that needed it would stall."""
        log = self._raft.log
        progress = self.followers[server]
        # A new leader presumes that a follower has its log, until the follower rejects the probe.
        reached = progress.next_index - 1 if progress.probing else progress.match_index
        if self._needs_snapshot(progress) or reached < log.base.index:
            return True
        if reached >= log.commit_index:
            return False
        age_milliseconds = self.log_time(now) - log.entry_at(reached + 1).time
        return age_milliseconds > 1000 * self._raft.settings.max_lag_seconds

    def healthy_servers(self, now: float) -> set[int]:
        """Return the servers that responded recently, are intact, are not far behind and have disk space."""
        followers = {
            server
            for server in self.followers
            if self.responded_recently(now, server) and not self.is_far_behind(now, server)
        }
        return {server for server in (self._raft.node, *followers) if not self.disk_full_reason_of(server)}

    def presumed_live_servers(self, now: float) -> set[int]:
        """Return the intact servers not known to be down. A new leader allows them time to respond."""
        cutoff = now - self._raft.settings.max_election_seconds
        followers = {
            server
            for server, progress in self.followers.items()
            if max(progress.last_response_at, progress.tracked_since) > cutoff and not progress.damaged
        }
        return {self._raft.node, *followers}

    def _discount_own_pause(self, now: float) -> None:
        """If the leader's heartbeat is over one interval late, extend each follower's time to respond by the delay.

        The followers had no heartbeat to answer meanwhile. Without the extension, a leader on a busy host would step
        down, and the work of a new term would add to the load. A delay above `max_leader_pause_seconds` gets no
        extension: leases may have run out during it, and a new term restarts their timers.
        """
        settings = self._raft.settings
        pause_seconds = now - self._next_heartbeat_at
        if not settings.heartbeat_seconds < pause_seconds <= settings.max_leader_pause_seconds:
            return
        for progress in self.followers.values():
            # A follower's silence before `tracked_since` does not count, so moving that time forward is the extension.
            silent_since = max(progress.last_response_at, progress.tracked_since)
            progress.tracked_since = min(silent_since + pause_seconds, now)

    def _check_quorum(self, now: float) -> bool:
        """Step down if this server was removed or a majority is silent (thesis 6.2). Return whether it still leads."""
        configuration = self._raft.log.configuration
        removed = (
            self._raft.node not in configuration.voters
            and self._raft.log.configuration_index <= self._raft.log.commit_index
        )
        live_voters = self.presumed_live_servers(now) & set(configuration.voters)
        if removed or len(live_voters) < membership.quorum_size(configuration):
            self._raft.step_down(now)
            return False
        self.update_blocking_full_disks(now)
        return True

    # --- full disks ---

    def disk_full_reason_of(self, server: int) -> str:
        """Return a server's disk-full error, or an empty string."""
        return self._raft.disk_full_reason if server == self._raft.node else self.followers[server].disk_full_reason

    def find_blocking_full_disks(self, now: float, configuration: entries.Configuration) -> dict[int, str]:
        """Return the full disks that prevent a configuration from committing, with their errors."""
        live_voters = self.presumed_live_servers(now) & set(configuration.voters)
        full = {server: reason for server in sorted(live_voters) if (reason := self.disk_full_reason_of(server))}
        return full if len(live_voters) - len(full) < membership.quorum_size(configuration) else {}

    def update_blocking_full_disks(self, now: float) -> None:
        """Recompute whether full disks prevent commits."""
        self.blocking_full_disks = self.find_blocking_full_disks(now, self._raft.log.configuration)
        if self.blocking_full_disks:
            self.transfer = None  # No server could be elected, because a vote needs disk space too.

    def on_peer_down(self, now: float, node: int) -> None:
        """Handle a closed link."""
        if progress := self.followers.get(node):
            progress.tracked_since = progress.last_response_at = -inf
            self._check_quorum(now)

    def _quorum_value(self, values: list[int], own_value: int) -> int:
        """Return the highest value that a quorum has reached, given the other voters' values and this server's."""
        if self._is_voter:
            values.append(own_value)
        values.sort()
        return values[-self._quorum_size]

    # --- sending ---

    def broadcast_heartbeat(self, now: float) -> None:
        """Start a heartbeat round."""
        self.round += 1
        self.broadcast_append(now, heartbeat=True)
        self._update_confirmed_round()

    def broadcast_append(self, now: float, *, heartbeat: bool = False) -> None:
        """Send pending entries. With `heartbeat`, none are delayed, and each follower gets a heartbeat too."""
        # This ends the longer heartbeat interval of an idle leader.
        self._next_heartbeat_at = min(self._next_heartbeat_at, now + self._raft.settings.heartbeat_seconds)
        if heartbeat:
            self._announced_commit, self._commit_announced_at = self._raft.log.commit_index, now
        # `_uncommitted_since` is infinite while nothing is pending, so this starts the clock but never restarts it.
        if now < self._uncommitted_since and self._raft.log.commit_index < self._raft.log.last_index:
            self._uncommitted_since = now
        self._next_spare_send_at = inf  # Each follower whose entries are still delayed sets this again.
        for server, progress in self.followers.items():
            self._maybe_send_append(now, server, progress, may_delay=not heartbeat)
            if heartbeat:
                self._send_heartbeat(server, progress)

    def _needs_snapshot(self, progress: Progress) -> bool:
        """Whether a follower is damaged, needs compacted entries or is already being sent a snapshot."""
        return progress.damaged or progress.next_index <= self._raft.log.base.index or progress.snapshot is not None

    def _maybe_send_append(self, now: float, server: int, progress: Progress, may_delay: bool = True) -> None:
        """Send a follower the entries or the snapshot that it needs, as far as flow control allows."""
        log = self._raft.log
        settings = self._raft.settings
        if self._needs_snapshot(progress):
            self._maybe_send_snapshot(now, server, progress)
            return
        if progress.next_index > log.last_index or progress.disk_full_reason:
            return
        if progress.is_spare and may_delay:
            # Wait for the next batch, unless a commit has stalled for `hedge_seconds` and may need this follower.
            send_at = min(
                progress.last_sent_at + settings.spare_batch_seconds, self._uncommitted_since + settings.hedge_seconds
            )
            if now < send_at and log.size_at(log.last_index) < MAX_DELAYED_ENTRY_BYTES:
                self._next_spare_send_at = min(self._next_spare_send_at, send_at)
                return
        max_inflight = 1 if progress.probing else MAX_INFLIGHT_APPENDS
        while progress.next_index <= log.last_index and len(progress.inflight) < max_inflight:
            share = progress.window.size(now, settings) // MAX_INFLIGHT_APPENDS
            batch = log.records_from(progress.next_index, min(share, settings.append_bytes))
            previous = log.position_at(progress.next_index - 1)
            assert previous is not None
            self._send_append(server, previous, batch)
            progress.inflight.append(InFlight(previous.index + len(batch), sum(map(len, batch)), self.round))
            progress.last_sent_at = now
            if not progress.probing:
                progress.next_index += len(batch)

    def _send_heartbeat(self, server: int, progress: Progress) -> None:
        # If the acknowledged entry is compacted, the heartbeat refers to the empty log, which every log matches.
        acknowledged = self._raft.log.position_at(progress.match_index) or EMPTY_LOG_POSITION
        self._send_append(server, acknowledged, is_heartbeat=True)

    def _maybe_send_loss_check(self, server: int, progress: Progress) -> None:
        """Ask a follower whether it has all that was sent, unless it has acknowledged that."""
        if progress.snapshot and progress.snapshot.encoding.is_done:
            self._send_snapshot_chunk(server, progress, progress.snapshot, b"")
        elif progress.match_index < progress.sent_index and not self._needs_snapshot(progress):
            last_sent = self._raft.log.position_at(progress.sent_index)
            assert last_sent is not None
            self._send_append(server, last_sent)

    def _send_append(
        self, server: int, previous: Position, batch: tuple[bytes, ...] = (), *, is_heartbeat: bool = False
    ) -> None:
        """Send the entries in `batch`, which follow `previous`."""
        raft = self._raft
        commit_index = self._announced_commit
        # Report no more than the commit index. A learner's rebuild may end there, and a delayed message from before the
        # rebuild must not make the new replica look as if it had lost entries.
        acknowledged_index = min(self.followers[server].match_index, commit_index)
        raft.send(
            server,
            peer_messages.AppendEntries(
                generation=raft.generation,
                term=self.term,
                round=self.round,
                prev_log_index=previous.index,
                prev_log_digest=previous.digest,
                leader_commit=commit_index,
                entries=batch,
                phase=raft.leader_status.phase,
                writable=raft.leader_status.writable,
                acknowledged_index=acknowledged_index,
                is_heartbeat=is_heartbeat,
            ),
        )

    # --- responses ---

    def handle_append_entries_response(
        self, now: float, source: int, message: peer_messages.AppendEntriesResponse
    ) -> None:
        """Handle a follower's response to an append or to the last snapshot chunk."""
        progress = self._accept_response(now, source, message)
        if progress is None:
            return
        log = self._raft.log
        progress.write_seconds = message.write_seconds
        progress.is_reluctant = message.is_reluctant
        if progress.disk_full_reason != message.disk_full_reason:
            progress.disk_full_reason = message.disk_full_reason
            self.update_blocking_full_disks(now)
        if message.success:
            progress.damaged = False
            if size := progress.on_append_accepted(message.match_index):
                progress.window.on_acknowledged(now, size, self._raft.settings, progress.write_seconds)
        else:
            # Resume at the follower's suggestion if this log agrees there, or else at its commit index.
            position = log.position_at(message.match_index)
            hint_matches = position is not None and position.digest == message.match_digest
            progress.damaged = False
            if not progress.snapshot:
                progress.on_append_rejected(
                    message.match_index if hint_matches else message.commit_index, message.round
                )
        self._update_confirmed_round()
        self.maybe_commit(now)
        if self._raft.is_leader:  # Committing its own removal makes a leader step down.
            if source not in self._other_voters:
                self._maybe_promote(now, source, progress)
            self._maybe_send_append(now, source, progress)
            if self.transfer:
                self._maybe_send_timeout_now()

    def _accept_response(
        self,
        now: float,
        source: int,
        message: peer_messages.AppendEntriesResponse
        | peer_messages.InstallSnapshotResponse
        | peer_messages.RebuildRequest,
    ) -> Progress | None:
        """Record a response and return its sender's progress, or return None if the response is outdated."""
        progress = self.followers.get(source)
        if progress is None or message.term != self.term:
            return None
        is_rebuild = isinstance(message, peer_messages.RebuildRequest)  # `mark_damaged` checks its run id.
        if not is_rebuild and not progress.accept_response(message.run_id, message.round, self.round):
            return None
        progress.last_response_at = now
        return progress

    def _update_confirmed_round(self) -> None:
        """Advance `confirmed_round` to the newest round that a quorum of intact voters has answered."""
        if self.confirmed_round < self.round:
            values = [
                0 if (progress := self.followers[server]).damaged else progress.round for server in self._other_voters
            ]
            self.confirmed_round = max(self.confirmed_round, self._quorum_value(values, self.round))

    def maybe_commit(self, now: float) -> None:
        """Commit up to the highest entry of the current term that a quorum has stored durably (thesis 3.6.2)."""
        log = self._raft.log
        values = [
            0 if (progress := self.followers[server]).damaged else progress.match_index for server in self._other_voters
        ]
        index = self._quorum_value(values, self._raft.unsynced.durable_index)
        if index <= log.commit_index:
            return
        position = log.position_at(index)
        if position is not None and position.term == self.term:
            log.commit_to(index)
            self._uncommitted_since = now if index < log.last_index else inf
            if now >= self._commit_announced_at + self._raft.settings.spare_batch_seconds:
                self._announce_commit(now)
            if self._raft.node not in log.configuration.voters:
                self._check_quorum(now)

    def _announce_commit(self, now: float) -> None:
        """Let the next appends carry the current commit index.

        If it has advanced by several entries, the followers in the quorum are told at once, so that the next write does
        not have to wait while they apply them.
        """
        commit_index = self._raft.log.commit_index
        several = commit_index > self._announced_commit + 1
        self._announced_commit, self._commit_announced_at = commit_index, now
        for server, progress in self.followers.items():
            if several and not progress.is_spare:
                self._send_heartbeat(server, progress)

    def _maybe_promote(self, now: float, server: int, progress: Progress) -> None:
        """Promote a learner that has nearly caught up, unless another membership change is in progress."""
        log = self._raft.log
        if (
            server in log.configuration.learners
            and not progress.damaged
            and not progress.probing
            and log.last_index - progress.match_index <= self._raft.settings.max_promotion_lag
            and log.configuration_index <= log.commit_index
            and self._raft.state in ESTABLISHED
        ):
            self._raft.propose(now, membership.promote(log.configuration, server))

    # --- snapshots and rebuilds ---

    def handle_rebuild_request(self, now: float, source: int, message: peer_messages.RebuildRequest) -> None:
        """Start rebuilding a follower's replica. For a voter, a `ReplicaDamaged` entry is committed first."""
        progress = self._accept_response(now, source, message)
        if progress is not None and (
            progress.mark_damaged(message.run_id, message.round, self.round)
            or (progress.damaged and progress.run_id == message.run_id)
        ):
            self._maybe_send_snapshot(now, source, progress)

    def _maybe_send_snapshot(self, now: float, server: int, progress: Progress) -> None:
        """Start a snapshot transfer once a suitable snapshot exists, unless one is in progress."""
        raft = self._raft
        if not progress.run_id or (progress.damaged and raft.state not in ESTABLISHED):
            # A snapshot is addressed to a run id, and a `ReplicaDamaged` entry must wait for this term's first commit.
            return
        if progress.snapshot:
            return
        if progress.damaged and not progress.rebuild_min_index:
            if server not in raft.log.configuration.voters:
                progress.rebuild_min_index = raft.log.commit_index
            else:
                # The voter may have acknowledged any entry so far. Committing one more without it ensures that the
                # snapshot gives them all back.
                progress.rebuild_min_index = raft.log.last_index + 1
                raft.propose(now, entries.ReplicaDamaged(server, progress.run_id))
        assert raft.state_machine is not None
        if progress.damaged and progress.rebuild_min_index > raft.state_machine.applied_index:
            return
        progress.snapshot = SnapshotTransfer(raft.state_machine.applied_index, raft.state_machine.take_snapshot())
        progress.is_catching_up = True
        self._encode_snapshot_slice(now, server, progress, progress.snapshot)

    def _maybe_skip_entries(self, now: float, server: int, progress: Progress) -> None:
        """Send a snapshot to a follower that is working slowly through a much larger log.

        A snapshot discards the follower's watch history, so one on a fast link first gets time to catch up without it.
        """
        if not self.responded_recently(now, server) or not self._is_snapshot_cheaper(progress):
            progress.snapshot_cheaper_since = inf
            return
        progress.snapshot_cheaper_since = min(progress.snapshot_cheaper_since, now)
        if now >= progress.snapshot_cheaper_since + self._raft.settings.max_lag_seconds:
            self._maybe_send_snapshot(now, server, progress)

    def _is_snapshot_cheaper(self, progress: Progress) -> bool:
        """Whether a follower is receiving entries, and those not yet sent are far larger than a snapshot."""
        raft = self._raft
        if self._needs_snapshot(progress) or progress.disk_full_reason:
            return False
        if progress.sent_index >= raft.log.commit_index:
            return False
        assert raft.state_machine is not None
        threshold = 2 * raft.state_machine.estimate_snapshot_bytes() + raft.settings.min_skipped_bytes
        return raft.log.committed_bytes_after(progress.sent_index) > threshold

    def limit_compaction(self, index: int, max_lag_bytes: int) -> int:
        """Return how far up to `index` the log may be compacted, without a follower needing a second snapshot.

        A follower that lags by more than `max_lag_bytes` is not waited for.
        """
        log = self._raft.log
        limit = index
        for progress in self.followers.values():
            if not progress.is_catching_up:
                continue
            reached = progress.snapshot.index if progress.snapshot else progress.match_index
            if log.base.index <= reached < index and log.committed_bytes_after(reached) <= max_lag_bytes:
                limit = min(limit, reached)
            elif not progress.snapshot:
                progress.is_catching_up = False
        return limit

    def work_on_snapshots(self, now: float) -> None:
        """Encode a slice of each snapshot that a follower is waiting for."""
        for server, progress in self.followers.items():
            if progress.snapshot and not progress.snapshot.encoding.is_done:
                self._encode_snapshot_slice(now, server, progress, progress.snapshot)

    def _encode_snapshot_slice(self, now: float, server: int, progress: Progress, snapshot: SnapshotTransfer) -> None:
        if snapshot.encoding.advance(self._raft.settings.slice_bytes):
            self._send_snapshot_chunks(now, server, progress, snapshot)
        else:
            self._raft.has_snapshot_work = True

    def _send_snapshot_chunks(self, now: float, server: int, progress: Progress, snapshot: SnapshotTransfer) -> None:
        """Send the next chunks, as far as flow control allows."""
        settings = self._raft.settings
        record = snapshot.encoding.result
        share = progress.window.size(now, settings) // MAX_INFLIGHT_CHUNKS
        chunk_bytes = min(share, settings.snapshot_chunk_bytes)
        while (offset := snapshot.next_offset) < len(record) and len(snapshot.inflight) < MAX_INFLIGHT_CHUNKS:
            data = record[offset : offset + chunk_bytes]
            self._send_snapshot_chunk(server, progress, snapshot, data)
            snapshot.inflight.append(InFlight(offset + len(data), len(data), self.round))

    def _send_snapshot_chunk(self, server: int, progress: Progress, snapshot: SnapshotTransfer, data: bytes) -> None:
        raft = self._raft
        size = len(snapshot.encoding.result)
        offset = snapshot.next_offset
        raft.send(
            server,
            peer_messages.InstallSnapshot(
                raft.generation, self.term, progress.run_id, self.round, snapshot.index, size, offset, data
            ),
        )

    def handle_install_snapshot_response(
        self, now: float, source: int, message: peer_messages.InstallSnapshotResponse
    ) -> None:
        """Continue a snapshot transfer, from an earlier offset if the response shows a loss."""
        progress = self._accept_response(now, source, message)
        if progress is None or progress.snapshot is None or progress.snapshot.index != message.last_included_index:
            return
        snapshot = progress.snapshot
        if not snapshot.encoding.is_done:
            return  # This responds to an earlier transfer.
        if size := snapshot.on_response(message.offset, message.round, self.round):
            progress.window.on_acknowledged(now, size, self._raft.settings, write_seconds=None)
        self._send_snapshot_chunks(now, source, progress, snapshot)

    # --- reads ---

    def request_read_round(self, now: float) -> int:
        """Return the round that a linearizable read arriving now must wait for.

        It starts at the end of this event loop iteration, or after the round in flight, so concurrent reads share it.
        """
        # No other server can be elected without this one's vote, so its leadership needs no confirmation.
        if self._raft.is_only_voter:
            return self.confirmed_round
        if self.confirmed_round < self.round:
            return self.round + 1
        self.round_requested = self._raft.flush_due = True
        return self.round + 1

    # --- leadership transfer ---

    def hand_over_if_reluctant(self, now: float) -> None:
        """Start a transfer if this server is reluctant to lead, and another is willing."""
        if not self._raft.is_reluctant or self.transfer or now < self._next_hand_over_at:
            return
        if self.transfer_leadership(now, target=0, only_willing=True):
            self._next_hand_over_at = now + self._raft.settings.hand_over_retry_seconds

    def transfer_leadership(self, now: float, target: int, only_willing: bool = False) -> int:
        """Start a transfer to a voter, or to the most up-to-date one if `target` is 0.

        Return it, or 0 if none can lead. A reluctant voter is the last resort, and is not eligible with `only_willing`
        or as the `target`.
        """
        configuration = self._raft.log.configuration
        eligible = {server for server in configuration.voters if server not in configuration.stopped}
        eligible &= self.healthy_servers(now) - {self._raft.node}
        eligible = {server for server in eligible if target in (0, server)}
        willing = {server for server in eligible if not self.followers[server].is_reluctant}
        if willing or only_willing or target:
            eligible = willing
        if not eligible or self.blocking_full_disks:
            return 0
        successor = max(eligible, key=lambda server: (self.followers[server].match_index, -server))
        settings = self._raft.settings
        catch_up_seconds = MAX_INFLIGHT_APPENDS * (self.followers[successor].write_seconds or 0.0)
        disk_allowance = min(catch_up_seconds, settings.max_disk_allowance_seconds)
        self.transfer = LeadershipTransfer(successor, now + settings.transfer_timeout_seconds + disk_allowance)
        self._maybe_send_timeout_now()
        return successor

    def _maybe_send_timeout_now(self) -> None:
        """Tell the target of a transfer to start its election, once it has the whole log."""
        raft = self._raft
        progress = self.followers.get(self.transfer.target) if self.transfer else None
        if self.transfer and progress and progress.match_index == raft.log.last_index:
            raft.send(self.transfer.target, peer_messages.TimeoutNow(raft.generation, self.term))

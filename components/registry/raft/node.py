"""One Raft server: persistent state, role changes and the follower side of replication. Pure: no I/O.

`Election` runs elections and `Leadership` is the leader side. Messages and disk writes are appended to `effects`.

The design differs from the thesis in three ways. The consistency check compares the previous entry's chained digest
instead of its term. A follower that rejects an append suggests where to resume (the end of its log if that is too
short, or else its commit index), so the leader never searches backwards. A damaged replica is excluded until it is
rebuilt from a snapshot; for a voter, that snapshot must include a `ReplicaDamaged` entry.

The package's docstring defines generation, digest and damaged.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any, cast

from covey.bus.machine import Effect, ImpossibleTransition, Notify, Send
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records

from . import membership, peer_messages
from .interfaces import LeaderStatus, RandomSource, StateMachine
from .leader import Leadership
from .leader_election import Election
from .peer_messages import PeerMessage
from .replay import Recovered
from .snapshots import IncomingSnapshot
from .states import LEADER_STATES, NON_LEADER_STATES, TRANSITIONS, State, Trigger
from .unsynced_writes import UnsyncedWrites
from .write_latency import WriteLatency

RUN_ID_BITS = 53
"""Random bits in a run id: as many as a JSON number holds exactly."""

_FROM_LEADER = (peer_messages.AppendEntries, peer_messages.InstallSnapshot)


class Raft:
    """One server's Raft state. Servers are identified by their node numbers, and 0 means none."""

    def __init__(self, node: int, recovered: Recovered, settings: Settings, random: RandomSource) -> None:
        self.node = node
        self.generation = recovered.store.generation  # It increases with each restore or forced recovery.
        self.log = log = recovered.log
        self.current_term = recovered.current_term
        self.voted_for = recovered.voted_for
        self.settings = settings
        self.random = random
        self.state = State.FOLLOWER
        self.run_id = random.getrandbits(RUN_ID_BITS)  # It changes at each start, and when the replica is damaged.
        self.is_reluctant = False  # It votes as usual, but wants to lead only if no other server can.
        self.leader = 0
        self.leader_status = LeaderStatus()
        self.leadership: Leadership | None = None
        self.state_machine: StateMachine | None = None
        self.effects: list[Effect] = []
        self.cause = ""  # The trace id of the input being handled. The resulting effects carry it.
        self.disk_full_reason = ""  # The error of the last write, if it failed for lack of space.
        self.damage_reason = ""  # Set only for damage that is detected at run time.
        self.unsynced = UnsyncedWrites(log.last_index)
        self.write_latency = WriteLatency()
        self.disk_retry_at: float | None = None  # While set, the disk is full and nothing is written.
        self.hard_state_dirty = False  # The term or vote has changed and has not been written.
        self._unsynced_snapshot: bytes | None = None  # A snapshot that was installed and is not durable yet.
        # The last commit index written to disk. It lets a restarted server apply entries before it hears from a leader.
        self._written_commit_hint = log.commit_index
        self.election = Election(self)
        self._incoming_snapshot: IncomingSnapshot | None = None
        self.flush_due = False  # There is something to send at the end of this event loop iteration.
        self.has_snapshot_work = False  # `work_on_snapshots` must be called soon.
        self._format_trace: Callable[[], str] = str

    @property
    def is_leader(self) -> bool:
        """Whether this server is the leader."""
        return self.state in LEADER_STATES

    @property
    def is_only_voter(self) -> bool:
        """Whether this server is the only voter."""
        return self.log.configuration.voters == (self.node,)

    @property
    def is_only_server(self) -> bool:
        """Whether this server leads and no other, including learners and departing ones, can hold its entries."""
        configuration_committed = self.log.configuration_index <= self.log.commit_index
        return (
            self.is_leader
            and configuration_committed
            and membership.all_servers(self.log.configuration) == (self.node,)
        )

    @property
    def deadline(self) -> float | None:
        """When `tick` must be called next, or 0.0 if `flush` is due.

        `tick` does not flush. On 0.0 the driver steps `RegistryMachine` at the end of this event loop iteration, and
        that step calls `flush`.
        """
        if self.flush_due:
            return 0.0
        deadline: float | None = None
        if self.leadership:
            deadline = self.leadership.deadline
        # A damaged replica never campaigns, so it needs the timer only to forget a leader that has gone silent.
        elif self.state is not State.DAMAGED or self.leader:
            deadline = self.election.deadline
        if self.disk_retry_at is not None and (deadline is None or self.disk_retry_at < deadline):
            deadline = self.disk_retry_at
        return deadline

    def start(self, now: float) -> None:
        """Start the election timer. A single server elects itself immediately."""
        # The first timeout is short, so that a cluster starts quickly. The pre-vote protects an existing leader.
        # The range is wider than after a closed link, so that servers that start together seldom split the vote. Safety
        # does not depend on the factor 3.
        delay = (
            0.0
            if self.is_only_voter
            else self.random.uniform(self.settings.min_link_down_seconds, 3 * self.settings.max_link_down_seconds)
        )
        self.election.deadline = now + delay
        self.tick(now)

    def tick(self, now: float) -> None:
        """Run the expired timers."""
        self.update_write_latency(now)
        # A single server does not retry failed writes: see `roll_back_unsynced`.
        if self.disk_retry_at is not None and now >= self.disk_retry_at and not self.is_only_server:
            self._retry_unsynced_writes()
        if self.leadership:
            self.leadership.tick(now)
        elif now >= self.election.deadline and (self.state in NON_LEADER_STATES or self.leader):
            self.election.on_timeout(now)

    def update_write_latency(self, now: float) -> None:
        """Bring `write_latency` up to date. A snapshot is not timed, because it is slow on any disk if it is large."""
        self.write_latency.update(now, is_writing=len(self.unsynced) > 0 and self._unsynced_snapshot is None)

    def work_on_snapshots(self, now: float) -> None:
        """Do one slice of the work on snapshots that are to be sent, or that were received."""
        self.has_snapshot_work = False
        incoming = self._incoming_snapshot
        if self.leadership:
            self.leadership.work_on_snapshots(now)
        elif incoming is None or not incoming.is_complete or incoming.decoding.is_done:
            return
        elif not incoming.decoding.advance(self.settings.slice_bytes):
            self.has_snapshot_work = True
        elif self.leader == incoming.source and now < self.election.leader_seen_at + self.settings.min_election_seconds:
            # Much may have changed during the decoding, so the last chunk passes all checks again, like a duplicate.
            # A silent leader must send it again itself, so that it is not mistaken for alive.
            self._handle_install_snapshot(now, incoming.source, incoming.last_message)

    def transition(self, trigger: Trigger) -> None:
        """Apply a state transition."""
        target = TRANSITIONS.get((self.state, trigger))
        if target is None:
            raise self.invalid_transition(trigger.name)
        self.state = target
        if target not in LEADER_STATES:
            self.leadership = None

    def invalid_transition(self, what: str) -> ImpossibleTransition:
        """Return the error for an invalid transition, with the recent inputs."""
        return ImpossibleTransition(f"{what} in state {self.state.value}; recent inputs:\n  {self._format_trace()}")

    def attach(self, format_trace: Callable[[], str], state_machine: StateMachine) -> None:
        """Attach the state machine and a function that formats its recent inputs."""
        self._format_trace, self.state_machine = format_trace, state_machine

    # --- persistence ---

    def persist(self, encoded_records: Sequence[bytes], when_durable: Sequence[Effect] = ()) -> None:
        """Write records, with the term and vote if they changed, and release `when_durable` afterwards.

        The commit index is added only to other records, because it would cost a vote another sync. Nothing is written
        while backing off from a full disk.
        """
        if self.disk_retry_at is not None:
            return
        encoded_records = list(encoded_records)
        if encoded_records and self.log.commit_index > self._written_commit_hint:
            self._written_commit_hint = self.log.commit_index
            encoded_records.append(records.encode_commit_hint(self._written_commit_hint))
        has_hard_state = self.hard_state_dirty
        if has_hard_state:
            encoded_records.insert(0, records.encode_hard_state(self.current_term, self.voted_for))
            self.hard_state_dirty = False
        assert encoded_records, "an empty write would never complete"
        self.effects.append(
            self.unsynced.add(
                encoded_records, self.log.last_index, self.current_term, when_durable, self.cause, has_hard_state
            )
        )

    def on_persisted(self, now: float, write_number: int, seconds: float = 0.0) -> None:
        """Handle a completed write: release held messages, count this server's vote and advance the commit index."""
        self.write_latency.record(now, seconds if self._unsynced_snapshot is None else 0.0)
        was_writing_vote = self.election.is_writing_vote
        try:
            self.effects.extend(self.unsynced.complete(write_number, self.current_term))
        except ValueError as error:
            raise self.invalid_transition(str(error)) from error
        if self.disk_full_reason:
            self.disk_full_reason = ""
            if self.leadership:
                self.leadership.update_blocking_full_disks(now)
        if self._unsynced_snapshot is not None and not len(self.unsynced):
            self._unsynced_snapshot = None
        # A rebuild is complete once its snapshot is durable.
        if (
            self.state is State.DAMAGED
            and self.unsynced.durable_index >= self.log.base.index > 0
            and self._unsynced_snapshot is None
        ):
            self.transition(Trigger.REBUILT)
            self.election.reset_timer(now)
        if was_writing_vote and not self.election.is_writing_vote:
            self.election.on_vote_durable(now, seconds)
        if self.leadership:
            self.leadership.maybe_commit(now)

    def on_disk_full(self, now: float, reason: str) -> None:
        """Handle a full disk by retrying later.

        A leader transfers leadership on the second failure, by which time it knows which other disks are full.
        """
        failed_before = self.disk_full_reason != ""
        self.disk_full_reason = reason
        self.unsynced.discard_all()
        # The discarded writes may have held the term, the vote or the commit index, so the retry writes them all.
        self.hard_state_dirty = True
        self.disk_retry_at = now + self.settings.disk_retry_seconds
        self._written_commit_hint = 0
        if not self.is_leader:
            self.transition(Trigger.DISK_FULL)
            # A candidate must write its own vote, so an election before the retry would be futile.
            self.election.deadline = self.disk_retry_at + (
                0.0 if self.is_only_voter else self.election.random_timeout()
            )
        elif failed_before and self.leadership:
            self.leadership.transfer_leadership(now, target=0)  # Any voter will do.

    def _retry_unsynced_writes(self) -> None:
        """Write everything again that a full disk discarded."""
        self.disk_retry_at = None
        encoded_records: list[bytes] = []
        if self._unsynced_snapshot is not None:
            encoded_records.append(self._unsynced_snapshot)
            start = self.log.base.index
        elif self.state is State.DAMAGED:
            return  # A damaged replica has nothing worth writing.
        else:
            # The discarded writes may have included a truncation, so the disk may hold entries after `start` that the
            # log no longer has. A truncation record makes recovery ignore them.
            start = max(self.unsynced.durable_index, self.log.base.index)
            position = self.log.position_at(start)
            assert position is not None
            encoded_records.append(records.encode_truncation(position.index, position.term, position.digest))
        encoded_records.extend(self.log.records_from(start + 1, max_bytes=sys.maxsize))
        self.persist(encoded_records)

    def roll_back_unsynced(self, now: float, reason: str) -> None:
        """Handle a single server's full disk by rolling back the entries that are not durable.

        Durable entries stay even if uncommitted, because an earlier run may have acknowledged them.
        """
        self.disk_retry_at = None
        self.disk_full_reason = reason
        self.unsynced.discard_all()
        self.log.truncate_after(max(self.log.commit_index, self.unsynced.durable_index))
        if self.leadership:
            self.leadership.on_configuration_changed(now)
            self.leadership.update_blocking_full_disks(now)

    def send(self, to: int, message: PeerMessage) -> None:
        """Send a message to another server."""
        self.effects.append(Send(peer_messages.server_address(to), message, self.cause))

    # --- role changes ---

    def forget_leader(self) -> None:
        """Record that no leader is known."""
        self.leader, self.leader_status = 0, LeaderStatus()

    def become_leader(self, now: float) -> None:
        """Start leading after winning an election."""
        self.transition(Trigger.ELECTED)
        self.leader = self.node
        self.election.backoff = 0
        self._incoming_snapshot = None
        self.leadership = Leadership(self, now)

    def advance_term(self, now: float, term: int, persist: bool = True) -> None:
        """Move to a newer term as a follower. Without `persist`, the caller must write the term."""
        self.current_term, self.voted_for = term, 0
        self.hard_state_dirty = True
        self._incoming_snapshot = None
        if self.is_leader or self.leader:
            self.forget_leader()
        if self.state is not State.FOLLOWER:
            self.transition(Trigger.BECOME_FOLLOWER)
            self.election.reset_timer(now)
        if persist and self.state is not State.DAMAGED:
            self.persist([])

    def step_down(self, now: float) -> None:
        """Stop leading after losing quorum or being removed."""
        self.transition(Trigger.BECOME_FOLLOWER)
        self.forget_leader()
        self.election.deadline = now  # An immediate pre-vote shows whether another majority exists.

    def on_peer_down(self, now: float, node: int) -> None:
        """Handle a closed link."""
        if self.leadership:
            self.leadership.on_peer_down(now, node)
        elif node == self.leader:
            self.election.on_leader_down(now)

    # --- follower ---

    def receive(self, now: float, source: int, message: Any) -> None:
        """Handle a message from another server."""
        if self.state is not State.DAMAGED:
            if message.generation < self.generation:
                self._reject_outdated_sender(source)
                return
            self.observe_generation(now, message.generation)
        if self.state is State.DAMAGED and not isinstance(message, _FROM_LEADER):
            return  # A damaged replica neither votes nor counts toward a quorum.
        if handler := self._handlers.get(type(message)):
            handler(self, now, source, message)
        else:
            Election.handlers[type(message)](self.election, now, source, message)

    def observe_generation(self, now: float, generation: int) -> None:
        """Mark the replica as damaged if another server has a newer generation."""
        if generation > self.generation and self.state is not State.DAMAGED:
            self.mark_damaged(
                now, f"the cluster is at generation {generation}, but this replica is at {self.generation}"
            )

    def mark_damaged(self, now: float, reason: str) -> None:
        """Exclude this replica from Raft until it is rebuilt."""
        self.damage_reason = reason
        self.transition(Trigger.DAMAGED)
        self.forget_leader()
        self.unsynced = self.unsynced.after_log_reset()  # Writes in flight must not count as this replica's rebuild.
        self.effects.append(Notify("damaged", reason))
        self.run_id = self.random.getrandbits(RUN_ID_BITS)
        # Start over like an empty server, which follows any leader and takes its generation from the snapshot.
        self.generation = 0
        self.current_term, self.voted_for = 0, 0
        self.hard_state_dirty = False
        self._incoming_snapshot = None
        self._unsynced_snapshot = None
        self._written_commit_hint = 0

    def _follow_leader(self, now: float, source: int, term: int) -> None:
        """Accept `source` as the leader of `term`, and restart the election timer."""
        if term > self.current_term:
            self.advance_term(now, term)
        if self.is_leader:
            raise self.invalid_transition(f"node {source} leads in term {term} too")
        if self.state in NON_LEADER_STATES and self.state is not State.FOLLOWER:
            self.transition(Trigger.BECOME_FOLLOWER)
        self.leader = source
        self.election.on_leader_seen(now)

    def _handle_append_entries(self, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        """Follow the sender and append its entries. A damaged replica asks to be rebuilt instead."""
        if message.term < self.current_term:
            self._reject_outdated_sender(source)
            return
        self._follow_leader(now, source, message.term)
        if self.leader_status != (message.phase, message.writable):
            self.leader_status = LeaderStatus(message.phase, message.writable)
        if self.state is State.DAMAGED:
            self.send(
                source, peer_messages.RebuildRequest(message.generation, message.term, self.run_id, message.round)
            )
            return
        try:
            self._append_entries(now, source, message)
        except records.BadRecord:
            # A record is corrupt or out of sequence, so the leader must send it again.
            self._reject_append(source, message.round)

    def _append_entries(self, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        """Run the consistency check, append the new entries and delete conflicting ones.

        Respond once they are durable.
        """
        log = self.log
        received = message.entries
        # These advance over the received entries, and identify the last one that matches the leader's log.
        index, digest = message.prev_log_index, message.prev_log_digest
        if index < log.base.index:  # Entries in the snapshot are committed, so they match the leader's.
            received = received[log.base.index - index :]
            index, digest = log.base.index, log.base.digest
            if not received:
                self._send_success(source, message.round, min(index, message.prev_log_index + len(message.entries)))
                return
        position = log.position_at(index)
        if position is None or position.digest != digest:
            self._handle_log_mismatch(now, source, message)
            return
        if self.disk_retry_at is not None:
            received = ()  # The disk is full, so treat the message as a heartbeat. The leader resends the entries.
        to_persist: list[bytes] = []
        for encoded in received:
            # Decoding verifies that the record's digest chains to that of the previous entry.
            record = records.decode(encoded, position=0, previous_digest=digest)
            if record.index != index + 1:
                raise records.BadRecord(record.position, f"expected entry {index + 1}, found {record.index}")
            index, digest = record.index, record.digest
            existing = log.position_at(index)
            if existing is not None:
                if existing.digest == digest:
                    continue
                if index <= log.commit_index:
                    self.mark_damaged(now, f"its entry {index} differs from the one committed by primary node {source}")
                    return
                to_persist.append(self._truncate_after(index - 1))
            log.append(encoded, record)
            to_persist.append(encoded)
        # Entries after `index` were not compared with the leader's, so its commit index says nothing about them.
        if min(message.leader_commit, index) > log.commit_index:
            log.commit_to(min(message.leader_commit, index))
        if to_persist:
            response = self._success_response(message.round, index)
            self.persist(to_persist, [Send(peer_messages.server_address(source), response, self.cause)])
        else:
            self._send_success(source, message.round, index)

    def _handle_log_mismatch(self, now: float, source: int, message: peer_messages.AppendEntries) -> None:
        """Reject an append that fails the consistency check, or detect that this replica has lost entries."""
        # No checksum detects this: the replica was restored from an image, or its disk dropped synced writes.
        if message.prev_log_index <= message.acknowledged_index:
            self.mark_damaged(
                now, f"it lacks entry {message.prev_log_index}, which it had acknowledged to node {source}"
            )
            # The files still look intact, and the next leader could not detect the loss. This notification makes the
            # server write the marker file `distrusted`, so that the replica counts as damaged after a restart too.
            self.effects.append(Notify("distrusted", self.damage_reason))
        else:
            self._reject_append(source, message.round, message.prev_log_index)

    def _truncate_after(self, index: int) -> bytes:
        """Delete the entries after `index`, and return the truncation record to persist."""
        self.log.truncate_after(index)
        self.unsynced.truncate_after(index)
        last = self.log.last_position
        return records.encode_truncation(last.index, last.term, last.digest)

    def _success_response(
        self, round: int, match_index: int, disk_full_reason: str = ""
    ) -> peer_messages.AppendEntriesResponse:
        return peer_messages.AppendEntriesResponse(
            self.generation,
            self.current_term,
            self.run_id,
            round,
            success=True,
            match_index=match_index,
            match_digest=b"",
            commit_index=self.log.commit_index,
            disk_full_reason=disk_full_reason,
            write_seconds=self.write_latency.seconds,
            is_reluctant=self.is_reluctant,
        )

    def _send_success(self, source: int, round: int, match_index: int) -> None:
        """Respond at once, acknowledging only the entries up to `match_index` that are already durable."""
        self.send(
            source, self._success_response(round, min(match_index, self.unsynced.durable_index), self.disk_full_reason)
        )

    def _reject_outdated_sender(self, source: int) -> None:
        """Tell an outdated sender the current term and generation.

        A refused pre-vote carries both and has no other effect. An `AppendEntriesResponse` could be mistaken for a
        response in that server's next term, or hide a damaged replica.
        """
        self.send(source, peer_messages.PreVoteResponse(self.generation, self.current_term, vote_granted=False))

    def _reject_append(self, source: int, round: int, prev_log_index: int = 0) -> None:
        """Reject an append. Suggest resuming at the end of this log if it is too short, or else at its commit index."""
        log = self.log
        hint = log.last_position if prev_log_index > log.last_index else log.position_at(log.commit_index)
        assert hint is not None
        response = peer_messages.AppendEntriesResponse(
            self.generation,
            self.current_term,
            self.run_id,
            round,
            success=False,
            match_index=hint.index,
            match_digest=hint.digest,
            commit_index=log.commit_index,
            disk_full_reason=self.disk_full_reason,
            write_seconds=self.write_latency.seconds,
            is_reluctant=self.is_reluctant,
        )
        self.send(source, response)

    # --- receiving a snapshot ---

    def _handle_install_snapshot(self, now: float, source: int, message: peer_messages.InstallSnapshot) -> None:
        """Collect a snapshot's chunks, install it after the last one, and acknowledge it once it is durable."""
        if message.term < self.current_term:
            self._reject_outdated_sender(source)
            return
        self._follow_leader(now, source, message.term)
        if message.run_id != self.run_id:
            return  # The snapshot was meant for this server before it restarted or was damaged, and may be too old.
        if self.state is not State.DAMAGED and message.last_included_index <= self.log.commit_index:
            self._send_success(source, message.round, message.last_included_index)
            return
        if self._unsynced_snapshot is not None:
            return  # The previous snapshot is still being written.
        incoming = self._incoming_snapshot
        identity = (source, message.last_included_index, message.size)
        if incoming is None or (incoming.source, incoming.index, incoming.size) != identity:
            incoming = self._incoming_snapshot = IncomingSnapshot(source, message, self.settings)
        incoming.add_chunk(message)
        if self.state is not State.DAMAGED and incoming.is_prefix_of(self.log):
            # Keep the log, because its later entries may have been acknowledged (thesis, figure 5.3).
            self._incoming_snapshot = None
            self.log.commit_to(message.last_included_index)
            self._send_success(source, message.round, message.last_included_index)
            return
        if incoming.is_complete and not incoming.decoding.advance(self.settings.slice_bytes):
            self.has_snapshot_work = True
        elif incoming.is_complete:
            self._incoming_snapshot = None
            if self._install_snapshot(message, incoming):
                response = Send(
                    peer_messages.server_address(source),
                    self._success_response(message.round, message.last_included_index),
                    self.cause,
                )
                hard_state = records.encode_hard_state(self.current_term, self.voted_for)
                assert self._unsynced_snapshot is not None
                self.persist([hard_state, self._unsynced_snapshot], [response])
                return
            # The snapshot is corrupt, so ask for it again from offset 0.
            incoming = IncomingSnapshot(source, message, self.settings)
        # The response tells the leader where to continue.
        progress = peer_messages.InstallSnapshotResponse(
            message.generation,
            message.term,
            self.run_id,
            message.round,
            message.last_included_index,
            incoming.received_bytes,
        )
        self.send(source, progress)

    def _install_snapshot(self, message: peer_messages.InstallSnapshot, incoming: IncomingSnapshot) -> bool:
        """Replace the state and the log with a snapshot. Return False if it is corrupt."""
        assert self.state_machine is not None
        if incoming.decoding.result is None:
            return False
        store, position = incoming.decoding.result
        self.state_machine.install_snapshot(store, position, incoming.size)
        self.generation = message.generation
        if self.state is State.DAMAGED:
            # The lost replica may have voted in this term. A vote for the current leader is the only safe assumption.
            self.voted_for = self.leader
        self.hard_state_dirty = False  # The caller writes the term and vote together with the snapshot.
        self._unsynced_snapshot = cast(bytes, incoming.data)  # It no longer changes, and is too large to copy.
        self.unsynced = self.unsynced.after_log_reset()
        self._written_commit_hint = position.index
        return True

    # --- responses to the leader ---

    def _handle_append_entries_response(
        self, now: float, source: int, message: peer_messages.AppendEntriesResponse
    ) -> None:
        if message.term > self.current_term:
            self.advance_term(now, message.term)
        elif self.leadership:
            self.leadership.handle_append_entries_response(now, source, message)

    def _handle_rebuild_request(self, now: float, source: int, message: peer_messages.RebuildRequest) -> None:
        if self.leadership:
            self.leadership.handle_rebuild_request(now, source, message)

    def _handle_install_snapshot_response(
        self, now: float, source: int, message: peer_messages.InstallSnapshotResponse
    ) -> None:
        if self.leadership:
            self.leadership.handle_install_snapshot_response(now, source, message)

    _handlers: dict[type[Any], Callable[[Raft, float, int, Any], None]] = {
        peer_messages.AppendEntries: _handle_append_entries,
        peer_messages.InstallSnapshot: _handle_install_snapshot,
        peer_messages.AppendEntriesResponse: _handle_append_entries_response,
        peer_messages.RebuildRequest: _handle_rebuild_request,
        peer_messages.InstallSnapshotResponse: _handle_install_snapshot_response,
    }

    # --- leader ---

    def propose(self, now: float, body: entries.Body) -> entries.Entry:
        """Append an entry, write it to disk and schedule its replication."""
        assert self.leadership is not None
        last = self.log.last_position
        entry = entries.Entry(self.current_term, last.index + 1, self.leadership.log_time(now), body)
        data = entries.encode(entry, last.digest)
        self.log.append(data, records.decode_trusted(data))
        if isinstance(body, entries.Configuration):
            self.leadership.on_configuration_changed(now)
        self.persist([data])
        self.flush_due = bool(self.leadership.followers)
        return entry

    def flush(self, now: float) -> None:
        """Send the entries and the read round accumulated in this event loop iteration."""
        self.flush_due = False
        if self.leadership and self.leadership.round_requested:
            self.leadership.round_requested = False
            self.leadership.broadcast_heartbeat(now)
        elif self.leadership:
            self.leadership.broadcast_append(now)

    def check_invariants(self) -> None:
        """Check INV-1, INV-3, INV-6 and INV-7."""
        self.log.check_invariants()
        assert self.unsynced.durable_index <= self.log.last_index, "INV-7: the durable index is past the end of the log"
        assert (self.leadership is not None) == self.is_leader, "INV-1: leader state does not match the role"
        if self.is_leader:
            assert self.leader == self.node and self.voted_for == self.node, (
                "INV-1: a leader that did not vote for itself"
            )

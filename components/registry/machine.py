"""The state machine of one registry server. Pure: no I/O.

`Raft` decides who leads and what is committed. This module applies committed entries to the store and responds to
requests: to a write once it is applied, and to a linearizable read once a majority confirms the leader. A follower
serves stale reads and redirects the rest. Time arrives as `now`; a `Persist` effect is durable once `Persisted`
arrives.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from mmap import mmap
from typing import Any

from covey.bus.machine import Abandoned, Asked, Effect, Message, Persisted, Received, Reply, Send
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.interfaces.registry import Phase, TransferResult, WatchResult
from covey.components.records.registry_keys import check_prefixes
from covey.errors import (
    CoveyError,
    NoQuorum,
    NotPrimary,
    Overloaded,
    ReadOnly,
    Refused,
    StaleEpoch,
    UsageError,
)
from msgspec.structs import replace

from . import messages
from .messages import SERVICE, AppendSystem, Leading
from .raft import membership
from .raft.interfaces import LeaderStatus, RandomSource
from .raft.leader import Leadership
from .raft.memory_log import Log, Position
from .raft.node import Raft
from .raft.peer_messages import PeerMessage
from .raft.replay import Recovered
from .raft.snapshot_jobs import SnapshotJobs
from .raft.states import AWAITING_COMMIT, ESTABLISHED, PHASE_BY_STATE, STALE_HINT, State, Trigger
from .requests import leases, queries, quota, status, validation
from .requests.announcer import Announcer
from .requests.held_locks import check_lock_request
from .requests.job_admission import JobAdmission
from .requests.leadership_transfer import PendingTransfers
from .requests.lease_timers import LeaseTimers
from .requests.pending_writes import (
    KEEPS_BATCH_OPEN,
    BatchResults,
    PendingWrite,
    PendingWrites,
    Proposal,
    Waiter,
    client_result,
)
from .requests.read_index import PendingRead, ReadIndex
from .requests.read_queue import ReadQueue
from .requests.scoped_ids import with_first_id
from .requests.watchers import PendingWatch, Watchers
from .requests.write_queue import RESERVE_FACTOR, QueuedWrite, WriteQueue, goes_ahead
from .settings import Settings
from .state import entries
from .state.jobs import ROW_COST_BYTES, Computation
from .state.lease_table import lease_id_at
from .state.store import Outcome, Store
from .storage.contents import Damage


class RegistryMachine:
    """One registry server, built from its recovered state and driven by `step`."""

    def __init__(self, node: int, recovered: Recovered, settings: Settings, random: RandomSource) -> None:
        self.node = node
        self.settings = settings
        self.store = recovered.store
        self.damaged, self.repaired = recovered.damaged, recovered.repaired
        self.raft = Raft(node, recovered, settings, random)
        if self.damaged:
            self.raft.transition(Trigger.DAMAGED)
        self._started = False
        self._group_formed = False
        self._writes_opened_index = 0  # The entry that enabled writes in this epoch.
        self._pending = PendingWrites()
        self._write_queue = WriteQueue(self.raft, self._pending)
        self._quota = quota.Admission()
        self._job_admission = JobAdmission()
        self._read_index = ReadIndex()
        self._reads = ReadQueue(settings.read_slice_bytes)
        self._lease_timers = LeaseTimers()
        self._transfer_requests = PendingTransfers()
        self._snapshots = SnapshotJobs(self.raft, recovered)
        self._next_slice_at: float | None = None  # When work that is done in slices continues.
        self._has_backlog = False  # Committed entries are waiting for the next slice.
        self._retry_proposal_at: float | None = None  # When a single server tries its full disk again.
        self._watchers = Watchers(settings.max_watches)
        self._announcer = Announcer(settings.max_pollers, settings.poller_expiry_seconds)
        self._now = 0.0
        self._announced_state: tuple[Any, ...] = ()  # What `leading` was derived from when it was last announced.
        self._trace: deque[tuple[float, State, type]] = deque(maxlen=20)  # Recent inputs, for error messages.
        self._highest_counters = (0, 0, 0)
        self._highest_answered_index = 0

    @property
    def state(self) -> State:
        """The server's current state."""
        return self.raft.state

    @property
    def epoch(self) -> int:
        """The current epoch (Raft term)."""
        return self.raft.current_term

    @property
    def phase(self) -> Phase:
        """The registry's phase. A follower reports the primary's."""
        raft = self.raft
        if raft.is_leader or not raft.leader or self.state is State.DAMAGED:
            return PHASE_BY_STATE[self.state]
        return raft.leader_status.phase

    @property
    def writable(self) -> bool:
        """Whether the primary accepts user writes."""
        if self.raft.is_leader or not self.raft.leader:
            return self.state is State.WRITABLE_LEADER
        return self.raft.leader_status.writable

    @property
    def leading(self) -> Leading:
        """The primary as announced to other nodes."""
        return status.announced_primary(self.raft, self.phase, self.writable)

    @property
    def read_only_reason(self) -> str:
        """Why user writes are disabled, or an empty string."""
        return "" if self.writable else status.read_only_reason(self.raft, self.damaged)

    @property
    def deadline(self) -> float | None:
        """When `step` must be called next; 0 means immediately."""
        if not self._started or self.raft.flush_due or self._pending.batch_bytes:
            return 0.0
        deadline = self.raft.deadline
        transfer_deadline = self._transfer_requests.deadline if self._transfer_requests.waiting else None
        lease_deadline = self._lease_timers.deadline if self.raft.state is State.WRITABLE_LEADER else None
        watch_deadline = self._watchers.deadline
        timers = (watch_deadline, self._retry_proposal_at, self._next_slice_at, transfer_deadline, lease_deadline)
        for candidate in timers:
            if candidate is not None and (deadline is None or candidate < deadline):
                deadline = candidate
        return deadline

    def step(self, now: float, event: Any = None) -> list[Effect]:
        """Process one input and return its effects."""
        self._now = now
        raft = self.raft
        raft.cause = getattr(event, "cause", "")
        leadership = raft.leadership
        self._trace.append((now, raft.state, type(event)))
        if not self._started:
            self._started = True
            raft.attach(self._format_trace, self)
            raft.start(now)
        # The transactions of one event loop iteration share an entry. Any other input closes the batch.
        if self._pending.batch_bytes and not isinstance(getattr(event, "question", event), KEEPS_BATCH_OPEN):
            self._propose(*self._pending.close_batch())
        if event is not None:
            if (handler := self._event_handlers.get(type(event))) is None:
                raise raft.invalid_transition(f"input {event!r}")
            handler(self, event)
            if self._pending.batch_bytes and not raft.effects:
                return []  # The remaining work is done once, at the end of the event loop iteration.
        if raft.flush_due and not isinstance(event, Asked):
            raft.flush(now)
        raft.tick(now)
        if self._retry_proposal_at is not None and now >= self._retry_proposal_at:
            self._retry_proposal()
        # Many inputs can arrive in one event loop iteration, so none of them triggers a slice.
        if event is None and self._next_slice_at is not None and now >= self._next_slice_at:
            self._run_slice(leadership)
        self._process_raft_changes(leadership)
        if raft.state is State.WRITABLE_LEADER and (expired := self._lease_timers.pop_expired(now, self.store.leases)):
            self._propose(entries.LeaseRevocation("", expired), [])
        if self._write_queue.waiting:
            self._propose_queued_writes()
        for watch in self._watchers.pop_expired(now):
            self._respond_to_watch(watch, self.store.revision + 1)
        if self._next_slice_at is None and self._has_sliced_work:
            self._next_slice_at = now + self.settings.slice_pause_seconds
        effects, raft.effects = raft.effects, []
        return effects

    def _run_slice(self, previous_leadership: Leadership | None) -> None:
        self._next_slice_at = None
        self._has_backlog = False
        if self.raft.leadership is previous_leadership:  # Otherwise the waiting reads are about to fail.
            self._reads.run_slice(self._now)
        self._snapshots.run_slice()
        self.raft.work_on_snapshots(self._now)

    @property
    def _has_sliced_work(self) -> bool:
        if self._has_backlog or self._reads.needs_slice:
            return True
        return bool(self._snapshots.queue) or self.raft.has_snapshot_work

    def _format_trace(self) -> str:
        return "\n  ".join(f"{now:.6f} {state.value}: {kind.__name__}" for now, state, kind in self._trace)

    # --- reacting to changes of the Raft state ---

    def _process_raft_changes(self, previous_leadership: Leadership | None) -> None:
        """After each input: handle leadership changes, apply entries, serve reads and announce changes."""
        raft = self.raft
        if raft.leadership is not previous_leadership:
            if previous_leadership is not None:
                self._on_leadership_lost()
            if raft.leadership is not None:
                self._writes_opened_index = 0
                self._propose(entries.TermStarted(self.node), [])
        if raft.leadership and raft.leadership.blocking_full_disks and raft.state is State.WRITABLE_LEADER:
            raft.transition(Trigger.DISK_FULL)
            # This commits, after all pending entries, as soon as there is disk space.
            self._propose(entries.WritesOpened(), [])
        if self.store.index < raft.log.commit_index:
            self._apply_committed(0 if self._has_backlog else self.settings.slice_bytes)
        self._serve_confirmed_reads()
        if self._transfer_requests.waiting:
            for waiter, result in self._transfer_requests.pop_finished(self._now, raft):
                self._reply(waiter, result)
        if self._snapshots.schedule.is_due and self.state is not State.DAMAGED:
            self._snapshots.start_snapshot(self.store)
        if self._announced_state != (raft.state, raft.current_term, raft.leader, raft.leader_status):
            if raft.is_leader:
                raft.leader_status = LeaderStatus(PHASE_BY_STATE[raft.state], raft.state is State.WRITABLE_LEADER)
            self._announced_state = (raft.state, raft.current_term, raft.leader, raft.leader_status)
            raft.effects.extend(self._announcer.announce(self.leading, self._now))

    def _apply_committed(self, max_cost: float) -> None:
        """Apply committed entries until they have cost `max_cost` bytes, respond to their clients and wake watchers.

        The backlog never exceeds what a primary may have pending, so a slow follower still slows down its primary.
        """
        raft, store = self.raft, self.store
        while store.index < raft.log.commit_index:
            if max_cost <= 0 and raft.log.committed_bytes_after(store.index) <= self.settings.max_proposal_bytes:
                self._has_backlog = True
                return
            proposal = self._pending.pop_committed(store.index + 1)
            entry = proposal.entry if proposal else raft.log.entry_at(store.index + 1)
            revision, change_count, size = store.revision, store.change_count, raft.log.size_at(entry.index)
            outcomes = store.apply(entry)
            max_cost -= size + ROW_COST_BYTES * (store.change_count - change_count)
            self._snapshots.count_applied(size)
            if proposal:
                self._write_queue.on_committed(self._now, size)
                outcomes = outcomes or (Outcome(entry.index, entry.term, store.revision, True),)
                for write, outcome in zip(proposal.writes, outcomes, strict=False):
                    for waiter in write.waiters:
                        self._respond_to_write(waiter, write.body, outcome)
            if store.revision > revision and self._watchers.waiting:
                self._wake_watchers(revision + 1)
            if raft.leadership and entry.term == raft.current_term:
                self._on_own_entry_committed(entry)

    def _on_own_entry_committed(self, entry: entries.Entry) -> None:
        """Advance the leader's state, or start a lease's timer, now that an entry of its own term is committed."""
        if isinstance(entry.body, entries.TermStarted):
            self.raft.transition(Trigger.FIRST_COMMIT)
            self._lease_timers.restart_all(self._now, self.store.leases)
            if self._group_formed:
                self._on_group_formed(messages.GroupFormed())
        elif isinstance(entry.body, entries.WritesOpened):
            self._writes_opened_index = entry.index
            self.raft.transition(Trigger.WRITES_OPENED)
        elif isinstance(entry.body, entries.LeaseGrant):
            self._lease_timers.start(self._now, lease_id_at(entry.index), entry.body.lease.ttl, self.store.leases)

    def _on_leadership_lost(self) -> None:
        """Fail all pending requests, so that their clients retry at the next primary."""
        self._writes_opened_index, self._retry_proposal_at = 0, None
        self._lease_timers.clear()
        # A transfer now waits only for the election, which may be slowed by the disks.
        self._transfer_requests.extend(self.settings.max_disk_allowance_seconds)
        for waiter, _ in self._pending.clear():
            if waiter.request_number is not None:
                self._reply(waiter, self._not_primary_error(in_doubt=True))
        for waiter in self._read_index.clear():
            if waiter.request_number is not None:
                self._reply(waiter, self._not_primary_error())
        self._reads.fail_all(self._not_primary_error())
        for watch in self._watchers.clear():
            self.raft.effects.append(Reply(watch.request_number, self._not_primary_error(), watch.cause))

    def _not_primary_error(self, in_doubt: bool = False) -> NotPrimary:
        return status.not_primary_error(self.raft, in_doubt)

    def _on_group_formed(self, event: messages.GroupFormed) -> None:
        self._group_formed = True
        previous_state = self.state
        self.raft.transition(Trigger.GROUP_FORMED)
        if previous_state is not State.OPENING_WRITES and self.state is State.OPENING_WRITES:
            self._propose(entries.WritesOpened(), [])

    # --- proposals and responses ---

    def _propose(self, body: entries.Body, writes: list[PendingWrite]) -> None:
        raft = self.raft
        if writes:
            raft.cause = writes[0].waiters[0].cause
        entry = raft.propose(self._now, body)
        self._pending.add(Proposal(entry, raft.log.size_at(entry.index), writes))

    def _on_persisted(self, event: Persisted) -> None:
        self.raft.on_persisted(self._now, event.number, event.seconds)
        if self.damaged and self.state is not State.DAMAGED:
            self.damaged = ()

    def _on_disk_full(self, event: messages.DiskSpaceExhausted) -> None:
        """Handle a full disk.

        A single server rolls back its proposals and disables writes. It retries at once with a minimal entry, since
        only a large one may have failed. In a larger cluster the other servers continue if they have a quorum.
        """
        raft = self.raft
        if not raft.is_only_server:
            raft.on_disk_full(self._now, event.reason)
            return
        self._apply_committed(inf)  # Only the writes that are rolled back may fail.
        previous_state = self.state
        raft.roll_back_unsynced(self._now, event.reason)
        self._lease_timers.expire_again(self._now, self.store.leases)
        for waiter, request_id in self._pending.clear():
            if waiter.source is not None:
                self._refuse_system_request(waiter, request_id, status.disk_full_error({self.node: event.reason}))
            elif waiter.request_number is not None:
                self._reply(waiter, status.disk_full_error({self.node: event.reason}))
        raft.transition(Trigger.DISK_FULL)
        if self.state in AWAITING_COMMIT:
            self._retry_proposal_at = self._now + (
                self.settings.disk_retry_seconds if self.state is previous_state else 0.0
            )

    def _retry_proposal(self) -> None:
        """Propose again the entry that a single server's full disk discarded."""
        self._retry_proposal_at = None
        if self.state in AWAITING_COMMIT and self._pending.count:
            # The pending writes will show whether there is space.
            self._retry_proposal_at = self._now + self.settings.disk_retry_seconds
        elif self.state in AWAITING_COMMIT:
            body = entries.TermStarted(self.node) if self.state is State.NEW_LEADER else entries.WritesOpened()
            self._propose(body, [])

    def _respond_to_write(self, waiter: Waiter, body: entries.Body, outcome: Outcome) -> None:
        self._highest_answered_index = max(self._highest_answered_index, outcome.index)
        if waiter.source is not None:
            appended = messages.SystemAppended(getattr(body, "id", ""), outcome.index, outcome.epoch)
            self.raft.effects.append(Send(waiter.source, appended, waiter.cause))
        else:
            self._reply(waiter, client_result(body, outcome))

    def _reply(self, waiter: Waiter, result: Any) -> None:
        assert waiter.request_number is not None
        if (batch := waiter.batch) is not None:
            batch.results[waiter.batch_position] = result
            batch.missing -= 1
            if batch.missing:
                return
            result = batch.results
        self.raft.effects.append(Reply(waiter.request_number, result, waiter.cause))

    # --- the interface that Raft uses ---

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""
        return self.store.index

    def estimate_snapshot_bytes(self) -> int:
        """Return roughly how large a snapshot would be now."""
        return max(quota.estimate_size(self.store), self._snapshots.schedule.snapshot_bytes)

    def take_snapshot(self) -> Computation[mmap]:
        """Return a job that encodes the state as it is now."""
        return Computation(self._snapshots.encode(self.store))

    def install_snapshot(self, store: Store, position: Position, size: int) -> None:
        """Replace the state and the log with those of the primary's snapshot of `size` bytes."""
        self._snapshots.on_installed(position.index, size, self.store, self.raft.log)
        self.store = store
        self.raft.log = Log(position, membership.read_from_store(store))
        self._highest_counters = (0, 0, 0) if self.state is State.DAMAGED else self._highest_counters

    def log_time(self) -> int:
        """Return the log time of the newest entry."""
        log = self.raft.log
        return log.entry_at(log.last_index).time if log.last_index > self.store.index else self.store.time

    # --- client requests ---

    def _handle_request(self, event: Asked) -> None:
        waiter = Waiter(event.request, None, event.cause)
        try:
            handler = self._request_handlers.get(type(event.question))
            if handler is None and isinstance(event.question, messages.StoreQuery | messages.LeaseQuery):
                handler = RegistryMachine._handle_query
            if handler is None:
                raise UsageError(f"unsupported registry request {type(event.question).__name__}")
            if self.state is State.DAMAGED and not isinstance(event.question, messages.Status):
                raise self._damaged_replica_error()
            handler(self, with_first_id(event.question, self._is_known_request), waiter)
        except CoveyError as error:
            self._reply(waiter, error)

    def _damaged_replica_error(self) -> CoveyError:
        """Return the error of a damaged replica. If a primary is known, the client is redirected to it."""
        if self.raft.leader or not self.damaged:
            return self._not_primary_error()
        return self.damaged[0].error()

    def _require_established_leader(self) -> None:
        """Raise NotPrimary, or NoQuorum if this leader has not yet committed an entry of its term."""
        if self.state not in ESTABLISHED:
            if not self.raft.is_leader:
                raise self._not_primary_error()
            raise NoQuorum(f"linearizable reads are unavailable: {self.read_only_reason}", STALE_HINT)

    def _require_writable(self, request_id: str, system: bool = False) -> None:
        """Raise NotPrimary or ReadOnly, unless a write with this request id is accepted."""
        if self.raft.leadership is None:
            raise self._not_primary_error()
        if self.state is State.WRITABLE_LEADER:
            return
        is_retry = self.state in ESTABLISHED and self._is_known_request(request_id)
        if not is_retry:
            status.check_writable(self.raft, system, self.read_only_reason)

    def _handle_transaction(self, request: messages.Transact, waiter: Waiter) -> None:
        body, size = validation.transaction_entry(request)
        if self._must_wait(body, size):
            propose = partial(self._batch_transaction, request, body, size, waiter)
            self._write_queue.add(QueuedWrite(size, waiter, propose))
        else:
            self._batch_transaction(request, body, size, waiter)

    def _must_wait(self, body: entries.Transaction, size: int) -> bool:
        """Whether a transaction waits for its turn outside the log. A retry adds nothing to the log, and does not."""
        if self._write_queue.is_clear(self._now) or self.state is not State.WRITABLE_LEADER:
            return False
        return not goes_ahead(body, size) and not self._is_known_request(body.id)

    def _propose_queued_writes(self) -> None:
        while write := self._write_queue.pop_ready(self._now):
            try:
                write.propose()
            except CoveyError as error:
                self._reply(write.waiter, error)

    def _batch_transaction(
        self, request: messages.Transact, body: entries.Transaction, size: int, waiter: Waiter
    ) -> None:
        self._require_writable(body.id, body.system)
        if self._admit_write(body, waiter):
            growth = self._quota.admit(self._now, self.store, body, self._pending.growth)
            if 0 < self._pending.batch_bytes > self.settings.max_batch_bytes - size:
                self._propose(*self._pending.close_batch())
            if isinstance(request, messages.AddJob):
                self._job_admission.admit(self.store, body, request.follow_up, self.raft.log.last_index + 1)
            self._pending.add_to_batch(body, size, waiter, growth)

    def _handle_transaction_batch(self, request: messages.TransactionBatch, waiter: Waiter) -> None:
        batch = BatchResults([None] * len(request.transactions), len(request.transactions))
        for position, transaction in enumerate(request.transactions):
            item_waiter = Waiter(waiter.request_number, None, waiter.cause, batch, position)
            try:
                self._handle_transaction(with_first_id(transaction, self._is_known_request), item_waiter)
            except CoveyError as error:
                self._reply(item_waiter, error)

    def _handle_append_system(self, request: AppendSystem, waiter: Waiter) -> None:
        body = validation.system_entry(request)
        if self.state is State.NEW_LEADER:
            raise ReadOnly(f"system entries are not accepted yet: {self.read_only_reason}")
        self._require_established_leader()
        if request.epoch != self.epoch and not self._is_known_request(request.id):
            raise StaleEpoch(
                f"the entry belongs to epoch {request.epoch}, but the current epoch is {self.epoch}", epoch=self.epoch
            )
        if self._admit_write(body, waiter):
            self._propose(body, [PendingWrite(body, [waiter], body.id)])

    def _is_known_request(self, request_id: str) -> bool:
        """Whether a request with this id is pending or has a retained result."""
        return self._pending.find(request_id) is not None or self.store.outcome_of(request_id) is not None

    def _admit_write(self, body: entries.RequestBody, waiter: Waiter) -> bool:
        """Return whether a write must be proposed. Raises Overloaded, NotPrimary or DiskFull.

        A retry is not proposed: it joins the pending request with the same id, or gets the retained result.
        """
        pending, leadership = self._pending, self.raft.leadership
        if (in_flight := pending.find(body.id)) is not None:
            in_flight.waiters.append(waiter)
            return False
        if (outcome := self.store.outcome_of(body.id)) is not None:
            self._respond_to_write(waiter, body, outcome)
            return False
        self._write_queue.check_reserve()
        if leadership and leadership.transfer:
            raise self._not_primary_error()  # Another server is about to take over.
        if leadership and leadership.blocking_full_disks and not self.raft.is_only_server:
            raise status.disk_full_error(leadership.blocking_full_disks)
        return True

    def _read_linearizably(self, waiter: Waiter, read: Callable[[], None], *, is_renewal: bool = False) -> None:
        """Run `read` once a majority has confirmed that this server leads. Raises NotPrimary or NoQuorum."""
        self._require_established_leader()
        assert self.raft.leadership is not None
        # A renewal does not wait for a backlog, during which its lease could expire. It takes effect before the entries
        # of the backlog, none of which has been acknowledged.
        index = 0 if is_renewal else self.raft.log.commit_index
        self._read_index.add(self._now, self.raft.leadership, PendingRead(index, waiter, read), self.store.index)

    def _serve_confirmed_reads(self) -> None:
        if not (self._read_index.waiting or self._read_index.confirmed) or not self.raft.leadership:
            return
        for _, waiter, read in self._read_index.pop_ready(self._now, self.raft.leadership, self.store.index):
            try:
                read()
            except CoveyError as error:
                if waiter.request_number is not None:
                    self._reply(waiter, error)

    def _handle_query(self, request: Any, waiter: Waiter) -> None:
        """Serve a read from the applied state: at once if it may be stale, otherwise after confirming leadership."""
        if getattr(request, "consistency", "linear") == "stale":
            self._execute_query(request, waiter)
        else:
            is_renewal = isinstance(request, messages.RenewLease)
            self._read_linearizably(waiter, lambda: self._execute_query(request, waiter), is_renewal=is_renewal)

    def _execute_query(self, request: Any, waiter: Waiter) -> None:
        if isinstance(request, messages.Backup):
            self._snapshots.start_backup(self.store, lambda record: self._reply(waiter, record))
        elif isinstance(request, messages.RenewLease):
            self._reply(waiter, leases.execute_query(self._now, request, self.store.leases, self._lease_timers))
        else:
            read = partial(self._read, request)
            self._reads.submit(self._now, queries.prefix_of(request), read, partial(self._reply, waiter))

    def _read(self, request: Any) -> Any:
        if not isinstance(request, messages.LeaseQuery):
            return queries.execute(self.store, request, self.epoch, self.settings.max_list_bytes, self._reads.count_row)
        if isinstance(request, messages.ListLeases):
            self._reads.count_row(len(self.store.leases) * ROW_COST_BYTES)
        return leases.execute_query(self._now, request, self.store.leases, self._lease_timers)

    def _handle_status(self, request: messages.Status, waiter: Waiter) -> None:
        self.raft.update_write_latency(self._now)
        report = status.build_report(
            self._now, self.raft, self.store, self.leading, self.read_only_reason, self.damaged, self.repaired
        )
        if self._quota.keeps_refusing(self._now):
            report = replace(report, keeps_refusing=True)
        self._reply(waiter, replace(report, watches=len(self._watchers.waiting)))

    def _handle_watch(self, request: messages.Watch, waiter: Waiter) -> None:
        self._require_established_leader()
        prefixes = check_prefixes(request.prefix)
        start = request.from_revision or self.store.revision + 1
        if start < 0:
            raise UsageError(f"invalid revision {start}", "use 0 to watch from the current revision")
        wait = clamp_wait(request.wait, self.settings.max_watch_seconds) if request.from_revision else 0.0
        assert waiter.request_number is not None
        watch = PendingWatch(waiter.request_number, prefixes, start, self._now + wait, waiter.cause)
        batch = self.store.changes(prefixes, start, 1)  # The first change is enough to tell that there is one.
        if batch.events or batch.end < self.store.revision or wait == 0:
            self._respond_to_watch(watch, start)
        elif self._watchers.is_full:
            raise Overloaded(f"{len(self._watchers.waiting)} watches are already pending", "try again in a moment")
        else:
            self._watchers.add(watch)

    def _handle_abandoned_watch(self, event: Abandoned) -> None:
        self._watchers.remove(event.request)

    def _wake_watchers(self, first_revision: int) -> None:
        """Respond to the watches that match a change from `first_revision` on. No earlier change matched them."""
        events = self.store.changes(self._watchers.prefixes, first_revision, self.settings.max_history_bytes).events
        if events:
            for watch in self._watchers.pop_matching(events):
                self._respond_to_watch(watch, max(first_revision, watch.start))

    def _respond_to_watch(self, watch: PendingWatch, start: int) -> None:
        def read() -> WatchResult:
            batch = self.store.changes(watch.prefixes, start, self.settings.watch_batch_bytes)
            return queries.watch_result(batch, watch.start, self._reads.count_row)

        def respond(result: Any) -> None:
            self.raft.effects.append(Reply(watch.request_number, result, watch.cause))

        self._reads.submit(self._now, watch.prefixes, read, respond)

    # --- leases ---

    def _handle_grant_lease(self, request: messages.GrantLease, waiter: Waiter) -> None:
        self._require_writable(request.id)
        body = leases.grant_entry(request, self.store.leases, self.settings)
        if self._admit_write(body, waiter):
            self._propose(body, [PendingWrite(body, [waiter], body.id)])

    def _handle_revoke_lease(self, request: messages.RevokeLease, waiter: Waiter) -> None:
        self._require_writable(request.id)
        self._propose_with_lease(leases.revoke_entry(request, self.store.leases), request.lease, waiter)

    def _handle_leased_transaction(self, request: messages.LeasedTransact, waiter: Waiter) -> None:
        body, size = validation.leased_transaction_entry(request)
        propose = partial(self._propose_leased_transaction, request, body, waiter)
        if self._must_wait(body, size):
            self._write_queue.add(QueuedWrite(size, waiter, propose))
        else:
            propose()

    def _propose_leased_transaction(
        self, request: messages.LeasedTransact, body: entries.LeasedTransaction, waiter: Waiter
    ) -> None:
        self._require_writable(request.id, request.system)
        if not self._is_known_request(request.id):  # A retry through another node may have another uid.
            leases.check_attachments(request, self.store.leases)
            check_lock_request(request, self.store)
        self._propose_with_lease(body, max(lease for _, lease in (*body.then_leases, *body.otherwise_leases)), waiter)

    def _propose_with_lease(
        self, body: entries.LeaseRevocation | entries.LeasedTransaction, lease: str, waiter: Waiter
    ) -> None:
        """Propose an entry whose newest lease is `lease`, unless that cannot have been granted yet.

        Such a lease could go to another owner before the entry is applied.
        """
        if lease > lease_id_at(self.store.index):
            self._read_linearizably(waiter, lambda: self._reply(waiter, leases.not_found_error(lease)))
        elif self._admit_write(body, waiter):
            growth = 0
            if isinstance(body, entries.Transaction):
                growth = self._quota.admit(self._now, self.store, body, self._pending.growth)
            if self._pending.batch_bytes:
                self._propose(*self._pending.close_batch())
            self._propose(body, [PendingWrite(body, [waiter], body.id, growth)])

    # --- membership and leadership transfer ---

    def _handle_change_servers(self, request: messages.ChangeServers, waiter: Waiter) -> None:
        """Add, remove, start or stop one server. Raises Refused, Busy, NotFound, DiskFull or NotPrimary."""
        self._require_established_leader()
        raft = self.raft
        assert raft.leadership is not None
        configuration = raft.leadership.plan_membership_change(self.store, request, self._now)
        if configuration is None:  # Nothing changes, but only a confirmed leader may say so.
            result = membership.to_result(raft.log.configuration, raft.log.configuration_index)
            self._read_linearizably(waiter, lambda: self._reply(waiter, result))
            return
        full_disks = raft.leadership.find_blocking_full_disks(self._now, configuration)
        if full_disks and not raft.is_only_server:
            raise status.disk_full_error(full_disks)
        removes_self = request.change in ("undefine", "stop") and request.server == self.node
        if removes_self and raft.leadership.transfer_leadership(self._now, 0):
            raise self._not_primary_error()  # The client retries at the next primary, which makes the change.
        self._propose(configuration, [PendingWrite(configuration, [waiter])])

    def _handle_transfer_leadership(self, request: messages.TransferLeadership, waiter: Waiter) -> None:
        self._require_established_leader()
        assert self.raft.leadership is not None
        if request.to == self.node:
            self._reply(waiter, TransferResult(self.node, self.epoch))
        elif not self.raft.leadership.transfer_leadership(self._now, request.to):
            subject = f"node {request.to} cannot" if request.to else "no other server can"
            requirement = "a reachable, intact, caught-up voter that does not avoid the leadership"
            raise Refused(f"{subject} become the primary: the target must be {requirement}")
        else:
            assert self.raft.leadership.transfer is not None
            self._transfer_requests.add(self.raft.leadership.transfer.deadline, waiter)

    def _on_reluctance_changed(self, event: messages.ReluctanceChanged) -> None:
        self.raft.is_reluctant = event.is_reluctant
        if self.raft.leadership:
            self.raft.leadership.hand_over_if_reluctant(self._now)

    def _on_shutting_down(self, event: messages.ShuttingDown) -> None:
        if self.raft.leadership and not self.raft.is_only_voter:
            self.raft.leadership.transfer_leadership(self._now, 0)

    # --- messages from other state machines ---

    def _handle_message(self, event: Received) -> None:
        message, node = event.message, event.source.node
        if isinstance(message, PeerMessage):
            if event.source.service == SERVICE and node not in (0, self.node):
                self._feed_raft(self.raft.receive, node, message)
        elif isinstance(message, AppendSystem):
            waiter = Waiter(None, event.source, event.cause)
            try:
                if self.state is State.DAMAGED:
                    raise self._damaged_replica_error()
                self._handle_append_system(message, waiter)
            except CoveyError as error:
                self._refuse_system_request(waiter, message.id, error)
        elif isinstance(message, messages.ReadSystem):
            self._handle_read_system(Waiter(None, event.source, event.cause), message)
        elif isinstance(message, messages.FindPrimary):
            if node not in (0, self.node):
                self._announcer.record_poll(node, self._now)
            self._send(Waiter(None, event.source, event.cause), self.leading)

    def _feed_raft(self, handler: Callable[..., None], *arguments: Any) -> None:
        """Pass Raft an input from another node, and record any damage to this replica that it reveals."""
        raft, was_intact = self.raft, self.raft.state is not State.DAMAGED
        handler(self._now, *arguments)
        if was_intact and raft.damage_reason and self.state is State.DAMAGED:
            self.damaged = (Damage("this replica", None, raft.damage_reason),)

    def _handle_read_system(self, waiter: Waiter, message: messages.ReadSystem) -> None:
        def read() -> None:
            rows = [
                (slot, entry.index, entry.epoch, entry.body) for slot, entry in self.store.system_entries(message.kind)
            ]
            self._send(waiter, messages.SystemRead(message.id, tuple(rows), self.epoch))

        try:
            self._read_linearizably(waiter, read)
        except CoveyError as error:
            self._refuse_system_request(waiter, message.id, error)

    def _refuse_system_request(self, waiter: Waiter, request_id: str, error: CoveyError) -> None:
        self._send(waiter, messages.SystemRefused(request_id, self.leading.epoch, str(error)))

    def _send(self, waiter: Waiter, message: Message) -> None:
        assert waiter.source is not None
        self.raft.effects.append(Send(waiter.source, message, waiter.cause))

    def _on_peer_down(self, event: messages.PeerDown) -> None:
        self._announcer.forget_poller(event.node)
        self.raft.on_peer_down(self._now, event.node)

    _event_handlers: dict[type[Any], Callable[[RegistryMachine, Any], None]] = {
        Asked: _handle_request,
        Abandoned: _handle_abandoned_watch,
        Received: _handle_message,
        Persisted: _on_persisted,
        messages.GroupFormed: _on_group_formed,
        messages.PeerDown: _on_peer_down,
        messages.NodePolled: lambda self, event: self._announcer.record_poll(event.node, self._now),
        messages.GenerationSeen: lambda self, event: self._feed_raft(self.raft.observe_generation, event.generation),
        messages.SnapshotWritten: lambda self, event: self._snapshots.on_written(event.index),
        messages.SnapshotFailed: lambda self, event: self._snapshots.schedule.on_write_failed(),
        messages.DiskSpaceExhausted: _on_disk_full,
        messages.ReluctanceChanged: _on_reluctance_changed,
        messages.ShuttingDown: _on_shutting_down,
    }
    _request_handlers: dict[type[Any], Callable[[RegistryMachine, Any, Waiter], None]] = {
        messages.Transact: _handle_transaction,
        messages.AddJob: _handle_transaction,
        messages.TransactionBatch: _handle_transaction_batch,
        AppendSystem: _handle_append_system,
        messages.LeasedTransact: _handle_leased_transaction,
        messages.GrantLease: _handle_grant_lease,
        messages.RevokeLease: _handle_revoke_lease,
        messages.Backup: _handle_query,
        messages.Watch: _handle_watch,
        messages.Status: _handle_status,
        messages.ChangeServers: _handle_change_servers,
        messages.TransferLeadership: _handle_transfer_leadership,
    }

    def check_invariants(self) -> None:
        """Check the single-server invariants. The simulator checks those that span servers."""
        self.raft.check_invariants()
        self.store.check_invariants()
        assert self.store.index == self.raft.log.commit_index or self._has_backlog, (
            "INV-5: the store has not applied what is committed"
        )
        if self.state is not State.DAMAGED:
            highest = (self.epoch, self.store.index, self.store.revision)
            assert all(current >= before for current, before in zip(highest, self._highest_counters, strict=True)), (
                "INV-6: the epoch, index or revision decreased"
            )
            self._highest_counters = highest
        assert self._highest_answered_index <= self.raft.log.commit_index, (
            "INV-7: a response was sent before its entry was committed"
        )
        writes_opened_index = (
            self._writes_opened_index if self.state in (State.WRITABLE_LEADER, State.DISK_FULL_LEADER) else 0
        )
        self._pending.check_invariants(
            writes_opened_index, set(filter(self.store.outcome_of, self._pending.request_ids()))
        )
        self._watchers.check_invariants()
        assert self._pending.count <= RESERVE_FACTOR * self.settings.max_proposals + 8, "INV-32: too many proposals"
        self._announcer.check_invariants()

"""A registry server on etcd: runs one session after another, and a `Primary` whenever it is elected."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.machine import Message, Publish, Send
from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import Local
from covey.bus.rpc.driver import Outbox, settle
from covey.bus.rpc.services.service import Request
from covey.bus.rpc.timing.retry_delay import RetryDelay, jittered
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import (
    HAND_OVER_SECONDS,
    EtcdStatus,
    Phase,
    RegistryStatus,
    RollbackResult,
    TransferResult,
)
from covey.components.registry import messages
from covey.components.registry.messages import LEADING_TOPIC, Leading, RegistryRequest, TransactionBatch
from covey.components.registry.raft.states import STALE_HINT
from covey.components.registry.requests.announcer import Announcer
from covey.components.registry.settings import Settings
from covey.errors import CoveyError, NoQuorum, NotPrimary, Overloaded, Refused

from . import layout, progress, seeding, status
from .connection import Connection, EtcdLeaseNotFound, RevisionCompacted
from .faults import Fault
from .mirror import Mirror
from .options import Options
from .primary import GROUP_NOT_FORMED, Primary
from .session import RestartSession, Session, load_mirror
from .slices import SlicedReads, take_snapshot

log = logging.getLogger(__name__)

RECONNECT_DELAY_SECONDS = (0.5, 2.0)
"""The first and the longest back-off between sessions after a fault, in seconds."""

SAVE_INTERVAL_SECONDS = 1.0
"""Seconds between updates of the progress file."""

SHORT_WAIT_SECONDS = 1.0
"""Seconds that a shutdown waits for etcd, and a stale read for the primary's own writes."""


class EtcdEngine:
    """Implements `Engine` on etcd."""

    needs_request_ids = True
    damage = None

    def __init__(
        self,
        bus: Client,
        directory: Path,
        cluster_id: str,
        node: int,
        options: Options,
        on_leading: Callable[[Leading], None] = lambda _: None,
        settings: Settings | None = None,
    ) -> None:
        self._bus, self._directory, self._cluster_id, self._node, self._on_leading = (
            bus,
            directory,
            cluster_id,
            node,
            on_leading,
        )
        self._settings = settings or Settings()
        self._reads = SlicedReads(self._settings)
        self._loop = asyncio.get_running_loop()
        self._etcd = Connection(options, layout.root_of(options.prefix, cluster_id))
        self._seen_progress = self._saved_progress = progress.read(directory)
        self._generation = 0  # The newest that another node reported.
        self._mirror: Mirror | None = None  # It outlives its session, to serve stale reads.
        self._session: Session | None = None
        self._primary: Primary | None = None
        self._fault: Fault | None = None
        self._group_formed = self._leaving = self._is_reluctant = False
        self._epoch_tasks: set[asyncio.Task[Any]] = set()  # These are cancelled when the epoch ends.
        self._other_tasks: set[asyncio.Task[Any]] = set()
        self._announcer = Announcer(self._settings.max_pollers, self._settings.poller_expiry_seconds)
        self._outbox = Outbox(bus)
        self._names = NodeNames()

    # --- state ---

    @property
    def index(self) -> int:
        """The mirror's revision."""
        return 0 if self._mirror is None else self._mirror.index

    @property
    def leading(self) -> Leading:
        """The primary according to the election key."""
        session, mirror = self._session, self._mirror
        if mirror is None:
            return Leading(0, 0, "offline", False)
        election_key = mirror.election_key
        if (
            session is None
            or election_key is None
            or (election_key.record.node == self._node and self._primary is None)
        ):
            return Leading(0, 0, "stale", False, mirror.index, mirror.generation)
        writable = election_key.record.writable and not session.no_space
        phase: Phase = "writes" if writable else "reads"
        return Leading(mirror.epoch, election_key.record.node, phase, writable, mirror.index, mirror.generation)

    @property
    def _current_fault(self) -> Fault | None:
        return self._session.no_space if self._session else self._fault

    @property
    def read_only_reason(self) -> str:
        """Why user writes are disabled, or an empty string."""
        if self._current_fault:
            return self._current_fault.message
        if self._session is None:
            return "connecting to etcd"
        leading = self.leading
        return "" if leading.writable else GROUP_NOT_FORMED if leading.primary else "no primary has been elected yet"

    def no_primary_error(self) -> CoveyError:
        """Return why this server knows no primary."""
        if self._current_fault:
            return self._current_fault.to_error()
        reason = self.read_only_reason or f"etcd names node {self._names[self.leading.primary]}, which does not respond"
        return NoQuorum(f"node {self._names[self._node]} cannot reach a primary: {reason}", STALE_HINT)

    async def status(self, request: messages.Status, rpc: Request) -> RegistryStatus:
        """Return this server's status."""
        etcd, fault = self._etcd, self._current_fault
        problem = fault.to_problem() if fault else None
        connection = EtcdStatus(list(etcd.options.endpoints), etcd.endpoint, etcd.root, problem)
        watches = self._primary.watches.waiting_count if self._primary else 0
        return status.build_report(self._node, self._mirror, self.leading, self.read_only_reason, connection, watches)

    # --- sessions ---

    async def run(self) -> None:
        """Serve until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._outbox.run())
            tasks.create_task(self._save_progress_regularly())
            self._on_state_changed()
            lease, delay = 0, RetryDelay(*RECONNECT_DELAY_SECONDS)
            while True:
                try:
                    if lease:
                        await self._etcd.revoke(lease)
                    lease = 0
                    session = await self._connect()
                    delay.reset()
                    await session.run()
                except (RestartSession, RevisionCompacted, EtcdLeaseNotFound, NotPrimary) as reason:
                    log.info("reconnecting to etcd: %r", reason)
                except Fault as fault:
                    if self._fault is None or self._fault.kind != fault.kind:
                        log.error("%s", fault.to_error())
                    self._fault = fault
                if self._session is not None:
                    lease, self._seen_progress = self._session.lease, max(self._seen_progress, self._session.progress)
                    self._session = None
                self._on_state_changed()
                await (delay.wait() if self._fault else asyncio.sleep(jittered(0.02)))

    async def _connect(self) -> Session:
        mirror = await load_mirror(self._etcd, self._cluster_id, self._seen_progress, self._settings)
        if mirror.generation < self._generation:
            raise Fault("obsolete", f"the cluster was restored elsewhere; the data under {self._etcd.root} is obsolete")
        if self._fault is not None:
            log.warning("etcd is usable again")
        session = Session(self._etcd, mirror, self._node, self._on_state_changed)
        session.writable, session.wants_to_lead = self._group_formed, not self._leaving
        session.is_reluctant = self._is_reluctant
        self._mirror, self._session, self._fault = mirror, session, None
        self._on_state_changed()
        return session

    def _on_state_changed(self) -> None:
        """Start or end this server's epoch as the election key demands, and announce the primary."""
        session, primary = self._session, self._primary
        election_key = session.mirror.election_key if session and session.is_primary else None
        if primary is not None and (election_key is None or election_key.created != primary.fence.create_revision):
            self._primary = None
            primary.fence.close()
            for task in self._epoch_tasks:
                task.cancel()
        if session is not None and election_key is not None and self._primary is None:
            primary = self._primary = Primary(session, self._bus)
            session.on_applied = primary.watches.wake
            log.info("this server is the primary in epoch %d", primary.fence.epoch)
            duties = (primary.maintain(), primary.answer_challenges(), primary.leases.run_expiry())
            for coroutine in (*duties, self._hand_over_while_reluctant(primary)):
                self._start_task(self._epoch_tasks, coroutine, partial(self._on_background_task_done, session))
        for effect in self._announcer.announce(self.leading, self._loop.time()):
            if isinstance(effect, Send):
                self._outbox.put(effect)
            elif isinstance(effect, Publish) and effect.topic == LEADING_TOPIC:
                self._on_leading(effect.body)

    def _on_background_task_done(self, session: Session, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            session.end(error)

    async def _save_progress_regularly(self) -> None:
        while True:
            await asyncio.sleep(SAVE_INTERVAL_SECONDS)
            await self._save_progress()

    async def _save_progress(self) -> None:
        seen = max(self._seen_progress, self._session.progress) if self._session else self._seen_progress
        if seen > self._saved_progress:
            try:
                await asyncio.to_thread(progress.write, self._directory, seen)
                self._saved_progress = seen
            except OSError as error:
                log.debug("the progress file cannot be written: %s", error)

    async def set_reluctant(self, is_reluctant: bool) -> None:
        """Lead only while no other server is willing and able to, or end that. A primary waits for its successor."""
        self._is_reluctant = is_reluctant
        if self._session is not None:
            self._session.is_reluctant = is_reluctant
        if self._primary is not None:
            await self._hand_over_if_reluctant(self._primary)

    async def _hand_over_while_reluctant(self, primary: Primary) -> None:
        while True:
            await self._hand_over_if_reluctant(primary)
            await asyncio.sleep(self._settings.hand_over_retry_seconds)

    async def _hand_over_if_reluctant(self, primary: Primary) -> None:
        with contextlib.suppress(CoveyError, Fault, TimeoutError):  # The session notices a lasting fault by itself.
            async with asyncio.timeout(HAND_OVER_SECONDS):
                if self._is_reluctant and await primary.servers.hand_over():
                    await self._wait_for_successor(primary)

    async def _wait_for_successor(self, primary: Primary) -> None:
        await primary.fence.session.control_changed.until(lambda: self.leading.epoch > primary.fence.epoch)

    async def resign(self) -> None:
        """Stop campaigning, and give up the election key so that another server takes over at once."""
        self._leaving = True
        if (session := self._session) is not None:
            session.wants_to_lead = False
            with contextlib.suppress(Fault, TimeoutError):
                async with asyncio.timeout(SHORT_WAIT_SECONDS):
                    await self._etcd.revoke(session.lease)

    async def close(self) -> None:
        """Fail pending requests and disconnect."""
        await self._save_progress()
        self._session = None
        tasks = [*self._epoch_tasks, *self._other_tasks]
        self._on_state_changed()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._etcd.close()

    # --- requests ---

    def execute(self, request: Any, rpc: Request) -> asyncio.Future[Any]:
        """Execute a request. Fails with NotPrimary if it requires the primary."""
        future: asyncio.Future[Any] = self._loop.create_future()
        if isinstance(request, messages.Watch) and self._primary is not None:
            on_done = partial(self._on_request_done, partial(settle, future))
            task = self._start_task(self._epoch_tasks, self._primary.execute(request), on_done)
            future.add_done_callback(lambda _: task.cancel())
        else:
            self.submit(request, rpc.cause, partial(settle, future))
        return future

    def submit(
        self, request: RegistryRequest[Any] | TransactionBatch, cause: str, on_result: Callable[[Any], None]
    ) -> None:
        """Like `execute`, but pass the result or CoveyError to `on_result`."""
        primary = self._primary
        if isinstance(request, TransactionBatch):
            self._submit_batch(request.transactions, cause, on_result)
        elif isinstance(request, messages.Get | messages.List | messages.Backup) and request.consistency == "stale":
            if self._mirror is None:
                on_result(NotPrimary(f"node {self._names[self._node]} has no data: {self.read_only_reason}", primary=0))
            else:
                self._start_task(
                    self._other_tasks, self._read_stale(request), partial(self._on_request_done, on_result)
                )
        elif primary is None:
            on_result(self._not_primary_error(False))
        elif isinstance(request, messages.TransferLeadership):
            self._start_task(
                self._other_tasks,
                self._transfer_leadership(primary, request.to),
                partial(self._on_request_done, on_result),
            )
        elif len(self._epoch_tasks) >= self._settings.max_proposals + self._settings.max_watches:
            on_result(
                Overloaded(f"{len(self._epoch_tasks)} requests are already waiting for etcd", "try again in a moment")
            )
        else:
            self._start_task(self._epoch_tasks, primary.execute(request), partial(self._on_request_done, on_result))

    def _submit_batch(
        self, transactions: list[messages.Transact], cause: str, on_result: Callable[[Any], None]
    ) -> None:
        results: dict[int, Any] = {}

        def collect(position: int, result: Any) -> None:
            results[position] = result
            if len(results) == len(transactions):
                on_result([results[index] for index in range(len(transactions))])

        for position, transaction in enumerate(transactions):
            self.submit(transaction, cause, partial(collect, position))

    def _start_task(
        self,
        tasks: set[asyncio.Task[Any]],
        coroutine: Coroutine[Any, Any, Any],
        on_done: Callable[[asyncio.Task[Any]], None],
    ) -> asyncio.Task[Any]:
        task = self._loop.create_task(coroutine)
        tasks.add(task)
        task.add_done_callback(on_done)
        task.add_done_callback(tasks.discard)
        return task

    def _on_request_done(self, on_result: Callable[[Any], None], task: asyncio.Task[Any]) -> None:
        result = self._not_primary_error(True) if task.cancelled() else task.exception() or task.result()
        if isinstance(result, Fault) and result.kind == "no_space":
            result = result.to_error()
        elif isinstance(result, Fault):
            if self._session is not None:
                self._session.end(result)
            result = self._not_primary_error(True)
        on_result(result)

    def _not_primary_error(self, in_doubt: bool) -> NotPrimary:
        primary = 0 if self.leading.primary == self._node else self.leading.primary
        detail = (
            f"the primary is node {self._names[primary]}" if primary else self.read_only_reason or "no primary is known"
        )
        text = f"node {self._names[self._node]} is not the primary registry server; {detail}"
        return NotPrimary(text, primary=primary, in_doubt=in_doubt)

    async def _read_stale(self, request: messages.Get | messages.List | messages.Backup) -> Any:
        if self._primary is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SHORT_WAIT_SECONDS):
                    await self._primary.fence.wait_for_mirror()
        assert self._mirror is not None
        if isinstance(request, messages.Backup):
            return await take_snapshot(self._mirror)
        return await self._reads.query(self._mirror, request, self._mirror.epoch)

    async def _transfer_leadership(self, primary: Primary, target: int) -> TransferResult:
        if target != self._node:
            # A retry of the transaction that resigned finds that this server is no longer the primary.
            with contextlib.suppress(NotPrimary):
                await primary.servers.resign(target)
            try:
                async with asyncio.timeout(self._settings.transfer_timeout_seconds):
                    await self._wait_for_successor(primary)
            except TimeoutError:
                raise Refused(
                    f"no other server took over within {self._settings.transfer_timeout_seconds:g} s"
                ) from None
        return TransferResult(self.leading.primary, self.leading.epoch)

    async def accept_rollback(self, hold: Hold | None = None) -> RollbackResult:
        """Start a new generation from the older data that etcd was restored to."""
        if self._fault is None or self._fault.kind != "rolled_back":
            raise Refused("etcd has not been rolled back", "nothing was changed; see `covey registry status`")
        try:
            return await seeding.accept_rollback(self._etcd, self._seen_progress, self._node, time.time(), hold)
        except Fault as fault:
            raise fault.to_error() from None

    # --- events on this node ---

    def record_poll(self, node: int) -> None:
        """Record that a node polled for the primary."""
        self._announcer.record_poll(node, self._loop.time())

    def on_peer_down(self, node: int) -> None:
        """Report a lost link."""
        self._announcer.forget_poller(node)
        if self._session is not None:
            self._session.suspect(node)

    def observe_generation(self, generation: int) -> None:
        """Report a generation seen on other nodes."""
        self._generation = max(self._generation, generation)
        if self._session is not None and self._session.mirror.generation < generation:
            self._session.end(RestartSession(f"another node reports generation {generation}"))

    def on_group_formed(self) -> None:
        """Report that this server joined `sys.registry`."""
        self._group_formed = True
        if self._session is not None:
            self._session.writable = True
            self._session.notify()

    def configure(self, local: Local) -> None:
        """Learn the nodes' names. A change of the `registry` section needs a restart."""
        self._names = NodeNames.from_definitions(local.nodes)

    def handle_message(self, message: Message, rpc: Request) -> None:
        """Ignore a Raft message, which a former server of the embedded engine may send."""

    def link_loads(self, peer: int) -> list[LinkLoad]:
        """Return nothing: there are no direct links."""
        return []

    def traffic(self) -> list[TrafficCounters]:
        """Return nothing: there are no direct links."""
        return []

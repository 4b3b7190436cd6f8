"""Routes each request to the local replica or to the primary, and retries across failovers.

All attempts of a write share one request id, so it is applied at most once. Retries continue until the timeout, or
until no primary has been known for `NO_PRIMARY_GRACE_SECONDS`. A request forwarded by another node is never forwarded
again. Throughout, `request` is what the client wants, and `rpc` describes the bus call that carried it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

import msgspec
from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.machine import Address, Effect, Message, Notify, Publish, Received, Send
from covey.bus.messages import MAX_CONCURRENT_REQUESTS, PEER_TOPIC
from covey.bus.rpc.client import Client
from covey.bus.rpc.driver import Background, Driver, Outbox, settle
from covey.bus.rpc.services.service import Request, current_cause
from covey.bus.rpc.timing.retry_delay import jittered
from covey.bus.rpc.timing.wakeups import Signal
from covey.bus.text.node_names import NodeNames
from covey.bus.values import models
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import (
    RegistryStatus,
    RollbackResult,
    TransferResult,
    WriteResult,
    call_registry,
)
from covey.components.policy.registry_health import failures_tolerated_now
from covey.components.registry import messages
from covey.components.registry.messages import SERVICE, AnyMessage, FindPrimary, Leading, RegistryRequest
from covey.components.registry.raft.peer_messages import DirectEndpoints, PeerMessage
from covey.components.registry.requests import status
from covey.components.registry.settings import Settings
from covey.errors import (
    Busy,
    ConnectionLost,
    CoveyError,
    Damaged,
    NoQuorum,
    NoService,
    NotPrimary,
    NoVerb,
    Overloaded,
    ReadOnly,
    Refused,
    RequestExpired,
    ServiceDied,
    Timeout,
    Unreachable,
    declined,
    from_wire,
)
from msgspec import UNSET
from msgspec.structs import replace

from .engine import Engine
from .leader_discovery import LeaderDiscovery, OtherNodesChanged, PollNow, ReplicaClosed, ReplicaOpened, ReplicaReported
from .remote_call import ForwardedCall, RequestIds

log = logging.getLogger(__name__)
_message_decoder = msgspec.msgpack.Decoder(AnyMessage | PeerMessage | DirectEndpoints)

NO_PRIMARY_GRACE_SECONDS = 2.0
"""Seconds without a primary after which requests fail immediately. A failover takes less."""

OPENING_GRACE_SECONDS = 2.0
"""Seconds that a new primary gets to open writes. After that, a write that it refuses fails immediately."""

POLL_TIMEOUT_SECONDS = 5.0
"""Timeout in seconds for a `FindPrimary` poll. A node gets one at a time, so polls do not pile up at a slow one."""

PEER_STATUS_TIMEOUT_SECONDS = 0.5
"""Timeout in seconds for the status of a server other than the primary, when the local replica's is available."""

PER_SERVER_TIMEOUT_SECONDS = 2.0
"""Seconds for which one server may be silent before the next is tried."""

SLOW_REQUEST_SECONDS = 0.25
"""Seconds a request may be outstanding before the primary is polled."""

MAX_RETRY_DELAY_SECONDS = 0.05

MIN_RETRY_SECONDS = 0.1
"""The time that a retry needs. With less, it might time out, which turns a known failure into an unknown outcome."""

PRIMARY_MOVED_ERRORS = (Unreachable, ServiceDied, NoService, ConnectionLost, NotPrimary)
"""Errors that mean the primary has moved."""

RETRYABLE_ERRORS = (*PRIMARY_MOVED_ERRORS, Busy)
"""Errors that are retried."""

UNKNOWN_OUTCOME_ERRORS = (ServiceDied, ConnectionLost, Unreachable)
"""Errors after which a write may have been applied, unless their `may_have_run` is false."""


def _decline_if_unapplied(request: RegistryRequest[Any], result: Any) -> Any:
    """Return the primary's result, as a declined error if it proves that this attempt has changed nothing.

    A primary raises ReadOnly before it proposes a write. Its subclass DiskFull can also come later.
    """
    is_unapplied = type(result) is ReadOnly or (isinstance(result, NoQuorum) and not request.changes_state)
    return declined(result) if is_unapplied else result


def _describe_job_result(result: WriteResult | CoveyError) -> bool | messages.JobRefusal:
    if isinstance(result, CoveyError):
        return messages.JobRefusal(result.code, result.message, result.hint, result.details, result.may_have_run)
    return result.succeeded


def _read_job_result(result: Any) -> WriteResult | CoveyError:
    """Reverse `_describe_job_result`. No put needs its revision."""
    return WriteResult(0, result) if isinstance(result, bool) else from_wire(**result)


class RequestRouter:
    """The registry as seen by one node's clients. `local_engine` is None unless this node is a registry server."""

    def __init__(
        self, bus: Client, node: int, servers: Iterable[int], cluster_id: str, settings: Settings | None = None
    ) -> None:
        servers = tuple(servers)
        self.discovery = LeaderDiscovery(node, servers, settings)
        self.local_engine: Engine | None = None
        self.engine_name = "embedded"  # As last reported by a server, or else as configured.
        self.names = NodeNames()
        self._loop = asyncio.get_running_loop()
        self._bus = bus
        self._cluster_id = cluster_id
        self._driver = Driver(self.discovery, self._perform)
        self._background = Background()
        self._outbox = Outbox(bus)
        self._primary_changed = Signal()
        self._request_ids = RequestIds()
        self._server_order = servers
        self._remote_calls: dict[asyncio.Timeout, int] = {}  # The node that each call to a primary went to.
        self._polls_in_flight: set[int] = set()
        self._poll_answered_at: dict[int, float] = {}  # By node.
        self._prompt_calls = 0  # How many of those should return promptly, which is all but watches.
        self._user_calls = 0  # How many of the prompt ones are users' reads and writes.
        self._slow_call_timer: asyncio.TimerHandle | None = None
        self._logged_failures: set[tuple[int, str]] = set()  # Servers and error codes, since a primary was found.

    async def run(self) -> None:
        """Follow the primary until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._driver.failed())
                tasks.create_task(self._outbox.run())
                tasks.create_task(self._watch_links())
                self._driver.feed()
        finally:
            self._driver.stop()
            if self._slow_call_timer:
                self._slow_call_timer.cancel()
            await self._background.close()

    @property
    def leading(self) -> Leading:
        """The primary as known to this node."""
        return self.discovery.leading

    @property
    def commit_index(self) -> int:
        """The highest index this node knows to be committed, or 0."""
        return max(self.discovery.commit_index, self.local_engine.index if self.local_engine else 0)

    async def accept_rollback(self, hold: Hold | None = None) -> RollbackResult:
        """Have this node's server continue from data that was restored to an older state."""
        if self.local_engine is None:
            name = self.names[self.discovery.node]
            raise Refused(f"node {name} is not a registry server", f"run this on one of: {self._format_servers()}")
        return await self.local_engine.accept_rollback(hold)

    def link_loads(self, peer: int) -> list[LinkLoad]:
        """Return the load of the local server's direct links."""
        return self.local_engine.link_loads(peer) if self.local_engine else []

    def traffic(self) -> list[TrafficCounters]:
        """Return direct-link traffic by network."""
        return self.local_engine.traffic() if self.local_engine else []

    async def fetch[T](self, request: RegistryRequest[T], rpc: Request, result_type: type[T]) -> T:
        """Like `execute`, but return a `result_type` from whichever node."""
        return models.convert(await self.execute(request, rpc), result_type, f"the result of '{request.method}'")

    def execute(self, request: RegistryRequest[Any], rpc: Request) -> Awaitable[Any]:
        """Route a request. Raises CoveyError. Local requests create no task, which would double the cost of a read.

        Another node's result is passed on as plain data. Use `fetch` to read it.
        """
        engine, node = self.local_engine, self.discovery.node
        if (rpc.service == SERVICE and rpc.node != node) or isinstance(request, messages.AppendSystem):
            if engine is None:
                raise self._not_a_server_error()
            if isinstance(request, messages.Status):
                return engine.status(request, rpc)
            return engine.execute(request, rpc)
        if isinstance(request, messages.Status):
            return self._report_status(request, rpc)
        if getattr(request, "consistency", "linear") == "stale":
            local_result = engine.execute(request, rpc) if engine is not None else None
            if local_result is not None and not (
                local_result.done() and isinstance(local_result.exception(), Damaged | NotPrimary)
            ):
                return local_result
            return self._read_stale_remotely(request, rpc, local_result)
        # A watch takes the general path even on the primary, because there a cancellation reaches the engine.
        if engine is not None and self.leading.primary == node and not isinstance(request, messages.Watch):
            return self._execute_locally(engine, request, rpc)
        return self._call_primary(ForwardedCall(self._bus, self._cluster_id, request, rpc))

    def _not_a_server_error(self) -> NotPrimary:
        primary = self.leading.primary
        hint = f"the primary is node {self.names[primary]}" if primary else "no primary is known"
        return NotPrimary(f"node {self.names[self.discovery.node]} is not a registry server", hint, primary=primary)

    def handle_message(self, body: bytes, rpc: Request) -> bytes | None:
        """Handle a message from another node's registry. Only `FindPrimary` gets a response."""
        message = _message_decoder.decode(body)
        if isinstance(message, Leading):
            self._driver.feed(Received(Address(rpc.service, rpc.node), message, rpc.cause))
        elif isinstance(message, FindPrimary):
            if self.local_engine is not None:
                self.local_engine.record_poll(rpc.node)
            return msgspec.msgpack.encode(self._poll_response())
        elif self.local_engine is not None:
            self.local_engine.handle_message(message, rpc)
        return None

    def _poll_response(self) -> Leading:
        """Return the primary according to the local replica if it knows one, or else according to discovery."""
        leading = self.local_engine.leading if self.local_engine is not None else self.leading
        return leading if leading.primary else self.leading

    async def wait_for_phase(self, *phases: str) -> None:
        """Wait until the primary is in one of these phases."""
        while self.leading.phase not in phases or not self.leading.primary:
            await self._primary_changed.wait()

    def update_nodes(self, servers: Iterable[int], others: Iterable[int] = (), order: Iterable[int] = ()) -> None:
        """Update the known servers and nodes. `order` is this node's server preference, which spreads stale reads."""
        self._server_order = tuple(dict.fromkeys((*order, *servers)))
        if tuple(servers) != self.discovery.servers:
            self._driver.feed(messages.ServersChanged(tuple(servers)))
        self._driver.feed(OtherNodesChanged(tuple(others)))

    # --- the local replica ---

    def on_replica_reported(self, leading: Leading) -> None:
        """Record the primary reported by the local replica."""
        self._driver.feed(ReplicaReported(leading))

    def on_replica_opened(self, engine: Engine) -> None:
        """Start routing to a local replica."""
        self.local_engine = engine
        self._driver.feed(ReplicaOpened())

    def on_replica_closed(self) -> None:
        """Stop routing to the local replica."""
        self.local_engine = None
        self._driver.feed(ReplicaClosed())

    # --- requests for the primary ---

    def _execute_locally(self, engine: Engine, request: Any, rpc: Request) -> asyncio.Future[Any]:
        """Execute a request locally, and forward it if leadership is lost."""
        request = self._with_request_id(request)
        future = self._loop.create_future()
        engine.submit(request, rpc.cause, partial(self._on_local_result, future, request, rpc, self._loop.time()))
        return future

    def write_batch(
        self, transactions: list[messages.Transact], rpc_at: Callable[[int], Request]
    ) -> asyncio.Future[Any] | None:
        """Execute a batch of transactions locally, or return None if this node is not the primary."""
        engine = self.local_engine
        if engine is None or self.leading.primary != self.discovery.node:
            return None
        if len(self.discovery.servers) > 1 or engine.needs_request_ids:  # This is `_with_request_id` for a whole batch.
            generate_id, since = self._request_ids.generate, self.commit_index
            transactions = [
                replace(transaction, id=transaction.id or generate_id(), since=since) for transaction in transactions
            ]
        future = self._loop.create_future()
        node = self.discovery.node
        on_result = partial(self._on_batch_result, future, transactions, rpc_at, node, self._loop.time())
        engine.submit(messages.TransactionBatch(transactions), current_cause.get(), on_result)
        return future

    async def forward_jobs(self, jobs: list[messages.AddJob], rpc_at: Callable[[int], Request]) -> list[Any] | None:
        """Make the first attempt of these puts in one call to the primary, and retry the failed ones separately.

        Return None if no job was added, and each must be passed to `execute`.
        """
        primary, started_at = self.leading.primary, self._loop.time()
        if primary in (0, self.discovery.node):
            return None
        jobs = [self._with_request_id(job) for job in jobs]
        call = ForwardedCall(self._bus, self._cluster_id, messages.AddJobs(jobs), rpc_at(0))
        results: list[Any] | CoveyError
        try:
            results = [_read_job_result(result) for result in await self._call_remote(call, primary)]
        except NoVerb:  # The primary has 0.10.0.
            return None
        except CoveyError as error:
            results = error
        else:
            if all(isinstance(result, RequestExpired) for result in results):  # This node's commit index is outdated.
                return None
        future: asyncio.Future[list[Any]] = self._loop.create_future()
        self._on_batch_result(future, list(jobs), rpc_at, primary, started_at, results)
        return await future

    async def execute_forwarded_jobs(self, jobs: list[messages.AddJob]) -> list[bool | messages.JobRefusal]:
        """Execute what another node's `forward_jobs` has sent. Raises CoveyError."""
        if self.local_engine is None:
            raise self._not_a_server_error()
        future = self._loop.create_future()
        self.local_engine.submit(messages.TransactionBatch(list(jobs)), current_cause.get(), partial(settle, future))
        return [_describe_job_result(result) for result in await future]

    def _on_batch_result(
        self,
        future: asyncio.Future[Any],
        transactions: list[messages.Transact],
        rpc_at: Callable[[int], Request],
        primary: int,
        started_at: float,
        results: list[Any] | CoveyError,
    ) -> None:
        if isinstance(results, CoveyError):
            results = [results] * len(transactions)
        failed_positions = [position for position, result in enumerate(results) if isinstance(result, Exception)]
        for position in failed_positions:
            results[position] = _decline_if_unapplied(transactions[position], results[position])
        retry_positions = [position for position in failed_positions if self._is_retryable(results[position])]
        if not retry_positions or future.done():
            settle(future, results)
            return
        calls = {
            position: ForwardedCall(self._bus, self._cluster_id, transactions[position], rpc_at(position), started_at)
            for position in retry_positions
        }
        task = self._background.start(self._retry_batch(future, calls, primary, results), "retry writes")
        future.add_done_callback(lambda _: task.cancel())

    async def _retry_batch(
        self, future: asyncio.Future[Any], calls: dict[int, ForwardedCall], primary: int, results: list[Any]
    ) -> None:
        """Retry the failed writes of a batch, then resolve `future`."""
        retried = await asyncio.gather(
            *(self._retry_after_failure(call, primary, results[position]) for position, call in calls.items())
        )
        for position, result in zip(calls, retried, strict=True):
            results[position] = result
        settle(future, results)

    def _on_local_result(
        self, future: asyncio.Future[Any], request: Any, rpc: Request, started_at: float, result: Any
    ) -> None:
        if not isinstance(result, Exception) or future.done():
            settle(future, result)
            return
        if not isinstance(result, CoveyError) or not self._is_retryable(result):
            settle(future, _decline_if_unapplied(request, result))
            return
        call = ForwardedCall(self._bus, self._cluster_id, request, rpc, started_at)
        task = self._background.start(self._retry_request(future, call, result), "retry a request")
        future.add_done_callback(lambda _: task.cancel())  # The caller may give up first.

    async def _retry_request(self, future: asyncio.Future[Any], call: ForwardedCall, error: CoveyError) -> None:
        """Retry a request that failed locally, then resolve `future`."""
        settle(future, await self._retry_after_failure(call, self.discovery.node, error))

    async def _retry_after_failure(self, call: ForwardedCall, primary: int, failure: CoveyError) -> Any:
        """Retry a request whose first attempt has failed at `primary`, and return its result or error."""
        current_cause.set(call.rpc.cause)
        try:
            result = await self._handle_failed_attempt(call, primary, failure)
            return result or await self._call_primary(call)
        except Exception as error:
            return error

    async def _call_primary(self, call: ForwardedCall) -> Any:
        """Send a request to the primary, retrying until the deadline."""
        generated_id = False
        has_expired_before = False
        if not call.was_rejected and isinstance(call.request, messages.Write):
            generated_id = not call.request.id
            if not self.leading.primary:
                # The primary reports its commit index, which the request needs as `since`.
                await self._wait_for_primary(call)
            call.request = self._with_request_id(call.request)
        while True:
            primary = (not call.was_rejected and self.leading.primary) or await self._wait_for_primary(call)
            try:
                if primary == self.discovery.node and self.local_engine is not None:
                    return await self.local_engine.execute(call.request, call.rpc)
                return await self._call_remote(call, primary)
            except (*RETRYABLE_ERRORS, ReadOnly, NoQuorum) as error:
                if result := await self._handle_failed_attempt(call, primary, error):
                    return result
            except RequestExpired as error:
                # Otherwise each write would be sent twice for as long as this node's replica lags.
                self.discovery.commit_index = max(self.discovery.commit_index, error.details.get("index", 0))
                if call.unknown_outcome or not generated_id:
                    raise
                if has_expired_before:
                    # This attempt had the primary's own index, so a flood of writes has filled the deduplication
                    # window while it waited. Further attempts would add to the flood.
                    message = "the write was not applied, because too many others were ahead of it"
                    raise declined(Overloaded(message, "try again in a moment")) from None
                # No attempt can have been applied, so the request expired only because this node's commit index was
                # outdated. Retry once with a new id.
                has_expired_before = True
                renewed = replace(call.request, id=self._request_ids.generate())
                call.request = replace(renewed, since=error.details["index"])

    def _is_retryable(self, error: CoveyError) -> bool:
        """Whether another attempt may succeed. A new primary refuses writes for a moment, until it has opened them."""
        if type(error) is ReadOnly:  # Its subclass DiskFull lasts.
            return self._loop.time() - self.discovery.epoch_seen_at < OPENING_GRACE_SECONDS
        return isinstance(error, RETRYABLE_ERRORS)

    async def _handle_failed_attempt(
        self, call: ForwardedCall, primary: int, error: CoveyError
    ) -> TransferResult | None:
        """Back off after a failed attempt, or raise. Return a result if a leadership transfer succeeded regardless."""
        has_time_to_retry = call.seconds_to_wait > MAX_RETRY_DELAY_SECONDS + MIN_RETRY_SECONDS
        if not isinstance(error, RETRYABLE_ERRORS):  # ReadOnly or NoQuorum.
            if not (has_time_to_retry and self._is_retryable(error)):
                raise error if call.may_have_changed_state else _decline_if_unapplied(call.request, error)
            await asyncio.sleep(jittered(MAX_RETRY_DELAY_SECONDS))
            return None
        call.was_rejected = True
        if isinstance(error, Busy):  # An earlier membership change is not committed yet, or a transfer is in progress.
            if not has_time_to_retry:
                raise error
            await self._back_off(call, primary, error)
            return None
        if (isinstance(error, UNKNOWN_OUTCOME_ERRORS) and error.may_have_run) or error.details.get("in_doubt"):
            call.unknown_outcome = error
        await self._back_off(call, primary, error)
        moved = call.unknown_outcome is not None and self.leading.primary not in (0, primary)
        if moved and isinstance(call.request, messages.TransferLeadership):
            return TransferResult(self.leading.primary, self.leading.epoch)
        return None

    async def _call_remote(self, call: ForwardedCall, primary: int) -> Any:
        """Send a request to the primary, and abandon it as soon as another primary is known."""
        is_prompt = not isinstance(call.request, messages.Watch)
        is_user_call = is_prompt and call.is_user_data
        if is_user_call and self._user_calls >= MAX_CONCURRENT_REQUESTS and not call.was_rejected:
            message = f"{self._user_calls} requests of this node wait for the primary"
            raise declined(Overloaded(message, "reduce concurrency"))
        self._user_calls += is_user_call
        self._prompt_calls += is_prompt
        if is_prompt and self._slow_call_timer is None:
            self._slow_call_timer = self._loop.call_later(SLOW_REQUEST_SECONDS, self._on_slow_call)
        try:
            async with asyncio.timeout(None) as timeout:
                self._remote_calls[timeout] = primary
                return await call.send_to(primary)
        except TimeoutError:
            old, new = self.names[primary], self.names[self.leading.primary]
            raise NotPrimary(f"node {old} did not respond; the primary is now node {new}", in_doubt=True) from None
        finally:
            self._remote_calls.pop(timeout, None)
            self._prompt_calls -= is_prompt
            self._user_calls -= is_user_call

    def _on_slow_call(self) -> None:
        """Poll the primary while calls are outstanding, to detect early that it is gone."""
        self._slow_call_timer = None
        if self._prompt_calls and not self._driver.stopped:
            self._slow_call_timer = self._loop.call_later(
                self.discovery.settings.search_poll_seconds, self._on_slow_call
            )
            if self.discovery.last_poll_answered:
                self._driver.feed(PollNow())

    def _with_request_id(self, request: Any) -> Any:
        """Add the request id and commit index that deduplicate retries."""
        never_retried = (
            len(self.discovery.servers) < 2
            and self.local_engine is not None
            and not self.local_engine.needs_request_ids
        )
        if never_retried or not isinstance(request, messages.Write):
            return request
        request_id = request.id or self._request_ids.generate()
        if isinstance(request, messages.Transact):
            return replace(request, id=request_id, since=self.commit_index)
        return replace(request, id=request_id)

    async def _back_off(self, call: ForwardedCall, primary: int, error: CoveyError) -> None:
        """Prompt discovery to check the primary, and pause before the next attempt."""
        self._log_failure(primary, error)
        if isinstance(error, NotPrimary | Busy):
            self._driver.feed(PollNow())
        elif self.leading.primary == primary != self.discovery.node and not isinstance(error, ServiceDied | NoService):
            self._driver.feed(messages.PeerDown(primary))
        await asyncio.sleep(min(jittered(MAX_RETRY_DELAY_SECONDS), max(call.seconds_to_wait, 0.0)))

    async def _wait_for_primary(self, call: ForwardedCall) -> int:
        """Wait until a primary is known and return it. Raises CoveyError after the grace period or the deadline."""
        needed_seconds = MIN_RETRY_SECONDS if call.was_rejected else 0.0
        while call.seconds_to_wait > needed_seconds:
            if self.discovery.has_primary:
                return self.leading.primary
            if self._is_unrecoverable:
                break
            grace_ends_at = (self.discovery.searching_since or 0.0) + NO_PRIMARY_GRACE_SECONDS
            grace_seconds = grace_ends_at - self._loop.time()
            if grace_seconds <= 0:
                break
            await self._primary_changed.wait(min(grace_seconds, call.seconds_to_wait))
        if call.unknown_outcome and call.request.changes_state:
            reason = (
                call.unknown_outcome.message
                if isinstance(call.unknown_outcome, CoveyError)
                else str(call.unknown_outcome)
            )
            raise Timeout(
                f"'{call.request.method}' got no response: {reason}", "it may have been applied; check before retrying"
            )
        error = self._no_primary_error()
        raise error if call.may_have_changed_state else declined(error)

    @property
    def _is_unrecoverable(self) -> bool:
        """Whether the local replica is damaged and there is no other server to rebuild it from."""
        is_only_server = not set(self.discovery.servers) - {self.discovery.node}
        return self.local_engine is not None and self.local_engine.damage is not None and is_only_server

    def _no_primary_error(self) -> CoveyError:
        if self.local_engine is None:
            return NoQuorum(
                f"no primary registry server is reachable; tried: {self._format_servers()}",
                "run `covey registry status` for details",
            )
        return (self._is_unrecoverable and self.local_engine.damage) or self.local_engine.no_primary_error()

    # --- requests that any server can answer ---

    async def _read_stale_remotely(self, request: Any, rpc: Request, local_result: asyncio.Future[Any] | None) -> Any:
        """Send a stale read to the other servers. `local_result` is the local replica's failed attempt, if any."""
        call = ForwardedCall(self._bus, self._cluster_id, request, rpc)
        result = await self._call_any_server(call, self._server_order)
        if result is not None:
            return result
        local_error = local_result.exception() if local_result is not None else None
        error = local_error or NoQuorum(
            f"no registry server is reachable and this node has no replica; tried: {self._format_servers()}",
            "stale reads need a replica; retry on a registry server",
        )
        raise _decline_if_unapplied(request, error)

    async def _report_status(self, request: messages.Status, rpc: Request) -> RegistryStatus:
        """Return the registry's status with the nodes' names and the failures that it still tolerates."""
        report = await self._collect_status(request, rpc)
        servers = [replace(server, name=self.names.get(server.number, UNSET)) for server in report.servers]
        report = replace(report, servers=servers, primary_name=self.names.get(report.primary or 0))
        return replace(report, tolerates_now=failures_tolerated_now(report))

    async def _collect_status(self, request: messages.Status, rpc: Request) -> RegistryStatus:
        """Combine the servers' reports. The primary reports on all servers; without one, each server is asked."""
        call = ForwardedCall(self._bus, self._cluster_id, request, rpc)
        local_report = await self.local_engine.status(request, rpc) if self.local_engine is not None else None
        leading, node = self.leading, self.discovery.node
        primary = leading.primary
        if local_report is not None and primary == node:
            return local_report
        max_seconds = min(PER_SERVER_TIMEOUT_SECONDS, max(call.seconds_left / 2, PEER_STATUS_TIMEOUT_SECONDS))
        timed_out: set[int] = set()
        fetch = partial(self._fetch_status, call, timed_out)
        remote_report = await fetch(primary, max_seconds) if primary else None
        if remote_report is not None and remote_report.primary != primary:  # That node is no longer the primary.
            self._driver.feed(PollNow())
            remote_report, primary = None, 0
        if remote_report is None:
            if local_report is not None:
                max_seconds = PEER_STATUS_TIMEOUT_SECONDS
            servers = [server for server in self.discovery.servers if server != node]
            responses = await asyncio.gather(*(fetch(server, max_seconds) for server in servers))
            reports = {server: report for server, report in zip(servers, responses, strict=True) if report is not None}
            if local_report is not None:
                reports[node] = local_report
            rows, tolerates = status.merge_reports(self.discovery.servers, reports)
            if primary:  # This node still hears from the primary, so the line may only be full.
                unknown = timed_out - reports.keys()
                rows = [replace(row, timed_out=True) if row.number in unknown else row for row in rows]
            newest = status.newest_report(reports.values()) or self._unreachable_status()
            remote_report = replace(newest, servers=rows, tolerates=tolerates)
            if not primary and (reason := status.blocked_election_reason(rows, self.names)):
                remote_report = replace(remote_report, closed_because=reason)
                local_report = local_report and replace(local_report, closed_because=reason)
        if local_report is None:
            self.engine_name = remote_report.engine
            return remote_report
        report = replace(local_report, servers=remote_report.servers, tolerates=remote_report.tolerates)
        if not primary:
            return report
        return replace(
            report,
            primary=primary,
            epoch=leading.epoch,
            # `leading.phase` is "offline" while the local replica awaits a snapshot, but the primary serves this node.
            phase="writes" if leading.writable else "reads",
            writable=leading.writable,
            closed_because=remote_report.closed_because,
            watches=remote_report.watches,
            quota_bytes=remote_report.quota_bytes,
            keeps_refusing=remote_report.keeps_refusing,
        )

    async def _fetch_status(
        self, call: ForwardedCall, timed_out: set[int], server: int, max_seconds: float
    ) -> RegistryStatus | None:
        """Return a server's own status, or None if the call fails. A timeout adds the server to `timed_out`."""
        try:
            return models.convert(await call.send_to(server, max_seconds), RegistryStatus, "the server's status")
        except CoveyError as error:
            if isinstance(error, Timeout):
                timed_out.add(server)
            self._log_failure(server, error)
            return None

    async def _call_any_server(self, call: ForwardedCall, order: Iterable[int]) -> Any:
        """Try the other servers in order, and return the first result, or None if none responds."""
        servers = [server for server in dict.fromkeys(order) if server not in (0, self.discovery.node)]
        for server in servers:
            try:
                if server == servers[-1]:
                    return await call.send_to(server)
                return await self._call_unless_silent(call, server)
            except (*PRIMARY_MOVED_ERRORS, Timeout, Damaged) as error:
                self._log_failure(server, error)
        return None

    async def _call_unless_silent(self, call: ForwardedCall, server: int) -> Any:
        """Call a server, and raise Timeout if it does not answer polls meanwhile.

        A large result takes long on a slow line. Asking the next server would put a second copy on that line.
        """
        started_at = self._loop.time()
        response = asyncio.create_task(call.send_to(server))
        try:
            while True:
                await asyncio.wait([response], timeout=SLOW_REQUEST_SECONDS)
                if response.done():
                    return response.result()
                heard_at = max(started_at, self._poll_answered_at.get(server, started_at))
                silence = self._loop.time() - heard_at
                if silence >= PER_SERVER_TIMEOUT_SECONDS:
                    raise Timeout(f"it was silent for {PER_SERVER_TIMEOUT_SECONDS:g} s")
                if silence >= SLOW_REQUEST_SECONDS:
                    self._perform(Send(Address(SERVICE, server), FindPrimary()))
        finally:
            response.cancel()

    def _unreachable_status(self) -> RegistryStatus:
        """Return the status, apart from the server list, for when no server responds. Unknown values are null."""
        return RegistryStatus(
            engine=self.engine_name,
            phase="offline",
            writable=False,
            closed_because=f"no registry server is reachable; tried: {self._format_servers()}",
            incarnation=None,
            epoch=self.leading.epoch,
            revision=None,
            primary=None,
            damaged=[],
            repaired=[],
            servers=[],
            tolerates=0,
        )

    def _log_failure(self, node: int, error: CoveyError) -> None:
        """Log a server's failure once per error code, because clients may retry a hundred times a second."""
        level = logging.INFO if (node, error.code) not in self._logged_failures else logging.DEBUG
        self._logged_failures.add((node, error.code))
        is_refusal = isinstance(error, Busy | Damaged | NotPrimary) and not error.details.get("in_doubt")
        outcome = "refused a request" if is_refusal else "did not respond"
        log.log(level, "node %s %s: %s", self.names[node], outcome, error)

    def _format_servers(self) -> str:
        servers = ", ".join(f"node {self.names[number]}" for number in self.discovery.servers)
        return servers or "none (the server list is empty)"

    # --- effects of leader discovery ---

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Notify):
            if self.local_engine is not None:
                self.local_engine.observe_generation(effect.body)
        elif isinstance(effect, Send) and isinstance(effect.message, FindPrimary):
            self._background.start(self._poll(effect), "find the primary")
        elif isinstance(effect, Send | Publish):
            self._outbox.put(effect)
        if isinstance(effect, Publish):
            # While no primary is known, calls in flight may still succeed and the logged errors still apply.
            if self.discovery.has_primary:
                self._logged_failures.clear()
                for timeout, primary in self._remote_calls.items():
                    # A timeout that has already expired cannot be rescheduled.
                    if primary != self.leading.primary and not timeout.expired():
                        timeout.reschedule(asyncio.get_running_loop().time())
            self._primary_changed.notify()

    async def _poll(self, effect: Send) -> None:
        """Poll a node for the primary.

        The poll is a call, so that the response returns over the same connection. It then reaches even a node that the
        others do not know at its addresses: one that has moved, or a clone that must learn that it is one.
        """
        body = msgspec.msgpack.encode(effect.message)
        node = effect.to.node
        if node in self._polls_in_flight:
            return
        self._polls_in_flight.add(node)
        try:
            response = await call_registry(self._bus, node=node, timeout=POLL_TIMEOUT_SECONDS).message(body=body)
        except CoveyError as error:
            log.debug("polling node %s for the primary failed: %s", self.names[node], error)
            return  # Discovery polls again.
        finally:
            self._polls_in_flight.discard(node)
        self._poll_answered_at[node] = self._loop.time()
        if response is not None:
            message: Message = _message_decoder.decode(response)
            self._driver.feed(Received(Address(SERVICE, node), message))

    async def _watch_links(self) -> None:
        async with self._bus.subscribe(PEER_TOPIC) as events:
            async for event in events:
                if event.body["state"] == "down" and not event.welcome:
                    node = event.body["node"]
                    self._driver.feed(messages.PeerDown(node))
                    if self.local_engine is not None:
                        self.local_engine.on_peer_down(node)

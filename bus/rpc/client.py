"""The bus client: RPC calls, events and services over one connection to the local broker.

The client reconnects after a broker restart. Calls in flight then raise `ConnectionLost`, because their outcome is
unknown. Under load, what is sent to one destination in one loop iteration is batched into one message.
"""

import asyncio
import logging
import math
import os
import sys
import time
import warnings
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from covey.bus import codec
from covey.bus.codec import MAX_BATCH_BYTES, MAX_BATCH_ITEMS
from covey.bus.messages import (
    ANY_NODE,
    BACKLOG,
    CANCEL,
    GOODBYE,
    HELLO,
    HELLO_WANTED,
    LATEST,
    MAX_NAME_LENGTH,
    MAX_TIMEOUT_SECONDS,
    READ,
    SEGMENTS,
    SUBSCRIBE,
    SUBSCRIBING,
    TALLY,
    WELCOME,
    Envelope,
    Hello,
    HelloWithSecrets,
    Kind,
    NodeInfo,
    Subscribe,
    Welcome,
    WorkerOptions,
)
from covey.bus.routine import CHECKS, CORE_CLIENTS, POLL_PREFIX
from covey.bus.segments.protocol import CLOSED, OFFER, SHARED_EVENT_ENVELOPE, Reference
from covey.bus.segments.reader import SegmentReader
from covey.bus.segments.writer import SegmentWriter
from covey.bus.streams import START_SUFFIX
from covey.bus.transport.flow_control import ACK_AFTER_BYTES, ACK_AFTER_MESSAGES
from covey.bus.transport.inproc import Pipe, listener_at
from covey.bus.transport.ipc import IpcConnection
from covey.bus.transport.priorities import USER_LABEL, is_for_user, without_user_label
from covey.bus.transport.trust import RateLimit
from covey.bus.values.arrays.splicing import Parts
from covey.bus.values.pydantic_types import is_model
from covey.bus.values.secret_fields import wrap_secrets
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import (
    ConnectionLost,
    CoveyError,
    Denied,
    Malformed,
    NameTaken,
    NoDaemon,
    Overloaded,
    Timeout,
    UsageError,
    not_run,
)

from .binding import ClusterBinding
from .call_transport import LoopTransport, ThreadTransports
from .calls.batching import Outbox
from .calls.kept_replies import convert_result
from .calls.pending_calls import PendingCalls
from .events.latest import LatestReceiver
from .events.room import EventRoom
from .events.subscription import Receiver, Subscription, Subscriptions, wildcard_hint
from .header_context import clear_headers, current_headers, explicit_headers, housekeeping, skips_middleware
from .local_endpoint import find_endpoint
from .middleware import Message, Middleware, Wrapping, notify_closed, select_middleware
from .readiness import SHORTEST_ATTEMPT_SECONDS, is_refusal
from .services.execution import remaining_seconds
from .services.inbox import Inbox
from .services.progress import Progress
from .services.registrar import Registrar
from .services.request_dispatch import RequestDispatcher
from .services.service import Service, Sharing, arguments_named, current_cause
from .streams.provider import ProvidedStreams
from .streams.reader import Stream, StreamSource
from .wrapped_sending import send_wrapped

if TYPE_CHECKING:
    from pydantic import BaseModel


log = logging.getLogger(__name__)

DEFAULT_TIMEOUT_SECONDS = 10.0
CALL_OPTIONS = frozenset({"node", "timeout", "request_id", "cause", "cluster", "about"})
HELLO_TIMEOUT_SECONDS = 10.0
"""Seconds to wait for the broker's welcome."""

RESUBSCRIBE_MARGIN_SECONDS = 0.1
"""Safety margin, in seconds, when asking a restarted broker for missed events."""

HELLO_RETRY_SECONDS = 2.0
"""Seconds before a refused reconnection is retried."""

REJECTION_WAIT_SECONDS = 2.0
"""Seconds for which a flushing or closing client waits to learn whether the broker denies its last events."""

ACK_DELAY_SECONDS = 0.02
"""How long the acknowledgement of events in shared memory may wait for further ones."""

MAX_POSTPONED_BYTES = 3 * 1024 * 1024
"""The most that waits in this way. It keeps its slots and its room in the broker's window."""

DEFAULT_DRAIN_SECONDS = 30.0

NESTED_TIMEOUT_MARGIN_SECONDS = 0.05
"""How long a handler's call outlasts its deadline, so that the handler is cancelled first and can then clean up."""

quota: RateLimit | None = None
"""Message rate limit for this process, except for components. Set in processes that run plugin code."""

REQUEST, REPLY, ERROR, EVENT, *_ = Kind  # Looking up an enum member costs as much as a function call.
encode, encode_item = codec.encode, codec.encode_item
_welcome_decoder = msgspec.msgpack.Decoder(Welcome)


_open_clients: weakref.WeakSet[Client] = weakref.WeakSet()


def inherited_error() -> ConnectionLost:
    """Return the error for using something of the parent's connection in a forked child."""
    return ConnectionLost(
        "this was opened before a fork and belongs to the parent process", "open it again in the child"
    )


def _disown_clients() -> None:
    for client in list(_open_clients):
        client._disown()


os.register_at_fork(after_in_child=_disown_clients)


class _Deferred:
    """An awaitable that, unlike a coroutine, need not be awaited."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._function = function

    def __await__(self) -> Generator[Any]:
        return self._function().__await__()


class Client:
    """A connection to the bus, created by `connect`. Use it only on the event loop that created it."""

    _BUILT_IN: tuple[str, ...] = CORE_CLIENTS
    """The names of covey's own clients. `covey.Connection` adds those of the optional components."""

    def __init__(self, endpoint: str, name: str = "", component: bool = False, read_only: bool = False) -> None:
        self.name = name
        self.read_only = False
        """Whether the broker has confirmed that this connection can change nothing."""
        self.node = NodeInfo()
        self.welcomed = asyncio.Event()
        """Set whenever the broker reports this client's name and node. The waiter clears it."""
        self.on_rejected: Callable[[CoveyError], object] | None = None
        """Called with the broker's rejection of a published event, which is then neither logged nor raised."""
        self.binding = ClusterBinding()
        """The cluster that this client is bound to, if any. Replace it before `open`."""
        self.middleware = ()
        self.waits_for_ready = False
        self.label = ""
        """The name under which the tap shows this client if it provides no service. Set it before `open`."""
        self._endpoint = endpoint
        self._requested_name = name
        self._is_component = component
        self._own_topics = codec.topic_prefixes(self._BUILT_IN)
        self.wants_read_only = read_only
        self._sequences: dict[str, tuple[int, int]] = {}
        # The broker answers hellos in order, so each has an entry here, which is None if nobody waits for it.
        self._pending_hellos: deque[asyncio.Future[None] | None] = deque()
        self._read_messages = self._read_bytes = 0  # Counted from the first welcome on this connection.
        self._acked_messages = self._acked_bytes = 0
        self._postponed_bytes = 0  # They do not count towards an acknowledgement until the timer fires.
        self._ack_timer: asyncio.TimerHandle | None = None
        self._reported_losses = (0, 0, 0)
        self._denial: Denied | None = None  # The first denial of an event that has not been raised yet.
        self._is_registered = False
        self._is_reregistering = False  # The broker has forgotten this client, and its welcome is outstanding.
        self._proof = b""
        self._hello_retry: asyncio.TimerHandle | None = None
        self._last_message_at = 0.0  # The time of the last message from a broker that knew this client.
        self._closed = self._is_inherited = False
        self._disconnected = False
        self._after_drain: list[Callable[[], None]] = []  # Callbacks to run after the received messages are handled.

    @property
    def middleware(self) -> tuple[Middleware, ...]:
        """The middleware, the first outermost. A change does not affect existing services and subscriptions."""
        return self._middleware

    @middleware.setter
    def middleware(self, middleware: Iterable[Middleware]) -> None:
        self._middleware = tuple(middleware)
        self._outgoing = select_middleware(self._middleware, "outgoing")
        self._incoming = select_middleware(self._middleware, "incoming")

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Connect and wait for the broker's welcome; raises NoDaemon, NameTaken, Denied, WrongCluster."""
        self._loop = asyncio.get_running_loop()
        self._outbox = Outbox(self._open_transport(), self._sequences)
        self._event_room = EventRoom(self._outbox)
        self._inbox = Inbox(self._consume, self._outbox.connection.read_ahead)
        self._receive = self._inbox.put if self._is_component else self._consume
        self._calls = PendingCalls(
            lambda count: self._subscriptions.count_losses(undecodable=count),
            unpacks_arrays=self.name not in self._BUILT_IN,
        )
        self._transports = ThreadTransports(LoopTransport(self._outbox, self._calls))
        progress = None if self._is_component else Progress(self._report_progress)  # Components are not probed.
        self._dispatcher = RequestDispatcher(self._outbox, self._is_component, progress)
        self._streams = ProvidedStreams(self._outbox, self._dispatcher)
        self._dispatcher.on_stream_calls = self._streams.handle
        self._registrar = Registrar(self._dispatcher, self._send_hello, lambda: not self._disconnected)
        self._subscriptions = Subscriptions(self._send_control, self._send_ack)
        self._segment_reader = SegmentReader(self._send_control)
        _open_clients.add(self)
        try:
            if self._shortage:
                raise self._shortage
            async with asyncio.timeout(HELLO_TIMEOUT_SECONDS):
                if isinstance(self._outbox.connection, IpcConnection):
                    await self._outbox.connection.connected.wait()
                while True:
                    try:
                        await self._register()
                        break
                    except NameTaken:
                        if not self._is_component:
                            raise
                        # The broker is about to notice that this component's previous process is gone.
                        await asyncio.sleep(0.05)
                if self.binding.required is not None:
                    self.binding.bind()
                    await self._register()
                    self.binding.check_not_left()
        except TimeoutError:
            await self.close()
            hint = "it may be stopped, overloaded or short of open files: run `covey doctor`"
            message = f"the broker at {self._endpoint} did not respond within {HELLO_TIMEOUT_SECONDS:g} s"
            raise self._shortage or not_run(NoDaemon(message, hint)) from None
        except BaseException:
            await self.close()
            raise

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    @property
    def _shortage(self) -> NoDaemon | None:
        """The error of the last attempt to connect, if this process had too few descriptors for it."""
        connection = self._outbox.connection
        return connection.shortage if isinstance(connection, IpcConnection) else None

    def _open_transport(self) -> IpcConnection | Pipe:
        if self._endpoint.startswith("inproc:"):
            listener = listener_at(self._endpoint)
            if listener.dispatcher.loop is self._loop:
                return Pipe(listener, self._on_message, self._on_drained)
            self._endpoint = f"ipc://{listener.path}"  # The caller is a thread with its own loop.
        path = Path(self._endpoint.removeprefix("ipc://"))
        return IpcConnection(path, self._on_message, self._on_drained, self._on_disconnect, self._on_reconnect)

    def _on_reconnect(self) -> None:
        self._disconnected = False
        self._reregister()

    async def close(self) -> None:
        """Disconnect, ending all calls, services and subscriptions.

        Then raises Denied if the broker has denied an event since the last `flush`, unless an exception is being
        handled.
        """
        try:
            await self._wait_for_rejections()
        finally:
            await self._close()
        if sys.exception() is None:
            self._raise_denial()

    async def _close(self) -> None:
        if self._closed:
            return
        self._closed = self._registrar.is_closed = True
        self._registrar.connection_ended()
        self._inbox.discard()
        await self._dispatcher.close()
        self._calls.close()
        self._subscriptions.close()
        self._outbox.add_control(GOODBYE, b"")
        self._outbox.flush()
        try:
            await self._outbox.connection.close()
        finally:
            self._outbox.unconfirmed_sends.close()
            self._outbox.close_segment()
            self._segment_reader.forget_all()
        await notify_closed(self._middleware)

    def _disown(self) -> None:
        """Make this client fail at once in a forked child, without touching the parent's connection."""
        if not self._closed:
            self._closed = self._is_inherited = self._registrar.is_closed = True
            self._outbox.unconfirmed_sends.disown()
            self._outbox.discard()
            self._subscriptions.close(inherited_error())

    # --- calls and events -----------------------------------------------------------------------------------

    async def call(
        self,
        service: str,
        verb: str,
        arguments: "Mapping[str, Any] | BaseModel | None" = None,  # noqa: UP037
        /,
        *,
        node: int | str | None = None,
        timeout: DurationLike | None = DEFAULT_TIMEOUT_SECONDS,
        request_id: str = "",
        cause: str = "",
        cluster: str = "",
        **keywords: Any,
    ) -> Any:
        """Call a method of a service and return its result as plain data.

        Pass the method's arguments as keywords, or as a mapping if a name collides with an option. `node` is a node
        name, a number, `host:port` or "any" (default: this node). `timeout` is seconds, a `timedelta` or a text such
        as "30s"; None waits as long as a broker tracks a request, 24 hours. With `cluster`, a service in a different
        cluster rejects the call.

        Raises the service's error, or NoService, UnknownNode, ServiceDied, Unreachable, Timeout, Overloaded,
        UpstreamError or ConnectionLost. The error's `may_have_run` is false if the method certainly did not start.
        In a handler, the call ends at that handler's deadline at the latest.
        """
        topic = f"{service}.{verb}"
        destination = self._destination(service, node) if node else service
        if type(timeout) is not float:
            timeout = MAX_TIMEOUT_SECONDS if timeout is None else to_seconds(timeout)
        transport = self._transports.current
        repeat_until = 0.0
        if (self._outgoing or self.waits_for_ready) and not skips_middleware.get():
            if transport.can_wrap:
                message = self._describe_request("call", topic, destination, arguments, keywords)
                keywords = dict(keywords, node=node, request_id=request_id, cause=cause, cluster=cluster)
                call = partial(Client.call, self, service, verb, arguments, **keywords)
                return await send_wrapped(self, self._outgoing, message, call, timeout)
            repeat_until = time.monotonic() + timeout  # The first attempt is made here, and the others on the loop.
        budget = timeout
        execution = transport.execution()
        if execution and (remaining := execution.deadline - self._loop.time()) < timeout:
            if remaining <= 0:
                raise not_run(Timeout(f"'{topic}' was not called: the caller of this handler has given up"))
            # `budget` is the time that the service is given, and `timeout` the time for which this client waits.
            budget, timeout = remaining, min(timeout, remaining + NESTED_TIMEOUT_MARGIN_SECONDS)
        try:
            item = self._encode(topic, keywords if arguments is None else _merge_arguments(arguments, keywords))
            call_id = transport.next_id()
            transport.add(
                REQUEST,
                destination,
                topic,
                item,
                call_id,
                cause or current_cause.get(),
                request_id,
                cluster or self.binding.cluster_id,
                budget,
                current_headers.get(),
            )
        except CoveyError as error:
            _mark_unsent(error, topic)
            if not _may_repeat(error, repeat_until):
                raise
        else:
            response = transport.expect(call_id, timeout)
            try:
                return await response
            except CoveyError as error:
                transport.drop(call_id)
                await self._explain(error, destination, service, verb, budget)
                if not _may_repeat(error, repeat_until):
                    raise
            except BaseException as error:
                transport.drop(call_id)
                if type(error) is TimeoutError:
                    raise _timeout_error(destination, topic, verb, budget) from None
                self._pass_on_cancellation(error, call_id, response)
                raise
        keywords = dict(keywords, node=node, request_id=request_id, cause=cause, cluster=cluster)
        timeout = max(repeat_until - time.monotonic(), SHORTEST_ATTEMPT_SECONDS)
        call = partial(Client.call, self, service, verb, arguments, timeout=timeout, **keywords)
        return await transport.run_on_loop(call)

    async def _explain(self, error: CoveyError, destination: str, service: str, verb: str, budget: float) -> None:
        """Add to a response's error which call has failed, and where a missing service runs."""
        error.failed_call = f"{service}.{verb}"
        # A ping is a poll, as in `wait_for_service`.
        if error.details.get("may_be_elsewhere") and destination == service and verb != "ping":
            await self._transports.current.run_on_loop(partial(self._name_other_nodes, error, service, budget / 2))

    def _pass_on_cancellation(self, error: BaseException, call_id: int, response: Awaitable[Any]) -> None:
        """Tell the provider if the caller was cancelled before the response arrived."""
        if isinstance(error, asyncio.CancelledError) and asyncio.isfuture(response) and response.cancelled():
            self._send_cancel(call_id)

    async def _name_other_nodes(self, error: CoveyError, service: str, seconds: float) -> None:
        """Make an error's hint name the nodes that have a service which this one lacks. `covey.Connection` does so."""

    async def call_as[T](
        self,
        annotation: type[T],
        service: str,
        verb: str,
        arguments: "Mapping[str, Any] | BaseModel | None" = None,  # noqa: UP037
        /,
        **keywords: Any,
    ) -> T:
        """Like `call`, but return the result as a type such as `int`, `list[Path]`, a dataclass or a model.

        Raises Malformed if it does not fit, in which case the method has run.
        """
        call = self.call(service, verb, arguments, **keywords)
        return await convert_result(call, annotation, f"the result of '{service}.{verb}'")

    def stream(
        self,
        service: str,
        verb: str,
        arguments: "Mapping[str, Any] | BaseModel | None" = None,  # noqa: UP037
        /,
        *,
        node: int | str | None = None,
        timeout: DurationLike | None = DEFAULT_TIMEOUT_SECONDS,
        request_id: str = "",
        cause: str = "",
        cluster: str = "",
        **keywords: Any,
    ) -> Stream[Any]:
        """Return the items of a generator method, for `async with` and then `async for`.

        Arguments and options are those of `call`, but `timeout` limits only the start. Leaving the block closes the
        generator. If the stream breaks, the iteration raises the error after the items that have arrived.
        """
        topic = f"{service}.{verb}"
        message = self._describe_request("call", topic, self._destination(service, node), arguments, keywords)
        message.is_stream = True
        keywords = dict(keywords, node=node, request_id=request_id, cause=cause, cluster=cluster)
        request = partial(Client.call, self, service, verb + START_SUFFIX, arguments, **keywords)
        source = StreamSource(
            topic,
            MAX_TIMEOUT_SECONDS if timeout is None else to_seconds(timeout),
            wrapping=partial(Wrapping, () if skips_middleware.get() else self._outgoing, "outgoing", message),
            start=partial(send_wrapped, self, (), message, request),
            call=partial(Client.call, self),
        )
        return Stream(source)

    async def send(
        self,
        service: str,
        verb: str,
        arguments: "Mapping[str, Any] | BaseModel | None" = None,  # noqa: UP037
        /,
        *,
        node: int | str | None = None,
        about: str = "",
        cause: str = "",
        **keywords: Any,
    ) -> None:
        """Send a one-way request. The sender learns of no error; a loss is logged where it happens.

        `about` is appended to the topic, to label the message in taps.
        """
        destination = self._destination(service, node)
        if not self._outgoing or skips_middleware.get():
            topic = f"{service}.{verb}.{about}" if about else f"{service}.{verb}"
            try:
                item = self._encode(topic, keywords if arguments is None else _merge_arguments(arguments, keywords))
                cause = cause or current_cause.get()
                self._outbox.add(
                    REQUEST, destination, topic, item, 0, cause, "", self.binding.cluster_id, 0.0, current_headers.get()
                )
                return
            except CoveyError as error:
                _mark_unsent(error, topic)
                if not self._waits_after(error):
                    raise
        message = self._describe_request("send", f"{service}.{verb}", destination, arguments, keywords)
        send = partial(Client.send, self, service, verb, arguments, node=node, about=about, cause=cause, **keywords)
        await send_wrapped(self, self._outgoing, message, send, DEFAULT_TIMEOUT_SECONDS)

    async def publish(
        self,
        topic: str,
        body: Any,
        *,
        cause: str = "",
        durable: bool = False,
        id: str | None = None,
        key: str | None = None,
        give_up_after: DurationLike | None = None,
    ) -> None:
        """Publish an event on this node.

        Requires the operator role or the topic in a grant's `topics`; topics such as `registry.*` are reserved
        for components. Events are not acknowledged: a rejection is logged and counted, and `flush` or `close` raises
        Denied. If the broker has yet to read many earlier messages, this waits for room, and raises Overloaded after
        10 s. It never waits for a subscriber. A publisher in a tight loop should yield to the event loop regularly.

        With `durable`, first wait until the event is stored as a job in every queue that has subscribed to its topic.
        A queue that still has this topic's event `id` does not get it again. `key`, `give_up_after` and the errors are
        those of `Queue.put`: to try again safely, pass the error's `details["id"]` as `id`.
        """
        if durable:
            await self._publish_durably(topic, body, cause, id, key, give_up_after)
            return
        if id is not None or key is not None or give_up_after is not None:
            raise UsageError("only a durable event has an `id`, a `key` or `give_up_after`", "pass durable=True")
        if self._outgoing and not skips_middleware.get():
            await self._publish_wrapped(topic, body, cause)
            return
        headers = explicit_headers.get()
        cause = cause or current_cause.get()
        batch = self._outbox.event_batches.get(topic)
        if batch is not None and batch.is_plain and headers is batch.headers and not cause and quota is None:
            # This is the fast path for frequent publishers. It is inlined, because calling `add` would take longer than
            # all of it.
            try:
                item = encode(wrap_secrets(body) if "pydantic" in sys.modules else body)
            except TypeError, ValueError, OverflowError, RecursionError:
                pass  # The general path below reports the error.
            else:
                size, items = batch.size + len(item), batch.items
                if size < MAX_BATCH_BYTES and len(items) < MAX_BATCH_ITEMS:
                    items.append(item)
                    batch.size = size
                    return
        has_waited = False
        try:
            item = self._encode(topic, body, self._outbox.join_event)
            if self._event_room.is_short and not self._is_component:  # A component's protocols must not stall.
                has_waited = True
                async with self._event_room.waiting(DEFAULT_TIMEOUT_SECONDS):
                    self._check_connected()
                    self._outbox.add(EVENT, "", topic, item, 0, cause, headers=headers)
            else:
                self._outbox.add(EVENT, "", topic, item, 0, cause, headers=headers)
        except CoveyError as error:
            _mark_unsent(error, topic)
            is_out_of_time = has_waited and isinstance(error, Overloaded)
            if is_out_of_time or not self._waits_after(error):
                raise
            await self._publish_wrapped(topic, body, cause)

    async def _publish_durably(
        self, topic: str, body: Any, cause: str, id: str | None, key: str | None, give_up_after: DurationLike | None
    ) -> None:
        """`covey.Connection` overrides this, because the bus itself knows no queues."""
        raise UsageError("a durable event needs a connection from `covey.connect`")

    async def _publish_wrapped(self, topic: str, body: Any, cause: str) -> None:
        message = Message("event", topic, dict(explicit_headers.get()), body)
        publish = partial(Client.publish, self, topic, body, cause=cause)
        await send_wrapped(self, self._outgoing, message, publish, DEFAULT_TIMEOUT_SECONDS)

    def _waits_after(self, error: CoveyError) -> bool:
        """Whether to wait after a first attempt to send or publish. That attempt takes the plain, faster path."""
        return self.waits_for_ready and error.is_transient and not skips_middleware.get()

    def subscribe(self, topic: str, *, node: int | str | None = None, latest: bool = False) -> Subscription:
        """Return an async iterator over the events of a topic, or of all topics that match `prefix.*`.

        `node` is the name or number of the publishing node (default: this node), or "all" for every node, including
        those that are defined later. Retained events come first, marked `welcome`: the last one of each connected
        publisher, and of a disconnected one unless a newer event exists. They come oldest first.

        With `latest`, each read returns the newest event of a topic, and the topics take turns. The events that a slow
        reader skips do not count as `missed`.

        Requires the operator role, or a grant whose `topics` cover the whole pattern. Otherwise, and once that
        permission is withdrawn, the subscription raises Denied.
        """
        self._check_process()
        self.binding.check_not_left()
        is_name = isinstance(node, str) and node != ANY_NODE and len(node) <= MAX_NAME_LENGTH
        if not (node is None or type(node) is int or is_name):
            raise UsageError(f"a subscription needs a node name or number, not {node!r}", "see `covey node ls`")
        if hint := wildcard_hint(topic):
            warnings.warn(hint, stacklevel=2)
        subscription = self._subscriptions.add(topic, node or 0, LatestReceiver if latest else Receiver)
        if not skips_middleware.get():
            subscription.middleware = self._incoming
        return subscription

    async def wait_for_service(
        self, service: str, *, node: int | str | None = None, timeout: DurationLike | None = 30.0
    ) -> None:
        """Wait until a service responds; raises Timeout."""
        timeout = None if timeout is None else to_seconds(timeout)
        if (remaining := remaining_seconds()) < (math.inf if timeout is None else timeout):
            timeout = max(remaining, 0.0)
        try:
            async with asyncio.timeout(timeout):
                while True:
                    try:
                        with housekeeping():
                            await self.call(service, "ping", node=node, timeout=1.0)
                        return
                    except CoveyError:
                        self._check_process()
                        self.binding.check_not_left()
                        if remaining_seconds() <= 0:  # The caller of a blocking handler may have cancelled it.
                            raise Timeout(f"'{service}' did not appear before this handler's caller gave up") from None
                        await asyncio.sleep(0.02)
        except TimeoutError:
            raise Timeout(f"'{service}' did not appear within {timeout:g} s") from None

    # --- serving --------------------------------------------------------------------------------------------

    @property
    def relays_errors(self) -> bool:
        """Whether this client's handlers pass on every error of their own calls, instead of UpstreamError.

        Set it only if they forward requests and have done nothing themselves when a call is rejected.
        """
        return self._dispatcher.relays_errors

    @relays_errors.setter
    def relays_errors(self, value: bool) -> None:
        self._dispatcher.relays_errors = value

    @property
    def inherits_headers(self) -> bool:
        """Whether the calls of this client's handlers, and of the tasks that they start, inherit a request's headers.

        It is false in covey's own components, where a request may wake a poll, a timer or work that others share.
        They attach `request.headers` only to the call that forwards the request.
        """
        # Work that a request merely wakes also serves other callers, so it must not carry that request's headers.
        return self._dispatcher.inherits_headers

    @inherits_headers.setter
    def inherits_headers(self, value: bool) -> None:
        self._dispatcher.inherits_headers = value

    @asynccontextmanager
    async def serve(
        self,
        name: str,
        verbs: Mapping[str, Callable[..., Any]] | object,
        *,
        shared: Sharing = False,
        concurrency: int | None = None,
        drain: DurationLike | None = None,
    ) -> AsyncIterator[Service]:
        """Provide a service for the duration of the context; raises NameTaken, Denied.

        `verbs` maps method names to functions, or is an object with methods marked by `covey.verb(ROLE)`. Unmarked
        functions require the operator role. At most `concurrency` handlers run at once. Each request gets its own copy
        of the context variables as they are now.

        Connections that all pass `shared=True` get the node's requests by their free capacity. With `shared="cluster"`,
        requests for `node="any"` are also balanced across nodes. When the context ends, accepted requests have `drain`
        seconds to finish: by default 30 if the service is shared, and otherwise none. The generators of open streams
        then have 5 s to clean up.
        """
        self.binding.check_not_left()
        if name in self._dispatcher.services:
            raise NameTaken(f"this connection already serves '{name}'", "use one connection for each worker")
        if drain is None:
            drain = DEFAULT_DRAIN_SECONDS if shared else 0.0
        drain = read_drain(drain)
        service = Service(name, verbs, shared, concurrency, self._streams.run)
        if self._is_component:  # Its supervisor pings it.
            service.verbs["ping"].traffic_class = CHECKS
        service.middleware = self._incoming
        for method, argument in () if self._is_component else arguments_named(service, CALL_OPTIONS):
            warnings.warn(
                f"argument '{argument}' of {name}.{method} is also an option of call() or send(); callers must pass it "
                f"in a mapping: call({name!r}, {method!r}, {{{argument!r}: ...}})",
                stacklevel=3,
            )
        self._dispatcher.services[name] = service
        try:
            try:
                async with asyncio.timeout(HELLO_TIMEOUT_SECONDS):
                    await self._register()
            except TimeoutError:
                raise NoDaemon(f"the broker did not respond within {HELLO_TIMEOUT_SECONDS:g} s") from None
            async with self._registrar.draining_on_exit(service, drain):
                yield service
        finally:
            self._dispatcher.remove_service(name)
            if not self._closed:
                self._send_hello()
                await self._streams.close(name)

    # --- sending --------------------------------------------------------------------------------------------

    def _destination(self, service: str, node: int | str | None) -> str:
        return service if not node or node == self.node.number else f"{service}@{node}"

    def _describe_request(
        self, kind: str, topic: str, destination: str, arguments: object, keywords: dict[str, Any]
    ) -> Message:
        """Return a request as the outgoing middleware sees it."""
        try:
            body = keywords if arguments is None else _merge_arguments(arguments, keywords)
        except CoveyError as error:
            _mark_unsent(error, topic)
            raise
        return Message(kind, without_user_label(topic), dict(current_headers.get()), body, destination)

    def _check_process(self) -> None:
        if self._is_inherited:
            raise inherited_error()

    def _check_connected(self) -> None:
        if self._disconnected or self._closed:
            self._check_process()
            if shortage := self._shortage:
                raise ConnectionLost(shortage.message, shortage.hint)
            raise ConnectionLost(
                "not connected to the local broker",
                "retry when the daemon is running; the client reconnects automatically",
            )
        if self.binding.is_suspended:
            raise self.binding.error()

    def _encode(self, topic: str, value: Any, join: Callable[[Parts], Any] = b"".join) -> bytes:
        if self._disconnected or self._closed or self.binding.is_suspended:  # A call for each message would cost more.
            self._check_connected()
        if quota is not None and not self._is_component and not quota.allow(time.monotonic(), ""):
            message = f"rate limit exceeded: more than {quota.rate:g} messages a second"
            raise Overloaded(message, "send only changes, or combine messages")
        return encode_body(topic, value, self._own_topics, join)

    def _send_control(self, topic: str, body: bytes) -> None:
        if self._closed or self._disconnected:
            return  # Subscriptions are renewed after the next hello.
        if topic == SUBSCRIBE and isinstance(self._outbox.connection, IpcConnection):
            self._outbox.connection.open_feed()
        self._outbox.add_control(topic, body)

    def _send_cancel(self, call_id: int) -> None:
        if self._is_registered and not (self._closed or self._disconnected):
            self._outbox.add_control(CANCEL, b"", (call_id,))

    def _send_hello(self, waiter: asyncio.Future[None] | None = None) -> None:
        self._pending_hellos.append(waiter)
        services = self._registrar.offered()
        shared = {
            each.name: WorkerOptions(each.concurrency or 0, each.shared == "cluster", receipts=True, batches=True)
            for each in services
            if each.shared
        }
        # Analysing a component's methods would delay its start.
        users_services = () if self._is_component else services
        secrets = {topic: names for each in users_services for topic, names in each.secret_arguments.items()}
        traffic_classes = {each.name: classes for each in services if (classes := each.traffic_classes)}
        hello = Hello(
            self._requested_name,
            self._is_component,
            tuple(sorted(service.name for service in services)),
            before=self.name,
            proof=self._proof,
            shared=tuple(shared) or msgspec.UNSET,
            workers=shared or msgspec.UNSET,
            cancellable=bool(self._dispatcher.services) or msgspec.UNSET,
            draining=self._registrar.draining() or msgspec.UNSET,
            accepts=(SUBSCRIBING, TALLY, BACKLOG, SEGMENTS),
            cluster=self.binding.cluster_id or msgspec.UNSET,
            first_cluster=self.binding.takes_first or msgspec.UNSET,
            label=self.label or msgspec.UNSET,
            read_only=self.wants_read_only or msgspec.UNSET,
            traffic_classes=traffic_classes or msgspec.UNSET,
        )
        if secrets:
            hello = HelloWithSecrets(**msgspec.structs.asdict(hello), secrets=secrets)
        body = msgspec.msgpack.encode(hello)
        if len(body) > codec.MAX_ENVELOPE_BYTES:  # The broker would drop it. It learns the classes from responses too.
            body = msgspec.msgpack.encode(msgspec.structs.replace(hello, traffic_classes=msgspec.UNSET))
        self._outbox.add_control(HELLO, body)

    async def _register(self) -> None:
        self._check_process()
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._send_hello(waiter)
        await waiter

    def soon(self, act: Callable[[], None]) -> None:
        """Schedule a callback to run after the received messages are handled and before the next flush."""
        if self._outbox.connection.draining:
            self._after_drain.append(act)
        else:
            self._loop.call_soon(act)

    def flush(self) -> Awaitable[None]:
        """Send buffered messages now, and raise Denied if the broker has denied an event since the last flush.

        Await the result to give the broker up to 2 s to check the latest events too. A blocking connection always does.
        """
        self._outbox.flush()
        self._raise_denial()
        return _Deferred(self._check_events)

    async def _check_events(self) -> None:
        await self._wait_for_rejections()
        self._raise_denial()

    async def _wait_for_rejections(self) -> None:
        """Wait for a response of the broker, which follows its rejections of all earlier events."""
        has_published = bool(self._sequences or self._outbox.event_batches)
        if has_published and not (self._is_component or self._closed):
            self._outbox.flush()
            with housekeeping(), suppress(CoveyError):  # Events may always be lost with a slow or absent broker.
                await self.call("bus", "ping", timeout=REJECTION_WAIT_SECONDS, cause=f"{POLL_PREFIX}flush")

    def _raise_denial(self) -> None:
        denial, self._denial = self._denial, None
        if denial and not self._is_inherited:
            raise denial

    def _on_drained(self) -> None:
        while self._after_drain:
            current_cause.set("")  # Within one process, this context is inherited from whoever sent a message.
            clear_headers()
            self._after_drain.pop(0)()
        self._outbox.flush()
        if self._is_registered and not self._is_reregistering:
            self._last_message_at = self._loop.time()

    # --- receiving ------------------------------------------------------------------------------------------

    def _on_message(self, envelope_frame: bytes, body: bytes | memoryview) -> None:
        if envelope_frame == SHARED_EVENT_ENVELOPE:
            self._on_shared_event(Reference.decode(body))
            return
        try:
            envelope = codec.decode_envelope(envelope_frame)
        except Malformed as error:
            log.warning("dropped a message: %s", error)
            return
        self._receive(envelope, body, len(envelope_frame) + len(body))

    def _on_shared_event(self, reference: Reference) -> None:
        """Receive an event in shared memory. Flow control counts it as if it had come through the socket."""
        size = len(reference.envelope) + reference.size
        self._postpone_ack(size)
        if (body := self._segment_reader.find_body(reference)) is not None:
            self._receive(codec.decode_envelope(reference.envelope), body, size)
        else:  # The subscriptions learn of the loss from the sequence numbers.
            self._receive(codec.decode_envelope(SHARED_EVENT_ENVELOPE), b"", size)

    def _consume(self, envelope: Envelope, body: Any, size: int, is_late: bool = False) -> None:
        """Handle one message from the broker, and send a flow-control acknowledgement when one is due."""
        try:
            if is_late:
                self._dispatcher.reject(
                    envelope, Overloaded(f"'{envelope.destination}' is overloaded", "try again later")
                )
            else:
                self._handle(envelope, body)
        except (CoveyError, msgspec.MsgspecError) as error:
            log.warning("dropped a message about '%.40s': %s", envelope.topic, error)
        finally:  # Even an invalid message has left the broker's window.
            self._read_messages += 1
            self._read_bytes += size
            if (
                self._read_messages - self._acked_messages >= ACK_AFTER_MESSAGES
                or self._read_bytes - self._acked_bytes >= ACK_AFTER_BYTES + self._postponed_bytes
                or self._subscriptions.loss_totals != self._reported_losses
            ):
                self._send_ack()

    def _postpone_ack(self, size: int) -> None:
        """Let several events in shared memory share an acknowledgement, which costs about as much as each of them."""
        self._postponed_bytes = min(self._postponed_bytes + size, MAX_POSTPONED_BYTES)
        if self._ack_timer is None:
            self._ack_timer = self._loop.call_later(ACK_DELAY_SECONDS, self._send_postponed_ack)

    def _send_postponed_ack(self) -> None:
        self._ack_timer = None
        self._postponed_bytes = 0
        if self._read_bytes - self._acked_bytes >= ACK_AFTER_BYTES:
            self._send_ack()

    def _send_ack(self) -> None:
        self._postponed_bytes = 0
        self._acked_messages, self._acked_bytes = self._read_messages, self._read_bytes
        self._reported_losses = self._subscriptions.loss_totals
        # The totals refer to the window of the broker that welcomed this client, and would mean nothing to another.
        if self._is_registered and not self._closed:
            lost = self._reported_losses if any(self._reported_losses) else ()
            self._outbox.add_control(READ, b"", (self._acked_messages, self._acked_bytes, *lost))

    def _report_progress(self) -> None:
        """Show the broker that this client is working: send an acknowledgement and the finished responses now.

        The acknowledgement is needed because one-way requests have no responses.
        """
        self._send_ack()
        self._outbox.flush()

    def _handle(self, envelope: Envelope, body: bytes | memoryview) -> None:
        kind = envelope.kind
        if envelope.abouts:
            self._handle_mixed_batch(envelope, body)
        elif kind is REPLY:
            self._calls.handle_replies(envelope, body)
        elif kind is REQUEST:
            self._dispatcher.dispatch(envelope, body)
        elif kind is EVENT:
            self._subscriptions.deliver(envelope, body)
        elif kind is ERROR:
            if envelope.ids:
                self._calls.handle_errors(envelope, body)
            else:
                self._handle_rejection(envelope, codec.decode_error(codec.unpack_body(body, envelope.compressed)))
        else:
            self._handle_control(envelope, body)

    def _handle_mixed_batch(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Handle a mixed batch item by item."""
        try:
            for item_envelope, item in codec.split_message(envelope, body):
                self._handle(item_envelope, item)
        except Malformed as error:  # No item was handled, so fail every request or call in the message.
            if envelope.kind is REQUEST:
                self._dispatcher.reject(envelope, error)
            else:
                self._calls.fail(envelope.ids, error)

    def _handle_rejection(self, envelope: Envelope, error: CoveyError) -> None:
        """Handle the broker's rejection of a control message or an event."""
        if envelope.topic == HELLO:
            self._complete_hello(error)
        elif envelope.topic == SUBSCRIBE:
            spec = Subscribe(str(error.details.get("topic", "")), int(error.details.get("node", 0)))
            self._subscriptions.confirm(spec, error)
        elif self.on_rejected:
            self.on_rejected(error)
        elif error.details.get("grants_unknown") or isinstance(error, ConnectionLost):
            log.warning("the node is not online, so it dropped the plain %s; queues are not affected", envelope.topic)
        else:
            log.warning("%s was refused: %s", envelope.topic, error)
            if isinstance(error, Denied):
                self._denial = self._denial or error

    def _handle_control(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Handle a control message from the broker: a registration, a confirmation, or a request to register again."""
        if envelope.topic == WELCOME:
            welcome = _welcome_decoder.decode(body)
            self.name, self.node, self._proof = welcome.name, welcome.node, welcome.proof
            self.read_only = bool(welcome.read_only)
            self._registrar.awaited = welcome.awaited or ()
            if isinstance(self._outbox.connection, IpcConnection):
                self._set_up_sockets(self._outbox.connection, welcome)
            self._dispatcher.cluster_id = welcome.node.cluster_id
            self._streams.welcome = welcome
            self.welcomed.set()
            self._subscriptions.can_pull = LATEST in (welcome.features or ())
            self._subscriptions.configure(welcome.node.number, welcome.node.cluster_id)
            self._follow_cluster(welcome)
            if self._is_reregistering and not (welcome.unsolicited or self.binding.is_suspended):
                self._is_reregistering = False
                self._subscriptions.resubscribe(self._loop.time() - self._last_message_at + RESUBSCRIBE_MARGIN_SECONDS)
                self._outbox.republish_retained()
                self._registrar.start_restoring()
            if not self._is_registered:
                self._is_registered = True
                self._read_messages = self._read_bytes = self._acked_messages = self._acked_bytes = 0
            if not welcome.unsolicited:
                self._complete_hello(None)
        elif envelope.topic == CANCEL:
            for call_id in envelope.ids:
                self._dispatcher.cancel(envelope.source, call_id)
        elif envelope.topic == HELLO_WANTED:
            self._handle_hello_wanted()
        elif envelope.topic in (OFFER, CLOSED):
            self._segment_reader.handle_control(envelope.topic, body)
        else:
            self._subscriptions.handle_control(envelope.topic, body)

    def _set_up_sockets(self, connection: IpcConnection, welcome: Welcome) -> None:
        connection.channel = welcome.channel or b""
        # A broker of 0.10.0 has no segments.
        if SEGMENTS in (welcome.features or ()) and not self._outbox.segment_writer:
            self._outbox.segment_writer = SegmentWriter(connection.put)
        if not self._is_component:  # Components tolerate the loss of their messages.
            self._outbox.unconfirmed_sends.watch(connection)

    def _handle_hello_wanted(self) -> None:
        """Handle the broker's response to each message that it has dropped because it does not know this client.

        Only the first one starts a registration, and the others start none while a hello is unanswered.
        """
        self._outbox.unconfirmed_sends.report("the broker forgot this client")
        if self._is_registered or not (self._pending_hellos or self._is_reregistering):
            self._calls.fail_all("the broker was restarted")
            self._reregister()
        elif not self._pending_hellos:
            self._calls.fail_all("the broker refused the reconnection")

    def _follow_cluster(self, welcome: Welcome) -> None:
        """End a bound client's subscriptions when the node leaves its cluster, and register again when it returns."""
        was_suspended = self.binding.is_suspended
        self.binding.follow(welcome.node, has_changed=bool(welcome.unsolicited))
        if self.binding.has_left:
            self._subscriptions.reject_all(self.binding.error())
        elif was_suspended and welcome.unsolicited and not self.binding.is_suspended:
            self._is_reregistering = True
            self._send_hello()

    def _reregister(self) -> None:
        """Register with a broker that does not know this client."""
        self._registrar.connection_ended()
        self._streams.break_all()
        self._is_registered = False  # The broker's welcome sets it again.
        self._subscriptions.loss_totals = (0, 0, 0)
        self._reported_losses = (0, 0, 0)
        waiters = [waiter for waiter in self._pending_hellos if waiter is not None and not waiter.done()]
        self._pending_hellos.clear()
        self._send_hello(waiters[0] if waiters else None)
        for waiter in waiters[1:]:
            self._send_hello(waiter)
        self._is_reregistering = True

    def _complete_hello(self, error: CoveyError | None) -> None:
        """Pass the broker's response to the waiter of the oldest hello, or handle a rejection if there is none.

        If a name is taken or denied on reconnection, the client registers without its services: see `Registrar`.
        """
        waiter = self._pending_hellos.popleft() if self._pending_hellos else None
        if waiter is None or waiter.done():
            if self._is_reregistering and isinstance(error, NameTaken | Denied) and self._registrar.suspend_all(error):
                self._calls.fail_all("the broker refused the reconnection")
                self._send_hello()
                self._outbox.flush()  # Later calls must not join a batch that precedes this hello.
            elif error and not self._closed:
                log.error("the broker refused this client, retrying: %s", error)
                if self._hello_retry is None:
                    self._hello_retry = self._loop.call_later(HELLO_RETRY_SECONDS, self._retry_hello)
        elif error is None:
            waiter.set_result(None)
        else:
            waiter.set_exception(error)

    def _retry_hello(self) -> None:
        self._hello_retry = None
        if self._is_reregistering and not (self._disconnected or self._closed or self._pending_hellos):
            self._send_hello()

    def _on_disconnect(self) -> None:
        self._inbox.finish()
        self._disconnected = True
        self._registrar.connection_ended()
        self._streams.break_all()
        self._outbox.close_segment()
        self._outbox.discard()
        self._segment_reader.forget_all()
        self._outbox.unconfirmed_sends.report("the broker disconnected")
        self._calls.fail_all("the broker disconnected")


def read_drain(drain: DurationLike) -> float:
    """Return the seconds of the option `drain`; raises UsageError."""
    seconds = to_seconds(drain)
    if not (isinstance(seconds, int | float) and seconds >= 0):
        raise UsageError(f"drain must be a number of seconds, not {drain!r}")
    return seconds


def encode_body(topic: str, value: Any, own_topics: tuple[str, ...], join: Callable[[Parts], Any] = b"".join) -> bytes:
    """Return the bytes of a body; raises TooLarge, UsageError."""
    try:
        return codec.encode_with_secrets(value, topic, own_topics, join)
    except TypeError as error:
        raise UsageError(f"the message for '{topic}' cannot be sent: {error}") from None


def _may_repeat(error: CoveyError, until: float) -> bool:
    """Return whether a call was refused, and has time for another attempt before the monotonic time `until`."""
    return until - time.monotonic() >= SHORTEST_ATTEMPT_SECONDS and is_refusal(error)


def _timeout_error(destination: str, topic: str, verb: str, seconds: float) -> Timeout:
    method = verb.removesuffix(USER_LABEL) if is_for_user(topic) else verb
    text = f"{destination} did not respond to '{method}' within {round(seconds, 3):g} s"
    error = Timeout(text, "the request may still take effect")
    error.failed_call = topic
    return error


def _mark_unsent(error: CoveyError, topic: str) -> None:
    error.failed_call = topic
    error.may_have_run = False


def _merge_arguments(arguments: object, keywords: dict[str, Any]) -> object:
    if isinstance(arguments, Mapping):
        return {**arguments, **keywords}
    if not is_model(type(arguments)):
        raise UsageError(f"arguments must be a mapping or a pydantic model, not {type(arguments).__name__}")
    if keywords:
        raise UsageError("a model of all arguments cannot be combined with keyword arguments")
    return arguments


@asynccontextmanager
async def connect(
    state: str | os.PathLike[str] | None = None,
    *,
    name: str = "",
    component: bool = False,
    endpoint: str = "",
    read_only: bool = False,
) -> AsyncIterator[Client]:
    """Connect to the daemon of a state directory (default: as `resolve_state` chooses); raises NoDaemon.

    `name` is the client's name on the bus (default: assigned by the broker). `endpoint` is used inside a daemon.
    With `read_only`, the connection reads what its user may read, and changes nothing.
    """
    async with opened(Client(endpoint or find_endpoint(state), name, component, read_only)) as client:
        yield client


@asynccontextmanager
async def opened[C: Client](client: C) -> AsyncIterator[C]:
    """Keep a client open for the duration of the context."""
    await client.open()
    try:
        yield client
    finally:
        await client.close()


async def describe(
    service: str, *, state: str | os.PathLike[str] | None = None, node: int | str | None = None
) -> list[dict[str, Any]]:
    """List a service's methods, each with its summary, required role and the JSON Schema of its arguments."""
    async with connect(state) as bus:
        methods: list[dict[str, Any]] = await bus.call(service, "describe", node=node)
        return methods

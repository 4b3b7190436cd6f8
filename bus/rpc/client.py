"""The bus client: RPC calls, events and services over one connection to the local broker.

The client reconnects after a broker restart. Calls in flight then raise `ConnectionLost`, because their outcome is
unknown. Everything sent to one destination in one loop iteration is batched into one message.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket as sockets
import time
import warnings
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from ...errors import (
    ConnectionLost,
    CoveyError,
    Malformed,
    NameTaken,
    NoDaemon,
    Overloaded,
    Refused,
    Timeout,
    UsageError,
)
from .. import codec, models
from ..messages import (
    ANY_NODE,
    GOODBYE,
    HELLO,
    HELLO_WANTED,
    LONGEST_BUDGET,
    MAX_TOPIC,
    READ,
    RESOLVE,
    SUBSCRIBE,
    SUBSCRIBED,
    WELCOME,
    Header,
    Hello,
    Kind,
    NodeInfo,
    Resolve,
    Subscribe,
    Welcome,
)
from ..transport.flow_control import READ_BYTES, READ_MESSAGES
from ..transport.inproc import Pipe, listener_at
from ..transport.ipc import IpcConnection
from ..transport.trust import RateLimit
from .batching import BYTES, ITEMS, Outbox
from .pending_calls import Calls
from .request_dispatch import Serving
from .service import Service, current_cause
from .subscription import Subscription, Subscriptions

if TYPE_CHECKING:
    from pydantic import BaseModel

log = logging.getLogger(__name__)

DEFAULT_STATE = "/var/lib/covey"
DEFAULT_TIMEOUT = 10.0
CALL_OPTIONS = frozenset({"node", "timeout", "request_id", "cause", "cluster", "about"})
HELLO_LIMIT = 10.0
"""Seconds to wait for the broker's welcome."""

HEARD = 0.1
"""Safety margin, in seconds, when asking a restarted broker for missed events."""

REFUSED = 2.0
"""Seconds before a refused reconnection is retried."""

quota: RateLimit | None = None
"""Message rate limit for this process, except for components. Set in processes that run plugin code."""

encode, encode_item = codec.encode, codec.encode_item
_welcome_decoder = msgspec.msgpack.Decoder(Welcome)
_subscribe_decoder = msgspec.msgpack.Decoder(Subscribe)

Party = TypeVar("Party", bound="Client")


class Client:
    """A connection to the bus, created by `connect`. Use it only on the event loop that created it."""

    def __init__(self, endpoint: str, name: str = "", component: bool = False, read_only: bool = False) -> None:
        self.name = name
        self.read_only = False
        """Whether the broker has confirmed that this connection is limited to the read-only role."""
        self.node = NodeInfo()
        self.welcomed = asyncio.Event()
        """Set whenever the broker reports this client's name and node. The waiter clears it."""
        self.on_rejected: Callable[[CoveyError], object] | None = None
        """Called instead of logging when the broker rejects a published event."""
        self._endpoint = endpoint
        self._wished = name
        self._component = component
        self._wants_read_only = read_only
        self._sequences: dict[str, tuple[int, int]] = {}
        self._hellos: deque[asyncio.Future[None] | None] = deque()
        self._read = self._read_bytes = 0  # since the first welcome on this connection
        self._said = self._said_bytes = 0
        self._said_lost = (0, 0, 0)
        self._counting = False
        self._anew = False  # the broker does not know this party any more
        self._proof = b""
        self._asking: asyncio.TimerHandle | None = None  # until the broker is asked again
        self._heard_at = 0.0  # when the broker said something last, while it knew this party
        self._closed = False
        self._lost = False
        self._later: list[Callable[[], None]] = []  # what is called when all that came was handled

    # --- life -----------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Connect and wait for the broker's welcome; raises NoDaemon, NameTaken, Denied."""
        self._loop = asyncio.get_running_loop()
        self._outbox = Outbox(self._reach(), self._sequences)
        self._calls = Calls(lambda count: self._subscriptions.lose(garbled=count))
        self._serving = Serving(self._outbox)
        self._subscriptions = Subscriptions(self._say, self._say_read)
        try:
            async with asyncio.timeout(HELLO_LIMIT):
                if isinstance(self._outbox.connection, IpcConnection):
                    await self._outbox.connection.connected.wait()
                while True:
                    try:
                        await self._greet()
                        return
                    except NameTaken:
                        if not self._component:
                            raise
                        await asyncio.sleep(0.05)  # a restarted component: the broker is about to see its old self gone
        except TimeoutError:
            await self.close()
            hint = "it may be stopped, overloaded or short of open files: run `covey doctor`"
            raise NoDaemon(f"the broker at {self._endpoint} did not respond within {HELLO_LIMIT:g} s", hint) from None
        except BaseException:
            await self.close()
            raise

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self._closed

    def _reach(self) -> IpcConnection | Pipe:
        if self._endpoint.startswith("inproc:"):
            listener = listener_at(self._endpoint)
            if listener.dispatcher.loop is self._loop:
                return Pipe(listener, self._take, self._drained)
            self._endpoint = f"ipc://{listener.path}"  # a thread with a loop of its own
        path = Path(self._endpoint.removeprefix("ipc://"))
        return IpcConnection(path, self._take, self._drained, self._down, self._reconnected)

    def _reconnected(self) -> None:
        self._lost = False
        self._begin()

    async def close(self) -> None:
        """Disconnect, ending all calls, services and subscriptions."""
        if self._closed:
            return
        self._closed = True
        await self._serving.close()
        self._calls.close()
        self._subscriptions.close()
        self._outbox.control(GOODBYE, b"")
        self._outbox.flush()
        await self._outbox.connection.close()

    # --- asking ---------------------------------------------------------------------------------------------

    async def call(
        self,
        service: str,
        verb: str,
        arguments: Mapping[str, Any] | BaseModel | None = None,
        /,
        *,
        node: int | str | None = None,
        timeout: float | None = DEFAULT_TIMEOUT,
        request_id: str = "",
        cause: str = "",
        cluster: str = "",
        **keywords: Any,
    ) -> Any:
        """Call a method of a service and return its result as plain data.

        Pass the method's arguments as keywords, or as a mapping if a name collides with an option. `node` is a node
        name, a number, `host:port` or "any" (default: this node). `timeout` is in seconds; None waits as long as a
        broker tracks a request, 24 hours. With `cluster`, a service in a different cluster rejects the call.

        Raises the service's error, or NoService, UnknownNode, ServiceDied, Unreachable, Timeout, Overloaded or
        ConnectionLost.
        """
        topic = f"{service}.{verb}"
        destination = self._destination(service, node)
        item = self._encode(topic, keywords if arguments is None else _merge(arguments, keywords))
        if timeout is None:
            timeout = LONGEST_BUDGET
        number, answer = self._calls.begin(timeout)
        try:
            self._outbox.add(
                Kind.REQUEST,
                destination,
                topic,
                item,
                number,
                cause or current_cause.get(),
                request_id,
                cluster,
                timeout,
            )
            return await answer
        except BaseException as problem:
            self._calls.drop(number)
            if type(problem) is TimeoutError:
                raise Timeout(
                    f"{destination} did not respond to '{verb}' within {timeout:g} s",
                    "the request may still take effect",
                ) from None
            raise

    async def send(
        self,
        service: str,
        verb: str,
        arguments: Mapping[str, Any] | BaseModel | None = None,
        /,
        *,
        node: int | str | None = None,
        about: str = "",
        cause: str = "",
        **keywords: Any,
    ) -> None:
        """Send a one-way request. Errors and losses are not reported.

        `about` is appended to the topic, to label the message in taps.
        """
        topic = f"{service}.{verb}.{about}" if about else f"{service}.{verb}"
        item = self._encode(topic, keywords if arguments is None else _merge(arguments, keywords))
        destination = self._destination(service, node)
        self._outbox.add(Kind.REQUEST, destination, topic, item, 0, cause or current_cause.get())

    async def publish(self, topic: str, body: Any, *, cause: str = "") -> None:
        """Publish an event on this node.

        Requires the operator role; topics such as `registry.*` are reserved for components. Events are not
        acknowledged: a rejection is logged and counted. Raises Overloaded if the broker is not reading. A publisher in
        a tight loop should yield to the event loop regularly.
        """
        cause = cause or current_cause.get()
        batch = self._outbox.events.get(topic)
        if batch is not None and batch.plain and not cause and quota is None:
            # Most events of who says much. It is written out here: a call of `add` takes longer than all this.
            try:
                item = encode(body)
            except (TypeError, ValueError, OverflowError, RecursionError):
                pass  # it is said below what is wrong with it
            else:
                size, items = batch.size + len(item), batch.items
                if size < BYTES and len(items) < ITEMS:
                    items.append(item)
                    batch.size = size
                    return
        self._outbox.add(Kind.EVENT, "", topic, self._encode(topic, body), 0, cause)

    def subscribe(self, topic: str, *, node: int | str | None = None) -> Subscription:
        """Return an async iterator over the events of a topic, or of all topics that match `prefix.*`.

        `node` is the name or number of the publishing node (default: this node). Retained events come first, marked
        `welcome`: the last one of each connected publisher, and of a disconnected one unless a newer event exists.
        """
        named = isinstance(node, str) and node != ANY_NODE and len(node) <= MAX_TOPIC
        if not (node is None or type(node) is int or named):
            raise UsageError(f"a subscription needs a node name or number, not {node!r}", "see `covey node ls`")
        return self._subscriptions.add(topic, node or 0)

    async def wait_for_service(
        self, service: str, *, node: int | str | None = None, timeout: float | None = 30.0
    ) -> None:
        """Wait until a service responds; raises Timeout."""
        try:
            async with asyncio.timeout(timeout):
                while True:
                    try:
                        await self.call(service, "ping", node=node, timeout=1.0)
                        return
                    except CoveyError:
                        await asyncio.sleep(0.02)
        except TimeoutError:
            raise Timeout(f"'{service}' did not appear within {timeout:g} s") from None

    # --- serving --------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def serve(
        self, name: str, verbs: Mapping[str, Callable[..., Any]] | object, *, shared: bool = False
    ) -> AsyncIterator[Service]:
        """Provide a service for the duration of the context; raises NameTaken, Denied.

        `verbs` maps method names to functions, or is an object with methods marked by `covey.verb(ROLE)`. Unmarked
        functions require the operator role. Connections that all pass `shared=True` take turns handling the requests.
        """
        if name in self._serving.services:
            raise NameTaken(f"this connection already serves '{name}'", "use one connection for each worker")
        service = Service(name, verbs, shared)
        for method, argument in () if self._component else service.arguments_named(CALL_OPTIONS):
            warnings.warn(
                f"argument '{argument}' of {name}.{method} is also an option of call() or send(); callers must pass it "
                f"in a mapping: call({name!r}, {method!r}, {{{argument!r}: ...}})",
                stacklevel=3,
            )
        self._serving.services[name] = service
        try:
            try:
                async with asyncio.timeout(HELLO_LIMIT):
                    await self._greet()
            except TimeoutError:
                raise NoDaemon(f"the broker did not respond within {HELLO_LIMIT:g} s") from None
            yield service
        finally:
            self._serving.end(name)
            if not self._closed:
                self._say_hello()

    # --- inside: what goes out ------------------------------------------------------------------------------

    def _destination(self, service: str, node: int | str | None) -> str:
        return service if not node or node == self.node.number else f"{service}@{node}"

    def _encode(self, topic: str, value: Any) -> bytes:
        if self._lost or self._closed:
            raise ConnectionLost(
                "not connected to the local broker",
                "retry when the daemon is running; the client reconnects automatically",
            )
        if quota is not None and not self._component and not quota.allow(time.monotonic(), ""):
            text = f"rate limit exceeded: more than {quota.rate:g} messages a second"
            raise Overloaded(text, "send only changes, or combine messages")
        try:
            return encode_item(value)
        except TypeError as problem:
            raise UsageError(f"the message for '{topic}' cannot be sent: {problem}") from None

    def _say(self, topic: str, body: bytes) -> None:
        if self._closed or self._lost:
            return  # subscriptions are said again with the next hello
        if topic == SUBSCRIBE and isinstance(self._outbox.connection, IpcConnection):
            self._outbox.connection.open_feed()
        self._outbox.control(topic, body)

    def _say_hello(self, waiting: asyncio.Future[None] | None = None) -> None:
        self._hellos.append(waiting)
        services = tuple(sorted(self._serving.services))
        shared = tuple(name for name in services if self._serving.services[name].shared) or msgspec.UNSET
        hello = Hello(self._wished, self._component, services, before=self.name, proof=self._proof, shared=shared)
        if self._wants_read_only:
            hello = msgspec.structs.replace(hello, read_only=True)
        self._outbox.control(HELLO, msgspec.msgpack.encode(hello))

    async def _greet(self) -> None:
        waiting: asyncio.Future[None] = self._loop.create_future()
        self._say_hello(waiting)
        await waiting

    def soon(self, act: Callable[[], None]) -> None:
        """Schedule a callback to run after the received messages are handled and before the next flush."""
        if self._outbox.connection.draining:
            self._later.append(act)
        else:
            self._loop.call_soon(act)

    def flush(self) -> None:
        """Send buffered messages now instead of in the next loop iteration."""
        self._outbox.flush()

    def _drained(self) -> None:
        while self._later:
            self._later.pop(0)()
        self._outbox.flush()
        if self._counting:
            self._heard_at = self._loop.time()

    # --- inside: what comes in ------------------------------------------------------------------------------

    def _take(self, head: bytes, body: bytes | memoryview) -> None:
        try:
            header = codec.decode_header(head)
        except Malformed as problem:
            log.warning("dropped a message: %s", problem)
            return
        try:
            self._handle(header, body)
        except (CoveyError, msgspec.MsgspecError) as problem:
            log.warning("dropped a message about '%.40s': %s", header.topic, problem)
        finally:  # whatever it was, it takes no room any more
            self._read += 1
            self._read_bytes += len(head) + len(body)
            if (
                self._read - self._said >= READ_MESSAGES
                or self._read_bytes - self._said_bytes >= READ_BYTES
                or self._subscriptions.lost != self._said_lost
            ):
                self._say_read()

    def _say_read(self) -> None:
        self._said, self._said_bytes = self._read, self._read_bytes
        self._said_lost = self._subscriptions.lost
        if self._counting and not self._closed:
            lost = self._said_lost if any(self._said_lost) else ()
            self._outbox.control(READ, b"", (self._said, self._said_bytes, *lost))

    def _handle(self, header: Header, body: bytes | memoryview) -> None:
        kind = header.kind
        if header.abouts:
            self._handle_each(header, body)
        elif kind is Kind.REPLY:
            self._calls.replies(header, body)
        elif kind is Kind.REQUEST:
            self._serving.take(header, body)
        elif kind is Kind.EVENT:
            self._subscriptions.take(header, body)
        elif kind is Kind.ERROR:
            if header.ids:
                self._calls.errors(header, body)
            else:
                self._refused(header, codec.decode_error(codec.unpack_body(body, header.compressed)))
        else:
            self._controlled(header, body)

    def _handle_each(self, header: Header, body: bytes | memoryview) -> None:
        """Handle a mixed batch item by item."""
        try:
            for each, item in codec.apart(header, body):
                self._handle(each, item)
        except Malformed as problem:  # none was taken: whoever waits for one of them hears of it
            if header.kind is Kind.REQUEST:
                self._serving.refuse(header, problem)
            else:
                self._calls.fail(header.ids, problem)

    def _refused(self, header: Header, problem: CoveyError) -> None:
        """Handle the broker's rejection of a control message or an event."""
        if header.topic == HELLO:
            self._greeted(problem)
        elif header.topic == SUBSCRIBE:
            wanted = Subscribe(str(problem.details.get("topic", "")), int(problem.details.get("node", 0)))
            self._subscriptions.confirm(wanted, problem)
        elif self.on_rejected:
            self.on_rejected(problem)
        else:
            log.warning("%s was refused: %s", header.topic, problem)

    def _controlled(self, header: Header, body: bytes | memoryview) -> None:
        if header.topic == WELCOME:
            welcome = _welcome_decoder.decode(body)
            self.name, self.node, self._proof = welcome.name, welcome.node, welcome.proof
            self.read_only = bool(welcome.read_only)
            if isinstance(self._outbox.connection, IpcConnection):
                self._outbox.connection.channel = welcome.channel or b""
            self._serving.cluster_id = welcome.node.cluster_id
            self.welcomed.set()
            self._subscriptions.configure(welcome.node.number, welcome.node.cluster_id)
            if self._anew:
                self._anew = False
                self._subscriptions.renew(self._loop.time() - self._heard_at + HEARD)
                self._outbox.tell_again()
            if not self._counting:
                self._counting = True
                self._read = self._read_bytes = self._said = self._said_bytes = 0
            self._greeted(None)
        elif header.topic == RESOLVE:
            self._subscriptions.resolved(msgspec.msgpack.decode(body, type=Resolve))
        elif header.topic == SUBSCRIBED:
            self._subscriptions.confirm(_subscribe_decoder.decode(body))
        elif header.topic == HELLO_WANTED and (self._counting or not (self._hellos or self._anew)):
            self._calls.fail_all("the broker was restarted")
            self._begin()
        elif header.topic == HELLO_WANTED and not self._hellos:
            self._calls.fail_all("the broker refused the reconnection")

    def _begin(self) -> None:
        """Register with a broker that does not know this client."""
        self._counting = False  # until the broker's welcome
        self._subscriptions.lost = (0, 0, 0)
        self._said_lost = (0, 0, 0)
        waiting = [each for each in self._hellos if each is not None and not each.done()]
        self._hellos.clear()
        self._say_hello(waiting[0] if waiting else None)
        for each in waiting[1:]:
            self._say_hello(each)
        self._anew = True

    def _greeted(self, problem: CoveyError | None) -> None:
        waiting = self._hellos.popleft() if self._hellos else None
        if waiting is None or waiting.done():
            if problem and not self._closed:
                log.error("the broker refused this client, retrying: %s", problem)
                if self._asking is None:
                    self._asking = self._loop.call_later(REFUSED, self._ask_again)
        elif problem is None:
            waiting.set_result(None)
        else:
            waiting.set_exception(problem)

    def _ask_again(self) -> None:
        self._asking = None
        if self._anew and not (self._lost or self._closed or self._hellos):
            self._say_hello()

    def _down(self) -> None:
        self._lost = True
        self._outbox.forget()
        self._calls.fail_all("the broker disconnected")


def _merge(arguments: object, keywords: dict[str, Any]) -> object:
    if isinstance(arguments, Mapping):
        return {**arguments, **keywords}
    if not models.is_model(type(arguments)):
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
    """Connect to the daemon of a state folder (default: $COVEY_STATE or /var/lib/covey); raises NoDaemon.

    `name` is the client's name on the bus (default: assigned by the broker). `endpoint` is used inside a daemon.
    With `read_only`, the connection has the read-only role whatever the user's; an older daemon raises Refused.
    """
    async with opened(Client(endpoint or find_endpoint(state), name, component, read_only)) as client:
        if read_only and not client.read_only:
            raise Refused("the daemon is too old to make a connection read-only", "upgrade and restart it")
        yield client


@asynccontextmanager
async def opened(client: Party) -> AsyncIterator[Party]:
    """Keep a client open for the duration of the context."""
    await client.open()
    try:
        yield client
    finally:
        await client.close()


def find_endpoint(state: str | os.PathLike[str] | None) -> str:
    """Return the bus endpoint of a state folder; raises NoDaemon if nothing listens on it."""
    folder = Path(state or os.environ.get("COVEY_STATE") or DEFAULT_STATE).absolute() / "run"
    path = folder / "bus.sock"
    hint = (
        "start it with `covey node start FILE`, a lab with `covey lab up`; or name another state folder: --state or "
        "COVEY_STATE"
    )
    with sockets.socket(sockets.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except BlockingIOError:
            pass  # there is one, with no room for another party just now
        except PermissionError:
            hint = "have the owner run `chmod o+x` on it and on its parent folders"
            raise NoDaemon(f"the state folder {folder.parent} is not accessible to this user", hint) from None
        except OSError as problem:
            why = problem.strerror or str(problem)
            below = sorted(folder.parent.glob("*/run/bus.sock"))
            if below:
                hint = f"a subfolder is a node's state folder: --state {below[0].parents[1]}"
            raise NoDaemon(f"no daemon is listening on {path}: {why}", hint) from None
    return f"ipc://{path}"


async def describe(
    service: str, *, state: str | os.PathLike[str] | None = None, node: int | str | None = None
) -> list[dict[str, Any]]:
    """List a service's methods, each with its summary, required role and the JSON Schema of its arguments."""
    async with connect(state) as bus:
        found: list[dict[str, Any]] = await bus.call(service, "describe", node=node)
        return found

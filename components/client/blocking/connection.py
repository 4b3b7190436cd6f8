"""`covey.connect_sync`: a blocking client that runs the async one on an event loop in a background thread.

Plain handlers run on worker threads, where they may block and use the connection. All threads are daemons: a stuck
handler does not keep the program from exiting.
"""

import asyncio
import atexit
import logging
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import CancelledError
from contextlib import closing, contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, NamedTuple, Self, overload

from covey.bus.messages import NodeInfo
from covey.bus.rpc.calls.batching import OneWay
from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.middleware import Middleware
from covey.bus.rpc.one_way import prepare_publish, prepare_send
from covey.bus.rpc.services.exit_signal import draining_workers_on_exit_blocking
from covey.bus.rpc.services.forked_children import before_child_exits
from covey.bus.rpc.services.handler_threads import HandlerThreads
from covey.bus.rpc.services.service import Offloaded, Service, Sharing, check_concurrency
from covey.bus.rpc.streams.reader import Stream
from covey.bus.rpc.typed.interface import BlockingCaller
from covey.components.client.connection import Connection, check_hosted_node, make_connection
from covey.components.client.registry.api import Registry
from covey.components.client.resources import Resources
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import ConnectionLost, CoveyError, Denied, Overloaded

from .direct_calls import DirectCalls
from .iterators import SyncGroup, SyncGroupEvents, SyncLatestSubscription, SyncSubscription
from .locks import SyncLease, SyncLock
from .loop_thread import LoopThread, SharedLoop
from .mapping import SyncRegistryMapping
from .methods import Forwarded, SyncForm, SyncPart, make_blocking, make_calling, make_iterating
from .queues import SyncQueue, logging_loss_in_method
from .send_queue import SendQueue
from .streams import SyncStream

if TYPE_CHECKING:
    from covey.components.operations.blocking import SyncCluster, SyncNodes

log = logging.getLogger(__name__)


EXIT_TIMEOUT_SECONDS = 10.0
"""Seconds that an exiting program waits for the broker to read the last messages of a connection that is still open."""

DROPPED_POLL_SECONDS = 1.0
"""Seconds between checks whether a dropped connection still holds a lease."""


class SyncRegistry(SyncPart, BlockingCaller):
    """The blocking form of `covey.Registry`."""

    HOLD_KEY = Registry.HOLD_KEY
    get = make_calling(Registry.get)
    ls = make_blocking(Registry.ls)
    put = make_calling(Registry.put)
    delete = make_calling(Registry.delete)
    delete_prefix = make_blocking(Registry.delete_prefix)
    txn = make_calling(Registry.txn)
    watch = make_iterating(Registry.watch)

    def __init__(self, session: _Session) -> None:
        super().__init__(session.current, lambda bus: bus.registry)
        self._session = session

    def _run_calls[T](self, operation: Callable[[Registry], Coroutine[Any, Any, T]], /) -> T:
        return self._session.run_calls(lambda bus: operation(bus.registry))

    @overload
    def mirror[T](self, prefix: str, value_type: type[T], *, timeout: DurationLike = ...) -> SyncRegistryMapping[T]: ...

    @overload
    def mirror(
        self, prefix: str, value_type: Any = ..., *, timeout: DurationLike = ...
    ) -> SyncRegistryMapping[Any]: ...

    def mirror(
        self, prefix: str, value_type: Any = Any, *, timeout: DurationLike = DEFAULT_TIMEOUT_SECONDS
    ) -> SyncRegistryMapping[Any]:
        """Return a read-only mapping that follows the values under a prefix, for use in a `with` statement."""
        return SyncRegistryMapping(self._current, prefix, value_type, to_seconds(timeout))


class SyncResources(SyncPart):
    """The blocking form of `covey.Resources`."""

    ls = make_blocking(Resources.ls)
    show = make_blocking(Resources.show)
    set = make_blocking(Resources.set)
    define = make_blocking(Resources.define)
    undefine = make_blocking(Resources.undefine)
    run = make_blocking(Resources.run)
    watch = make_iterating(Resources.watch)


class _Parts(NamedTuple):
    """What an open connection needs besides its asyncio client."""

    loop: LoopThread
    queue: SendQueue
    direct_calls: DirectCalls


class _Process:
    """What the blocking connections of this process share."""

    def __init__(self) -> None:
        # A child of `multiprocessing` may import this module only after its fork.
        multiprocessing = sys.modules.get("multiprocessing")
        self.reset(is_child=bool(multiprocessing and multiprocessing.parent_process()))

    def reset(self, is_child: bool = True) -> None:
        """Start afresh in a forked child, where another thread may have held the lock."""
        self._reconnect_locks: dict[int, threading.RLock] = {}
        self.open_connections: dict[Connection, _Parts] = {}
        self.is_exiting = False
        self.is_child = is_child

    @property
    def reconnect_lock(self) -> threading.RLock:
        """The lock is made on first use, because gunicorn lets gevent replace its class only after the fork."""
        return self._reconnect_locks.setdefault(os.getpid(), threading.RLock())

    def deliver_before_fork(self) -> None:
        """Deliver what may still be queued, because the parent of a daemon ends with `os._exit`."""
        for bus, (loop, queue, _) in list(self.open_connections.items()):
            if queue.is_in_use and not loop.is_current:
                _deliver(loop, bus)

    def deliver_before_exit(self) -> None:
        """Deliver what is buffered. The connections stay open, because later exit hooks may use them."""
        self.is_exiting = True
        for bus, (loop, *_) in list(self.open_connections.items()):
            _deliver(loop, bus)
            if bus.closed:  # It was dropped, and is delivering its last messages by itself.
                loop.join(EXIT_TIMEOUT_SECONDS)


_process = _Process()
os.register_at_fork(before=_process.deliver_before_fork, after_in_child=_process.reset)
atexit.register(_process.deliver_before_exit)
before_child_exits.append(_process.deliver_before_exit)


def close_connections() -> None:
    """Deliver what is buffered, let middleware finish, and end the threads. A forked child still connects again."""
    _process.deliver_before_exit()
    for bus, (loop, *_) in list(_process.open_connections.items()):
        with suppress(CoveyError):
            loop.run(bus.close)
        loop.stop()
        loop.join(EXIT_TIMEOUT_SECONDS)


def _deliver(loop: LoopThread, bus: Connection) -> None:
    """Wait until the broker has read everything. libzmq sends in the background, which exiting would stop."""
    try:
        with housekeeping():
            loop.submit(partial(bus.call, "bus", "ping", timeout=None)).result(EXIT_TIMEOUT_SECONDS)
    except TimeoutError:
        log.warning("messages may be lost: the broker did not read them within %g s", EXIT_TIMEOUT_SECONDS)
    except Overloaded as error:
        log.warning("messages may be lost: %s", error)
    except (CoveyError, CancelledError) as error:
        log.debug("cannot reach the broker to deliver the last messages: %s", error)


def _make_sending[**P](
    method: Callable[Concatenate[Connection, P], Awaitable[None]],
    prepare: Callable[Concatenate[Connection, P], OneWay | None],
) -> Callable[Concatenate[SyncConnection, P], None]:
    """Return the blocking form of a method that only sends. `prepare` makes its message for the `SendQueue`."""

    @wraps(method)
    def sending(self: SyncConnection, /, *arguments: P.args, **keywords: P.kwargs) -> None:
        loop, bus = self._current()
        queue = self._session.queue
        message = prepare(bus, *arguments, **keywords) if queue.admits_next() else None
        if message is not None:
            queue.put(message)
        elif method is Connection.publish and keywords.get("durable"):
            topic = arguments[0] if arguments else keywords.get("topic")
            with logging_loss_in_method(f"an event of '{topic}'"):
                loop.run(bus.publish, *arguments, **keywords)
        else:
            loop.run(getattr(bus, method.__name__), *arguments, **keywords)
        if _process.is_exiting:  # An exit hook is sending after `deliver_before_exit`.
            _deliver(loop, bus)

    return sending


def _make_streaming[**P](
    method: Callable[Concatenate[Connection, P], Stream[Any]],
) -> Callable[Concatenate[SyncConnection, P], SyncStream[Any]]:
    """Return the blocking form of a method that returns a stream."""

    @wraps(method)
    def streaming(self: SyncConnection, /, *arguments: P.args, **keywords: P.kwargs) -> SyncStream[Any]:
        loop, bus = self._current()
        return SyncStream(loop, method(bus, *arguments, **keywords))

    return streaming


class _Session:
    """What a connection shares with its `registry` and `resources`. A reference cycle would delay its closing."""

    def __init__(self, loop: LoopThread, bus: Connection) -> None:
        self.opened = loop, bus
        _, self.queue, self._direct_calls = _process.open_connections[bus]
        self.is_closed = False

    def current(self) -> tuple[LoopThread, Connection]:
        """Return this process's thread and client. A child gets a name of its own, since the parent keeps its name."""
        if self.opened[0].is_inherited and not self.is_closed:
            with _process.reconnect_lock:
                if self.opened[0].is_inherited:
                    old = self.opened[1]
                    new = make_connection(
                        old.state_directory,
                        "",
                        old.wants_read_only,
                        None,
                        old.middleware,
                        old.waits_for_ready,
                        old.label,
                        connect_timeout=DEFAULT_TIMEOUT_SECONDS,
                    )
                    new.binding.inherit(old.binding)
                    opened = _open(new)
                    # Other threads use these as soon as they see `opened`.
                    _, self.queue, self._direct_calls = _process.open_connections[new]
                    self.opened = opened
        return self.opened

    def run_calls[T](self, operation: Callable[[Connection], Coroutine[Any, Any, T]], may_need_loop: bool = False) -> T:
        """Run an operation as `DirectCalls.run` does."""
        self.current()
        return self._direct_calls.run(operation, may_need_loop)


class SyncConnection(SyncForm, BlockingCaller):
    """The blocking form of `covey.Connection`, which documents the options. Threads may share it.

    As a context manager, it closes on exit. It also closes once neither it nor anything that it has returned is in use.
    In a forked child, it connects again on first use.
    """

    name = Forwarded[str]()
    node = Forwarded[NodeInfo]()
    closed = Forwarded[bool]()
    state_directory = Forwarded[Path]()
    call = make_calling(Connection.call)
    call_as = make_calling(Connection.call_as)
    call_all = make_blocking(Connection.call_all)
    stream = _make_streaming(Connection.stream)
    send = _make_sending(Connection.send, prepare_send)
    publish = _make_sending(Connection.publish, prepare_publish)
    flush = make_blocking(Connection.flush)
    wait_for_service = make_blocking(Connection.wait_for_service)
    lock_holder = make_blocking(Connection.lock_holder)
    locks = make_blocking(Connection.locks)

    def __init__(self, loop: LoopThread, bus: Connection) -> None:
        self._session = _Session(loop, bus)
        self._current = self._session.current
        self.registry = SyncRegistry(self._session)
        self.resources = SyncResources(self._current, lambda bus: bus.resources)

    def __enter__(self) -> Self:
        self._session.queue.is_enabled = True  # The end of the block delivers the queue, even in a child process.
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __covey_connector__(self) -> Callable[[], SyncConnection]:
        """Return a function with which an isolated job opens such a connection. The name stays with this one."""
        bus = self._bus
        return partial(
            connect_sync,
            bus.state_directory,
            read_only=bus.wants_read_only,
            cluster=bus.binding.option,
            middleware=bus.middleware,
            wait_for_ready=bus.waits_for_ready,
            label=bus.label,
        )

    def _resolve(self) -> tuple[LoopThread, Connection]:
        return self._current()

    def _run_calls[T](self, operation: Callable[[Connection], Coroutine[Any, Any, T]], /) -> T:
        return self._session.run_calls(operation)

    @property
    def _loop(self) -> LoopThread:
        return self._current()[0]

    @property
    def _bus(self) -> Connection:
        return self._current()[1]

    @property
    def cluster(self) -> "SyncCluster":  # noqa: UP037
        """The cluster's status and settings."""
        from covey.components.operations.blocking import SyncCluster  # This would slow down the start of every program.

        return SyncCluster(self._current, lambda bus: bus.cluster)

    @property
    def nodes(self) -> "SyncNodes":  # noqa: UP037
        """The maintenance of the cluster's nodes."""
        from covey.components.operations.blocking import SyncNodes  # This would slow down the start of every program.

        return SyncNodes(self._current, lambda bus: bus.nodes)

    def run_async[T](self, function: Callable[[Connection], Awaitable[T]], /) -> T:
        """Run a coroutine function with the asyncio connection behind this one, and return its result."""
        result: T = self._loop.run(function, self._bus)
        return result

    def subscribe(self, topic: str, *, node: int | str | None = None, latest: bool = False) -> SyncSubscription:
        """Return an iterator over the events of a topic, or of all topics that match `prefix.*`.

        It returns once the subscription is confirmed, and raises the errors of `Subscription.ready`.
        """
        loop, bus = self._current()
        events = loop.run(lambda: bus.subscribe(topic, node=node, latest=latest).__aenter__())
        return SyncLatestSubscription(loop, events) if latest else SyncSubscription(loop, events)

    @contextmanager
    def serve(
        self,
        name: str,
        verbs: object,
        *,
        shared: Sharing = False,
        concurrency: int | None = None,
        drain: DurationLike | None = None,
    ) -> Iterator[Service]:
        """Provide a service for the duration of the context. Its plain handlers run on `concurrency` threads."""
        check_concurrency(concurrency)
        with closing(HandlerThreads(name, concurrency or 1)) as threads:
            handlers = Offloaded(verbs, threads.run)
            serving = self._bus.serve(name, handlers, shared=shared, concurrency=concurrency, drain=drain)
            with self._loop.entered(serving) as service, draining_workers_on_exit_blocking():
                yield service

    def queue(self, name: str) -> SyncQueue:
        """Return a durable queue of jobs, which needs no definition."""
        async_queue = self._bus.queue(name)  # This validates the name.
        return SyncQueue(self._current, async_queue.name, self._session.run_calls)

    def group(self, name: str, state: Any = b"", voted: Iterable[str] = ()) -> SyncGroup:
        """Return a group membership for use in a `with` statement."""
        return SyncGroup(self._loop, self._bus.group(name, state, voted))

    def group_events(self, name: str) -> SyncGroupEvents:
        """Return an iterator over a group's events, without joining it."""
        return SyncGroupEvents(self._loop, self._bus.group_events(name))

    def lease(
        self,
        ttl: DurationLike = 10.0,
        *,
        interrupt: bool = True,
        margin: DurationLike | None = None,
        on_renew: Callable[[float], object] | None = None,
        lease: str | None = None,
    ) -> SyncLease:
        """Return a lease for use in a `with` statement. See `lock` for `interrupt`."""
        return SyncLease(self._loop, self._bus.lease(ttl, margin=margin, on_renew=on_renew, lease=lease), interrupt)

    def lock(
        self,
        name: str,
        ttl: DurationLike = 10.0,
        *,
        interrupt: bool = True,
        value: Any = None,
        wait: bool | DurationLike = True,
        margin: DurationLike | None = None,
        on_renew: Callable[[float], object] | None = None,
        lease: str | None = None,
    ) -> SyncLock:
        """Return a lock for use in a `with` statement.

        In the main thread, a loss raises LockLost wherever the block is, unless `interrupt` is false. In any thread,
        it is raised by the lock's `check` and `sleep`, and on leaving the block.
        """
        lock = self._bus.lock(name, ttl, value=value, wait=wait, margin=margin, on_renew=on_renew, lease=lease)
        return SyncLock(self._loop, lock, interrupt)

    def close(self) -> None:
        """Disconnect, ending all calls, services and subscriptions. A forked child ends only its own.

        Then raises Denied if the broker has denied an event since the last `flush`, unless an exception is being
        handled.
        """
        loop, bus = self._session.opened
        self._session.queue.close()
        if loop.is_current and not loop.is_inherited:  # This thread cannot wait for itself: see `clean_up`.
            self._session.is_closed = True
            loop.clean_up(partial(_close_unattended, loop, bus))
            return
        ignored = (ConnectionLost, Denied) if sys.exception() else (ConnectionLost,)
        try:
            with suppress(*ignored):
                loop.run(bus.close)
        finally:
            self._session.is_closed = True
            _process.open_connections.pop(bus, None)
            loop.close()


def _open(bus: Connection, shared: asyncio.AbstractEventLoop | None = None) -> tuple[LoopThread, Connection]:
    """Open a client on a new thread, or on a shared loop. It stays open while the returned loop is referred to."""
    check_hosted_node(bus, None)
    loop = SharedLoop(shared) if shared else LoopThread()
    try:
        loop.run(bus.open)
    except BaseException:
        loop.close()
        raise
    queue = SendQueue(loop, bus, is_enabled=not _process.is_child)
    _process.open_connections[bus] = _Parts(loop, queue, DirectCalls(loop, bus))
    return loop.make_handle(partial(_close_dropped, loop, bus)), bus


async def _close_dropped(loop: LoopThread, bus: Connection) -> None:
    """Close a client that the program can no longer reach. It may still rely on a lock that it has entered."""
    while bus.holds_leases:  # noqa: ASYNC110  # This is too rare for leases to signal their end.
        await asyncio.sleep(DROPPED_POLL_SECONDS)
    await _close_unattended(loop, bus)


async def _close_unattended(loop: LoopThread, bus: Connection) -> None:
    """Close a client and stop its loop, while no thread waits for that."""
    try:
        with suppress(Denied):  # It has been logged, and nobody is left to catch it.
            await bus.close()
    finally:
        _process.open_connections.pop(bus, None)
        loop.stop()


def connect_sync(
    state: str | os.PathLike[str] | None = None,
    *,
    name: str = "",
    read_only: bool = False,
    cluster: str | None = None,
    middleware: Iterable[Middleware | str] = (),
    wait_for_ready: bool = False,
    label: str = "",
    loop: asyncio.AbstractEventLoop | None = None,
) -> SyncConnection:
    """Connect like `covey.connect`, but with blocking methods; raises NoDaemon.

    The connection stays open until `close`, the end of its `with` block, or until it is garbage-collected.

    It runs on a thread of its own. To share `middleware` with an asyncio connection, pass that connection's `loop`
    instead. Only other threads can then use the connection, and they must close it before the loop ends.
    """
    bus = make_connection(state, name, read_only, cluster, middleware, wait_for_ready, label)
    return SyncConnection(*_open(bus, loop))

"""`covey.connect_sync`: a blocking client that runs the async one on an event loop in a background thread.

Plain handlers run on worker threads, where they may block and use the connection. All threads are daemons: a stuck
handler does not keep the program from exiting.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Self, TypeVar

from ...bus.messages import NodeInfo
from ...bus.rpc.binding import ClusterBinding
from ...bus.rpc.events.subscription import Event, Subscription
from ...bus.rpc.header_context import housekeeping
from ...bus.rpc.local_endpoint import find_endpoint
from ...bus.rpc.middleware import Middleware
from ...bus.rpc.services.handler_threads import HandlerThreads
from ...bus.rpc.services.service import Offloaded, Service, Sharing, check_concurrency
from ...bus.rpc.typed.interface import BlockingCaller
from ...errors import ConnectionLost, CoveyError
from ..interfaces.groups import GroupMember
from .blocking_methods import SyncApi, make_blocking, make_iterating
from .connection import Connection, check_hosted_node, load_middleware
from .groups import Group, GroupEvent, GroupEvents, GroupProposal
from .locks.blocking import SyncLease, SyncLock
from .locks.queue import LockHolder
from .loop_thread import LoopThread, SyncIterator
from .queues.blocking import SyncQueue
from .registry.api import Registry
from .resources import Resources

if TYPE_CHECKING:
    from pydantic import BaseModel

    from .blocking_operations import SyncCluster, SyncNodes

log = logging.getLogger(__name__)

T = TypeVar("T")

EXIT_TIMEOUT_SECONDS = 10.0
"""Seconds that an exiting program waits for the broker to read the last messages of a connection that is still open."""

DROPPED_POLL_SECONDS = 1.0
"""Seconds between checks whether a dropped connection still holds a lease."""


class SyncSubscription(SyncIterator[Event]):
    """A blocking iterator over events. As a context manager, it unsubscribes on exit."""

    _events: Subscription

    @property
    def missed(self) -> int:
        """The number of events that this subscription has lost so far, on any topic."""
        return self._events.missed

    @property
    def missed_is_exact(self) -> bool:
        """False once `missed` is only an estimate, as after a restart of the publishers' broker."""
        return self._events.missed_is_exact

    def __enter__(self) -> Self:
        self._loop.run(self._events.__aenter__)
        return self

    def ready(self) -> None:
        """Wait until the broker confirms the subscription."""
        self._loop.run(self._events.ready)

    def close(self) -> None:
        """Unsubscribe and end the iteration."""
        with suppress(ConnectionLost):
            self._loop.run(self._events.aclose)


class SyncGroupEvents(SyncIterator[GroupEvent]):
    """A blocking iterator over the events of a group."""

    _events: GroupEvents

    @property
    def name(self) -> str:
        """The group's name."""
        return self._events.name

    @property
    def members(self) -> tuple[GroupMember, ...]:
        """The members, as of the last event."""
        return self._events.members

    @property
    def view(self) -> int:
        """The number of the current member list."""
        return self._events.view

    @property
    def state(self) -> Any:
        """The group's state, as of the last event."""
        return self._events.state

    @property
    def frozen(self) -> bool:
        """Whether the group cannot change because quorum is lost."""
        return self._events.frozen

    def begin(self) -> None:
        """Read the group's current state and start collecting events."""
        self._loop.run(self._events.begin)


class SyncGroup(SyncGroupEvents):
    """The blocking form of `covey.Group`, which documents the options. Joins on entry and leaves on exit."""

    _events: Group

    def __init__(self, loop: LoopThread, group: Group) -> None:
        super().__init__(loop, group)
        self._cleanup = ExitStack()

    @property
    def me(self) -> GroupMember | None:
        """This member, if it is in the group."""
        return self._events.me

    def __enter__(self) -> Self:
        self._cleanup.enter_context(self._loop.entered(self._events))
        self._pending = None
        return self

    def __exit__(self, *_: object) -> None:
        if self._pending and not self._loop.is_inherited:
            self._pending.cancel()
        self._cleanup.close()

    def broadcast(self, body: Any, *, fast: bool = False) -> int:
        """Send a message to all members and return its sequence number."""
        return int(self._loop.run(self._events.broadcast, body, fast=fast))

    def set_state(self, value: Any) -> int:
        """Change the group's state and return the sequence number."""
        return int(self._loop.run(self._events.set_state, value))

    def propose(self, body: Any, **options: Any) -> int:
        """Put a message to the vote and return its sequence number; raises Rejected."""
        return int(self._loop.run(self._events.propose, body, **options))

    def expel(self, member: str | GroupMember, *, reason: str = "") -> int:
        """Remove a member and return the sequence number."""
        return int(self._loop.run(self._events.expel, member, reason=reason))

    def vote(self, judge: Callable[[GroupProposal], T]) -> Callable[[GroupProposal], T]:
        """Set the function that votes for this member. It runs on a worker thread."""
        worker = self._cleanup.enter_context(closing(HandlerThreads("vote")))
        self._loop.run(self._events.vote, partial(worker.run, judge))
        return judge


class SyncRegistry(SyncApi[Registry]):
    """The blocking form of `covey.Registry`."""

    get = make_blocking(Registry.get)
    ls = make_blocking(Registry.ls)
    put = make_blocking(Registry.put)
    delete = make_blocking(Registry.delete)
    delete_prefix = make_blocking(Registry.delete_prefix)
    txn = make_blocking(Registry.txn)
    watch = make_iterating(Registry.watch)


class SyncResources(SyncApi[Resources]):
    """The blocking form of `covey.Resources`."""

    ls = make_blocking(Resources.ls)
    show = make_blocking(Resources.show)
    set = make_blocking(Resources.set)
    define = make_blocking(Resources.define)
    undefine = make_blocking(Resources.undefine)
    run = make_blocking(Resources.run)
    watch = make_iterating(Resources.watch)


class _Process:
    """What the blocking connections of this process share."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start afresh in a forked child, where another thread may have held the lock."""
        self.reconnect_lock = threading.RLock()
        self.open_connections: dict[Connection, LoopThread] = {}
        self.is_exiting = False

    def deliver_before_exit(self) -> None:
        """Deliver what is buffered. The connections stay open, because later exit hooks may use them."""
        self.is_exiting = True
        for bus, loop in list(self.open_connections.items()):
            _deliver(loop, bus)
            if bus.closed:  # It was dropped, and is delivering its last messages by itself.
                loop.join(EXIT_TIMEOUT_SECONDS)


_process = _Process()
os.register_at_fork(after_in_child=_process.reset)
atexit.register(_process.deliver_before_exit)


def _deliver(loop: LoopThread, bus: Connection) -> None:
    """Wait until the broker has read everything. libzmq sends in the background, which exiting would stop."""
    try:
        with housekeeping():
            loop.submit(partial(bus.call, "bus", "ping", timeout=None)).result(EXIT_TIMEOUT_SECONDS)
    except TimeoutError:
        log.warning("messages may be lost: the broker did not read them within %g s", EXIT_TIMEOUT_SECONDS)
    except (CoveyError, CancelledError) as error:
        log.debug("cannot reach the broker before exiting: %s", error)


class _Session:
    """What a connection shares with its `registry` and `resources`. A reference cycle would delay its closing."""

    def __init__(self, loop: LoopThread, bus: Connection) -> None:
        self.opened = loop, bus
        self.is_closed = False

    def current(self) -> tuple[LoopThread, Connection]:
        """Return this process's thread and client. A child gets a name of its own, since the parent keeps its name."""
        if self.opened[0].is_inherited and not self.is_closed:
            with _process.reconnect_lock:
                if self.opened[0].is_inherited:
                    inherited = self.opened[1]
                    cluster = inherited.binding.cluster_id or None
                    self.opened = _open(inherited.state_directory, "", cluster, inherited.middleware)
        return self.opened


class SyncConnection(BlockingCaller):
    """The blocking form of `covey.Connection`, which documents the options. Threads may share it.

    As a context manager, it closes on exit. It also closes once neither it nor anything that it has returned is in use.
    In a forked child, it connects again on first use.
    """

    def __init__(self, loop: LoopThread, bus: Connection) -> None:
        self._session = _Session(loop, bus)
        self._current = self._session.current
        self.registry = SyncRegistry(self._current, lambda bus: bus.registry)
        self.resources = SyncResources(self._current, lambda bus: bus.resources)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _loop(self) -> LoopThread:
        return self._current()[0]

    @property
    def _bus(self) -> Connection:
        return self._current()[1]

    def _deliver_if_exiting(self) -> None:
        if _process.is_exiting:
            _deliver(*self._current())

    @property
    def name(self) -> str:
        """This client's name on the bus."""
        return self._bus.name

    @property
    def node(self) -> NodeInfo:
        """The node that this client is connected to."""
        return self._bus.node

    @property
    def cluster(self) -> SyncCluster:
        """The cluster's status and settings."""
        from .blocking_operations import SyncCluster  # This would slow down the start of every program.

        return SyncCluster(self._current, lambda bus: bus.cluster)

    @property
    def nodes(self) -> SyncNodes:
        """The maintenance of the cluster's nodes."""
        from .blocking_operations import SyncNodes  # This would slow down the start of every program.

        return SyncNodes(self._current, lambda bus: bus.nodes)

    def call(
        self, service: str, verb: str, arguments: Mapping[str, Any] | BaseModel | None = None, /, **keywords: Any
    ) -> Any:
        """Call a method of a service and return its result."""
        return self._loop.run(self._bus.call, service, verb, arguments, **keywords)

    def call_all(
        self,
        service: str,
        verb: str,
        arguments: Mapping[str, Any] | BaseModel | None = None,
        /,
        *,
        nodes: Mapping[str, str] | None = None,
        **keywords: Any,
    ) -> dict[str, Any]:
        """Call a method on all nodes, or on those with some labels. Return each result or `CoveyError` by node name."""
        outcomes: dict[str, Any] = self._loop.run(self._bus.call_all, service, verb, arguments, nodes=nodes, **keywords)
        return outcomes

    def run_async(self, function: Callable[[Connection], Awaitable[T]], /) -> T:
        """Run a coroutine function with the asyncio connection behind this one, and return its result."""
        result: T = self._loop.run(function, self._bus)
        return result

    def call_as(
        self,
        annotation: type[T],
        service: str,
        verb: str,
        arguments: Mapping[str, Any] | BaseModel | None = None,
        /,
        **keywords: Any,
    ) -> T:
        """Like `call`, but validate the result and return it as the given type."""
        result: T = self._loop.run(self._bus.call_as, annotation, service, verb, arguments, **keywords)
        return result

    def send(
        self, service: str, verb: str, arguments: Mapping[str, Any] | BaseModel | None = None, /, **keywords: Any
    ) -> None:
        """Send a one-way request."""
        self._loop.run(self._bus.send, service, verb, arguments, **keywords)
        self._deliver_if_exiting()

    def publish(self, topic: str, body: Any, *, cause: str = "") -> None:
        """Publish an event on this node."""
        self._loop.run(self._bus.publish, topic, body, cause=cause)
        self._deliver_if_exiting()

    def subscribe(self, topic: str, *, node: int | str | None = None) -> SyncSubscription:
        """Return an iterator over the events of a topic, or of all topics that match `prefix.*`."""
        return SyncSubscription(self._loop, self._loop.run(self._bus.subscribe, topic, node=node))

    def wait_for_service(self, service: str, **options: Any) -> None:
        """Wait until a service responds; raises Timeout."""
        self._loop.run(self._bus.wait_for_service, service, **options)

    @contextmanager
    def serve(
        self,
        name: str,
        verbs: object,
        *,
        shared: Sharing = False,
        concurrency: int | None = None,
        drain: float | None = None,
    ) -> Iterator[Service]:
        """Provide a service for the duration of the context. Its plain handlers run on `concurrency` threads."""
        check_concurrency(concurrency)
        with closing(HandlerThreads(name, concurrency or 1)) as threads:
            handlers = Offloaded(verbs, threads.run)
            serving = self._bus.serve(name, handlers, shared=shared, concurrency=concurrency, drain=drain)
            with self._loop.entered(serving) as service:
                yield service

    def queue(self, name: str) -> SyncQueue:
        """Return a durable queue of jobs, which needs no definition."""
        async_queue = self._bus.queue(name)  # This validates the name.
        return SyncQueue(self._current, async_queue.name)

    def group(self, name: str, state: Any = b"", voted: Iterable[str] = ()) -> SyncGroup:
        """Return a group membership for use in a `with` statement."""
        return SyncGroup(self._loop, self._bus.group(name, state, voted))

    def group_events(self, name: str) -> SyncGroupEvents:
        """Return an iterator over a group's events, without joining it."""
        return SyncGroupEvents(self._loop, self._bus.group_events(name))

    def lease(self, ttl: float = 10.0, *, interrupt: bool = True, **options: Any) -> SyncLease:
        """Return a lease for use in a `with` statement. See `lock` for `interrupt`."""
        return SyncLease(self._loop.run, self._bus.lease(ttl, **options), interrupt)

    def lock(self, name: str, ttl: float = 10.0, *, interrupt: bool = True, **options: Any) -> SyncLock:
        """Return a lock for use in a `with` statement.

        In the main thread, a loss raises LockLost wherever the block is, unless `interrupt` is false. In any thread,
        it is raised by the lock's `check` and `sleep`, and on leaving the block.
        """
        return SyncLock(self._loop.run, self._bus.lock(name, ttl, **options), interrupt)

    def lock_holder(self, name: str) -> LockHolder | None:
        """Return who holds a lock, or None if it is free."""
        holder: LockHolder | None = self._loop.run(self._bus.lock_holder, name)
        return holder

    def locks(self, prefix: str = "") -> list[LockHolder]:
        """Return the holders of all locks whose names start with `prefix`."""
        return list(self._loop.run(self._bus.locks, prefix))

    def flush(self) -> None:
        """Send buffered messages now."""
        self._loop.run(self._bus.flush)

    def close(self) -> None:
        """Disconnect, ending all calls, services and subscriptions. A forked child ends only its own."""
        loop, bus = self._session.opened
        with suppress(ConnectionLost):
            loop.run(bus.close)
        self._session.is_closed = True
        _process.open_connections.pop(bus, None)
        loop.close()


def _open(
    state: str | os.PathLike[str] | None, name: str, cluster: str | None, middleware: Iterable[Middleware]
) -> tuple[LoopThread, Connection]:
    """Start a thread, and open a client on it. The client stays open while the returned loop is referred to."""
    bus = Connection(find_endpoint(state), name)
    bus.binding = ClusterBinding(cluster, warns_of_moves=True)
    bus.middleware = middleware
    check_hosted_node(bus, None)
    loop = LoopThread()
    try:
        loop.run(bus.open)
    except BaseException:
        loop.close()
        raise
    _process.open_connections[bus] = loop
    return loop.make_handle(partial(_close_dropped, loop, bus)), bus


async def _close_dropped(loop: LoopThread, bus: Connection) -> None:
    """Close a client that the program can no longer reach. It may still rely on a lock that it has entered."""
    while bus.holds_leases:  # noqa: ASYNC110  # This is too rare for leases to signal their end.
        await asyncio.sleep(DROPPED_POLL_SECONDS)
    try:
        await bus.close()
    finally:
        _process.open_connections.pop(bus, None)
        loop.stop()


def connect_sync(
    state: str | os.PathLike[str] | None = None,
    *,
    name: str = "",
    cluster: str | None = None,
    middleware: Iterable[Middleware | str] = (),
) -> SyncConnection:
    """Connect like `covey.connect`, but with blocking methods; raises NoDaemon.

    The connection stays open until `close`, the end of its `with` block, or until it is garbage-collected.
    """
    return SyncConnection(*_open(state, name, cluster, load_middleware(middleware)))

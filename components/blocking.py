"""`covey.connect_sync`: a blocking client that runs the async one on an event loop in a background thread.

The calling thread only waits for futures, so Ctrl-C interrupts it. Plain handlers run on worker threads, where they
may block and use the connection. All threads are daemons: a stuck handler does not keep the program from exiting.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from ..bus.messages import NodeInfo
from ..bus.rpc.service import Offloaded, Service
from ..bus.rpc.subscription import Event, Subscription
from ..errors import ConnectionLost, Timeout, UsageError
from .connection import Connection, connect
from .groups.client import Group, GroupEvent, GroupEvents, GroupMember, GroupProposal
from .registry.locks.blocking import SyncLease, SyncLock
from .registry.locks.queue import LockHolder
from .registry.watch import Registry, RegistryChange

if TYPE_CHECKING:
    from pydantic import BaseModel

T = TypeVar("T")
CLOSED_MESSAGE = "this connection is closed"


async def _resolve(function: Callable[[], Any]) -> Any:
    result = function()
    return await result if inspect.isawaitable(result) else result


class _LoopThread:
    """An event loop that runs functions and coroutine functions for other threads."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._lock = threading.RLock()
        self._closed = False
        self._thread = threading.Thread(target=self._main, name="covey-bus", daemon=True)
        self._thread.start()

    def _main(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stop.wait())

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        if threading.current_thread() is self._thread:
            raise UsageError("an async handler cannot use the blocking connection", "make it a plain function")
        with self._lock:
            if self._closed:
                raise ConnectionLost(CLOSED_MESSAGE)
            return asyncio.run_coroutine_threadsafe(_resolve(function), self._loop)

    def run(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        future = self.submit(partial(function, *arguments, **keywords))
        try:
            return future.result()
        except CancelledError:
            raise ConnectionLost(CLOSED_MESSAGE) from None
        finally:
            future.cancel()  # This matters only after Ctrl-C.

    @contextmanager
    def entered(self, context: AbstractAsyncContextManager[T]) -> Iterator[T]:
        value = self.run(context.__aenter__)
        try:
            yield value
        finally:
            with suppress(ConnectionLost):
                self.run(context.__aexit__, None, None, None)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()


class _Worker:
    """A daemon thread that runs blocking functions one at a time. ThreadPoolExecutor would be joined at exit."""

    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._main, name=f"covey-{name}", daemon=True).start()

    def _main(self) -> None:
        while job := self._jobs.get():
            future, function = job
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except (SystemExit, KeyboardInterrupt, StopIteration) as error:  # These would break the event loop.
                    future.set_exception(RuntimeError(f"the handler raised {error!r}"))
                except BaseException as error:
                    future.set_exception(error)

    async def run(self, function: Callable[..., Any], *arguments: Any) -> Any:
        future: Future[Any] = Future()
        self._jobs.put((future, partial(contextvars.copy_context().run, function, *arguments)))
        await asyncio.wrap_future(future)
        return await _resolve(future.result)

    def close(self) -> None:
        self._jobs.put(None)


class _BlockingIterator(Generic[T]):
    """A blocking iterator for use by one thread. A timeout or an interrupted wait loses no event."""

    def __init__(self, loop: _LoopThread, events: AsyncIterator[T]) -> None:
        self._loop = loop
        self._events = events
        self._pending: Future[T] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.get()

    def get(self, timeout: float | None = None) -> T:
        """Return the next event; raises Timeout after `timeout` seconds, and StopIteration at the end."""
        try:
            future = self._pending = self._pending or self._loop.submit(self._events.__anext__)
            error = future.exception(timeout)
        except TimeoutError:
            raise Timeout(f"no event within {timeout:g} s") from None
        except (CancelledError, ConnectionLost):
            raise StopIteration from None
        self._pending = None
        if isinstance(error, StopAsyncIteration):
            raise StopIteration
        return future.result()


class SyncSubscription(_BlockingIterator[Event]):
    """A blocking iterator over events. As a context manager, it unsubscribes on exit."""

    _events: Subscription

    def __enter__(self) -> Self:
        self._loop.run(self._events.__aenter__)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def ready(self) -> None:
        """Wait until the broker confirms the subscription."""
        self._loop.run(self._events.ready)

    def close(self) -> None:
        """Unsubscribe and end the iteration."""
        with suppress(ConnectionLost):
            self._loop.run(self._events.aclose)


class SyncGroupEvents(_BlockingIterator[GroupEvent]):
    """A blocking iterator over the events of a group."""

    _events: GroupEvents
    name = property(lambda self: self._events.name)
    members = property(lambda self: self._events.members)
    view = property(lambda self: self._events.view)
    state = property(lambda self: self._events.state)
    frozen = property(lambda self: self._events.frozen)

    def begin(self) -> None:
        """Read the group's current state and start collecting events."""
        self._loop.run(self._events.begin)


class SyncGroup(SyncGroupEvents):
    """The blocking form of `covey.Group`, which documents the options. Joins on entry and leaves on exit."""

    _events: Group
    me = property(lambda self: self._events.me)

    def __init__(self, loop: _LoopThread, group: Group) -> None:
        super().__init__(loop, group)
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._cleanup.enter_context(self._loop.entered(self._events))
        self._pending = None
        return self

    def __exit__(self, *_: object) -> None:
        if self._pending:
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
        worker = self._cleanup.enter_context(closing(_Worker("vote")))
        self._loop.run(self._events.vote, partial(worker.run, judge))
        return judge


class SyncRegistry:
    """The blocking form of `covey.Registry`, which documents the options."""

    def __init__(self, loop: _LoopThread, registry: Registry) -> None:
        self._loop = loop
        self._registry = registry

    def watch(self, prefix: str | Sequence[str], **options: Any) -> _BlockingIterator[RegistryChange]:
        """Return an iterator that yields a put for each key under one or more prefixes, and then every change."""
        return _BlockingIterator(self._loop, self._registry.watch(prefix, **options))


class SyncConnection:
    """The blocking form of `covey.Connection`, which documents the options. Threads may share it."""

    def __init__(self, loop: _LoopThread, bus: Connection) -> None:
        self._loop = loop
        self._bus = bus
        self.registry = SyncRegistry(loop, bus.registry)

    @property
    def name(self) -> str:
        """This client's name on the bus."""
        return self._bus.name

    @property
    def node(self) -> NodeInfo:
        """The node that this client is connected to."""
        return self._bus.node

    def call(
        self, service: str, verb: str, arguments: Mapping[str, Any] | BaseModel | None = None, /, **keywords: Any
    ) -> Any:
        """Call a method of a service and return its result."""
        return self._loop.run(self._bus.call, service, verb, arguments, **keywords)

    def send(
        self, service: str, verb: str, arguments: Mapping[str, Any] | BaseModel | None = None, /, **keywords: Any
    ) -> None:
        """Send a one-way request."""
        self._loop.run(self._bus.send, service, verb, arguments, **keywords)

    def publish(self, topic: str, body: Any, *, cause: str = "") -> None:
        """Publish an event on this node."""
        self._loop.run(self._bus.publish, topic, body, cause=cause)

    def subscribe(self, topic: str, *, node: int | str | None = None) -> SyncSubscription:
        """Return an iterator over the events of a topic, or of all topics that match `prefix.*`."""
        return SyncSubscription(self._loop, self._loop.run(self._bus.subscribe, topic, node=node))

    def wait_for_service(self, service: str, **options: Any) -> None:
        """Wait until a service responds; raises Timeout."""
        self._loop.run(self._bus.wait_for_service, service, **options)

    @contextmanager
    def serve(self, name: str, verbs: object, *, shared: bool = False) -> Iterator[Service]:
        """Provide a service for the duration of the context. Its plain handlers run one at a time on a thread."""
        with (
            closing(_Worker(name)) as worker,
            self._loop.entered(self._bus.serve(name, Offloaded(verbs, worker.run), shared=shared)) as service,
        ):
            yield service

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
        """Disconnect, ending all calls, services and subscriptions."""
        with suppress(ConnectionLost):
            self._loop.run(self._bus.close)


@contextmanager
def connect_sync(state: str | os.PathLike[str] | None = None, *, name: str = "") -> Iterator[SyncConnection]:
    """Connect like `covey.connect`, but with blocking methods; raises NoDaemon."""
    with closing(_LoopThread()) as loop, loop.entered(connect(state, name=name)) as bus:
        yield SyncConnection(loop, bus)

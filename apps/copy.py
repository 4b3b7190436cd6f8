"""A *copy* is one run of an app. This module starts its parts, watches them, and stops them in order.

The parts start in this order, and stop in the reverse one, so that each can use those before it to the end:

1. the connections, the ownership of the queues, and their subscriptions, because any later part may publish,
2. the lifespan,
3. the subscriptions to plain events, which a stream may relay for as long as the service drains,
4. the service,
5. the *consumers*, which are the workers and the readers of events. At the same time, the workers stop and the
   readers catch up, while their handlers can still call the service,
6. the schedulers.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse
from typing import Any

import covey

from .events import EventOptions, EventReader
from .handler import BodyHandler, Connections, Function, make_method, needs_blocking_connection, run_on_own_thread
from .jobs import QueuePlan, working
from .listing import list_subscriptions
from .process import enable_loggers
from .scheduler import Scheduler
from .unhandled import UnhandledJobs

log = logging.getLogger(__name__)

State = str | os.PathLike[str] | None

THREAD_COUNT = 16
"""How many plain methods and plain handlers of plain events run at once."""

STUCK_SECONDS = 10.0
"""How long cancelled handlers may hold all those threads."""

STOP_SECONDS = 30.0
"""How long the events that have arrived may take at the end, and then the lifespan."""

LAST_EVENTS_SECONDS = 2.0
"""How long a stop waits for the events that the nodes have published before it."""

running_copies: dict[Copy, asyncio.AbstractEventLoop] = {}
"""The copies of this process that are ready, with their loops. Tests wait for them."""


@dataclass
class Handlers:
    """The functions of an app. `events` has those for plain events, each after its options."""

    methods: dict[str, Function] = field(default_factory=dict)
    events: list[tuple[EventOptions, Function]] = field(default_factory=list)
    queues: dict[str, QueuePlan] = field(default_factory=dict)

    def functions(self) -> list[Function]:
        """Return all functions."""
        of_queues = [function for plan in self.queues.values() for function in plan.functions.values()]
        return [*self.methods.values(), *(function for _, function in self.events), *of_queues]


class Copy:
    """Runs the handlers of an app once."""

    connections: Connections

    def __init__(
        self,
        name: str,
        handlers: Handlers,
        lifespan: Callable[[], AbstractAsyncContextManager[object]],
        middleware: list[covey.Middleware | str],
    ) -> None:
        self.name = name
        self.handlers = handlers
        self.readers: list[EventReader] = []
        self.exposed: dict[str, Any] = {}
        """The values of `App.bus` and `App.context`, each from the moment that it exists."""
        self._lifespan = lifespan
        self._middleware = middleware
        self._stack = AsyncExitStack()
        self._consumers: list[AsyncExitStack] = []
        self._failure: BaseException | None = None
        self._interruption: asyncio.Timeout | None = None
        """While the program's block runs, the timeout with which a failure cancels it."""

    @asynccontextmanager
    async def running(self, state: State, cluster: str | None, copies: list[Copy]) -> AsyncIterator[covey.Connection]:
        """Run for the duration of the context, as one of `copies`. A failure cancels the block, and is then raised."""
        self._loop = asyncio.get_running_loop()
        copies.append(self)
        self._stack.callback(copies.remove, self)
        try:
            try:
                watch = covey.CodeWatch(f"the app '{self.name}'", self._list_modules())
                self._stack.push_async_callback(_cancel, self._spawn(_watch_code(watch)))
                with watch.adopting():
                    await self._start(state, cluster)
                if self._failure:
                    raise self._failure
                log.info("the app '%s' is ready", self.name)
                running_copies[self] = self._loop
                async with asyncio.timeout(None) as self._interruption:
                    yield self.connections.asyncio
            finally:
                await self._stop()
        except Exception as error:
            if self._failure is None:
                raise
            if not (error is self._failure or isinstance(error, TimeoutError)):  # That is the interruption.
                log.error("the app '%s' has also failed to stop: %s", self.name, error)
        if self._failure:
            raise self._failure

    def is_on_own_loop(self) -> bool:
        """Whether the caller runs on this copy's event loop."""
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False

    def _fail(self, error: BaseException) -> None:
        """Stop the app, because it can no longer work."""
        if self._failure is None:
            self._failure = error
            log.error("the app '%s' can no longer work: %s", self.name, error)
            if self._interruption:
                self._interruption.reschedule(0)

    # --- starting -------------------------------------------------------------------------------------------

    async def _start(self, state: State, cluster: str | None) -> None:
        enable_loggers()
        if not self.handlers.functions():
            log.warning("the app '%s' has no handlers; import the modules that define them before it starts", self.name)
        threads = self._stack.enter_context(closing(covey.HandlerThreads(self.name, THREAD_COUNT)))
        await self._connect(state, cluster, threads)
        bus = self.connections.asyncio
        # An unsuitable function is reported before anything has started.
        methods = {name: make_method(each, self.connections, threads) for name, each in self.handlers.methods.items()}
        events = [(wanted, BodyHandler(self.connections.bind(each), "event")) for wanted, each in self.handlers.events]
        routes = {name: plan.make_routes(self.connections) for name, plan in self.handlers.queues.items()}

        workers_bus = own_bus = bus
        if routes:
            workers_bus, own_bus = await self._connect_for_queues(state, bus.binding.option)
            first, *others = sorted(routes)  # A node of 0.10.0 takes them one by one, so apps must agree on the order.
            await self._when_node_allows(partial(own_bus.queue(first).reserve, self.name, others=others))
        for plan in self.handlers.queues.values():
            for topic in plan.topics:  # A worker renews the subscriptions of its own connection.
                await self._when_node_allows(partial(workers_bus.queue(plan.name).subscribe, topic))
        await self._enter_lifespan()
        for wanted, handler in events:
            self.readers.append(await self._when_node_allows(partial(self._subscribe, wanted, handler, threads)))
        reading: list[asyncio.Task[object]] = []
        self._stack.push_async_callback(self._stop_reading, reading)
        if methods:
            offloaded = covey.Offloaded(methods, run_on_own_thread, one_thread=False, cancels_async=False)
            await self._enter(self._stack, partial(bus.serve, self.name, offloaded, shared="cluster"))

        schedulers = [Scheduler(own_bus, plan) for plan in self.handlers.queues.values() if None in plan.functions]
        await asyncio.gather(*(scheduler.prepare() for scheduler in schedulers))
        self._stack.push_async_callback(lambda: asyncio.gather(*(scheduler.finish() for scheduler in schedulers)))
        self._stack.push_async_callback(self._stop_consumers)
        for reader in self.readers:
            reading.append(self._spawn(reader.run()))
            self._add_consumer().push_async_callback(reader.catch_up, reading[-1], STOP_SECONDS)
        for name, plan in self.handlers.queues.items():
            on_stuck = partial(self._fail_as_stuck, f"slots for the queue '{name}'")
            options = plan.options | {"owner": self.name}
            await self._enter(
                self._add_consumer(), partial(working, workers_bus.queue(name), routes[name], options, on_stuck)
            )
        for scheduler in schedulers:
            self._stack.push_async_callback(_cancel, self._spawn(scheduler.run()))
        if routes:
            await self._warn_of_unhandled_subscriptions(own_bus)
        self._stack.push_async_callback(_cancel, self._spawn(self._watch_threads(threads)))

    async def _connect(self, state: State, cluster: str | None, threads: covey.HandlerThreads) -> None:
        options: dict[str, Any] = {"cluster": cluster, "middleware": self._middleware, "wait_for_ready": True}
        bus = await self._stack.enter_async_context(covey.connect(state, label=self.name, **options))
        self.exposed["bus"] = bus
        options["cluster"] = bus.binding.option  # All connections of an app must be in one cluster.
        if not all(isinstance(each, str) for each in self._middleware):  # A name gives each connection its own object.
            options["loop"] = asyncio.get_running_loop()
        blocking = None
        if any(map(needs_blocking_connection, self.handlers.functions())):
            # This may wait for the node without a limit. Unlike asyncio's threads, these do not delay an exit.
            blocking = await threads.run(partial(covey.connect_sync, state, **options))
            self._stack.push_async_callback(asyncio.to_thread, blocking.close)
        self.connections = Connections(bus, blocking)

    async def _enter_lifespan(self) -> None:
        lifespan = self._lifespan()
        if not isinstance(lifespan, AbstractAsyncContextManager):
            raise covey.UsageError("`lifespan` must return an async context manager", "use @asynccontextmanager")
        stack = AsyncExitStack()
        self.exposed["context"] = await stack.enter_async_context(lifespan)
        enable_loggers()  # The lifespan may have configured logging.
        self._stack.push_async_callback(self._leave_lifespan, stack)

    async def _subscribe(
        self, options: EventOptions, handler: BodyHandler, threads: covey.HandlerThreads
    ) -> EventReader:
        reader = EventReader(self.connections.asyncio, options, handler, threads)
        await self._stack.enter_async_context(reader.subscription)
        return reader

    async def _connect_for_queues(self, state: State, cluster: str | None) -> tuple[covey.Connection, covey.Connection]:
        """Return a connection for the workers, and one for the app's own checks and polls.

        The workers have middleware that calls must not pay for. The polls are not the program's messages, so they pass
        none. Nor do they wait for the node.
        """
        connect = partial(covey.connect, state, cluster=cluster)
        connecting = connect(middleware=[*self._middleware, UnhandledJobs()], wait_for_ready=True)
        workers_bus = await self._stack.enter_async_context(connecting)
        return workers_bus, await self._when_node_allows(lambda: self._stack.enter_async_context(connect()))

    async def _warn_of_unhandled_subscriptions(self, bus: covey.Connection) -> None:
        with suppress(covey.CoveyError):  # A warning is not worth a failed start.
            subscriptions = await list_subscriptions(bus)
            for name, plan in self.handlers.queues.items():
                for topic in filterfalse(plan.handles, subscriptions.get(name, ())):
                    message = "the queue '%s' gets '%s', which has no handler here; see `covey queue unsubscribe`"
                    log.warning(message, name, topic)

    def _add_consumer(self) -> AsyncExitStack:
        self._consumers.append(AsyncExitStack())
        return self._consumers[-1]

    async def _enter(self, stack: AsyncExitStack, make_context: Callable[[], AbstractAsyncContextManager[Any]]) -> None:
        await self._when_node_allows(lambda: stack.enter_async_context(make_context()))

    async def _when_node_allows[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Repeat a step of the start while its error is due to an outage, or to a node that is still starting."""
        has_warned = False
        was_online = False

        async def raise_if_final(error: covey.CoveyError) -> None:
            nonlocal has_warned, was_online
            # Grants apply only once the node has joined its cluster. It may have done so
            # since the denial, so only a denial that follows the sight of an online node is final.
            is_early_denial = isinstance(error, covey.Denied) and not was_online
            if not (error.is_transient or is_early_denial):
                raise error
            was_online = await self._is_node_online()
            if not (has_warned or (is_early_denial and was_online)):
                log.warning("the app '%s' waits for its node: %s", self.name, error)
                has_warned = True

        return await covey.RetryDelay(0.1, 2.0).until_success(step, raise_if_final)

    async def _is_node_online(self) -> bool:
        try:
            status = await self.connections.asyncio.call("dcm", "cluster_status")
        except covey.CoveyError:
            return False
        return bool(status["node_state"] == "online")

    # --- watching -------------------------------------------------------------------------------------------

    def _list_modules(self) -> list[str]:
        """Return the modules of the app's functions."""
        functions = [self._lifespan, *self.handlers.functions()]
        unbound = [each.func if isinstance(each, partial) else each for each in functions if each is not nullcontext]
        return [getattr(function, "__module__", None) or "__main__" for function in unbound]

    def _spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Start a task without which the app cannot work."""

        def check(task: asyncio.Task[object]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self._fail(error)

        task = asyncio.create_task(coroutine)
        task.add_done_callback(check)
        return task

    async def _watch_threads(self, threads: covey.HandlerThreads) -> None:
        while (seconds := STUCK_SECONDS - threads.stuck_seconds) > 0:  # noqa: ASYNC110  # It waits for a time.
            await asyncio.sleep(seconds)
        self._fail_as_stuck("threads for methods and events")

    def _fail_as_stuck(self, resource: str) -> None:
        hint = "give their blocking calls a timeout, or run them as jobs with `isolate=True`"
        self._fail(covey.Failed(f"handlers that hang hold all {resource}", hint))

    # --- stopping -------------------------------------------------------------------------------------------

    async def _stop(self) -> None:
        self._interruption = None
        running_copies.pop(self, None)
        # The parts do not see the block's exception, so a lifespan's code after `yield` runs without a `finally`.
        await self._stack.aclose()

    async def _stop_consumers(self) -> None:
        # With `return_exceptions`, even a cancelled stop waits until each worker has given its jobs back.
        outcomes = await asyncio.gather(*(stack.aclose() for stack in self._consumers), return_exceptions=True)
        for error in filter(None, outcomes):
            raise error

    async def _stop_reading(self, tasks: list[asyncio.Task[object]]) -> None:
        """Take no more events, and handle those that have arrived."""
        try:
            if tasks:
                await self._wait_for_last_events()
            for reader in self.readers:
                await reader.subscription.aclose()
            if tasks:
                await asyncio.wait(tasks, timeout=STOP_SECONDS)
        finally:
            if not all(task.done() for task in tasks):
                log.warning("the app '%s' stops before it has handled all events", self.name)
            for task in tasks:
                task.cancel()

    async def _wait_for_last_events(self) -> None:
        """Ping all nodes, because a response follows the node's earlier events and its count of the lost ones."""
        message = "the app '%s' may have missed the last events of %s, because it stops without contact"
        try:
            responses = await self.connections.asyncio.call_all("bus", "ping", timeout=LAST_EVENTS_SECONDS)
        except covey.NotDefined:
            return  # A node outside a cluster has only its own events.
        except covey.CoveyError:
            log.warning(message, self.name, "all nodes")
            return
        if unreachable := [node for node, response in responses.items() if isinstance(response, covey.CoveyError)]:
            log.warning(message, self.name, ", ".join(unreachable))

    async def _leave_lifespan(self, lifespan: AsyncExitStack) -> None:
        """Leave the lifespan within a limit, since it may wait for something that a hung handler holds."""
        try:
            async with asyncio.timeout(STOP_SECONDS) as limit:
                await lifespan.aclose()
        except TimeoutError:
            if not limit.expired():
                raise
            raise covey.Timeout(f"the lifespan of '{self.name}' did not end within {STOP_SECONDS:g} s") from None


async def _watch_code(watch: covey.CodeWatch) -> None:
    try:
        await watch.run()
    except Exception as error:
        raise covey.Failed(f"a task of its lifespan has died: {error!r}", dead_task=True) from error


async def _cancel(task: asyncio.Task[object]) -> None:
    task.cancel()
    await asyncio.wait([task])

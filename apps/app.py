"""The class `App`, which only collects handlers. `copy` runs them."""

import os
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import timedelta, tzinfo
from functools import partial
from typing import TYPE_CHECKING, Any

import covey

from .asgi import running_in_server
from .copy import Copy, Handlers
from .events import EventOptions
from .job_handler import JobDecorator, add_put
from .jobs import QueuePlan
from .parameters import check_parameters
from .process import run_until_signal
from .schedule import make_schedule


class App:
    """A program's methods, event handlers and jobs. `name` is its bus service.

    `lifespan(app)` returns an async context manager, which is entered before the first handler runs and left after the
    last. `middleware` is that of `covey.connect`.

    While the app runs, `app.context` is what the lifespan has yielded, and `app.bus` is the asyncio connection, which
    the lifespan can already use. If one process runs the app twice at once, they belong to the later run. Reading
    `app.bus` outside that run's event loop, as in a plain function, raises UsageError.

    Calling a decorated function just runs it. The app runs a plain function on a thread, so it may block. A parameter
    `bus` gets a `Connection` in an async function, and a `SyncConnection` in a plain one.
    """

    bus: covey.Connection
    context: Any

    def __init__(
        self,
        name: str,
        *,
        lifespan: Callable[[App], AbstractAsyncContextManager[object]] | None = None,
        middleware: Iterable[covey.Middleware | str] = (),
    ) -> None:
        if isinstance(middleware, str) or not isinstance(middleware, Iterable):
            raise covey.UsageError("`middleware` must be a list", "put it in square brackets")
        self.name = name
        self._lifespan = partial(lifespan, self) if lifespan else nullcontext
        self._middleware = list(middleware)
        self._handlers = Handlers()
        self._copies: list[Copy] = []

    if not TYPE_CHECKING:  # A type checker would accept any attribute.

        def __getattr__(self, name: str) -> Any:
            """Find `bus` and `context`. Unlike a property, this lets a program or a test assign them."""
            if name not in ("bus", "context"):
                raise AttributeError(f"'{type(self).__name__}' object has no attribute '{name}'")
            for copy in reversed(self._copies):
                if name in copy.exposed:
                    if name == "bus" and not copy.is_on_own_loop():  # Its calls would never be awaited.
                        hint = "give a plain handler the parameter `bus`, which gets a blocking connection"
                        raise covey.UsageError("`app.bus` works only on the app's event loop", hint)
                    return copy.exposed[name]
            raise AttributeError(f"`app.{name}` exists only while the app runs, and not in an isolated job")

    def method[Function: Callable[..., Any]](self, function: Function) -> Function:
        """Serve a function as the method of its name. It needs the operator role, or that of `covey.verb`.

        Once started, it runs to its end even if its caller gives up, unless it is a generator or a long poll.
        """
        if not (callable(function) and hasattr(function, "__name__")):
            hint = "write @app.method without arguments: the method has the name of its function"
            raise covey.UsageError(f"expected a function, not {function!r}", hint)
        if function.__name__ in self._handlers.methods:
            raise covey.UsageError(f"the app '{self.name}' already has a method '{function.__name__}'")
        self._handlers.methods[function.__name__] = function
        return function

    def event[Function: Callable[..., Any]](
        self, topic: str, *, queue: str | None = None, latest: bool = False, retained: bool = False, **options: Any
    ) -> Callable[[Function], Function]:
        """Handle the events of a topic, or of all topics that match `prefix.*`. The first parameter gets the body.

        Without `queue`, each copy of the app gets the events of all nodes while it runs. A parameter `event` gets the
        `Event`. With `latest`, a handler that falls behind skips to the newest event of each topic. With `retained`, it
        first gets the retained events, again at each start.

        With `queue`, the copies share the durable events, as jobs of that queue. `options` are those of `Queue.work`.
        """
        _require_name(topic, '@app.event("TOPIC")')
        if "node" in options:
            hint = "it gets the events of all nodes; without `queue`, `event.node` tells them apart"
            raise covey.UsageError("an event's handler has no option `node`", hint)
        if options and queue is None:
            hint = "it takes `latest` and `retained`, or else `queue` with the options of `Queue.work`"
            raise covey.UsageError(f"a handler of plain events has no option `{min(options)}`", hint)
        if queue is not None and (latest or retained):
            raise covey.UsageError("`latest` and `retained` are for plain events", "a queue gets every durable event")

        def register(function: Function) -> Function:
            check_parameters(function, "event" if queue is None else "job")
            if queue is None:
                self._handlers.events.append((EventOptions(topic, latest, retained), function))
            else:
                self._plan(queue).add(topic, function, options)
            return function

        return register

    def job(
        self,
        queue: str,
        *,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        every: float | timedelta | str | None = None,
        **options: Any,
    ) -> JobDecorator:
        """Run the jobs of a queue. The function's parameters and `options` are those of `Queue.work`.

        `FUNCTION.put(bus, body)` then adds a job, as `Queue.put` does and with its options. It raises BadArguments if
        the body does not fit the function's annotation. The job's `result` is converted to the function's return type.

        With `cron` or `every`, the app also adds a job without a body for each slot, once in the cluster. `cron` is in
        UTC unless `timezone` is another zone's name or `ZoneInfo`. `every` is seconds, a `timedelta` or a text: "5m".
        """
        _require_name(queue, '@app.job("QUEUE")')
        schedule = make_schedule(cron, timezone, every)

        def register(function: Callable[..., Any]) -> Any:
            check_parameters(function, "job", is_empty=schedule is not None)
            plan = self._plan(queue)
            plan.add(None, function, options)
            plan.schedule = schedule
            return add_put(function, queue, is_scheduled=schedule is not None)

        return register

    def running(
        self, state: str | os.PathLike[str] | None = None, *, cluster: str | None = None
    ) -> AbstractAsyncContextManager[covey.Connection]:
        """Wait for the node, and run the app for the duration of the context. The arguments are those of `connect`.

        If the app can no longer work, the block is cancelled, and the reason is raised once the app has stopped.
        """
        return Copy(self.name, self._handlers, self._lifespan, self._middleware).running(state, cluster, self._copies)

    def asgi_lifespan(self, web: object) -> AbstractAsyncContextManager[dict[str, covey.Connection]]:
        """Run the app in a web server, as in `FastAPI(lifespan=app.asgi_lifespan)`. Requests get `state.bus`.

        Unlike `running`, this ends the process if the app can no longer work, or on a signal while the app starts.
        """
        return running_in_server(self.running())

    def run(self, state: str | os.PathLike[str] | None = None, *, cluster: str | None = None) -> None:
        """Run the app until SIGTERM or SIGINT, and tell systemd when it is ready. Raises as `running` does."""
        run_until_signal(partial(self.running, state, cluster=cluster))

    def _plan(self, queue: str) -> QueuePlan:
        return self._handlers.queues.setdefault(queue, QueuePlan(queue, self.name))


def _require_name(name: object, usage: str) -> None:
    """Refuse a decorator without parentheses, which would silently replace its function."""
    if not isinstance(name, str):
        raise covey.UsageError(f"expected a name, not {name!r}", f"write {usage}")

"""Middleware: a program's context managers around each message that a client sends or handles.

The context managers of one message run in a copy of the context variables that belongs to them alone. So they are left
in the context in which they were entered, whichever task ends the message, and nothing that they set outlives it.
"""

import asyncio
import warnings
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from contextvars import Context, copy_context
from types import TracebackType
from typing import Any, Literal

import msgspec
from covey.bus.headers import check_headers
from covey.bus.messages import Role
from covey.config.secrets.scrubbed_log import get_scrubbed_logger
from covey.errors import CoveyError, InternalError, UsageError

from .contexts import run_in_context
from .header_context import current_headers, explicit_headers, skips_middleware

log = get_scrubbed_logger(__name__)

Direction = Literal["outgoing", "incoming"]
Manager = AbstractContextManager[object] | AbstractAsyncContextManager[object]


class Message(msgspec.Struct):
    """A request or an event, as middleware sees it. Only `headers` may be changed.

    `kind` is "call", "send" or "event". `topic` is `service.method` or the event's topic. `body` has the arguments or
    the event's body. `peer` is the destination of an outgoing request, or the source of an incoming message.

    `welcome` marks an incoming event that was retained, as in `Event`. `is_stream` marks a call that lasts until
    its stream ends.

    For a queue, `kind` is "job", `topic` is the queue's name, `body` is the job's, and there is no `peer`.
    `job_id` is the job's id. `attempt` counts from 1 around its handler, and is 0 while the job is added.

    An incoming call or send has its caller's verified `uid` and `role`, as in `Request`. Its `is_read_only`,
    `is_routine` and `is_long_poll` tell what the method's `verb` declares. Other messages have the `uid` -1, no `role`
    and none of these flags.
    """

    kind: str
    topic: str
    headers: dict[str, str] = {}
    body: Any = None
    peer: str = ""
    uid: int = -1
    role: Role | None = None
    job_id: str = ""
    attempt: int = 0
    welcome: bool = False
    is_stream: bool = False
    is_read_only: bool = False
    is_routine: bool = False
    is_long_poll: bool = False


class Middleware:
    """Wraps the messages of a connection. Override either method, usually with `contextlib.contextmanager`.

    Both run on the connection's event loop, so they must not block. To await something, return an async context
    manager. To refuse a message, raise a `CoveyError` on entry.

    The context manager sees the message's error and may raise another, but cannot suppress it.
    """

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Warn if a subclass seems to misspell `outgoing` or `incoming`.

        Both methods are optional, so a misspelling would otherwise let every message pass unnoticed.
        """
        super().__init_subclass__(**keywords)
        methods = [name for name, member in vars(cls).items() if callable(member) and not name.startswith("_")]
        for direction in ("outgoing", "incoming"):
            if getattr(cls, direction) is getattr(Middleware, direction):
                from difflib import get_close_matches  # Few programs need this module.

                for name in get_close_matches(direction, methods, cutoff=0.85):
                    warnings.warn(f"covey never calls {cls.__name__}.{name}; did you mean {direction}?", stacklevel=2)

    def outgoing(self, message: Message) -> AbstractContextManager[object] | AbstractAsyncContextManager[object]:
        """Return a context manager around a call until its response, or around queueing a send or an event."""
        return nullcontext()

    def incoming(self, message: Message) -> AbstractContextManager[object] | AbstractAsyncContextManager[object]:
        """Return a context manager around a request's handler, or around handing an event to its reader."""
        return nullcontext()

    async def connection_closed(self) -> None:
        """Finish pending work, such as an export. The connection's `close` waits for this, so limit its time."""


async def notify_closed(middleware: Sequence[Middleware]) -> None:
    """Call each middleware's `connection_closed`, the innermost first. Its errors are only logged."""
    for each in reversed(middleware):
        try:
            if hasattr(each, "connection_closed"):  # A middleware need not be a subclass of `Middleware`.
                await each.connection_closed()
        except Exception:
            log.exception("the middleware %s failed on closing", type(getattr(each, "__wrapped__", each)).__name__)


def select_middleware(middleware: Iterable[Middleware], direction: Direction) -> tuple[Middleware, ...]:
    """Return the middleware that overrides the method `direction`; raises UsageError for an invalid entry."""
    default = getattr(Middleware, direction)
    selected = []
    for each in middleware:
        if isinstance(each, type):
            raise UsageError(f"the middleware {each.__name__} is a class", f"pass an instance: {each.__name__}()")
        if not (hasattr(each, "outgoing") or hasattr(each, "incoming")):
            raise UsageError(f"{each!r} is not middleware", "subclass covey.Middleware")
        method = getattr(each, direction, default)
        is_overridden = getattr(method, "__func__", method) is not default
        if is_overridden:
            selected.append(each)
    return tuple(selected)


class Wrapping:
    """The middleware around one message, the first outermost. Use it in an `async with`.

    A caller without a task can begin with `enter`. Unless `must_await` is then true, it can also end with `leave`.
    """

    def __init__(self, middleware: Sequence[Middleware], direction: Direction, message: Message) -> None:
        self.message = message
        self._unentered = iter(middleware)
        self._direction = direction
        self._entered: list[tuple[Middleware, Manager]] = []
        self._next_async: tuple[Middleware, AbstractAsyncContextManager[object]] | None = None
        self._context = copy_context()
        # A middleware that reports each message on the bus would otherwise report its own reports, without end.
        self._context.run(skips_middleware.set, True)

    @property
    def must_await(self) -> bool:
        """Whether entering has stopped at an async context manager."""
        return self._next_async is not None

    async def __aenter__(self) -> None:
        await self.enter_async()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self.leave_async(error)

    async def enter_async(self) -> None:
        """Enter the remaining middleware. If one raises, leave the outer ones and raise a CoveyError that names it."""
        try:
            if not self.must_await:
                self._context.run(self._enter_until_async)
            while self._next_async:
                await run_in_context(self._context, self._enter_async(*self._next_async))
                self._context.run(self._enter_until_async)
        except BaseException as error:
            await self.leave_async(error)
            raise

    def enter(self) -> None:
        """Like `enter_async`, but stop at the first async context manager."""
        try:
            self._context.run(self._enter_until_async)
        except BaseException as error:
            self.leave(error)
            raise

    def handler_context(self) -> Context:
        """Return a context for the handler, with the variables and the headers that the middleware has set."""
        context = self._context.copy()
        context.run(skips_middleware.set, False)
        context.run(current_headers.set, dict(self.message.headers))
        return context

    def leave(self, error: BaseException | None = None) -> None:
        """Like `leave_async`, if no async context manager has been entered."""
        outcome = error
        while self._entered:
            outcome = self._context.run(self._leave_plain, *self._entered.pop(), outcome)
        if outcome is not None and outcome is not error:
            raise outcome

    async def leave_async(self, error: BaseException | None = None) -> None:
        """Leave the middleware that is still entered. Raises only if one has raised a new error."""
        outcome = error
        while self._entered:
            middleware, manager = self._entered.pop()
            if isinstance(manager, AbstractContextManager):
                outcome = self._context.run(self._leave_plain, middleware, manager, outcome)
            else:
                outcome = await run_in_context(self._context, self._leave_async(middleware, manager, outcome))
        if outcome is not None and outcome is not error:
            raise outcome

    def _enter_until_async(self) -> None:
        """Enter plain context managers, up to the next async one. Any failure is raised as a CoveyError."""
        self._next_async = None
        for middleware in self._unentered:
            explicit_before = explicit_headers.get()
            try:
                manager = getattr(middleware, self._direction)(self.message)
                if not isinstance(manager, AbstractContextManager):
                    self._next_async = middleware, self._require_async_manager(manager)
                    return
                manager.__enter__()
                self._note_entered(middleware, manager, explicit_before)
            except (Exception, asyncio.CancelledError) as error:
                # Nothing is awaited here, so a CancelledError is the middleware's failure, not the task's cancellation.
                failure = self._to_middleware_error(middleware, error, may_have_run=False)
            else:
                continue
            raise failure

    def _require_async_manager(self, manager: object) -> AbstractAsyncContextManager[object]:
        if not isinstance(manager, AbstractAsyncContextManager):
            hint = "use contextlib.contextmanager or asynccontextmanager"
            raise TypeError(f"{self._direction} must return a context manager; {hint}")
        return manager

    async def _enter_async(self, middleware: Middleware, manager: AbstractAsyncContextManager[object]) -> None:
        explicit_before = explicit_headers.get()
        try:
            await manager.__aenter__()
            self._note_entered(middleware, manager, explicit_before)
        except Exception as error:
            failure = self._to_middleware_error(middleware, error, may_have_run=False)
        else:
            return
        raise failure

    def _note_entered(self, middleware: Middleware, manager: Manager, explicit_before: dict[str, str]) -> None:
        """Remember to leave a middleware, and validate the headers that it has set."""
        self._entered.append((middleware, manager))
        if explicit_headers.get() is not explicit_before:  # The middleware has entered `covey.headers`.
            self.message.headers.update(explicit_headers.get().items() - explicit_before.items())
        check_headers(self.message.headers)

    def _leave_plain(
        self, middleware: Middleware, manager: Manager, error: BaseException | None
    ) -> BaseException | None:
        """Exit one middleware's context manager, and return the error to pass outwards: `error`, or a new one."""
        assert isinstance(manager, AbstractContextManager)
        try:
            # The result is ignored, because suppressing an error would report a success that has not happened.
            manager.__exit__(*_exit_arguments(error))
        except (Exception, asyncio.CancelledError) as raised:
            return self._choose_error(middleware, error, raised)
        return error

    async def _leave_async(
        self, middleware: Middleware, manager: AbstractAsyncContextManager[object], error: BaseException | None
    ) -> BaseException | None:
        """Like `_leave_plain`, for an async context manager."""
        try:
            await manager.__aexit__(*_exit_arguments(error))
        except asyncio.CancelledError as cancellation:
            return cancellation
        except Exception as raised:
            if _is_withdrawn_cancellation(error):
                return self._to_middleware_error(middleware, raised, may_have_run=True)
            return self._choose_error(middleware, error, raised)
        return error

    def _choose_error(
        self, middleware: Middleware, error: BaseException | None, raised: BaseException
    ) -> BaseException:
        """Return the error to pass outwards after a middleware that was left with `error` has `raised` one."""
        if raised is error:
            return error
        may_have_run = error.may_have_run if isinstance(error, CoveyError) else True
        failure = self._to_middleware_error(middleware, raised, may_have_run)
        # The middleware's failure replaces an ordinary error, but never a cancellation or a SystemExit.
        return failure if error is None or isinstance(error, Exception) else error

    def _to_middleware_error(self, middleware: Middleware, error: BaseException, may_have_run: bool) -> CoveyError:
        """Convert a middleware's exception into a CoveyError that names the middleware.

        A CoveyError that the middleware raised itself keeps its class. Anything else is logged, and becomes an
        InternalError.
        """
        # A node wraps its middleware in a filter. Name the middleware, not the filter.
        name = type(getattr(middleware, "__wrapped__", middleware)).__name__
        topic = self.message.topic
        if isinstance(error, CoveyError) and not self._is_from_nested_call(error):
            failure = error
            if "middleware" not in error.details:
                failure.hint = "; ".join(filter(None, (error.hint, f"raised by the middleware {name}")))
        else:
            log.error("the middleware %s failed on %s", name, topic, exc_info=error)
            failure = InternalError(
                f"the middleware {name} failed on '{topic}': {type(error).__name__}: {error}",
                "the log of its process has the traceback",
            )
            failure.__cause__ = error
        failure.details["middleware"] = name
        failure.may_have_run = may_have_run
        if self._direction == "outgoing":
            failure.failed_call = topic
        return failure

    @staticmethod
    def _is_from_nested_call(error: CoveyError) -> bool:
        """Whether an error comes from a bus call that the middleware made itself.

        Passed on unchanged, such an error would look like a rejection of the message that the middleware wraps.
        """
        # A failed call sets `failed_call`. So does a middleware's failure, but that also has the detail "middleware".
        return bool(error.failed_call) and "middleware" not in error.details


def _exit_arguments(
    error: BaseException | None,
) -> tuple[type[BaseException] | None, BaseException | None, TracebackType | None]:
    return (None, None, None) if error is None else (type(error), error, error.__traceback__)


def _is_withdrawn_cancellation(error: BaseException | None) -> bool:
    """Whether `error` is a cancellation that a middleware has caused and taken back, as `asyncio.timeout` does."""
    task = asyncio.current_task()
    return isinstance(error, asyncio.CancelledError) and task is not None and not task.cancelling()

"""Gives an app's function its arguments: the body, the connection, and the job or the event."""

import inspect
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial, wraps
from typing import Any, NamedTuple

import covey
import msgspec

from .unhandled import UnfitBody

Function = Callable[..., Any]

NO_BODY = msgspec.Raw(msgspec.msgpack.encode(None))
"""The body of a scheduled job. A job's body stays encoded until it is validated, which keeps a model's unset fields."""


class Connections(NamedTuple):
    """The connections of an app. It has a `blocking` one only if a plain function takes `bus`."""

    asyncio: covey.Connection
    blocking: covey.SyncConnection | None

    def bind(self, function: Function) -> Function:
        """Return the function with its parameter `bus` bound, if it has one."""
        return bind_bus(function, self.choose(function))

    def choose(self, function: Function) -> covey.Connection | covey.SyncConnection | None:
        """Return the connection for a function's parameter `bus`."""
        return self.blocking if needs_blocking_connection(function) else self.asyncio


def bind_bus(function: Function, bus: object) -> Function:
    """Return the function with its parameter `bus` bound to a value, if it has one."""
    return partial(function, bus=bus) if "bus" in covey.HandlerSignature(function).parameters else function


def needs_blocking_connection(function: Function) -> bool:
    """Return whether a function is plain and takes `bus`.

    A plain decorator around an async function runs on a thread, because it may block or call `asyncio.run`. Usually it
    returns the coroutine, which then runs on the event loop. So the async function gets the asyncio connection, unless
    its annotation asks for the other one.
    """
    signature = covey.HandlerSignature(function)
    if "bus" not in signature.parameters or signature.is_async:
        return False
    is_decorated_async = inspect.iscoroutinefunction(inspect.unwrap(function, stop=inspect.iscoroutinefunction))
    return not is_decorated_async or "SyncConnection" in str(signature.parameters["bus"].annotation)


def make_method(function: Function, connections: Connections, threads: covey.HandlerThreads) -> Function:
    """Return what `serve` gets for a function. A plain one becomes an async one, which runs it on a thread."""
    signature = covey.HandlerSignature(function)
    if signature.is_async or signature.is_generator:  # `serve` passes a plain generator to `run_on_own_thread`.
        return connections.bind(function)

    @wraps(function)
    async def run_on_thread(*arguments: Any, **keywords: Any) -> Any:
        return await threads.run(partial(function, *arguments, **keywords))

    return partial(run_on_thread, bus=connections.choose(function)) if "bus" in signature.parameters else run_on_thread


async def run_on_own_thread(function: Function, *arguments: Any) -> Any:
    """Run a plain generator's stream. It can last for hours, so it takes none of the threads that methods share."""
    with closing(covey.HandlerThreads("stream")) as thread:
        return await thread.run(function, *arguments)


async def _limit_when_done(limit: Function, result: Awaitable[Any]) -> Any:
    return limit(await result)


class BodyHandler:
    """A function that handles jobs or events; raises UsageError if its parameters do not fit.

    Its first parameter, if any, gets the body. A later one named `context_name` gets the *context*, which is the
    `RunningJob` or the `Event`. The first one gets the context instead if it has that name, and either its annotation
    says so or the body `is_empty`, as in a scheduled job. A parameter for such a body needs a default.
    """

    def __init__(self, function: Function, context_name: str, is_empty: bool = False) -> None:
        self._arguments = function, context_name, is_empty
        self._function = function
        self._is_empty = is_empty
        signature = covey.HandlerSignature(function)
        self.is_async = signature.is_async
        self._limit_result = signature.result_limiter() if context_name == "job" else None  # An event has no result.
        first = next(iter(signature.parameters), None)
        is_first_context = first == context_name and (
            is_empty or signature.annotation(context_name) in (covey.RunningJob, covey.Event)
        )
        body_name = None if is_first_context else first
        self._validate = signature.body_validator(body_name) if body_name else None
        takes_context = context_name in signature.parameters and context_name != body_name
        self._context_name = context_name if takes_context else None
        # If a bound `bus` precedes the body, the body can only be passed by name.
        is_named = body_name and signature.parameters[body_name].kind is inspect.Parameter.POSITIONAL_OR_KEYWORD
        self._body_keyword = body_name if is_named and isinstance(function, partial) else None
        self._check_callable(signature, {context_name} if is_empty else {body_name, context_name})

    def _check_callable(self, signature: covey.HandlerSignature, supplied: set[str | None]) -> None:
        for name, parameter in signature.parameters.items():
            is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
            if name not in supplied and parameter.default is parameter.empty and not is_variadic:
                hint = "a handler takes the body, `bus`, and `job` if it has a queue or else `event`"
                if self._is_empty:
                    hint = "a scheduled job has no body, so its handler takes only `bus` and `job`"
                raise covey.UsageError(f"nothing supplies the parameter `{name}` of {self.name}", hint)
        if inspect.isgeneratorfunction(self._function) or inspect.isasyncgenfunction(self._function):
            raise covey.UsageError(f"{self.name} cannot be a handler: it is a generator", "return the result")

    def __reduce__(self) -> tuple[Any, ...]:
        """An isolated job gets its handler as a pickle, which cannot hold the validator."""
        return BodyHandler, self._arguments

    @property
    def function(self) -> Function:
        """The function without its bound arguments."""
        return self._function.func if isinstance(self._function, partial) else self._function

    @property
    def name(self) -> str:
        """The function's name, for messages."""
        return getattr(self.function, "__qualname__", repr(self.function))

    def check_body(self, body: Any) -> Any:
        """Return a body as the function would get it; raises BadArguments unless the function takes it."""
        if body is None and (self._is_empty or self._validate is None):
            return None
        if self._validate is None:
            raise covey.BadArguments(f"{self.name} takes no body")
        return self._validate(body)

    def call(self, body: Any, context: object) -> Any:
        """Validate the body, and call the function on this thread.

        An event's invalid body raises BadArguments. A job's raises `UnfitBody`.
        """
        result = self._call_function(body, context)
        if self._limit_result is None:
            return result
        if inspect.iscoroutine(result):
            return _limit_when_done(self._limit_result, result)
        return self._limit_result(result)

    def _call_function(self, body: Any, context: object) -> Any:
        keywords = {self._context_name: context} if self._context_name else {}
        if self._validate is None or (self._is_empty and body == NO_BODY):
            return self._function(**keywords)
        try:
            body = self._validate(body)
        except covey.BadArguments as error:
            if isinstance(context, covey.RunningJob):
                raise UnfitBody(error.message) from None
            raise
        if self._body_keyword:
            return self._function(**keywords, **{self._body_keyword: body})
        return self._function(body, **keywords)

    async def run(self, body: Any, context: object, threads: covey.HandlerThreads) -> Any:
        """Like `call`, but await an async function, and run a plain one on a thread."""
        return await (self.call(body, context) if self.is_async else threads.run(self.call, body, context))

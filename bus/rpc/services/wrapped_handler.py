"""Runs a handler inside middleware, and exits the middleware after the handler ends, before the response is sent."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

import msgspec
from covey.bus.codec import encode_with_secrets
from covey.bus.messages import Envelope
from covey.bus.rpc.contexts import adopt_context
from covey.bus.rpc.header_context import FrozenHeaders
from covey.bus.rpc.middleware import Message, Middleware, Wrapping, select_middleware
from covey.errors import CoveyError

from .forked_children import await_ending_children, call_ending_children
from .handler_errors import report_returned, report_unsendable, split_results
from .service import Request, Verb


class NotStarted(msgspec.Struct, frozen=True):
    """Takes the place of a handler's result if async middleware has refused the request."""

    error: CoveyError


def encode_result(verb: Verb | None, result: Any, topic: str) -> bytes:
    """Return the bytes of a method's result, with only what its annotation declares."""
    if verb and (limit := verb.limit_result) and not verb.is_stream:  # A stream's annotation is about its items.
        result = limit(result)
    return encode_with_secrets(result, topic)


class WrappedHandler:
    """Runs the method `verb` for one request. `wrapping` is its middleware, on which the caller has called `enter`."""

    def __init__(self, verb: Verb, wrapping: Wrapping, envelope: Envelope, is_component: bool) -> None:
        self._is_component = is_component
        self._envelope = envelope
        self._verb = verb
        self._wrapping = wrapping
        self._unawaited: Awaitable[Any] | None = None
        """The awaitable that the handler has returned, until a task starts to await it."""

    def run(self, request: Request | None, arguments: Any) -> Any:
        """Like `Verb.run`. The handler sees the headers as the middleware has left them."""
        if self._wrapping.must_await:
            self._unawaited = self._enter_and_run(request, arguments)
            return self._unawaited
        try:
            result = self._call_handler(request, arguments)
        except BaseException as error:
            self._wrapping.leave(error)
            raise
        if not inspect.isawaitable(result):
            outcome = self._prepare_response(result)
            self._wrapping.leave(outcome if isinstance(outcome, CoveyError) else None)
            return [outcome] if self._verb.handles_batches else outcome
        self._unawaited = result
        return self._await_and_leave(result)

    def on_task_done(self, task: asyncio.Future[Any]) -> None:
        """Clean up if the task that was to await the result of `run` was cancelled before its first step."""
        if self._unawaited is None:  # No result of the handler is left waiting for its task to start.
            return
        if isinstance(self._unawaited, Coroutine):
            self._unawaited.close()
        elif isinstance(self._unawaited, asyncio.Future):
            self._unawaited.cancel()
        self._wrapping.leave(asyncio.CancelledError())

    def _call_handler(self, request: Request | None, arguments: Any) -> Any:
        headers = FrozenHeaders(self._wrapping.message.headers)
        if self._verb.handles_batches:
            arguments.replace_headers(headers)
        elif request is not None:
            request = msgspec.structs.replace(request, headers=headers)
        return call_ending_children(self._verb.run, request, arguments)  # A child must not exit the middleware.

    async def _enter_and_run(self, request: Request | None, arguments: Any) -> Any:
        """Enter the rest of the middleware, which begins with an async one, and then run the handler."""

        async def handle() -> Any:
            result = self._call_handler(request, arguments)
            return await result if inspect.isawaitable(result) else result

        self._unawaited = None  # The task has started, so `on_task_done` has nothing to clean up.
        try:
            await self._wrapping.enter_async()
        except CoveyError as error:
            return NotStarted(error)
        adopt_context(self._wrapping.handler_context())
        return await self._await_and_leave(handle())

    async def _await_and_leave(self, awaitable: Awaitable[Any]) -> Any:
        """Await a handler's result, and then exit the middleware with that result or the exception."""
        self._unawaited = None  # The task has started, so `on_task_done` has nothing to clean up.
        try:
            outcome = self._prepare_response(await await_ending_children(awaitable))
        except BaseException as error:
            await self._wrapping.leave_async(error)
            raise
        await self._wrapping.leave_async(outcome if isinstance(outcome, CoveyError) else None)
        return [outcome] if self._verb.handles_batches else outcome

    def _prepare_response(self, result: Any) -> Any:
        """Return this request's error or encoded result. After the middleware, it would be too late to fail."""
        report_returned(self._envelope, self._verb, result, self._is_component)
        if self._verb.handles_batches:
            [result] = split_results(self._envelope, result, 1)
        if isinstance(result, CoveyError) or self._wrapping.message.kind == "send":
            return result
        try:
            return msgspec.Raw(encode_result(self._verb, result, self._envelope.topic))
        except Exception as error:  # A registered encoder can raise anything.
            return report_unsendable(self._envelope, error)


async def run_in_middleware(
    middleware: Iterable[Middleware], message: Message, handler: Callable[[], Awaitable[object]]
) -> None:
    """Await `handler()` inside the incoming middleware, for a program that passes messages to handlers itself.

    The handler has the headers and the context variables that the middleware has set.
    """

    async def handle() -> None:
        await await_ending_children(handler())

    wrapping = Wrapping(select_middleware(middleware, "incoming"), "incoming", message)
    async with wrapping:
        await asyncio.create_task(handle(), context=wrapping.handler_context())

"""The reader's side of a stream. One task starts it, pulls one batch ahead, renews it and closes it."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any, Self

import msgspec
from covey.bus.rpc.calls.kept_replies import KeptReply
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.services.execution import remaining_seconds, wait_within_deadline
from covey.bus.streams import CLOSE, PULL, RENEW, SILENCE_SECONDS, START_SUFFIX, Started
from covey.bus.values import models
from covey.bus.values.pydantic_types import has_models
from covey.errors import Cancelled, ConnectionLost, CoveyError, NoVerb, Timeout, Unreachable, UsageError, not_run

RENEW_SECONDS = 3.0

PULL_TIMEOUT_SECONDS = 3600.0
"""A large batch can take long on a slow line. It is the renewals that detect a provider that hangs."""

CLOSE_TIMEOUT_SECONDS = 5.0
"""How long leaving the block waits for the generator to be closed."""


class _Batch(msgspec.Struct, frozen=True):
    items: list[Any]
    end: bool = False


class StreamSource(msgspec.Struct, frozen=True):
    """What a stream needs of its connection. `start(timeout)` sends the request, inside the middleware's `wrapping`."""

    topic: str
    timeout: float
    wrapping: Callable[[], AbstractAsyncContextManager[object]]
    start: Callable[[float], Awaitable[Any]]
    call: Callable[..., Awaitable[Any]]


class BaseStream[T]:
    """What an interface declares as the result of a method that yields items of type `T`."""

    item_type: Any = Any
    """The type to which each item is converted."""


class Stream[T](BaseStream[T]):
    """The items that a method yields. Enter it with `async with`, and read it with `async for`.

    The iteration ends only if the generator has. After any failure, it gives the items that arrived and then raises.
    """

    def __init__(self, source: StreamSource) -> None:
        self._arrived: deque[T] = deque()  # The items that can be read without waiting.
        self._source = source
        self._next_batch: list[Any] = []
        self._task: asyncio.Task[None] | None = None
        self._has_started = False
        self._changed = asyncio.Event()  # The stream has started or ended, or a batch has arrived.
        self._wants_batch = asyncio.Event()
        self._has_left = asyncio.Event()

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise UsageError("a stream can be read only once", "call bus.stream again")
        timeout = min(self._source.timeout, remaining_seconds())
        task = self._task = asyncio.create_task(self._run(timeout), name=f"stream {self._source.topic}")
        task.add_done_callback(self._on_done)
        try:
            await self._wait_until(lambda: self._has_started)
        except BaseException:
            self._has_left.set()
            if not self._has_started:
                task.cancel()
            raise
        if not self._has_started:
            task.result()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._has_left.set()
        self._arrived.clear()
        self._next_batch = []
        if self._task is not None:
            await asyncio.wait([self._task])  # If this is cancelled, the task still closes the stream.

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if not (self._arrived or await self._wait_for_items()):
            raise StopAsyncIteration
        return self._arrived.popleft()

    async def _wait_for_items(self) -> bool:
        """Wait until an item can be read. Return False at the end of a complete stream, or raise its error."""
        if self._task is None:
            hint = "use it in a `with` or `async with`"
            raise not_run(UsageError("a stream must be entered before it is read", hint))
        await self._wait_until(lambda: bool(self._arrived or self._next_batch))
        if self._has_left.is_set() or self._task.cancelled():
            raise Cancelled("the stream was closed")
        if self._next_batch and not self._arrived:
            self._arrived.extend(self._next_batch)
            self._next_batch = []
            self._wants_batch.set()
        if not self._arrived:
            self._task.result()
        return bool(self._arrived)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, or for the end of the task."""
        while self._task and not (condition() or self._task.done()):
            self._changed.clear()
            await wait_within_deadline(self._changed)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()  # A reader that has left need not learn of an error.
        self._changed.set()

    async def _run(self, timeout: float) -> None:
        async with self._source.wrapping():
            try:
                started = await self._start(timeout)
                self._has_started = True
                self._changed.set()
                with housekeeping():
                    await self._follow(started)
            except CoveyError as error:
                error.failed_call = self._source.topic
                error.may_have_run |= self._has_started
                raise

    async def _start(self, timeout: float) -> Started:
        if timeout <= 0:
            raise not_run(Timeout(f"'{self._source.topic}' was not started: no time is left"))
        try:
            result = await self._source.start(timeout)
        except NoVerb as error:
            # A provider without streams, as in another language, takes the suffix for a part of the method's name.
            if error.message.endswith(f"{START_SUFFIX}'"):
                error.message = f"the provider of '{self._source.topic}' does not support streams"
                error.hint = "use bus.call"
            raise
        return models.convert(result, Started, f"the start of the stream '{self._source.topic}'")

    async def _follow(self, started: Started) -> None:
        """Pull and renew until the stream ends or fails, or the reader leaves."""
        call = partial(self._source.call, started.service, node=started.node, token=started.token)
        pulling = asyncio.create_task(self._pull(call))
        renewing = asyncio.create_task(self._renew(call))
        tasks = [pulling, renewing, asyncio.create_task(self._has_left.wait())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if pulling.done():
                pulling.result()
            elif renewing.done():
                renewing.result()
        finally:
            for task in tasks:
                task.cancel()
            outcome, *_ = await asyncio.gather(*tasks, return_exceptions=True)
            is_complete = outcome is None
            is_provider_lost = not renewing.cancelled()
            if not (is_complete or is_provider_lost):
                with suppress(CoveyError):  # The provider then closes the stream when it notices the silence.
                    await call(CLOSE, timeout=CLOSE_TIMEOUT_SECONDS)

    async def _pull(self, call: Callable[..., Awaitable[Any]]) -> None:
        position = 0
        while True:
            with KeptReply() as reply:
                result = await call(PULL, position=position, timeout=PULL_TIMEOUT_SECONDS)
            batch = models.convert(result, _Batch, f"a batch of the stream '{self._source.topic}'")
            position += len(batch.items)
            self._accept(batch.items)
            if has_models(self.item_type):
                reply.restore({"items": self._next_batch}, result)
            if batch.end:
                return
            if batch.items:
                self._wants_batch.clear()
                await self._wants_batch.wait()

    def _accept(self, items: list[Any]) -> None:
        """Make a batch readable. An item of the wrong type breaks the stream, after the items before it."""
        self._changed.set()
        if self.item_type is Any:
            self._next_batch = items
            return
        for item in items:
            self._next_batch.append(models.convert(item, self.item_type, "an item of the stream"))

    async def _renew(self, call: Callable[..., Awaitable[Any]]) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            try:
                await call(RENEW, timeout=SILENCE_SECONDS)
            except Timeout:
                raise Timeout(f"the provider of '{self._source.topic}' was silent for {SILENCE_SECONDS:g} s") from None
            except ConnectionLost, Unreachable:
                raise
            except CoveyError:
                pass  # The stream may have ended well, with its last batch still on the line. The pull will tell.


async def wait_for_items[T](stream: Stream[T]) -> deque[T]:
    """Return a stream's own queue of unread items, from which the caller takes them. It is empty only at the end."""
    await stream._wait_for_items()
    return stream._arrived

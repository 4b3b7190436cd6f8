"""Runs the generator of one stream as the handler of its request, and feeds its items to the reader's pulls."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, closing
from typing import Any

from ....errors import Cancelled, CoveyError, ServiceDied, TooLarge
from ... import codec
from ...messages import Envelope
from ...streams import SILENCE_SECONDS
from ..services.execution import Execution, thread_execution
from ..services.handler_errors import report_unsendable
from .outflow import FULL_BYTES, FULL_ITEMS, Outflow

MAX_ITEM_BYTES = codec.MAX_BODY_BYTES - 1024
"""Leaves space for the batch around the item."""

TURN_SECONDS = 0.001
"""How long a generator that never waits may keep the event loop."""

THREAD_GRACE_SECONDS = 1.0
"""How long a generator on a thread has to reach its next `yield`, before its waits on the bus are interrupted."""

Offload = Callable[..., Awaitable[Any]]


class Producer:
    """One stream. `respond(call, result)` answers a call of the reader. Only `_produce_blocking` runs on a thread."""

    def __init__(self, request: Envelope, execution: Execution, respond: Callable[[Envelope, Any], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.outflow: Outflow[Envelope] = Outflow(self._loop.time())
        self._request = request
        self._execution = execution
        self._respond = respond
        self._changed = asyncio.Event()
        self._interruption: asyncio.Timeout | None = None  # Set while a generator runs on the loop.
        self._stop_reason: CoveyError | None = None
        self._has_reader_left = False

    @property
    def is_stopped(self) -> bool:
        """Whether no more items are wanted."""
        return self._stop_reason is not None

    def advance(self) -> None:
        """Answer the waiting pull if that is due, and let the generator continue."""
        if due := self.outflow.respond(self._loop.time()):
            self._respond(*due)
        self._changed.set()

    def stop(self, reason: CoveyError) -> None:
        """Close the generator, and end the stream with an error."""
        if self.is_stopped:
            return
        self._stop_reason = reason
        self.outflow.finish(reason)
        self.advance()
        if self._interruption:
            self._interruption.reschedule(self._loop.time())
        elif self._execution.thread_job:
            self._loop.call_later(THREAD_GRACE_SECONDS, setattr, self._execution, "deadline", -math.inf)

    def stop_for_reader(self) -> None:
        """Close the generator because the reader has asked for that, which is not a failure of the request."""
        self._has_reader_left = True
        self.stop(Cancelled("the reader has closed the stream"))
        self.outflow.discard()

    def stop_if_abandoned(self) -> None:
        """Close the generator if the reader is silent."""
        if self.outflow.is_abandoned(self._loop.time()):
            self.stop(Cancelled(f"the stream was closed because its reader was silent for {SILENCE_SECONDS:g} s"))

    async def run(self, generator: Any, offload: Offload | None, confirm_start: Callable[[], None]) -> dict[str, int]:
        """Run the generator, and wait until the reader has its items. Return or raise the outcome of the request."""
        try:
            try:
                if offload and isinstance(generator, Generator):
                    await offload(self._produce_blocking, generator, confirm_start)
                else:
                    confirm_start()
                    await self._produce(_as_async(generator) if isinstance(generator, Generator) else generator)
            except Exception as error:
                is_interrupted = self._execution.deadline == -math.inf and isinstance(error, CoveyError)
                if not is_interrupted:
                    await self._wait_until_read()
                    raise
            await self._wait_until_read()
        except asyncio.CancelledError:
            self.stop(ServiceDied("the stream's provider stopped before the end"))  # This also ends a thread.
            raise
        if self._stop_reason and not self._has_reader_left:
            raise self._stop_reason
        return {"items": self.outflow.sent}

    async def _produce(self, generator: AsyncGenerator[Any, None]) -> None:
        task = asyncio.current_task()
        assert task is not None
        async with aclosing(generator):
            try:
                async with asyncio.timeout(None) as interruption:
                    self._interruption = interruption
                    await self._put_all(generator, task)
            except TimeoutError:
                if not interruption.expired():
                    raise
            finally:
                self._interruption = None
        if task.cancelling():  # A generator that returns when it is cancelled has not produced all of its items.
            raise asyncio.CancelledError

    async def _put_all(self, generator: AsyncGenerator[Any, None], task: asyncio.Task[Any]) -> None:
        turn_ends_at = 0.0
        async for item in generator:
            if self.is_stopped or task.cancelling():  # The generator has suppressed its cancellation.
                return
            self._put(self._encode(item))
            if self.outflow.is_full:
                await self._wait_for_capacity()
            elif time.monotonic() >= turn_ends_at:
                # Unlike `sleep(0)`, a timer lets the loop read a pull before the generator continues.
                await asyncio.sleep(1e-9)
                turn_ends_at = time.monotonic() + TURN_SECONDS

    def _produce_blocking(self, generator: Generator[Any, None, None], confirm_start: Callable[[], None]) -> None:
        # The start's timeout must be lifted before the generator makes a call, which would inherit it.
        asyncio.run_coroutine_threadsafe(_call(confirm_start), self._loop).result()
        count = size = 0  # What was handed to the loop since it last had capacity.
        try:
            for item in generator:
                encoded = self._encode(item)
                self._loop.call_soon_threadsafe(self._put, encoded)
                count += 1
                size += len(encoded)
                if count >= FULL_ITEMS or size >= FULL_BYTES:
                    asyncio.run_coroutine_threadsafe(self._wait_for_capacity(), self._loop).result()
                    count = size = 0
                if self.is_stopped:
                    return
        finally:
            thread_execution.set(None)  # The calls with which the generator cleans up have no deadline.
            generator.close()

    def _encode(self, item: Any) -> bytes:
        try:
            encoded = codec.encode_item(item)
            if len(encoded) > MAX_ITEM_BYTES:
                raise TooLarge(f"an item of {len(encoded)} bytes, at most {MAX_ITEM_BYTES} are allowed")
        except Exception as error:  # A registered encoder can raise anything.
            raise report_unsendable(self._request, error) from None
        return encoded

    def _put(self, item: bytes) -> None:
        if self.is_stopped:
            return
        self.outflow.put(item)
        if self.outflow.is_awaited:
            self.advance()

    async def _wait_for_capacity(self) -> None:
        await self._wait_until(lambda: not self.outflow.is_full)

    async def _wait_until_read(self) -> None:
        """Wait for the pull that will get the outcome. A drain could otherwise disconnect before the reader has it."""
        await self._wait_until(lambda: self.outflow.is_awaited)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not (condition() or self.is_stopped):
            self._changed.clear()
            await self._changed.wait()


async def _as_async(generator: Generator[Any, None, None]) -> AsyncGenerator[Any, None]:
    with closing(generator):
        for item in generator:
            yield item


async def _call(function: Callable[[], None]) -> None:
    function()

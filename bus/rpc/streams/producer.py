"""Runs the generator of one stream as the handler of its request, and feeds its items to the reader's pulls.

A generator may be told to stop several times: by its reader, by the end of `serve` and by the end of the program. Only
the first may interrupt it, or its `finally` would be cut short. So it runs on a thread or in a task of its own, which a
cancellation of the request does not reach.
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, closing, suppress
from contextvars import copy_context
from typing import Any

from covey.bus import codec
from covey.bus.messages import Envelope
from covey.bus.rpc.contexts import adopt_context
from covey.bus.rpc.services import control
from covey.bus.rpc.services.execution import CANCELLED_DEADLINE, Execution, thread_execution
from covey.bus.rpc.services.forked_children import await_ending_children
from covey.bus.rpc.services.handler_errors import report_unsendable
from covey.bus.streams import SILENCE_SECONDS
from covey.errors import Cancelled, CoveyError, TooLarge

from .outflow import FULL_BYTES, FULL_ITEMS, Outflow

log = logging.getLogger(__name__)

MAX_ITEM_BYTES = codec.MAX_BODY_BYTES - 1024
"""Leaves space for the batch around the item."""

TURN_SECONDS = 0.001
"""How long a generator that never waits may keep the event loop."""

THREAD_GRACE_SECONDS = 1.0
"""How long a generator on a thread has to reach its next `yield`, before its waits on the bus are interrupted."""

CLEANUP_SECONDS = 5.0
"""How long a generator that was told to stop is waited for."""

Offload = Callable[..., Awaitable[Any]]


class Producer:
    """One stream. `respond(call, result)` answers a call of the reader. Only `_produce_blocking` runs on a thread."""

    def __init__(
        self,
        request: Envelope,
        execution: Execution,
        respond: Callable[[Envelope, Any], None],
        limit_item: Callable[[Any], Any] | None,
    ) -> None:
        self._limit_item = limit_item
        self._loop = asyncio.get_running_loop()
        self.outflow: Outflow[Envelope] = Outflow(self._loop.time())
        self.closed: asyncio.Future[None] = self._loop.create_future()
        """Done when the generator has ended, or has been given up on."""
        self._request = request
        self._execution = execution
        self._respond = respond
        self._changed = asyncio.Event()
        self._control = control.Control()
        self._has_started = False
        self._task: asyncio.Task[None] | None = None  # Runs a generator that has no thread.
        self._interruption: asyncio.Timeout | None = None  # Set while a generator runs on the loop.
        self._stop_reason: CoveyError | None = None
        self._has_reader_left = False
        self._handed_over: deque[bytes] = deque()  # The thread's items. Waking the loop for each would cost far more.
        self._is_take_scheduled = False

    @property
    def is_stopped(self) -> bool:
        """Whether no more items are wanted."""
        return self._control.is_cancelled

    def advance(self) -> None:
        """Answer the waiting pull if that is due, and let the generator continue."""
        if due := self.outflow.respond(self._loop.time()):
            self._respond(*due)
        self._changed.set()

    def stop(self, reason: CoveyError) -> None:
        """Close the generator, and end the stream with an error."""
        self._stop_reason = self._stop_reason or reason
        self.outflow.finish(reason)
        self._stop_generator()
        self.advance()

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
        control.current.set(self._control)
        try:
            try:
                if offload and isinstance(generator, Generator):
                    await offload(self._produce_blocking, generator, confirm_start)
                else:
                    await self._start(confirm_start)
                    await self._produce_in_task(_as_async(generator) if isinstance(generator, Generator) else generator)
            except Exception as error:
                is_interrupted = self._execution.deadline == CANCELLED_DEADLINE and isinstance(error, CoveyError)
                if not is_interrupted:
                    await self._wait_until_read()
                    raise
            await self._wait_until_read()
        except asyncio.CancelledError:
            # The reader gets no outcome yet, because a middleware may turn the cancellation into an error of its own.
            self._stop_generator()
            if self._has_started:
                await self._wait_for_cleanup()
            raise
        if self._stop_reason and not self._has_reader_left:
            raise self._stop_reason
        if self._has_reader_left:  # A replay must not take this count for the length of the stream.
            return {"items": self.outflow.sent, "closed": True}
        return {"items": self.outflow.sent}

    async def _start(self, confirm_start: Callable[[], None]) -> None:
        confirm_start()
        self._has_started = True

    async def _wait_for_cleanup(self) -> None:
        """Wait for a stopped generator, and raise its failure. That of a thread is logged by the thread's owner."""
        await asyncio.wait([self.closed])
        if self._task and self._task.done() and not self._task.cancelled():
            error = self._task.exception()
            if isinstance(error, Exception):
                raise error

    def _stop_generator(self) -> None:
        if self.is_stopped:
            return
        self._control.cancel()
        self._changed.set()
        if self.closed.done():
            return
        self._execution.deadline = math.inf  # A caller's cancellation moves it, which would fail the clean-up's calls.
        self._loop.call_later(CLEANUP_SECONDS, self._give_up)
        if self._task is None:
            self._loop.call_later(THREAD_GRACE_SECONDS, self._interrupt_thread)
        elif self._interruption and not self._task.cancelling():  # A program that exits has cancelled all its tasks.
            self._interruption.reschedule(self._loop.time())

    def _interrupt_thread(self) -> None:
        is_cleaning_up = self._control.noticed
        if self._execution.thread_job and not is_cleaning_up:
            self._execution.deadline = CANCELLED_DEADLINE

    def _give_up(self) -> None:
        if self._has_started and not self.closed.done():
            log.warning(
                "the generator of %s still runs %g s after its stream was closed, and is no longer waited for; "
                "a plain one should wait with covey.cancelled(wait=SECONDS)",
                self._request.topic,
                CLEANUP_SECONDS,
            )
            self._mark_closed()

    def _mark_closed(self) -> None:
        if not self.closed.done():
            self.closed.set_result(None)

    async def _produce_in_task(self, generator: AsyncGenerator[Any]) -> None:
        async def produce() -> None:  # A task needs a native coroutine.
            await await_ending_children(self._produce(generator))

        context = copy_context()
        self._task = asyncio.create_task(produce(), context=context)
        self._task.add_done_callback(lambda _: self._mark_closed())
        await asyncio.wait([self._task])
        adopt_context(context)  # The log of a failure must show the variables that the generator has set.
        self._task.result()

    async def _produce(self, generator: AsyncGenerator[Any]) -> None:
        task = asyncio.current_task()
        assert task is not None
        async with aclosing(generator):
            try:
                async with asyncio.timeout(None) as interruption:
                    self._interruption = interruption
                    if not self.is_stopped:
                        await self._put_all(generator, task)
            except TimeoutError:
                if not interruption.expired():
                    raise
            finally:
                self._interruption = None
        if task.cancelling():  # A generator that returns when it is cancelled has not produced all of its items.
            raise asyncio.CancelledError

    async def _put_all(self, generator: AsyncGenerator[Any], task: asyncio.Task[Any]) -> None:
        turn_ends_at = 0.0
        async for item in generator:
            if self.is_stopped or task.cancelling():  # The generator has suppressed its cancellation.
                return
            self.outflow.put(self._encode(item))
            if self.outflow.is_awaited:
                self.advance()
            if self.outflow.is_full:
                await self._wait_for_capacity()
            elif time.monotonic() >= turn_ends_at:
                # Unlike `sleep(0)`, a timer lets the loop read a pull before the generator continues.
                await asyncio.sleep(1e-9)
                turn_ends_at = time.monotonic() + TURN_SECONDS

    def _produce_blocking(self, generator: Generator[Any], confirm_start: Callable[[], None]) -> None:
        # The start's timeout must be lifted before the generator makes a call, which would inherit it.
        asyncio.run_coroutine_threadsafe(self._start(confirm_start), self._loop).result()
        count = size = 0  # What was handed to the loop since it last had capacity.
        try:
            for item in generator:
                encoded = self._encode(item)
                self._handed_over.append(encoded)
                if not self._is_take_scheduled:
                    self._is_take_scheduled = True
                    self._loop.call_soon_threadsafe(self._take_handed_over)
                count += 1
                size += len(encoded)
                if count >= FULL_ITEMS or size >= FULL_BYTES:
                    asyncio.run_coroutine_threadsafe(self._wait_for_capacity(), self._loop).result()
                    count = size = 0
                if self.is_stopped:
                    return
        finally:
            thread_execution.set(None)  # The calls with which the generator cleans up have no deadline.
            try:
                generator.close()
            finally:
                with suppress(RuntimeError):  # The loop is closed.
                    self._loop.call_soon_threadsafe(self._mark_closed)

    def _encode(self, item: Any) -> bytes:
        try:
            encoded = codec.encode_with_secrets(self._limit_item(item) if self._limit_item else item)
            if len(encoded) > MAX_ITEM_BYTES:
                raise TooLarge(f"an item of {len(encoded)} bytes, at most {MAX_ITEM_BYTES} are allowed")
        except Exception as error:  # A registered encoder can raise anything.
            raise report_unsendable(self._request, error) from None
        return encoded

    def _take_handed_over(self) -> None:
        self._is_take_scheduled = False
        items = [self._handed_over.popleft() for _ in range(len(self._handed_over))]
        if self.is_stopped:
            return
        for item in items:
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


async def _as_async(generator: Generator[Any]) -> AsyncGenerator[Any]:
    with closing(generator):
        for item in generator:
            yield item

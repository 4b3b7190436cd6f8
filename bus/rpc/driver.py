"""Run a protocol state machine on the real bus and clock.

The driver steps the machine on each input and deadline, completes requests on `Reply`, and passes the other effects to
the service in order.
"""

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.machine import Abandoned, Asked, Message, Publish, Reply, Send
from covey.errors import CoveyError

from .client import Client
from .services.service import current_cause

log = logging.getLogger(__name__)


class Steppable[E](Protocol):
    """The part of `Machine` that a driver needs, with any type of effects."""

    @property
    def deadline(self) -> float | None: ...

    def step(self, now: float, input: Any = None) -> Sequence[E]: ...


class Driver[E]:
    """Drive a state machine. An exception in it ends the component, which its supervisor then restarts."""

    def __init__(
        self,
        machine: Steppable[E],
        perform: Callable[[E], None],
        soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        """`soon` schedules a callback after the pending input."""
        self.machine = machine
        self._perform = perform
        self._loop = asyncio.get_running_loop()
        self._soon = soon or self._loop.call_soon
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline = 0.0
        self._now = 0.0  # The time passed to the last step. It never decreases.
        self._step_scheduled = False  # Whether a step is scheduled for the end of this loop iteration.
        self._failure: asyncio.Future[None] = self._loop.create_future()
        self._stopped = False
        self._request_ids = itertools.count(1)
        self._callbacks: dict[int, Callable[[Any], None]] = {}

    def request(self, payload: Any, cause: str = "") -> asyncio.Future[Any]:
        """Submit a request and return the future of its result, which may already be done."""
        future: asyncio.Future[Any] = self._loop.create_future()
        self.submit(payload, cause, partial(settle, future))
        return future

    def long_poll(self, payload: Any, cause: str = "") -> asyncio.Future[Any]:
        """Like `request`, but cancelling the future feeds `Abandoned` to the machine."""
        future: asyncio.Future[Any] = self._loop.create_future()
        request_id = self.submit(payload, cause, partial(settle, future))
        future.add_done_callback(lambda _: self._abandon(request_id))
        return future

    def _abandon(self, request_id: int) -> None:
        if self._callbacks.pop(request_id, None):
            self.feed(Abandoned(request_id))

    def submit(self, payload: Any, cause: str, on_result: Callable[[Any], None]) -> int:
        """Submit a request and return its number. `on_result` is called once, with the result or a CoveyError.

        That may happen before this returns.
        """
        request_id = next(self._request_ids)
        self._callbacks[request_id] = on_result
        self.feed(Asked(request_id, payload, cause))
        return request_id

    def feed(self, input: Any = None) -> None:
        """Process one input (None: the deadline expired) and perform its effects."""
        if self._stopped:
            return
        try:
            self._now = max(self._now, self._loop.time())
            for effect in self.machine.step(self._now, input):
                if isinstance(effect, Reply):
                    on_result = self._callbacks.pop(effect.request, None)
                    if on_result:
                        on_result(effect.result)
                else:
                    self._perform(effect)
        except Exception as error:
            log.exception("%s failed on %r", type(self.machine).__name__, input)
            self.stop()
            if not self._failure.done():
                self._failure.set_exception(error)
            return
        self._arm_timer()

    def stop(self) -> None:
        """Ignore further input and cancel the timer."""
        self._stopped = True
        if self._timer:
            self._timer.cancel()
            self._timer = None

    @property
    def stopped(self) -> bool:
        return self._stopped

    def fail_pending(self, error: CoveyError) -> None:
        """Fail all pending requests."""
        callbacks = list(self._callbacks.values())
        self._callbacks.clear()
        for on_result in callbacks:
            on_result(error)

    async def failed(self) -> None:
        """Wait until the machine fails, and raise its exception."""
        await self._failure

    def _arm_timer(self) -> None:
        """Set the timer. One that is too early is left running, because most inputs only postpone the deadline."""
        deadline = self.machine.deadline
        # A deadline of 0.0 asks for one step after the pending input, so that the machine can batch its work.
        if deadline == 0.0 and not self._stopped:
            if not self._step_scheduled:
                self._step_scheduled = True
                self._soon(self._step_now)
            return
        if self._timer:
            if deadline is not None and self._timer_deadline <= deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None and not self._stopped:
            self._timer_deadline = deadline
            self._timer = self._loop.call_at(max(deadline, self._loop.time()), self._on_timer)

    def _step_now(self) -> None:
        self._step_scheduled = False
        self.feed()

    def _on_timer(self) -> None:
        self._timer = None
        deadline = self.machine.deadline
        if deadline is not None and deadline > self._timer_deadline:
            self._arm_timer()
        else:  # A loop whose clock counts whole milliseconds may fire slightly early.
            self._now = max(self._now, self._timer_deadline)
            # A timer inherits the trace of whichever input has set it, and would pass that on to every later timer.
            with current_cause.set(""):
                self.feed()


def settle(future: asyncio.Future[Any], result: Any) -> None:
    """Complete a future with a result or an exception, unless it is already done."""
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)


class PeerDecoder:
    """Decode protocol messages from peers, which may run another version.

    Unknown messages are dropped, counted per node, and logged with exponential backoff.
    """

    def __init__(self, messages: Any) -> None:
        """`messages` is the union of the known message types."""
        self._decoder = msgspec.msgpack.Decoder(messages)
        self.undecodable: Counter[int] = Counter()

    def decode(self, body: bytes, node: int) -> Any:
        """Return the decoded message, or None if it is unknown or invalid."""
        try:
            return self._decoder.decode(body)
        except DECODE_ERRORS as error:
            self.undecodable[node] += 1
            # Only counts that are powers of two are logged, so that a peer cannot flood the log.
            if (count := self.undecodable[node]).bit_count() == 1:
                log.warning("cannot decode a message from node %d (%d so far): %s", node, count, error)
            return None


class Background:
    """A set of background tasks that are cancelled together."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, coroutine: Any, name: str = "") -> asyncio.Task[Any]:
        """Run a coroutine as a task. An exception in it is only logged."""
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait for them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception():
            log.error("background task %s failed", task.get_name(), exc_info=task.exception())


class Outbox:
    """An ordered queue of messages and events. It drops those beyond `limit` (0: none); state machines retransmit."""

    def __init__(self, bus: Client, limit: int = 0) -> None:
        self._bus = bus
        self._queue: asyncio.Queue[Send | Publish] = asyncio.Queue(limit)

    def put(self, effect: Send | Publish) -> None:
        """Queue an effect."""
        try:
            self._queue.put_nowait(effect)
        except asyncio.QueueFull:
            log.warning("the send queue is full; dropped: %s", type(effect).__name__)

    async def run(self) -> None:
        """Send queued effects until cancelled."""
        while True:
            effect = await self._queue.get()
            try:
                await perform_common(self._bus, effect)
            except CoveyError as error:
                log.debug("not sent: %s", error)


async def perform_common(bus: Client, effect: Send | Publish) -> None:
    """Perform one of the two effects that all state machines have in common: send a message or publish an event.

    Delivery is not guaranteed. A message goes to the `message` method of the receiving service as opaque bytes, so that
    a `PeerDecoder` there can drop a type that it does not know. Raises CoveyError if nothing could be queued.
    """
    if isinstance(effect, Send):
        message, (service, node) = effect.message, effect.to
        body = msgspec.msgpack.encode(message)
        # Node 0 in an address means this node.
        await bus.send(service, "message", node=node or None, about=message.topic_label, cause=effect.cause, body=body)
    else:
        body = effect.body
        plain = msgspec.to_builtins(body, builtin_types=(bytes,)) if isinstance(body, Message) else body
        await bus.publish(effect.topic, plain, cause=effect.cause)

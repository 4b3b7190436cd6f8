"""Run a protocol state machine on the real bus and clock.

The driver steps the machine on each input and deadline, completes requests on `Reply`, and passes the other effects to
the service in order.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from ...errors import CoveyError
from ..machine import Asked, Message, Publish, Reply, Send
from .client import Client

log = logging.getLogger(__name__)


E = TypeVar("E")
E_co = TypeVar("E_co", covariant=True)


class Steppable(Protocol[E_co]):
    """The part of `Machine` that a driver needs, with any type of effects."""

    @property
    def deadline(self) -> float | None: ...

    def step(self, now: float, input: Any = None) -> Sequence[E_co]: ...


class Driver(Generic[E]):
    """Drive a state machine. An exception in it ends the component, which its supervisor then restarts."""

    def __init__(
        self,
        machine: Steppable[E],
        perform: Callable[[E], None],
        performed: Callable[[], None] = lambda: None,
        soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        """`performed` runs after each step's effects. `soon` schedules a callback after the pending input."""
        self.machine = machine
        self._performed = performed
        self._perform = perform
        self._loop = asyncio.get_running_loop()
        self._soon = soon or self._loop.call_soon
        self._timer: asyncio.TimerHandle | None = None
        self._armed = 0.0  # the deadline that the timer is for
        self._now = 0.0  # when the machine was stepped last, as it was told
        self._at_once = False  # it is stepped when this turn of the loop is over
        self._failed: asyncio.Future[None] = self._loop.create_future()
        self._stopped = False
        self._numbers = itertools.count(1)
        self._asked: dict[int, Callable[[Any], None]] = {}

    def request(self, question: Any, cause: str = "") -> asyncio.Future[Any]:
        """Submit a request and return the future of its result, which may already be done."""
        answer: asyncio.Future[Any] = self._loop.create_future()
        self.submit(question, cause, partial(settle, answer))
        return answer

    def submit(self, question: Any, cause: str, answered: Callable[[Any], None]) -> None:
        """Submit a request. `answered` is called once, possibly immediately, with the result or a CoveyError."""
        number = next(self._numbers)
        self._asked[number] = answered
        self.feed(Asked(number, question, cause))

    def feed(self, input: Any = None) -> None:
        """Process one input (None: the deadline expired) and perform its effects."""
        if self._stopped:
            return
        try:
            self._now = max(self._now, self._loop.time())
            effects = self.machine.step(self._now, input)
            for effect in effects:
                if isinstance(effect, Reply):
                    answered = self._asked.pop(effect.request, None)
                    if answered:
                        answered(effect.result)
                else:
                    self._perform(effect)
            if effects:
                self._performed()
        except Exception as problem:
            log.exception("%s failed on %r", type(self.machine).__name__, input)
            self.stop()
            if not self._failed.done():
                self._failed.set_exception(problem)
            return
        self._arm()

    def stop(self) -> None:
        """Ignore further input and cancel the timer."""
        self._stopped = True
        if self._timer:
            self._timer.cancel()
            self._timer = None

    @property
    def stopped(self) -> bool:
        """Whether the driver has stopped."""
        return self._stopped

    def fail_pending(self, problem: CoveyError) -> None:
        """Fail all pending requests."""
        asked = list(self._asked.values())
        self._asked.clear()
        for answered in asked:
            answered(problem)

    async def failed(self) -> None:
        """Wait until the machine fails, and raise its exception."""
        await self._failed

    def _arm(self) -> None:
        """Set the timer. One that comes too early stays: most inputs only move the deadline on."""
        deadline = self.machine.deadline
        if deadline == 0.0 and not self._stopped:
            if not self._at_once:
                self._at_once = True
                self._soon(self._next)
            return
        if self._timer:
            if deadline is not None and self._armed <= deadline:
                return
            self._timer.cancel()
            self._timer = None
        if deadline is not None and not self._stopped:
            self._armed = deadline
            self._timer = self._loop.call_at(max(deadline, self._loop.time()), self._due)

    def _next(self) -> None:
        self._at_once = False
        self.feed()

    def _due(self) -> None:
        self._timer = None
        deadline = self.machine.deadline
        if deadline is not None and deadline > self._armed:
            self._arm()
        else:  # the clock of a loop that counts whole milliseconds may not be there yet
            self._now = max(self._now, self._armed)
            self.feed()


def settle(future: asyncio.Future[Any], answer: Any) -> None:
    """Complete a future with a result or an exception, unless it is already done."""
    if future.done():
        return
    if isinstance(answer, Exception):
        future.set_exception(answer)
    else:
        future.set_result(answer)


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
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as problem:
            self.undecodable[node] += 1
            if (count := self.undecodable[node]).bit_count() == 1:
                log.warning("cannot decode a message from node %d (%d so far): %s", node, count, problem)
            return None


class Background:
    """A set of background tasks that are cancelled together."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Any, name: str = "") -> asyncio.Task[Any]:
        """Run a coroutine as a task. An exception in it is only logged."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait for them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception():
            log.error("background task %s failed", task.get_name(), exc_info=task.exception())


class Outbox:
    """An ordered queue of messages and events. It drops those beyond `limit` (0: none); state machines retransmit."""

    def __init__(self, bus: Client, limit: int = 0) -> None:
        self._bus = bus
        self._waiting: asyncio.Queue[Send | Publish] = asyncio.Queue(limit)

    def put(self, effect: Send | Publish) -> None:
        """Queue an effect."""
        try:
            self._waiting.put_nowait(effect)
        except asyncio.QueueFull:
            log.warning("the send queue is full; dropped: %s", type(effect).__name__)

    async def run(self) -> None:
        """Send queued effects until cancelled."""
        while True:
            effect = await self._waiting.get()
            try:
                await perform_common(self._bus, effect)
            except CoveyError as problem:
                log.debug("not sent: %s", problem)


async def perform_common(bus: Client, effect: Send | Publish) -> None:
    """Send a state machine's message or publish its event, without a delivery guarantee."""
    if isinstance(effect, Send):
        message, (service, node) = effect.message, effect.to
        about, body = str(message.__struct_config__.tag).lower(), msgspec.msgpack.encode(message)
        await bus.send(service, "message", node=node or None, about=about, cause=effect.cause, body=body)
    else:
        body = effect.body
        plain = msgspec.to_builtins(body, builtin_types=(bytes,)) if isinstance(body, Message) else body
        await bus.publish(effect.topic, plain, cause=effect.cause)

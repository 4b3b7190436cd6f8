"""A socket on the event loop gets every message, although any use of it can consume its descriptor's signal.

An `inproc` message has arrived when its send returns, so these tests choose the exact moment of each arrival.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import zmq
from covey.bus.transport.sockets import Context, LoopSocket, new_context
from support.waiting import wait_until


class Pair:
    """A `LoopSocket` and its peer. `runs` has the numbers that were received before each `on_drained`."""

    def __init__(self, context: Context) -> None:
        self.sent = 0
        self.received: list[int] = []
        self.runs: list[list[int]] = []
        self.on_callback: Callable[[str], None] = lambda name: None
        self.socket = LoopSocket(context, zmq.DEALER, self._on_message, self._on_drained, sndhwm=0, rcvhwm=0)
        self.socket.raw.bind("inproc://pair")
        self.peer = context.socket(zmq.DEALER)
        self.peer.hwm = self.peer.linger = 0
        self.peer.connect("inproc://pair")

    def arrive(self, count: int = 1) -> None:
        for _ in range(count):
            self.peer.send_multipart([b"header", b"%d" % self.sent])
            self.sent += 1

    def consume_signal(self) -> None:
        """Do what a send does at times: process libzmq's commands, which resets the descriptor."""
        self.socket.raw.get(zmq.EVENTS)

    async def settle(self) -> None:
        await wait_until(lambda: len(self.received) == self.sent)
        await asyncio.sleep(0)
        assert self.received == list(range(self.sent))

    def _on_message(self, frames: list[Any], _: zmq.Frame) -> None:
        self.received.append(int(frames[1]))
        self.on_callback("message")

    def _on_drained(self) -> None:
        self.runs.append(self.received[sum(map(len, self.runs)) :])
        self.on_callback("drained")


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    monkeypatch.setattr("covey.bus.transport.sockets.TIME_SLICE_SECONDS", 3600.0)
    with new_context() as context:
        pair = Pair(context)
        await asyncio.sleep(0)
        yield pair
        pair.socket.close()
        pair.peer.close()


async def test_an_idle_socket_responds_to_the_first_message_and_a_busy_one_reads_ahead(pair: Pair) -> None:
    for count in (1, 3, 3, 1, 3):
        pair.arrive(count)
        await pair.settle()
    assert pair.runs == [[0], [1], [2, 3], [4, 5, 6], [7], [8], [9, 10]]


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("callback", ["message", "drained"])
@pytest.mark.parametrize("fails", [False, True])
async def test_a_message_whose_signal_a_callback_consumes_is_received(
    pair: Pair, is_busy: bool, callback: str, fails: bool
) -> None:
    def arrive_unnoticed(name: str) -> None:
        if name == callback:
            pair.on_callback = lambda name: None
            pair.consume_signal()
            pair.arrive()
            pair.consume_signal()
            if fails:
                raise ValueError("a bug in the callback")

    pair.arrive(3 if is_busy else 1)
    await pair.settle()
    loop, reported = asyncio.get_running_loop(), []
    previous_handler = loop.get_exception_handler()
    loop.set_exception_handler(lambda _, context: reported.append(context))
    pair.on_callback = arrive_unnoticed
    pair.arrive()
    await pair.settle()
    loop.set_exception_handler(previous_handler)
    assert (pair.sent, len(reported)) == (5 if is_busy else 3, int(fails))


async def test_a_message_whose_signal_a_send_consumes_is_received(pair: Pair) -> None:
    pair.arrive()
    pair.consume_signal()
    pair.socket.send([b"request"])
    await pair.settle()


async def test_a_signal_without_a_message_calls_nothing_and_loses_nothing(pair: Pair) -> None:
    with pair.socket.raw.context.socket(zmq.DEALER) as second_peer:
        second_peer.linger = 0
        second_peer.connect("inproc://pair")  # This signals the descriptor.
        for _ in range(3):
            await asyncio.sleep(0)
        assert not pair.runs
        pair.arrive()
        await pair.settle()
    assert pair.runs == [[0]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_no_message_is_left_waiting_after_random_arrivals_and_sends(pair: Pair, seed: int) -> None:
    rng = random.Random(seed)

    def act(_: str = "") -> None:
        pair.arrive(rng.choice([0, 0, 0, 0, 0, 0, 0, 1, 2]))
        if rng.random() < 0.5:
            pair.consume_signal()
            pair.socket.send([b"response"])

    pair.on_callback = act
    for _ in range(300):
        pair.arrive(rng.randrange(3))
        rng.choice([act, pair.socket.drain, lambda: None])()
        for _ in range(1000):  # Each iteration handles at least one message, if the socket has been signalled.
            if len(pair.received) < pair.sent:
                await asyncio.sleep(0)
        assert pair.received == list(range(pair.sent))

"""What programs see while a large message waits between two real brokers."""

import asyncio
import os
import time
from contextlib import AsyncExitStack

import covey
import pytest
from covey.bus.messages import Kind
from covey.bus.peers import backlog
from covey.bus.peers.pieces import make_withdrawal
from covey.bus.peers.session import PIECE, Session
from covey.bus.transport import flow_control
from support.bus.brokers import Brokers
from support.waiting import wait_until

LARGE = os.urandom(1_000_000)


class Line:
    """Two brokers, whose links send only the first pieces of a large message until `open` is called."""

    def __init__(self, brokers: Brokers, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.near = brokers.running[1][0]
        self.far = brokers.running[2][0]
        self.stalled: set[Session] = set()
        self.open = patch.undo
        self._folder = brokers.folder
        self._stack = stack
        send_turn = Session._send_turn

        def stall(session, now, message, piece_size):
            if not message.offset:
                return send_turn(session, now, message, piece_size)
            self.stalled.add(session)
            # The message uses its turn for a piece that the receiver discards, so the line stays full.
            session.backlog.record_sent(message, 4096)
            session.backlog._count_bytes(message, 4096)
            message.offset -= 4096
            return session._send_numbered(now, PIECE, [make_withdrawal(0)[0], bytes(piece_size)], "", None)

        patch.setattr(Session, "_send_turn", stall)
        patch.setattr(backlog, "CONGESTED_SECONDS", 0.0)

    async def connect(self, node: int) -> covey.Connection:
        return await self._stack.enter_async_context(covey.connect(self._folder / str(node)))

    async def wait_until_full(self) -> None:
        await wait_until(lambda: self.stalled)

    async def wait_until_empty(self) -> None:
        await wait_until(lambda: not any(session.backlog.messages for session in self.stalled))
        await wait_until(lambda: not any(client.pending for client in self.near.router.clients.values()))


@pytest.fixture
async def line(tmp_path):
    brokers = Brokers(tmp_path)
    async with AsyncExitStack() as stack:
        for number in (1, 2):
            await brokers.start(number)
            stack.push_async_callback(brokers.stop, number)
        yield Line(brokers, stack, stack.enter_context(pytest.MonkeyPatch.context()))


@pytest.mark.parametrize("node", [2, "any"])
@pytest.mark.parametrize("ending", ["cancel", "close", "disconnect"])
async def test_a_request_that_nobody_waits_for_is_withdrawn(line, ending, node):
    sizes = []
    provider = await line.connect(2)
    caller = await line.connect(1)
    async with provider.serve("store", {"put": lambda data: sizes.append(len(data))}, shared="cluster"):
        call = asyncio.create_task(caller.call("store", "put", data=LARGE, node=node, timeout=None))
        await line.wait_until_full()
        if ending == "cancel":
            call.cancel()
        elif ending == "close":
            await caller.close()
        else:
            line.near.local.sockets.end(next(key for key, client in line.near.router.clients.items() if client.pending))
        await asyncio.gather(call, return_exceptions=True)
        await line.wait_until_empty()
        assert not line.near.router.exchange.pools.remote_jobs
        await (await line.connect(1)).call("store", "put", data=b"x", node=node)
    assert sizes == [1]


async def test_the_response_to_a_cancelled_call_is_withdrawn(line):
    provider = await line.connect(2)
    caller = await line.connect(1)
    async with provider.serve("store", {"get": lambda: LARGE}):
        call = asyncio.create_task(caller.call("store", "get", node=2, timeout=None))
        await line.wait_until_full()
        call.cancel()
        await line.wait_until_empty()


async def test_a_cancelled_response_that_waits_for_the_links_window_is_withdrawn(line, monkeypatch):
    monkeypatch.setitem(flow_control._MAX_BYTES, Kind.REPLY, len(LARGE))
    provider = await line.connect(2)
    caller = await line.connect(1)
    async with provider.serve("store", {"get": lambda: LARGE}):
        calls = [asyncio.create_task(caller.call("store", "get", node=2, timeout=None)) for _ in range(2)]
        await wait_until(lambda: line.far.router.exchange.responses.held.queues)
        for call in reversed(calls):
            call.cancel()
        await line.wait_until_empty()


async def test_subscriptions_and_other_publishers_pass_a_burst(line):
    camera, door, lamp = [await line.connect(2) for _ in range(3)]
    viewer, guard, auditor = [await line.connect(1) for _ in range(3)]
    frames = viewer.subscribe("app.frames", node=2)
    await frames.ready()
    await camera.publish("app.frames", LARGE)
    await line.wait_until_full()
    async with guard.subscribe("app.door", node=2) as doors:
        await door.publish("app.door", "open")
        assert (await anext(doors)).body == "open"

    # This pattern matches the burst, so its confirmation and its events must stay behind that.
    everything = auditor.subscribe("app.*", node=2)
    await wait_until(lambda: (2, "app.*") in line.near.router.fanout.remote_subscriptions())
    line.near._outlet.send(line.near.router.sweep(time.monotonic()))
    await everything.ready()
    unread = guard.subscribe("app.*", node=2)
    await unread.ready()
    await lamp.publish("app.lamp", "on")
    await lamp.call("bus", "ping", node=1)
    line.open()
    assert [(await anext(everything)).topic for _ in range(3)] == ["app.frames", "app.door", "app.lamp"]
    assert (everything.missed, everything.missed_is_exact, frames.missed) == (0, True, 0)

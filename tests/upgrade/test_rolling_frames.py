"""Large events beside a broker and a client library of the previous release, which have no shared memory."""

import random

import covey
import pytest
from support.bus.brokers import Brokers
from support.bus.frames import list_segments, make_frame
from upgrade.test_rolling_events import brokers
from upgrade.test_rolling_streams import NEW, OLD, run_released

pytestmark = pytest.mark.long

__all__ = ["brokers"]  # A fixture.

RELEASED_ECHO = """
import asyncio, sys
import covey

async def main(state):
    async with covey.connect(state) as bus, bus.subscribe("frames.out") as events:
        await bus.publish("frames.back", "ready")
        await bus.flush()
        print("ready", flush=True)
        async for event in events:
            await bus.publish("frames.back", event.body)
            await bus.flush()

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.parametrize("node", [OLD, NEW])
async def test_a_released_client_gets_and_sends_frames(brokers: Brokers, node: int) -> None:
    rng = random.Random(0)
    state = brokers.folder / str(node)
    async with covey.connect(state) as bus, bus.subscribe("frames.back") as events, run_released(RELEASED_ECHO, state):
        assert (await anext(events)).body == "ready"
        for size in (60_000, 1_000_000, 60_000, 1_000_000):
            frames = [make_frame(rng, size) for _ in range(5)]
            for frame in frames:
                await bus.publish("frames.out", frame)
            assert [(await anext(events)).body for _ in frames] == frames
        assert bool(list_segments()) == (node == NEW)

"""A broker had lost another node, and was started again before it had it back: its reader asked only for what was said
since its own connection broke, and was never told that it had missed more."""

from __future__ import annotations

import asyncio

import msgspec
from covey.bus.messages import Subscribe
from covey.bus.rpc.subscription import Subscriptions


def test_a_reader_of_another_node_asks_for_all_since_it_began() -> None:
    said: list[Subscribe] = []

    async def story() -> None:
        readers = Subscriptions(lambda _, body: said.append(msgspec.msgpack.decode(body, type=Subscribe)))
        readers.configure(1)
        for node in (1, 2):
            readers.add("app.*", node).began -= 100
        readers.resubscribe(1.0)

    asyncio.run(story())
    own, other = said[-2:]
    assert round(own.since) == 1
    assert other.since > 100

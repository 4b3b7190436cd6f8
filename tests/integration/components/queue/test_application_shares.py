"""One entry of `applications` cannot use up a limit of the queues. With the real component, on a virtual clock."""

import asyncio
import json
import os
from contextlib import suppress
from functools import partial

import covey
import pytest
from covey.components.interfaces.queue import call_queue
from covey.testing import clock, cluster, node
from support.bus.other_users import AS_USER, USER, other_users
from support.queues.hosted import on_node

__all__ = ["clock", "cluster", "node"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _other_users():
    with other_users():
        yield


async def list_shop(node):
    """Add the entry `shop` while the dispatcher runs."""
    await node.bus.queue("first").subscribe("first")
    entry = {"users": [USER], "queues": ["shop.*"], "topics": ["shop.*"]}
    await node.bus.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "applications": {"shop": entry}}))


async def count_accepted(calls):
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    assert all(isinstance(error, covey.QueueFull) for error in errors), errors[0]
    return len(outcomes) - len(errors)


async def list_full(node):
    return [each.message for each in await call_queue(node.bus).findings() if each.code == "doctor.queues_full"]


@on_node
async def test_an_entry_gets_half_of_the_queues(node):
    await list_shop(node)
    async with covey.connect(node.state, name=AS_USER) as shop:
        assert await count_accepted(shop.queue(f"shop.{number}").put() for number in range(1000)) == 500
        assert "the queues of the grant 'shop'" in (await list_full(node))[0]
        queues = call_queue(shop)
        for call in (
            shop.queue("shop.more").put(),
            queues.pause(queue="shop.more"),
            queues.subscribe(queue="shop.more", topic="shop.a"),
            queues.exchange(queue="shop.more", worker="w", sequence=1),
        ):
            with pytest.raises(covey.QueueFull, match="the grant 'shop' has its share of the cluster's queues"):
                await call
        await shop.queue("shop.0").put()
    await node.bus.queue("blog").put()


@on_node
async def test_an_entry_gets_half_of_the_subscriptions(node):
    await list_shop(node)
    async with covey.connect(node.state, name=AS_USER) as shop:
        subscribe = partial(call_queue(shop).subscribe, queue="shop.a")
        for group, expected in (("a", 300), ("b", 200)):
            assert await count_accepted(subscribe(topic=f"shop.{group}{number}") for number in range(300)) == expected
    await node.bus.queue("blog").subscribe("blog")


@on_node
async def test_an_entry_leaves_bytes_for_others_however_many_queues_it_fills(node):
    await list_shop(node)
    await node.bus.call("dcm", "registry_quota", quota_bytes=32 * 2**20)
    body = os.urandom(100_000)
    async with covey.connect(node.state, name=AS_USER) as shop:
        for number in range(30):
            with suppress(covey.QueueFull):
                while True:
                    await shop.queue(f"shop.{number}").put(body)
    stats = await call_queue(node.bus).stats()
    assert 0.5 < stats.bytes / stats.limit_bytes < 0.75
    assert "the jobs of the grant 'shop'" in (await list_full(node))[0]
    assert await count_accepted(node.bus.queue("blog").put(body) for _ in range(30)) == 30

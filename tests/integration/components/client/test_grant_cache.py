"""A component's cache of grants follows the broker without a timer."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from covey.bus.messages import Role
from covey.bus.rpc.client import connect
from covey.bus.rpc.services.service import Request
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.grants import NO_GRANT, Grant
from covey.components.client.grant_cache import GrantCache
from support.waiting import wait_until

SHOP = Grant(("shop",), keys=("/app/shop/",))
LOCAL = Request("client-1", 0, Role.LOOK, uid=7)


@asynccontextmanager
async def following(folder: Path) -> AsyncIterator[GrantCache]:
    async with connect(folder, component=True) as bus:
        cache = GrantCache(bus)
        task = asyncio.create_task(cache.follow())
        try:
            yield cache
        finally:
            task.cancel()
            await asyncio.wait([task])


async def wait_until_cached(cache: GrantCache, grant: Grant) -> None:
    async def is_cached() -> bool:
        return await cache.fetch(LOCAL) == cache.peek(LOCAL) == grant

    await wait_until(is_cached)


async def test_a_change_applies_to_the_next_request_and_another_node_has_other_users(folder: Path) -> None:
    async with run_broker(BrokerSettings(str(folder / "run"))) as (broker, _), following(folder) as cache:
        broker.local.set_grants({7: SHOP})
        await wait_until_cached(cache, SHOP)
        assert cache.peek(Request("client-1", 2, Role.LOOK, uid=7)) is None
        async with cache.until_change():
            broker.local.set_grants({})
            await asyncio.Event().wait()
        assert await cache.fetch(LOCAL) == NO_GRANT


async def test_a_change_that_a_restarted_broker_has_announced_to_nobody_is_noticed(folder: Path) -> None:
    settings = BrokerSettings(str(folder / "run"))
    async with run_broker(settings) as (first, _), following(folder) as cache:
        first.local.set_grants({7: SHOP})
        await wait_until_cached(cache, SHOP)
        first.close()
        second = Broker(settings)
        await second.start()
        try:
            assert not second.router.clients
            second.local.set_grants({})
            await wait_until(lambda: cache.peek(LOCAL) is None)
        finally:
            second.close()

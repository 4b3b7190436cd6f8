"""A read-only connection reads what its user may read, and changes nothing."""

import asyncio
from pathlib import Path

import covey
import pytest
from covey import errors
from covey.bus.messages import Role
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.grants import Grant
from support.bus.brokers import cluster
from support.bus.other_users import AS_USER, UID, other_users


@covey.verb(Role.LOOK)
def name_role(request: covey.Request) -> str:
    return request.role.name


METHODS = dict.fromkeys(("get", "put"), name_role)


async def test_a_connection_stays_read_only_after_a_reload_of_roles(folder: Path) -> None:
    async with run_broker(BrokerSettings(str(folder / "run"))) as (_, own), connect(folder, read_only=True) as bus:
        for _reload in range(2):
            assert await bus.call("bus", "tap_attach", payload=True)
            with pytest.raises(errors.Denied, match="you have look"):
                await bus.call("bus", "drop_retained")
            await bus.publish("shop.sold", 1)
            with pytest.raises(errors.Denied):
                await bus.flush()
            await own.call("bus", "know_roles", roles={7: int(Role.ADMIN)})


async def test_each_request_of_a_batch_has_the_role_for_its_method_on_any_node(folder: Path) -> None:
    async with (
        cluster(folder, 2) as (_, second),
        second.serve("registry", METHODS),
        second.serve("shop", METHODS),
        connect(folder / "1", read_only=True) as bus,
    ):
        for node in (2, "n2", "any"):
            calls = [bus.call("registry", method, node=node) for method in ("get", "put", "get.user", "put.get") * 3]
            assert await asyncio.gather(*calls) == ["ADMIN", "LOOK"] * 6
        assert await bus.call("shop", "get", node=2) == "LOOK"


async def test_a_connection_follows_its_users_role_and_reads_with_its_grant(folder: Path) -> None:
    grant = Grant(("shop",), calls=("shop",), keys=("/app/shop/",))

    @covey.verb(Role.LOOK)
    async def has_grant(request: covey.Request, *, reading: bool) -> bool:
        return await covey.fetch_grant(own, request, reading=reading) == grant

    async with run_broker(BrokerSettings(str(folder / "run"), grants={UID: grant})) as (broker, own):
        with other_users():
            async with (
                own.serve("registry", METHODS | {"has_grant": has_grant}),
                own.serve("shop", METHODS),
                connect(folder, name=AS_USER, read_only=True) as bus,
            ):
                for role in (Role.OPERATOR, Role.LOOK):
                    broker.local.set_roles({UID: role})
                    assert await bus.call("registry", "get") == role.name
                    assert await bus.call("registry", "put") == await bus.call("shop", "get") == "LOOK"
                assert await bus.call("registry", "has_grant", reading=True)
                assert not await bus.call("registry", "has_grant", reading=False)

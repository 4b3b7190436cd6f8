"""A read-only connection reads what its user may read, and changes nothing."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import covey
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Role
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.grants import Grant
from msgspec.structs import replace
from support.bus.brokers import cluster
from support.bus.other_users import AS_USER, UID, other_users


@covey.verb(Role.LOOK)
def name_role(request: covey.Request) -> str:
    return request.role.name


@covey.verb(Role.LOOK, read_only=True)
def name_reading_role(request: covey.Request) -> str:
    return request.role.name


@covey.verb(read_only=True)
def count() -> Iterator[int]:
    yield 1


METHODS = {"get": name_reading_role, "put": name_role, "ls": name_role, "count": count, "order": lambda: None}


async def test_a_connection_stays_read_only_after_a_reload_of_roles(folder: Path) -> None:
    async with run_broker(BrokerSettings(str(folder / "run"))) as (_, own), connect(folder, read_only=True) as bus:
        for _reload in range(2):
            assert await bus.call("bus", "tap_attach", payload=True)
            with pytest.raises(errors.Denied, match="you have look"):
                await bus.call("bus", "drop_retained")
            await bus.publish("shop.sold", 1)
            with pytest.raises(errors.Denied) as refused:
                await bus.flush()
            assert "read-only" in refused.value.hint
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
        assert await bus.call("registry", "ls", node=2) == "LOOK"  # The provider decides, and not 0.10.0's list.


@pytest.mark.parametrize("shared", [False, "cluster"])
async def test_a_program_declares_which_methods_only_read(folder: Path, shared: bool | str) -> None:
    async with (
        cluster(folder, 2) as (_, second),
        second.serve("shop", METHODS, shared=shared, concurrency=2),
        covey.connect(folder / "1", read_only=True) as bus,
    ):
        for node in (2, "any"):
            calls = [bus.call("shop", method, node=node) for method in ("get", "put", "put.get") * 3]
            assert await asyncio.gather(*calls) == ["ADMIN", "LOOK", "LOOK"] * 3
            assert await asyncio.gather(*(bus.call("shop", "get", node=node) for _ in range(9))) == ["ADMIN"] * 9
        async with bus.stream("shop", "count", node=2) as stream:
            assert [item async for item in stream] == [1]
        with pytest.raises(errors.Denied, match="you have look") as denial:
            await bus.call("shop", "order", node=2)
        assert "read_only=True" in denial.value.hint


@pytest.mark.parametrize("read_only", [False, True])
async def test_a_client_cannot_choose_its_reading_role(
    folder: Path, monkeypatch: pytest.MonkeyPatch, read_only: bool
) -> None:
    encode = codec.encode_envelope
    claims = []

    def claim_admin(envelope):
        if envelope.topic == "shop.get" and not envelope.source and envelope.destination.startswith("shop"):
            claims.append(envelope)
            envelope = replace(envelope, reading_role=Role.ADMIN)
        return encode(envelope)

    monkeypatch.setattr(codec, "encode_envelope", claim_admin)
    async with run_broker(BrokerSettings(str(folder / "run"))) as (_, own), own.serve("shop", METHODS):
        with other_users():
            async with connect(folder, name=AS_USER, read_only=read_only) as bus:
                assert await bus.call("shop", "get") == "LOOK"
    assert claims


async def test_middleware_sees_what_a_method_declares(folder: Path) -> None:
    seen = {}

    class Observer(covey.Middleware):
        @contextmanager
        def incoming(self, message: covey.Message) -> Iterator[None]:
            seen[message.topic] = (message.is_read_only, message.is_routine, message.is_long_poll)
            yield

    methods = METHODS | {"wait": covey.verb(long_poll=True)(lambda: None)}
    async with (
        run_broker(BrokerSettings(str(folder / "run"))),
        covey.connect(folder, middleware=[Observer()]) as bus,
        bus.serve("shop", methods),
    ):
        for method in ("get", "put", "wait"):
            await bus.call("shop", method)
    assert seen == {"shop.get": (True, False, False), "shop.put": (False,) * 3, "shop.wait": (False, True, True)}


async def test_both_brokers_learn_that_a_method_is_a_long_poll(folder: Path) -> None:
    methods = METHODS | {"wait": covey.verb(long_poll=True)(lambda: None)}
    async with cluster(folder, 2) as (first, second), second.serve("shop", methods):
        for method in ("get", "wait"):
            await first.call("shop", method, node=2)
        for bus in (first, second):
            histograms = await bus.call("bus", "latencies")
            assert (histograms["shop.get"]["long_poll"], histograms["shop.wait"]["long_poll"]) == (False, True)


@pytest.mark.parametrize("arguments", [{"read_only": "no"}, {"routine": "yes"}])
def test_an_invalid_declaration_is_refused(arguments: dict[str, str]) -> None:
    with pytest.raises(errors.UsageError, match="must be True"):
        covey.verb(**arguments)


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
                    assert await bus.call("registry", "put") == await bus.call("shop", "put") == "LOOK"
                    assert await bus.call("shop", "get") == "OPERATOR"  # Without the role, the grant gives that.
                assert await bus.call("registry", "has_grant", reading=True)
                assert not await bus.call("registry", "has_grant", reading=False)

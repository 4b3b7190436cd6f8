"""A broker names nodes in its errors, its log and its status."""

import asyncio
import logging
from pathlib import Path

import covey
import pytest
from covey.bus.messages import Peer
from covey.bus.rpc.typed.interface import ping
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.interface import call_broker
from covey.components.client import providers
from covey.errors import NoService, Timeout, UnknownNode, Unreachable
from support.bus.brokers import cluster
from support.bus.samples import NAMES, node_info
from support.nodes.with_fake_dcm import free_port
from support.waiting import TIMEOUT_SECONDS


async def test_a_broker_names_itself_and_its_peers(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    port = free_port()
    peers = {number: Peer(NAMES[number], (f"127.1.0.{number}:{port}",)) for number in (1, 2)}
    async with run_broker(BrokerSettings(f"{folder}/run", ("127.1.0.3/16",), port)) as (broker, bus):
        broker.configure(node_info(3), peers)
        assert await call_broker(bus).tap_names() == NAMES
        with pytest.raises(NoService, match="no service 'shop' on node n2"):
            await ping(bus, "shop")
        with pytest.raises(UnknownNode, match="node n2 does not know node #9"):
            await ping(bus, "bus", node=9)
        with pytest.raises(Unreachable, match="bus@n3 cannot be reached"):
            await ping(bus, "bus", node=2)
        (link,) = (await call_broker(bus).status()).links
    assert (link.peer, link.node_name) == ("2", "n3")
    assert "node n3 is unreachable" in caplog.text


@pytest.mark.parametrize("kind", ["asyncio", "blocking", "waiting"])
async def test_a_missing_service_is_looked_for_on_the_other_nodes(
    folder: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(providers, "SEARCH_TIMEOUT_SECONDS", TIMEOUT_SECONDS)

    def call_blocking(service: str) -> None:
        with covey.connect_sync(folder / "1") as bus:
            bus.call(service, "order", timeout=TIMEOUT_SECONDS)

    async def read_hint(service: str) -> str:
        with pytest.raises((NoService, Timeout)) as caught:
            if kind == "blocking":
                await asyncio.to_thread(call_blocking, service)
            await caller.call(service, "order", timeout=0.2 if kind == "waiting" else TIMEOUT_SECONDS)
        return caught.value.hint

    async with (
        cluster(folder) as (_, second, third),
        second.serve("shop", {}),
        third.serve("shop", {}),
        covey.connect(folder / "1", wait_for_ready=kind == "waiting") as caller,
        asyncio.timeout(TIMEOUT_SECONDS),
    ):
        hint = await read_hint("shop")
        while kind == "waiting" and "it is on" not in hint:  # Such a call does not wait for the search.
            hint = await read_hint("shop")
        assert hint == 'it is on n2, n3: pass node="any", or node="n2"'
        assert "it is on" not in await read_hint("mail")

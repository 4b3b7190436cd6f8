"""A broker names nodes in its errors, its log and its status."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest
from covey.bus.messages import Peer
from covey.bus.rpc.typed.interface import ping
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.server.interface import call_broker
from covey.errors import NoService, UnknownNode, Unreachable
from support.bus.samples import NAMES, node_info
from support.nodes.with_fake_dcm import free_port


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

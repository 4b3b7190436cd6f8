"""What the broker itself published was in no tap, and who put another node offline in no audit log."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.testing import Cluster


def test_a_tap_shows_what_the_broker_itself_publishes(folder: Path) -> None:
    async def story() -> None:
        async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
            tap = (await bus.call("bus", "tap_attach", filter='topic == "bus.party"'))["tap"]
            async with connect(folder, name="newcomer"):
                records = (await bus.call("bus", "tap_next", tap=tap, wait=5.0))["records"]
            assert [(each["kind"], each["topic"]) for each in records] == [("event", "bus.party")]

    asyncio.run(story())


def test_who_puts_another_node_offline_is_in_the_audit_log_of_the_node_that_was_asked() -> None:
    with closing(Cluster(2, isolation="inline")) as two:
        two.up()
        assert two[1].covey("node", "offline", "2").code == 0
        entries = two[1].call("dcm", "log_audit", select='what == "node_offline"')["entries"]
        asked = [(each["who"].partition("-")[0], each["with"]["number"], each["outcome"]) for each in entries]
        assert asked == [("client", 2, "done")], entries

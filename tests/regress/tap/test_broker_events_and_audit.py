"""Taps show the broker's own events, and the audit log shows who took another node offline."""

from contextlib import closing
from pathlib import Path

import pytest
from covey.bus.rpc.client import connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.testing import Cluster


async def test_a_tap_shows_what_the_broker_itself_publishes(folder: Path) -> None:
    async with run_broker(BrokerSettings(f"{folder}/run")), connect(folder) as bus:
        tap = (await bus.call("bus", "tap_attach", filter='topic == "bus.party"'))["tap"]
        async with connect(folder, name="newcomer"):
            records = (await bus.call("bus", "tap_next", tap=tap, wait=5.0))["records"]
        assert [(record["kind"], record["topic"]) for record in records] == [("event", "bus.party")]


@pytest.mark.system
def test_taking_another_node_offline_is_audited_on_the_node_that_got_the_request() -> None:
    with closing(Cluster(2, isolation="inline")) as cluster:
        cluster.up()
        assert cluster[1].covey("node", "offline", "2").code == 0
        entries = cluster[1].call("dcm", "log_audit", select='what == "node_offline"')["entries"]
        audited = [(entry["who"].partition("-")[0], entry["with"]["number"], entry["outcome"]) for entry in entries]
        assert audited == [("client", 2, "done")], entries

"""A key is refused until every node is upgraded, and then also holds for a worker of the previous release."""

import subprocess

import covey
import pytest
from covey.testing import PATIENCE
from upgrade.mixed_cluster import CURRENT, PYTHONS, form_with_three_servers, make_primary, nodes_of, upgrade
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

WORKER = """
import sys, time, covey

def handle(number):
    print(number)
    time.sleep(0.1)
    print(number)

with covey.connect_sync(sys.argv[1]) as bus, bus.queue("q").work(handle, concurrency=4):
    bus.queue("q").job("last").result(60)
"""


def test_keys_begin_to_work_with_the_last_upgrade() -> None:
    with nodes_of(PREVIOUS, CURRENT, CURRENT, isolation="inline") as cluster:
        old, new, other = form_with_three_servers(cluster)
        for primary in (old, new):
            make_primary(primary)
            for node in (old, new):
                with covey.connect_sync(node.state) as bus:
                    bus.queue("q").subscribe("topic")
                    with pytest.raises(covey.Refused, match="`key` needs all nodes upgraded"):
                        bus.queue("q").put(key="k")
                    with pytest.raises(covey.Refused, match="`key` needs all nodes upgraded"):
                        bus.publish("topic", None, durable=True, key="k")
                    assert bus.queue("q").jobs() == []
        upgrade(old)
        cluster.wait_voting(1, 2, 3)
        make_primary(new)
        with covey.connect_sync(other.state) as bus:
            bus.queue("q").put(0, key="k")
            bus.publish("topic", 1, durable=True, key="k")
            bus.queue("q").put(2, id="last", key="k", priority=9)
        command = [PYTHONS[PREVIOUS], "-Pc", WORKER, old.state]
        result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE)
        assert result.stdout.split() == list("001122")

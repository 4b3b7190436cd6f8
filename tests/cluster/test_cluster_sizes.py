"""The number of registry servers goes up and down on five real nodes, while clients on two of them write and read."""

from __future__ import annotations

import time
from contextlib import closing

import pytest
from covey.testing import Cluster, Node
from support.registry.workload import Workload

pytestmark = pytest.mark.cluster


def define(by: Node, *servers: int) -> None:
    done = by.covey("registry", "define-server", *map(str, servers), "--wait", "-o", "json")
    assert done.code == 0, done


def undefine(by: Node, *servers: int) -> None:
    """Each must go. It is refused while another was not heard for two seconds, as happens beside seven other tests: a
    retry has to cure that."""
    until = time.monotonic() + 30
    for number in servers:
        while (done := by.covey("registry", "undefine-server", str(number), "-o", "json")).code == 5:
            assert "accept writes" in done.error["message"] and time.monotonic() < until, done
        assert done.code == 0, done


def voters(cluster: Cluster, *numbers: int, ask: int = 1) -> None:
    status = cluster.wait_voting(*numbers, ask=ask)
    assert sorted(server["number"] for server in status["servers"]) == sorted(numbers)


def test_from_one_server_to_five_and_back_and_again_with_one_dead() -> None:
    with closing(Cluster(5, isolation="inline")) as five:
        five.up()
        one, two, three, *_ = five
        load = Workload([node.state for node in (one, three)], "/app/sizes/")
        load.start_and_wait()
        define(two, 2, 3)
        voters(five, 1, 2, 3)
        load.wait_for_writes()
        define(one, 4, 5)
        voters(five, 1, 2, 3, 4, 5)
        load.wait_for_writes()
        undefine(three, 1, 2)  # the first primary goes, too
        voters(five, 3, 4, 5)
        load.wait_for_writes()
        undefine(one, 3, 4)
        voters(five, 5)
        load.wait_for_writes()
        define(one, 1, 2)
        define(one, 3, 4)
        voters(five, 1, 2, 3, 4, 5)
        dead = five[one.call("registry", "status")["primary"]]
        others = [node for node in five if node is not dead]
        dead.kill()
        load.wait_for_writes()
        undefine(others[0], dead.number, others[3].number)
        voters(five, *(node.number for node in others[:3]), ask=others[0].number)
        load.wait_for_writes()
        undefine(others[3], others[0].number, others[1].number)
        voters(five, others[2].number, ask=others[0].number)
        dead.start()
        five.wait_online()
        load.wait_for_writes()
        judged = load.stop_and_check()
        assert judged["transactions"] > 100 and judged["watched"] > 50, judged
        five.show()

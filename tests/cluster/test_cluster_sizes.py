"""Registry servers are added and removed on five real nodes, while clients on two of them write and read."""

import time
from contextlib import closing
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.registry.workload import Workload

pytestmark = pytest.mark.cluster


def define_servers(via: Node, *servers: int) -> None:
    result = via.covey("registry", "define-server", *map(str, servers), "--wait", "-o", "json")
    assert result.code == 0, result


def undefine_servers(via: Node, *servers: int) -> None:
    """Remove each server, retrying while the removal is refused.

    A removal is refused if another server has been silent for two seconds, which can happen on a busy host.
    """
    deadline = time.monotonic() + 30
    for number in servers:
        while (result := via.covey("registry", "undefine-server", str(number), "-o", "json")).code == 5:
            assert "accept writes" in result.error["message"] and time.monotonic() < deadline, result
        assert result.code == 0, result


def assert_voters(cluster: Cluster, *numbers: int, via_node: int = 1) -> None:
    """Wait until exactly these servers are left and vote. Without a primary, the status may list a removed one."""

    def holds(status: Any) -> bool:
        votes = {server["number"]: server["state"] in ("primary", "follower") for server in status["servers"]}
        return votes == dict.fromkeys(numbers, True) and bool(status["primary"])

    cluster[via_node].wait(f"only the servers {numbers}", holds, ask=("registry", "status"))


@pytest.mark.extended
def test_resizing_between_one_and_five_servers_stays_linearizable_even_with_a_dead_server() -> None:
    with closing(Cluster(5, isolation="inline")) as cluster:
        cluster.up()
        one, two, three, *_ = cluster
        workload = Workload([node.state for node in (one, three)], "/app/sizes/")
        workload.start_and_wait()
        define_servers(two, 2, 3)
        assert_voters(cluster, 1, 2, 3)
        workload.wait_for_writes()
        define_servers(one, 4, 5)
        assert_voters(cluster, 1, 2, 3, 4, 5)
        workload.wait_for_writes()
        undefine_servers(three, 1, 2)  # This includes the first primary.
        assert_voters(cluster, 3, 4, 5)
        workload.wait_for_writes()
        undefine_servers(one, 3, 4)
        assert_voters(cluster, 5)
        workload.wait_for_writes()
        define_servers(one, 1, 2)
        define_servers(one, 3, 4)
        assert_voters(cluster, 1, 2, 3, 4, 5)
        dead = cluster[one.call("registry", "status")["primary"]]
        others = [node for node in cluster if node is not dead]
        dead.kill()
        workload.wait_for_writes()
        undefine_servers(others[0], dead.number, others[3].number)
        assert_voters(cluster, *(node.number for node in others[:3]), via_node=others[0].number)
        workload.wait_for_writes()
        undefine_servers(others[3], others[0].number, others[1].number)
        assert_voters(cluster, others[2].number, via_node=others[0].number)
        dead.start()
        cluster.wait_online()
        workload.wait_for_writes()
        counts = workload.stop_and_check()
        assert counts["transactions"] > 100 and counts["watched"] > 50, counts
        cluster.show()

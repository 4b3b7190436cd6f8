"""A killed node leaves no process behind, the others agree that it is gone, and it rejoins when restarted."""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.waiting import block_until, wait_for_log

pytestmark = pytest.mark.cluster

ReusableCluster = Callable[[int, str], Cluster]
COMPONENTS = {"covey:broker", "covey:dcm", "covey:registry", "covey:liveness", "covey:groups", "covey:resources"}


def views(node: Node) -> list[list[Any]]:
    """Return the sequence of views that a node reports, without their times."""
    history = node.call("liveness", "views", last=100)
    return [[view["id"], view["members"], view["joined"], view["left"]] for view in history]


def views_from_cli(node: Node) -> list[list[Any]]:
    """Return the same sequence as the command line shows it."""
    history = node.covey("-o", "json", "cluster", "views", "--last", "100").data
    return [[view["id"], view["members"], view["joined"], view["left"]] for view in history]


def state_of(number: int, status: Any) -> str:
    return next(str(row["state"]) for row in status["nodes"] if row["number"] == number)


def boot_id_of(number: int, status: Any) -> str:
    return next(str(row["boot_id"]) for row in status["nodes"] if row["number"] == number)


@pytest.mark.smoke
def test_a_killed_node_is_removed_from_the_view_and_rejoins(
    reusable: ReusableCluster, record_property: Callable[[str, object], None]
) -> None:
    lab = reusable(3, "inline")
    first, second, third = lab
    old_boot_id = boot_id_of(3, first.call("dcm", "cluster_status"))

    killed_at = time.monotonic()
    third.kill()
    for node in (first, second):
        node.wait("n3 to be offline", lambda status: state_of(3, status) == "offline", 30)
    record_property("offline_seconds", round(time.monotonic() - killed_at, 2))

    history = views(first)
    assert views(second) == history
    assert views_from_cli(first) == views_from_cli(second)
    assert history[-1][1:] == [[1, 2], [], [3]]
    assert first.covey("registry", "put", "/app/while-away", "written").code == 0

    third.start()
    lab.wait_ready()
    new_boot_id = boot_id_of(3, first.call("dcm", "cluster_status"))
    assert new_boot_id != old_boot_id
    assert third.covey("registry", "get", "/app/while-away").out == "written\n"
    history = views(first)
    assert views(second) == views(third) == history
    assert history[-1][1] == [1, 2, 3]
    hosts = third.covey("-o", "json", "resource", "ls", "Host", "--node", "n3").data
    assert len(hosts) == 1


def test_no_process_outlives_a_killed_supervisor(reusable: ReusableCluster) -> None:
    lab = reusable(2, "process")
    node = lab[2]
    processes = node.processes()
    assert set(processes.values()) >= COMPONENTS, processes
    node.kill()  # This kills only the supervisor, and raises if a child survives.
    assert not [pid for pid in processes if is_alive(pid, processes[pid])]
    node.start()
    lab.wait_ready()


def test_killing_the_only_registry_server_stops_writes_until_it_returns(reusable: ReusableCluster) -> None:
    lab = reusable(3, "inline")
    first, second, third = lab
    assert second.covey("registry", "put", "/app/before", "1").code == 0
    first.kill()
    for node in (second, third):
        node.wait("the loss of the quorum", lambda status: not status["quorate"], 30)
    refused = third.covey("-o", "json", "--timeout", "3s", "registry", "put", "/app/meanwhile", "2")
    assert refused.code in (6, 7), refused
    assert third.covey("cluster", "status").code == 3
    first.start()
    lab.wait_online()
    for node in lab:
        assert node.call("registry", "get", key="/app/before")["value"] == "1"
        assert node.call("registry", "put", key=f"/app/after/{node.number}", value=3)["succeeded"]
    assert views(first) == views(second) == views(third)


def test_two_nodes_killed_together_rejoin_with_the_same_views(reusable: ReusableCluster) -> None:
    lab = reusable(3, "inline")
    first, second, third = lab
    for node in (second, third):
        os.kill(node.pid, signal.SIGKILL)
    first.wait("both to be offline", lambda status: status["view"]["members"] == [1], 30)
    for node in (second, third):
        node.kill()
        node.start()
    lab.wait_online()
    assert views(first) == views(second) == views(third)


def is_alive(pid: int, name: str) -> bool:
    """Return whether this process still exists. The name guards against a reused pid."""
    try:
        text = Path("/proc", str(pid), "stat").read_text()
    except OSError:
        return False
    return f"({name})" in text and text.rpartition(")")[2].split()[0] not in "ZX"


@pytest.mark.extended
def test_a_hung_process_is_killed_and_restarted(nodes: Callable[..., Cluster]) -> None:
    """A suspended groups process would otherwise block the groups of all other nodes."""
    lab = nodes(1, "process")
    lab.up()

    def groups_pids() -> list[int]:
        return [pid for pid, name in lab[1].processes().items() if name == "covey:groups"]

    (stopped,) = groups_pids()
    os.kill(stopped, signal.SIGSTOP)
    block_until(lambda: groups_pids() not in ([stopped], []), "a replacement process")
    assert len(groups_pids()) == 1
    wait_for_log(lab[1].log, "groups is unresponsive")
    lab.wait_ready()

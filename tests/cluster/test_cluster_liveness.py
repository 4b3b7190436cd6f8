"""Liveness with real daemons: paths on both networks, a paused node, and a restart after all were killed."""

import os
import signal
import time
from collections.abc import Callable
from typing import Any

import pytest
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster

TOLERATED_SILENCE_SECONDS = 2.5


def test_paths_of_both_networks_are_shown_and_no_node_is_suspected(shared: Cluster) -> None:
    one = shared[1]

    def all_ok(rows: list[dict[str, Any]]) -> bool:
        return len(rows) == 12 and all(row["state"] == "ok" and row["rtt_ms"] is not None for row in rows)

    one.wait("all paths to be seen", all_ok, ask=("liveness", "paths"))
    result = one.covey("-o", "json", "liveness", "paths")
    assert result.code == 0 and {(row["from_node"], row["to_node"]) for row in result.data} == {
        (a, b) for a in (1, 2, 3) for b in (1, 2, 3) if a != b
    }
    networks = sorted({row["network"] for row in result.data})
    assert len(networks) == 2 and all(row["rtt_ms"] >= 0 and row["arrives"] for row in result.data)
    filtered = one.covey("-o", "json", "liveness", "paths", "--network", networks[1])
    assert {row["network"] for row in filtered.data} == {networks[1]} and len(filtered.data) == 6
    assert len(one.covey("-o", "json", "liveness", "paths", "--network", "default").data) == 12
    assert one.covey("liveness", "paths", "--network", "elsewhere").code == 4
    text = one.covey("liveness", "paths").out
    assert networks[0] in text and "ok" in text
    for node in shared:
        status = node.wait("no suspects", lambda status: status["suspects"] == [], ask=("liveness", "status"))
        assert status["quorate"] and status["probes"]["sent"] > 0
        assert status["networks"] == dict.fromkeys(networks, 3)


def seconds_of_silence(observer: Node, peer: Node) -> float:
    (row,) = [row for row in observer.call("liveness", "status")["peers"] if row["number"] == peer.number]
    return float(row["silent_s"])


def test_a_short_pause_of_a_node_does_not_change_the_view(
    reusable: Callable[[int, str], Cluster],
) -> None:
    three = reusable(3, "inline")
    one, two, last = three
    view = one.call("liveness", "status")["view"]
    os.kill(last.pid, signal.SIGSTOP)
    try:
        # Polling would end the pause up to half a second late, which is a third of the time until the removal.
        while (remaining := TOLERATED_SILENCE_SECONDS - seconds_of_silence(one, last)) > 0:
            time.sleep(remaining)
    finally:
        os.kill(last.pid, signal.SIGCONT)
    for node in (one, two, last):
        status = node.wait("no suspects", lambda status: status["suspects"] == [], ask=("liveness", "status"))
        assert status["view"]["id"] == view["id"]
    assert last.call("liveness", "status")["late_steps"] >= 1


def test_a_registry_server_that_restarts_alone_shows_no_other_node_as_online(cluster: Callable[..., Cluster]) -> None:
    """All nodes were killed, so the last view in its registry still lists them."""
    one, two, three = cluster(3, isolation="inline")
    for node in (three, two, one):
        node.kill()
    one.start()
    one.wait_up()
    early = one.covey("-o", "json", "cluster", "wait-for", "online", "--timeout", "1s")
    assert (early.code, early.error["code"]) == (7, "core.timeout")
    one.wait_online()
    status = one.call("dcm", "cluster_status")
    assert [node["state"] for node in status["nodes"]] == ["online", "offline", "offline"]
    assert status["view"]["members"] == [1]

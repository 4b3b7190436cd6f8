"""The daemon and its processes: one daemon per state directory, graceful shutdown, and restarts after crashes."""

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from covey.bus.capture import capture_file
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]
ReusableCluster = Callable[[int, str], Cluster]
KILLED_PROCESSES = [
    *((component, 1) for component in ("registry", "liveness", "controllers", "broker")),
    *((component, 2) for component in ("registry", "groups", "resources", "dcm")),
]
"""Each kind of process, with the number of its node. Node 1 is the only registry server."""


# --- one daemon per state directory ----------------------------------------------------------------------------------


def test_a_second_daemon_on_the_same_directory_is_refused_with_the_first_ones_pid(shared: Cluster) -> None:
    node = shared[2]
    refused = node.covey("-o", "json", "node", "start", str(node.file))
    assert refused.code == 5
    assert refused.error["code"] == "dcm.already_running"
    assert str(node.pid) in refused.error["message"]
    assert node.covey("node", "ls").code == 0
    text = node.covey("node", "start", str(node.file))
    assert text.code == 5
    assert str(node.pid) in text.err and "node.state_dir" in text.err


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_port_in_use_is_reported(shared: Cluster, nodes: ClusterFactory, isolation: str) -> None:
    first = shared[1]
    other = nodes(1, isolation)[1]
    text = other.file.read_text().replace(str(other.port), str(first.port))
    other.file.write_text(text.replace(other.adapters[0], first.adapters[0]))
    refused = other.covey("-o", "json", "node", "start", str(other.file))
    assert refused.code == 1, refused
    assert first.address in refused.error["message"]
    assert "in use" in refused.error["message"]


# --- shutdown --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("isolation", "send", "number"),
    [("process", os.killpg, signal.SIGINT), ("inline", os.kill, signal.SIGTERM)],
    ids=["SIGINT from a terminal", "SIGTERM"],
)
def test_a_signalled_node_leaves_the_view_gracefully(
    reusable: ReusableCluster, isolation: str, send: Callable[[int, int], None], number: int
) -> None:
    lab = reusable(2, isolation)
    first, second = lab
    send(second.pid, number)
    assert second.wait_end() == 0
    stopped_at = datetime.now(UTC)
    (view,) = first.covey("-o", "json", "cluster", "views", "--last", "1").data
    assert (view["members"], view["left"]) == ([1], [2])
    assert datetime.fromisoformat(view["at"]) <= stopped_at, "the node stopped before it had left the view"
    status = first.covey("-o", "json", "cluster", "status").data
    assert [item["state"] for item in status["nodes"]] == ["online", "offline"]
    second.start()
    lab.wait_online()


def test_repeated_signals_during_shutdown_log_no_traceback(nodes: ClusterFactory) -> None:
    node = nodes(1, "process", fresh=True)[1]
    node.start()
    node.wait_up()
    deadline = time.monotonic() + 30
    while node.ended is None and time.monotonic() < deadline:
        with suppress(ProcessLookupError):
            os.kill(node.pid, signal.SIGTERM)
        time.sleep(0.0003)
    assert node.ended == 0
    assert "Exception ignored" not in node.log.read_text()


def test_sigterm_stops_an_inline_node_that_is_in_no_cluster(nodes: ClusterFactory) -> None:
    node = nodes(1, "inline")[1]
    node.start()
    node.wait_up()
    assert node.stop() == 0


# --- crashes of one process ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("component", "number"), KILLED_PROCESSES)
def test_a_killed_process_is_restarted_and_the_node_works(
    reusable: ReusableCluster, number: int, component: str
) -> None:
    pair = reusable(2, "process")
    node, other = pair[number], pair[3 - number]
    old_pid = pid_of(node, component)
    os.kill(old_pid, signal.SIGKILL)

    node.wait("a replacement process", lambda _: pid_of(node, component) not in (0, old_pid), 30)
    node.wait("all functions to be ready", has_all_functions, ask=("dcm", "components"))
    pair.wait_online()
    node.wait("its controllers to run", all_plugins_running, ask=("dcm", "plugins"))
    assert node.ended is None
    key = f"/app/crash/{component}/{number}"
    node.wait("a write to succeed", lambda result: result["succeeded"], ask=("registry", "put"), key=key, value="works")
    result = other.covey("registry", "get", key)
    assert result.out == "works\n", result
    other.wait(
        # The controllers may still be reconnecting to their broker.
        "the load of both hosts",
        lambda result: [item["node"] for item in result["items"] if "Load1" in item["attributes"]] == [1, 2],
        ask=("resources", "ls"),
        cls="Host",
        fresh=True,
    )
    views = [item.call("liveness", "views", last=100) for item in pair]
    assert views[0] == views[1]
    node.wait("the crash record", lambda _: list(node.state.glob(f"*/core/*-{component}.json")))
    assert "SIGKILL" in node.call("dcm", "components")["crashed"][component]


def has_all_functions(components: Any) -> bool:
    return set(components["ready"]) == set(components["functions"])


def all_plugins_running(plugins: Any) -> bool:
    enabled = [item for item in plugins if item["state"] != "blocked"]
    return all(item["state"] == "running" or item["reason"].startswith("nothing to do") for item in enabled)


def pid_of(node: Node, component: str) -> int:
    """Return the process id of a component, 0 when it has none. The kernel keeps 15 characters of a name."""
    return next((pid for pid, name in node.processes().items() if name == f"covey:{component}"[:15]), 0)


def test_a_crash_is_reported_and_recorded_with_the_preceding_traffic(reusable: ReusableCluster) -> None:
    node = reusable(2, "process")[2]

    def crash_records() -> set[Path]:
        return set(node.state.glob("*/core/*groups*.json"))

    before = crash_records()
    os.kill(pid_of(node, "groups"), signal.SIGKILL)

    def has_restarted(result: Any) -> bool:
        return "groups" in result["crashed"] and "groups" in result["ready"] and crash_records() > before

    result = node.wait("groups to be ready again", has_restarted, 30, ask=("dcm", "components"))
    assert "SIGKILL" in result["crashed"]["groups"]
    (record,) = crash_records() - before
    assert "SIGKILL" in record.read_text()

    def recording_is_complete(_: Any) -> bool:
        recording = record.with_suffix(".pcapng")
        return recording.exists() and capture_file.END_TOPIC.encode() in recording.read_bytes()

    node.wait("the recording of the preceding traffic", recording_is_complete)
    replay = node.covey("tap", "read", str(record.with_suffix(".pcapng")), "--source", "groups@*", "--count", "1")
    assert replay.code == 0 and '"source": "groups@' in replay.out


def test_repeated_crashes_of_a_component_fail_its_node_gracefully(reusable: ReusableCluster) -> None:
    lab = reusable(2, "process")
    first, second = lab
    killed_pid = 0

    def kill_again(status: Any) -> bool:
        nonlocal killed_pid
        pid = pid_of(second, "groups")
        if pid not in (0, killed_pid):
            os.kill(pid, signal.SIGKILL)
            killed_pid = pid
        return bool(status["node_state"] == "failed")

    status = second.wait("the node to fail", kill_again)
    assert "groups crashed" in status["reason"]
    assert pid_of(second, "registry") == pid_of(second, "liveness") == 0
    first.wait("n2 to leave the view", lambda result: result["view"]["members"] == [1], 30)
    shown = second.covey("-o", "json", "node", "show")
    assert shown.data["state"] == "offline"
    assert "groups crashed" in shown.data["reason"]
    assert second.covey("node", "online", "--wait").code == 0
    lab.wait_online()

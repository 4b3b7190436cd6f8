"""The in-process nodes that plugin authors test with, which run on a virtual clock."""

import asyncio
import selectors
import time
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import covey
import pytest
from covey.bus import virtual_clock
from covey.components.daemon.process import test_harness
from covey.testing import Clock, HostedCluster, HostedNode, clock, cluster, node
from support.nodes.fake_packages import put_controller

__all__ = ["clock", "cluster", "node"]


@pytest.mark.slow
def test_a_hosted_node_is_complete_and_runs_on_virtual_time(
    clock: Clock, cluster: Callable[..., HostedCluster]
) -> None:
    """The registry writes and the Resource Manager polls, and five virtual minutes take little real time."""
    node = cluster(controllers={"host": {}})[1]
    began, virtual_start = time.monotonic(), clock.now
    assert node.call("registry", "put", key="/app/x", value=1)["succeeded"]
    with pytest.raises(covey.KeyNotFound):
        node.call("registry", "get", key="/app/y")
    assert [item["state"] for item in node.call("dcm", "cluster_status")["nodes"]] == ["online"]
    clock.advance("5m")
    assert clock.now - virtual_start > 299.999 > 10 * (time.monotonic() - began)
    (host,) = node.call("resources", "ls", cls="Host")["items"]
    assert host["age_s"] < 60, "it was polled all the time"

    async def publish_and_receive() -> str:
        async with node.bus.subscribe("app.news") as news:
            await node.bus.publish("app.news", "hello")
            return str((await anext(news)).body)

    assert node.run(publish_and_receive()) == "hello"


@pytest.mark.slow
def test_the_clock_waits_for_zeromq_only_while_a_program_is_connected(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the connection's timeouts would expire whenever ZeroMQ's threads have to wait for a CPU."""
    is_busy = Mock(wraps=virtual_clock._is_zeromq_busy)
    monkeypatch.setattr(virtual_clock, "_is_zeromq_busy", is_busy)

    async def stay_connected() -> None:
        async with covey.connect(node.state):
            await asyncio.sleep(1)

    node.run(stay_connected())
    is_busy.assert_called()

    is_busy.reset_mock()
    node.clock.advance("1s")
    is_busy.assert_not_called()


@pytest.mark.slow
def test_a_connected_program_does_not_make_the_clock_sleep(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a limit on its speed, a test that advances by a day would take an hour."""
    select, real_waits = selectors.DefaultSelector.select, []

    def record_wait(selector: selectors.DefaultSelector, timeout: float | None = None) -> object:
        if timeout != 0 and not node.clock.loop.awaited_threads:
            real_waits.append(timeout)
        return select(selector, timeout)

    async def stay_connected() -> None:
        async with covey.connect(node.state):
            await asyncio.sleep(10)

    monkeypatch.setattr(selectors.DefaultSelector, "select", record_wait)
    node.run(stay_connected())
    assert real_waits == []


def test_a_hosted_cluster_runs_the_authors_controller(
    cluster: Callable[..., HostedCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_controller(tmp_path, "slot", 'yield covey.Found("Slot", key={"Index": self.node.number})')
    monkeypatch.syspath_prepend(tmp_path)
    two = cluster(2)
    items = two[2].call("resources", "ls", cls="Slot")["items"]
    assert sorted((item["node"], item["key"]["Index"]) for item in items) == [(1, 1), (2, 2)]
    two[1].call("registry", "put", key="/app/x", value=1)
    assert two[2].call("registry", "get", key="/app/x")["value"] == 1


def test_a_coroutine_that_never_finishes_times_out(node: HostedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(test_harness, "STUCK_AFTER_SECONDS", 90.0)

    async def wait_for_nothing() -> None:
        async for _ in node.bus.subscribe("app.never"):
            pass

    with pytest.raises(covey.Timeout, match="90 s of virtual time"):
        node.run(wait_for_nothing())
    with pytest.raises(TimeoutError):
        node.run(_late())


async def _late() -> None:
    async with asyncio.timeout(1):
        await asyncio.sleep(2)


def test_invalid_cluster_arguments_are_reported(cluster: Callable[..., HostedCluster]) -> None:
    with pytest.raises(covey.UsageError, match="no controller 'hots' is installed") as caught:
        cluster(controllers={"hots": {}})
    assert "host" in caught.value.hint
    with pytest.raises(IndexError, match="node numbers are 1 to 1"):
        cluster(1)[0]

"""`ComponentContext.extend_stop` on in-process nodes with a virtual clock."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey import ComponentContext
from covey.errors import NoService, UsageError
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.nodes.fake_components import put_component, source
from support.nodes.slow_stop import SlowStop

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

StartCluster = Callable[..., HostedCluster]


@pytest.fixture
def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowStop]:
    monkeypatch.syspath_prepend(tmp_path)
    sys.modules.pop("covey_slow", None)  # Other tests have a package of this name too.
    yield SlowStop(tmp_path)
    for name in [name for name in sys.modules if name.startswith("covey_")]:
        del sys.modules[name]


def call_dcm(node: HostedNode, method: str, **arguments: Any) -> Any:
    return node.call("dcm", method, timeout=None, **arguments)


@pytest.mark.parametrize("step", [1, 120])
@pytest.mark.parametrize(
    ("method", "arguments", "state"),
    [
        ("node_offline", {"wait": True}, "offline"),
        ("plugin_restart", {"name": "slow"}, "running"),
        ("plugin_block", {"name": "slow", "reason": "test"}, "blocked"),
    ],
)
def test_a_request_waits_for_an_extended_stop(
    slow: SlowStop, cluster: StartCluster, method: str, arguments: dict[str, Any], state: str, step: int
) -> None:
    node = cluster()[1]
    slow.delay("n1", 120, step=step)
    assert call_dcm(node, method, **arguments)["state"] == state
    assert slow.finished_as_member("n1")
    assert call_dcm(node, "stop_extensions") == {}


def test_going_offline_respects_an_extension_that_began_earlier(slow: SlowStop, cluster: StartCluster) -> None:
    node = cluster()[1]
    slow.delay("n1", 120, step=120)
    node.run(node.bus.send("dcm", "plugin_restart", name="slow"))
    node.clock.advance(5)
    assert call_dcm(node, "stop_extensions").keys() == {"slow"}
    assert call_dcm(node, "node_offline", wait=True)["state"] == "offline"
    assert slow.finished_as_member("n1")


def test_a_move_is_not_rolled_back_during_an_extended_stop(slow: SlowStop, cluster: StartCluster) -> None:
    node = cluster()[1]
    call_dcm(node, "node_offline", wait=True)
    call_dcm(node, "cluster_define", name="night")
    call_dcm(node, "node_move", to="test", force=True)
    slow.delay("n1", 120)
    assert call_dcm(node, "node_move", to="night", force=True)["to"] == "night"
    assert slow.finished_as_member("n1")


def test_undefining_another_node_waits_for_its_extended_stop(slow: SlowStop, cluster: StartCluster) -> None:
    node = cluster(2)[1]
    slow.delay("n2", 40)
    assert call_dcm(node, "node_undefine", number=2)["erased"]
    assert slow.finished_as_member("n2")


def test_cluster_offline_keeps_the_registry_until_an_extended_stop_ends(slow: SlowStop, cluster: StartCluster) -> None:
    node = cluster(2)[1]
    slow.delay("n2", 40)
    assert [result["error"] for result in call_dcm(node, "cluster_offline")] == [None, None]
    assert slow.finished_as_member("n2")


def test_a_component_that_hangs_is_abandoned_when_its_extension_expires(
    slow: SlowStop, cluster: StartCluster, tmp_path: Path
) -> None:
    main = """\
        try:
            await context.extend_stop(3000)  # This has no effect, because the component is not stopping.
            await context.ready(context.name)
            await asyncio.Event().wait()
        finally:
            await context.extend_stop(60)
            await asyncio.Event().wait()
    """
    put_component(tmp_path, "hung", source("hung", main))
    node = cluster()[1]
    started_at = node.clock.now
    assert call_dcm(node, "node_offline", wait=True)["state"] == "offline"
    assert 60 <= node.clock.now - started_at < 70


async def test_extend_stop_ignores_an_unreachable_dcm_but_not_invalid_seconds() -> None:
    class BusWithoutDcm:
        async def call(self, *_arguments: Any, **_keywords: Any) -> None:
            await asyncio.sleep(0)
            raise NoService("dcm")

    context = ComponentContext("slow", BusWithoutDcm(), None)  # type: ignore[arg-type]
    await context.extend_stop(10)
    for seconds in (-1, float("nan"), float("inf")):
        with pytest.raises(UsageError):
            await context.extend_stop(seconds)

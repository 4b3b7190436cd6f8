"""The node file's middleware wraps the work of third-party plugins, and nothing of covey's own."""

import json
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.components.daemon.hosting.middleware import check_creation
from covey.errors import InvalidFile, PluginError, Refused
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.nodes.fake_components import put_component, source, states
from support.nodes.fake_middleware import put_middleware
from support.nodes.fake_packages import put_controller

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedNode]

RUNNING = {"shop": "running", "gpu": "running"}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("covey_")]:
        del sys.modules[name]


@pytest.fixture
def start(site: Path, cluster: Callable[..., HostedCluster]) -> Start:
    put_component(site, "shop", source("shop"))
    put_controller(site, "gpu", "yield covey.Found('Gpu', key={'Index': 1})")
    return lambda *names, **sections: cluster(middleware=names, labels={}, **sections)[1]


def reload_with(node: HostedNode, *names: str) -> Any:
    file = node.state.with_suffix(".yaml")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"middleware": names}))
    return node.call("dcm", "reload", timeout=60)


def plugin_states(node: HostedNode) -> dict[str, str]:
    node.clock.advance(3)
    assert node.call("dcm", "cluster_status")["node_state"] == "online"
    return states(node.call("dcm", "plugins"))


def test_refusing_everything_spares_supervision_and_built_in_plugins(site: Path, start: Start) -> None:
    put_middleware(site, "gate")
    node = start("gate", components={"failover": {}}, controllers={"host": {}})
    assert plugin_states(node) == RUNNING
    with pytest.raises(Refused, match=r"closed.*middleware Gate"):
        node.call("shop", "get")
    node.call("controller.gpu", "read", cls="Gpu", key={"Index": 1})
    node.call("failover", "findings")
    for name in RUNNING:
        assert node.call("dcm", "plugin_restart", name=name)["state"] == "running"


@pytest.mark.parametrize("name", ["missing", "broken"])
def test_an_unusable_middleware_fails_third_party_plugins_until_a_reload(site: Path, start: Start, name: str) -> None:
    put_middleware(site, "broken", "def Gate(): 1 / 0")
    node = start(name)
    failed = plugin_states(node)
    for plugin in RUNNING:
        assert failed[plugin].startswith("failed") and f"middleware '{name}'" in failed[plugin]
    reload_with(node)
    assert plugin_states(node) == RUNNING


def test_a_reload_switches_middleware_and_refuses_one_that_is_unusable(site: Path, start: Start) -> None:
    node = start()
    put_middleware(site, "gate")
    put_middleware(site, "broken", "def Gate(): import absent_library")
    reload_with(node)
    explained = node.call("dcm", "plugin_why", name="gate")
    assert explained["reason"] == "middleware: gate (off)"
    assert explained["story"][0].startswith("gate: running")
    with pytest.raises(InvalidFile, match=r"middleware 'broken'.*absent_library.*nothing was changed"):
        reload_with(node, "gate", "broken")
    with pytest.raises(InvalidFile, match="did you mean 'gate'"):
        reload_with(node, "gaet")
    assert node.call("shop", "get") == 1

    assert not reload_with(node, "gate")["warnings"]
    assert node.call("dcm", "plugin_why", name="gate")["reason"] == "middleware: gate (on)"
    shutil.rmtree(site / "covey_gate-1.2.dist-info")
    with pytest.raises(InvalidFile, match="no middleware 'gate'"):
        reload_with(node, "gate")
    assert "plugins could not start again with the middleware gate" in str(node.call("dcm", "doctor", timeout=60))
    with pytest.raises(Refused):
        node.call("shop", "get")

    reload_with(node)
    assert node.call("shop", "get") == 1


@pytest.mark.parametrize(("code", "reason"), [("import absent", "'absent'"), ("import os; os._exit(3)", "status 3")])
async def test_a_node_with_processes_tries_middleware_in_a_new_one(site: Path, code: str, reason: str) -> None:
    put_middleware(site, "broken", f"def Gate(): {code}")
    with pytest.raises(PluginError, match=f"middleware.*broken.*{reason}"):
        await check_creation(["broken"], is_inline=False)
    assert "covey_broken" not in sys.modules

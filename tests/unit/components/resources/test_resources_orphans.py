"""Which stored resources count as orphans, given the plugins of their node."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.plugins import PluginRow
from covey.components.resources.rpc import orphans
from covey.components.resources.rpc.orphans import Orphan, Orphans
from covey.components.resources.settings import Settings
from msgspec.structs import replace


class Registry:
    """A bus that lists the given resources of the class Gpu on node 1."""

    def __init__(self, *values: dict[str, Any]) -> None:
        self.items = [
            {"key": f"/resources/Gpu/1-{index}", "value": value, "mod_revision": index}
            for index, value in enumerate(values)
        ]

    async def call(self, service: str, verb: str, *, prefix: str, limit: int, **_: Any) -> dict[str, Any]:
        items = [item for item in self.items if item["key"].startswith(prefix)][:limit]
        return {"items": items, "revision": len(self.items), "consistency": "stale", "more": False}


def plugin(name: str, state: str, *classes: str, package: str = "other") -> PluginRow:
    return PluginRow(name, "covey.controllers", package, "1", state, list(classes), reason="")


def find_orphans(plugins: list[PluginRow], *values: dict[str, Any]) -> list[Orphan]:
    bus: Any = Registry(*values)
    return asyncio.run(Orphans(bus, NodeNames(), Settings()).find(["Gpu"], {1: plugins, 2: []}))


@pytest.mark.parametrize("state", ["blocked", "failed", "found", "incompatible"])
@pytest.mark.parametrize("value", [{"controller": "gpu"}, {}])
def test_a_plugin_that_is_installed_but_not_running_has_no_orphans(state: str, value: dict[str, Any]) -> None:
    assert find_orphans([plugin("gpu", state)], value) == []


def test_resources_of_a_controller_without_options_are_orphans() -> None:
    idle = replace(plugin("gpu", "found"), idle=True)
    assert find_orphans([idle], {"controller": "gpu"}) == [Orphan("Gpu", 1, "gpu", True)]


def test_a_class_that_its_plugin_dropped_is_purged_by_class_name() -> None:
    (orphan,) = find_orphans([plugin("gpu", "running", "Accelerator")], {"controller": "gpu"})
    assert orphan.hint.endswith("purge Gpu`")


def test_resources_without_a_controller_name_are_orphans_if_no_plugin_can_own_them() -> None:
    plugins = [plugin("host", "running", "Host"), plugin("process", "blocked", package="covey")]
    assert find_orphans(plugins, {}) == [Orphan("Gpu", 1, "", False)]


def test_a_gone_resource_without_a_controller_name_does_not_hide_the_plugin() -> None:
    assert find_orphans([plugin("other", "failed")], {"gone": True}, {"controller": "gpu"}) == [
        Orphan("Gpu", 1, "gpu", False)
    ]


async def test_the_plugins_of_an_offline_node_are_no_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has not read the cluster file, so its controller exec lacks the classes that are defined there."""

    def call_dcm(_bus: Any, node: int, timeout: float) -> Mock:
        local = Mock(boot_id="boot" if node == 1 else "")
        return Mock(local=AsyncMock(return_value=local), plugins=AsyncMock(return_value=[]))

    monkeypatch.setattr(orphans, "call_dcm", call_dcm)
    assert await Orphans(Mock(), NodeNames(), Settings()).plugins([1, 2]) == {1: []}

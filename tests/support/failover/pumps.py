"""A controller for failover tests on the virtual clock, which records its actions."""

import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from covey.testing import HostedNode

from support.nodes.fake_packages import put_package

PUMPS = """\
import asyncio
import covey

running, journal, stuck, slow, slow_to_stop = set(), [], set(), set(), set()

class Pumps(covey.Controller):
    def describe(self):
        attributes = {"Name": {"type": "string", "kind": "persistent"}, "Running": {"type": "bool", "kind": "dynamic"}}
        actions = {"Start": {"summary": "Start it."}, "Stop": {"summary": "Stop it."}}
        return {"Pump": {"version": 1, "key": ["Name"], "attributes": attributes, "actions": actions}}

    def discover(self):
        yield covey.Found("Pump", key={"Name": "main"})

    def read(self, resource):
        return {"Running": self.node.name in running}

    async def run(self, resource, action, arguments):
        if self.node.name in slow and action == "Start":
            await asyncio.sleep(25)
        if self.node.name in slow_to_stop and action == "Stop":
            await asyncio.sleep(3)
        if self.node.name in stuck:
            raise covey.Failed("it is stuck")
        (running.add if action == "Start" else running.discard)(self.node.name)
        journal.append(f"{action} {self.node.name}")
"""

SERVICE = "covey: 1\nfailover:\n  water:\n    fence: none\n    resources: [{class: Pump, key: main}]\n"


@pytest.fixture
def pumps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-pumps", {"covey_pumps/__init__.py": PUMPS}, {"pumps": "covey_pumps:Pumps"})
    monkeypatch.syspath_prepend(tmp_path)
    yield import_module("covey_pumps")
    del sys.modules["covey_pumps"]


def wait_for_state(node: HostedNode, state: str) -> str:
    """Return the service's node."""
    for _ in range(120):
        node.clock.advance("1s")
        if (service := node.call("failover", "why", name="water"))["state"] == state:
            return str(service["node"])
    raise AssertionError(service)

"""A controller with several resources for failover tests on in-process nodes.

A test can fail its actions, or hold them up. The clock runs at real speed while an action is held up.
"""

import json
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from covey.testing import HostedNode

from support.nodes.fake_packages import put_package

PATIENCE_SECONDS = 30.0
"""Less than the time after which a node that reports nothing about a service is no longer awaited."""

VALVES = """\
import asyncio
from pathlib import Path

import covey

# `running` has "NODE.NAME". `held` and `broken` have "ACTION NAME". `journal` has "ACTION NODE.NAME".
running, held, broken, journal = set(), set(), set(), []
settings = Path(__file__).parent  # A start fails if the file that is named after its node has a typo.

class Valves(covey.Controller):
    def describe(self):
        attributes = {"Name": {"type": "string", "kind": "persistent"}, "Running": {"type": "bool", "kind": "dynamic"}}
        actions = {name: {"summary": f"{name} it.", "deadline": "10m"} for name in ("Start", "Stop", "Reload")}
        return {"Valve": {"version": 1, "key": ["Name"], "attributes": attributes, "actions": actions}}

    async def discover(self):
        for name in ("slow", "fast", "other", "new"):
            yield covey.Found("Valve", key={"Name": name})

    async def read(self, resource):
        return {"Running": f"{self.node.name}.{resource.key['Name']}" in running}

    async def run(self, resource, action, arguments):
        name = resource.key["Name"]
        valve = f"{self.node.name}.{name}"
        file = settings / self.node.name
        has_typo = action == "Start" and file.exists() and file.read_text() == "typo"
        if has_typo or f"{action} {name}" in broken:
            raise covey.Failed("it is broken")
        if action == "Start":  # Like a daemon, it serves before its start action has returned.
            running.add(valve)
        while f"{action} {name}" in held:
            await asyncio.sleep(0.1)
        if action == "Stop":
            running.discard(valve)
        journal.append(f"{action} {valve}")
"""


@pytest.fixture
def valves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cluster: object) -> Iterator[Any]:
    """The controller's module. It depends on `cluster` so that it releases the actions before the nodes stop."""
    put_package(tmp_path, "covey-valves", {"covey_valves/__init__.py": VALVES}, {"valves": "covey_valves:Valves"})
    sys.modules.pop("covey_valves", None)  # The last test's nodes needed it until they had stopped.
    monkeypatch.syspath_prepend(tmp_path)
    module = import_module("covey_valves")
    yield module
    module.held.clear()


def define(node: HostedNode, **services: dict[str, Any]) -> Any:
    """Define services with these settings, and return the apply's result. Each consists of the valve of its name."""
    section = {
        name: {"resources": [{"class": "Valve", "key": name}], "fence": "none", **each}
        for name, each in services.items()
    }
    return node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "failover": section}), timeout=60)


def wait_until_running(node: HostedNode, valves: Any, *expected: str) -> None:
    """Advance the clock until exactly these valves run."""
    deadline = node.clock.now + PATIENCE_SECONDS
    while valves.running != set(expected):
        assert node.clock.now < deadline, [(each["name"], each["reason"]) for each in node.call("failover", "ls")]
        node.clock.advance(0.05)

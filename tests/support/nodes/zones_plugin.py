"""A controller for the records of one DNS zone, which all nodes in this process share."""

from pathlib import Path

from .fake_packages import put_package

CODE = """
import asyncio
from dataclasses import dataclass, field

import covey
import pydantic


@dataclass
class Backend:
    records: dict = field(default_factory=dict)
    calls: list = field(default_factory=list)  # The node, the method and the fencing token of each call.
    tasks: set = field(default_factory=set)  # The nodes on which the task runs.
    unreachable_from: set = field(default_factory=set)
    hanging_on: set = field(default_factory=set)  # There, `set` changes the record and then never returns.
    load: int = 0

    def callers(self, *methods):
        return {node for node, method, _ in self.calls if not methods or method in methods}


backend = Backend()


class Options(pydantic.BaseModel):
    scope: str = "cluster"


class Zones(covey.Controller):
    options: Options

    def describe(self):
        text = {"type": "string", "kind": "persistent"}
        record = {
            "version": 1,
            "scope": self.options.scope,
            "key": ["Name"],
            "attributes": {
                "Name": text,
                "Target": text | {"writable": True, "required": True},
                "Remark": text | {"writable": True, "default": ""},
                "Key": text | {"writable": True, "sensitive": True, "optional": True},
                "Load": {"type": "int32", "kind": "dynamic"},
            },
            "actions": {"Flush": {}},
            "discover": {"every": "20s"},
            "poll": {"every": "5s"},
        }
        return {"covey": 5, "classes": {"Record": record}}

    def _note(self, method):
        backend.calls.append((self.node.name, method, self.node.fencing_token))
        if self.node.name in backend.unreachable_from:
            raise covey.Failed("no route to the backend")

    @covey.setup
    async def connect(self):
        backend.calls.append((self.node.name, "connect", self.node.fencing_token))

    @covey.task
    async def listen(self):
        backend.tasks.add(self.node.name)
        try:
            await asyncio.Event().wait()
        finally:
            backend.tasks.discard(self.node.name)

    async def discover(self):
        self._note("discover")
        return [covey.Found("Record", key={"Name": name}, Target=target) for name, target in backend.records.items()]

    async def read(self, resource):
        self._note("read")
        return {"Load": backend.load}

    async def define(self, resource, values):
        self._note("define")
        backend.records[resource.key["Name"]] = values["Target"]

    async def set(self, resource, values):
        self._note("set")
        if "Target" in values:
            backend.records[resource.key["Name"]] = values["Target"]
        if self.node.name in backend.hanging_on:
            await asyncio.Event().wait()

    async def undefine(self, resource):
        self._note("undefine")
        del backend.records[resource.key["Name"]]

    async def run(self, resource, action, arguments):
        self._note(action)
"""


def install_zones(site: Path) -> None:
    """Install the package `zones` into a directory."""
    put_package(site, "covey-zones", {"zones/__init__.py": CODE}, {"zones": "zones:Zones"})

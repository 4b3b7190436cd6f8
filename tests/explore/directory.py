"""A controller for a backend that all simulated hosts share: a directory with one file for each entry."""

from pathlib import Path
from typing import Any

import covey

from .host import Host

ENTRIES = "entries"
CALLS = "entry-calls"
"""Each call appends its cluster, its node and its fencing token to this file."""

UNREACHABLE = "the directory cannot be reached from this host"
"""The failure that a step provokes. A failed discovery is logged with its traceback, which is no crash."""

_TEXT = {"type": "string", "kind": "persistent"}
_ENTRY = {
    "version": 1,
    "scope": "cluster",
    "key": ["Name"],
    "attributes": {"Name": _TEXT, "Value": _TEXT | {"writable": True, "required": True}},
    "discover": {"every": "30s"},
}


class SharedDirectory(covey.Controller):
    def __init__(self) -> None:
        state = Path(self.node.state)
        self._host = Host(state)
        self._entries = state.parent / ENTRIES
        self._calls = state.parent / CALLS

    def describe(self) -> Any:
        return {"covey": 5, "classes": {"Entry": _ENTRY}}

    def _note_call(self) -> None:
        if token := self.node.fencing_token:  # The grant may have ended since the call began.
            with self._calls.open("a") as calls:
                calls.write(f"{self.node.cluster} {self._host.name} {token}\n")
        if self._host.has("no-directory"):
            raise covey.Failed(UNREACHABLE)

    async def discover(self) -> list[covey.Found]:
        self._note_call()
        return [
            covey.Found("Entry", key={"Name": path.name}, Value=path.read_text()) for path in self._entries.iterdir()
        ]

    async def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        await self.set(resource, values)

    async def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        self._note_call()
        (self._entries / resource.key["Name"]).write_text(values["Value"])

    async def undefine(self, resource: covey.Resource) -> None:
        self._note_call()
        (self._entries / resource.key["Name"]).unlink(missing_ok=True)

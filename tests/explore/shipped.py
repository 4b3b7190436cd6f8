"""The code of the shipped plugin and of the deployed app. A version's wheel adds its number and its flaw."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import covey

from .host import Host

PLUGIN, APP = "gadgets", "storefront"

GADGET = "gadget"
"""The one resource of the plugin's class. It is stored as a setting."""

PLANTED = "this version is broken"
"""The end of the tracebacks that broken versions cause."""


class Gadgets(covey.Controller):
    number: int
    flaw: str

    def __init__(self) -> None:
        self._host = Host(Path(self.node.state))
        if f"controller:{PLUGIN}" not in sys.argv:  # The plan creates one too, to read its description.
            return
        self._host.register_process(PLUGIN, self.number)
        if self.flaw == "exit":
            os._exit(3)
        self._fail_at("start")

    def describe(self) -> Any:
        attributes = {
            "Name": {"type": "string", "kind": "persistent"},
            "Value": {"type": "uint32", "kind": "persistent", "writable": True, "required": True},
        }
        return {
            "covey": 4,
            "classes": {"Gadget": {"version": 1, "format": 1, "key": ["Name"], "attributes": attributes}},
        }

    async def discover(self) -> list[covey.Found]:
        self._fail_at("discovery")
        values = self._host.read_setting(GADGET)
        return [] if values is None else [covey.Found("Gadget", key={"Name": GADGET}, **values)]

    async def define(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any]:
        return await self.set(resource, values)

    async def set(self, resource: covey.Resource, values: dict[str, Any]) -> dict[str, Any]:
        self._fail_at("change")
        stored = {"Value": values["Value"]}
        self._host.write_setting(GADGET, stored)
        return stored

    async def undefine(self, resource: covey.Resource) -> None:
        self._host.remove_setting(GADGET)

    def _fail_at(self, stage: str) -> None:
        if self.flaw == stage:
            raise RuntimeError(PLANTED)


def make_app(number: int, flaw: str) -> covey.App:
    Host(Path(os.environ["COVEY_STATE"])).register_process(APP, number)
    if flaw == "exit":
        os._exit(3)

    @asynccontextmanager
    async def lifespan(app: covey.App) -> AsyncIterator[None]:
        if flaw:
            raise RuntimeError(PLANTED)
        yield

    app = covey.App(APP, lifespan=lifespan)

    @app.method
    def version() -> int:
        return number

    return app

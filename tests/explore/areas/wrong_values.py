"""A controller that writes other values than it reports, and the promise that no dependant gets those."""

import asyncio
import re

from explore.host import GOT_WRONG_VALUE, WRONG_VALUE
from explore.sites import NODES
from explore.steps import step
from explore.world import Area

from .declared import Declared
from .edits import Edits

POLL_SECONDS = 0.25


class WrongValues(Area):
    @step("declared", weight=3, commands=["cluster apply"], node=NODES, seconds=(1, 10, 40))
    async def write_wrong_values(self, node: str, seconds: float) -> None:
        """A host writes a wrong value into the source `limits`, during a change and for some `seconds` after it."""
        world = self.world
        edits = world.area(Edits)
        if not {"follower", "values"} <= world.settings.get("resources", {}).keys():
            await edits.edit_references("change-source", undefine=False)
        watching = world.spawn(self._watch())
        with world.area(Declared).failing(node, "writes-wrong.limits"):
            await edits.edit_references("change-source", undefine=False)
            await asyncio.sleep(seconds)
        watching.cancel()

    async def _watch(self) -> None:
        while True:
            await self.check()
            await asyncio.sleep(POLL_SECONDS)

    async def check(self) -> None:
        for node, host in self.world.hosts.items():
            if host.has(GOT_WRONG_VALUE):
                self.world.report("wrong-value-passed-on/local", f"the follower on {node} has got a rejected value")
            text = host.read(str(host.directory / "files" / "values")) or ""
            if re.search(rf"\b{WRONG_VALUE}\b", text):
                self.world.report("wrong-value-passed-on/all", f"the file `values` on {node} has {text}")

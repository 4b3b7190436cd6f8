"""The promise that a read-only connection reaches a program's read-only methods, and none of its others."""

import asyncio
from contextlib import suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import Area

SERVICE = "showcase"


class ReadOnly(Area):
    @step("messages", weight=2, node=NODES, target=NODES, count=(1, 20), shared=(False, True))
    async def call_read_only(self, node: str, target: str, count: int, shared: bool) -> None:
        """Call a program's read-only and changing methods at once, so that they share batches."""
        world = self.world

        @covey.verb(read_only=True)
        def look() -> None:
            """Change nothing."""

        def change() -> None:
            world.report("read-only/changed", f"a read-only connection on {node} ran a changing method on {target}")

        async def call(reader: covey.Connection, method: str) -> None:
            try:
                await reader.call(SERVICE, method, node=target, timeout=2)
            except covey.CoveyError as error:
                if isinstance(error, covey.Denied) and method == "look":
                    world.report("read-only/denied", f"{target} denied a read-only method to {node}: {error}")
                world.log.info("%s from %s on %s: %s", method, node, target, error.code)

        if not (world.site.is_running(node) and world.site.is_running(target)):
            return
        with suppress(covey.CoveyError):
            async with (
                covey.connect(world.site.nodes[target].state) as provider,
                provider.serve(SERVICE, {"look": look, "change": change}, shared=shared),
                covey.connect(world.site.nodes[node].state, read_only=True) as reader,
            ):
                await asyncio.gather(*(call(reader, method) for method in ("look", "change") * count))

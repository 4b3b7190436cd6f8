"""The `tally` service, which runs on every node and stores its counters in the registry."""

import asyncio
from contextlib import suppress

import covey
from pydantic import BaseModel, Field


class Options(BaseModel, extra="forbid"):
    """`components.tally.options` in the node file."""

    prefix: str = Field(default="/app/tally/", pattern="^/app/(.+/)?$")


class Tally:
    """Methods marked with `covey.verb` are RPC methods. Arguments are validated against their annotations."""

    def __init__(self, bus: covey.Connection, options: Options) -> None:
        self.bus = bus
        self.prefix = options.prefix

    @covey.verb(covey.Role.OPERATOR)
    async def add(self, *, name: str, amount: int = 1) -> int:
        """Add to a counter and return the new value. Compare-and-swap makes concurrent updates safe."""
        key = self.prefix + name
        while True:
            try:
                entry = await self.bus.registry.get(key)
            except covey.KeyNotFound:
                entry = covey.RegistryEntry(key, value=0, mod_revision=0)
            total = entry.value_as(int) + amount
            with suppress(covey.CompareFailed):
                await self.bus.registry.put(key, total, if_revision=entry.mod_revision)
                return total

    @covey.verb()
    async def show(self) -> dict[str, int]:
        """Return all counters by name."""
        return {entry.key.rpartition("/")[2]: entry.value_as(int) for entry in await self.bus.registry.ls(self.prefix)}


async def main(context: covey.ComponentContext) -> None:
    """Register the service, report readiness to dependent components, and run until the node stops."""
    async with context.bus.serve("tally", Tally(context.bus, context.options)):
        await context.ready("tally")
        await asyncio.Event().wait()

"""The promise that routine traffic does not displace a user's failed call from the flight recorder."""

import time
from contextlib import suppress

import covey
from covey.bus.server.interface import call_broker

from explore.world import Area

SERVICE = "absent"


class Recorders(Area):
    async def set_up(self) -> None:
        self._called_at = self.world.now()
        self._recorded_at = time.monotonic()  # The recorder does not use the loop's clock.
        for bus in self.world.buses.values():
            with suppress(covey.NoService):
                await bus.call(SERVICE, "run")

    async def wind_down(self) -> None:
        """Look on one node whose broker has run throughout."""
        world = self.world
        undisturbed = world.buses.keys() - world.disturbed.since(self._called_at) - world.moved.since(self._called_at)
        if undisturbed:
            await self._find_call(min(undisturbed))

    async def _find_call(self, node: str) -> None:
        broker = call_broker(self.world.buses[node])
        attached = await broker.tap_attach(filter=f'topic == "{SERVICE}.run"', pairs=True, last=86_400)
        age = time.monotonic() - self._recorded_at
        kinds = []
        while True:
            batch = await broker.tap_next(tap=attached.tap)
            kinds += [record.kind for record in batch.records]
            if len(kinds) >= 2 or not batch.counters.past:
                break
        await broker.tap_detach(tap=attached.tap)
        was_flooded = attached.periods and attached.periods.users < age
        if kinds[:2] != ["request", "error"] and not was_flooded:
            self.world.report("call-forgotten", f"after {age:.0f} s, the flight recorder of {node} has only {kinds}")

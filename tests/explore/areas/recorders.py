"""The promises that routine traffic does not displace a user's failed call, and that a call can be repeated."""

import time
from contextlib import suppress

import covey
from covey.bus.server.interface import call_broker

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

SERVICE = "absent"


class Recorders(Area):
    async def set_up(self) -> None:
        self._called_at = self.world.now()
        self._recorded_at = time.monotonic()  # The recorder does not use the loop's clock.
        for bus in self.world.buses.values():
            with suppress(covey.NoService):
                await bus.call(SERVICE, "run")

    @step("messages", commands=["call"], node=NODES, target=NODES)
    async def repeat_call(self, node: str, target: str) -> None:
        """`covey call --like` sends the recorded arguments once more, with one of them changed."""
        world, started_at = self.world, self.world.now()
        received = []
        trace_ids = []

        async def order(request: covey.Request, *, item: str, token: bytes) -> None:
            received.append((item, token))
            trace_ids.append(request.cause)

        if not (world.site.is_running(node) and world.site.is_running(target)):
            return
        with suppress(covey.CoveyError):
            async with covey.connect(world.site.nodes[target].state) as bus, bus.serve("counter", {"order": order}):
                await world.buses[node].call("counter", "order", node=target, item="tea", token=b"\xff", timeout=2)
                outcome = await world.covey(f"call --like {trace_ids[0]} item=coffee --yes", on=node)
                expected = [("tea", b"\xff"), ("coffee", b"\xff")]
                is_excused = received == expected[:1] and not world.is_calm_since(started_at - GRACE_SECONDS)
                if received != expected and not is_excused:
                    world.report("call-like", f"{target} has received {received} from {node}: {outcome.stdout}")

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

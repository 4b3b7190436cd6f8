"""The promises that routine traffic does not displace a user's failed call, and that calls can be repeated."""

import secrets
import shlex
import sys
import time
from contextlib import suppress

import covey
from covey.bus.server.interface import call_broker

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

SERVICE = "absent"

DOUBLER = """
import covey, signal, sys

def double(*, number: int) -> int:
    return number * int(sys.argv[2])

with covey.connect_sync() as bus, bus.serve(sys.argv[1], {"double": double}):
    signal.pause()
"""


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

    @step("messages", weight=0.2, site="daemons", commands=["tap"], node=NODES, target=NODES, factor=(2, 3))
    async def replay_recording(self, node: str, target: str, factor: int) -> None:
        """`covey tap play --calls` passes for a program that answers as recorded, and fails for one that does not."""
        world = self.world
        service = f"doubler-{secrets.token_hex(4)}"  # The flight recorder may have the calls of earlier steps.

        async def double(*, number: int) -> int:
            return number * 2

        if not (world.site.is_running(node) and world.site.is_running(target)):
            return
        try:
            async with covey.connect(world.site.nodes[target].state) as bus, bus.serve(service, {"double": double}):
                await world.buses[node].call(service, "double", node=target, number=7, timeout=2)
        except covey.CoveyError:
            return
        started_at = world.now()
        if (await world.covey(f"tap snap {service}.pcapng --last 30s --node all", on=node)).code != 0:
            return
        program = shlex.join([sys.executable, "-P", "-c", DOUBLER, service, str(factor)])
        outcome = await world.covey(f"tap play {service}.pcapng --calls -- {program}", on=node)
        has_differed = outcome.code == 1 and f"{service}.double" in outcome.stdout
        is_right = outcome.code == 0 if factor == 2 else has_differed
        is_excused = outcome.code == covey.Refused.exit_code and not world.is_calm_since(started_at - GRACE_SECONDS)
        if not (is_right or is_excused):
            world.report("replay", f"with the factor {factor}, the exit code is {outcome.code}: {outcome.stderr}")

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

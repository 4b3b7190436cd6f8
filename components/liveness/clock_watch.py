"""Compares this node's wall clock with its peers' whenever `ClockCheck` asks, and acts on the verdict."""

import asyncio
import logging
from contextlib import suppress

from covey.bus import wall_clock
from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.server.interface import call_broker
from covey.components.interfaces.liveness import CLOCK_TOPIC, ClockVerdict
from covey.components.interfaces.registry import HAND_OVER_SECONDS, call_registry
from covey.errors import CoveyError

from .clock_check import ClockCheck, Situation, choose_peers, has_majority
from .machine import LivenessMachine

log = logging.getLogger(__name__)

POLL_SECONDS = 1.0

READ_TIMEOUT_SECONDS = 2.0


class ClockWatch:
    """Publishes each new verdict, and keeps an outvoted node from leading the registry."""

    def __init__(self, context: ComponentContext, liveness: LivenessMachine) -> None:
        self._context = context
        self._bus = context.bus
        self._liveness = liveness
        self._check = ClockCheck(lease_clock())
        self._published: ClockVerdict | None = None
        self._is_registry_informed = False

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._compare_if_due()
            if verdict := self._check.verdict:
                with suppress(CoveyError):  # The next round tries again.
                    await self._publish(verdict)
                    await self._inform_registry(verdict)
            await asyncio.sleep(POLL_SECONDS)

    async def _compare_if_due(self) -> None:
        local = self._context.local
        members = {member.number for member in self._liveness.chain.members}
        peers = choose_peers(local.node, local.registry_servers, members)
        situation = Situation(
            own=wall_clock.now().timestamp() - lease_clock(),
            online_peers=frozenset(members.intersection(peers)),
            is_primary=self._liveness.leader.node == local.node,
        )
        if self._check.observe(lease_clock(), situation):
            readings = await self._read_clocks(peers, situation.own)
            silent = situation.online_peers - readings.keys()
            self._check.compare(lease_clock(), situation, list(readings.values()), len(silent))
            self._is_registry_informed = False  # It may have restarted, and forgotten an earlier verdict.

    async def _read_clocks(self, peers: list[int], own: float) -> dict[int, float]:
        """Return the offsets of the peers that respond. Once most have confirmed `own`, the rest are not awaited."""
        readings: dict[int, float] = {}

        async def read(node: int) -> None:
            with suppress(CoveyError):
                clock = await call_broker(self._bus, node=node, timeout=READ_TIMEOUT_SECONDS).clock()
                readings[node] = clock - lease_clock()

        async with asyncio.TaskGroup() as tasks:
            pending = {tasks.create_task(read(node)) for node in peers}
            while pending and not has_majority(own, [own, *readings.values()], 1 + len(peers)):
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
        return readings

    async def _publish(self, verdict: ClockVerdict) -> None:
        before = self._published
        if verdict == before:
            return
        await self._bus.publish(CLOCK_TOPIC, verdict)
        self._published = verdict
        was_disputed = before is not None and bool(before.skew)
        if verdict.skew and not was_disputed:
            log.warning("this host's clock differs by %+d s from the other nodes'; check its NTP service", verdict.skew)
        elif was_disputed and not verdict.skew:
            log.info("this host's clock no longer differs from the other nodes'")

    async def _inform_registry(self, verdict: ClockVerdict) -> None:
        if not self._is_registry_informed:
            registry = call_registry(self._bus, timeout=HAND_OVER_SECONDS + 1)
            await registry.avoid_leadership(reason="clock", avoid=verdict.is_outvoted)
            self._is_registry_informed = True

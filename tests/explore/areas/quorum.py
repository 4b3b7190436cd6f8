"""The promise that no command that exits with 0 costs the quorum, unless the outage is its purpose."""

import asyncio
import math
from typing import NamedTuple

import covey

from explore.terminal import Outcome
from explore.world import Area, Judge, World

from .faults import Faults

POLL_SECONDS = 2.0

LOST_AFTER_SECONDS = 20.0
"""A shorter outage may be an election."""

TAKES_EFFECT_SECONDS = 30.0
"""How long a node may still vote after a command that takes it away has exited."""

FAULT_TAKES_EFFECT_SECONDS = 10.0
"""A fault that the quorum has survived for this long does not explain its loss."""


class Success(NamedTuple):
    line: str
    started_at: float
    ended_at: float


def _asks_for_outage(line: str) -> bool:
    return line.startswith("cluster offline") or "--allow-outage" in line


class Quorum(Area):
    """The cluster has a quorum if a linearizable read succeeds on one of its nodes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._seen_at = -math.inf
        """When the last read that succeeded was sent."""
        self._successes: list[Success] = []
        self._excused_at = -math.inf
        """When the last command ended that asked for an outage, or did not report success."""
        self._commands_running = 0

    async def set_up(self) -> None:
        self.world.spawn(self._follow())

    def begin_command(self, line: str) -> Judge:
        started_at = self.world.now()
        self._commands_running += 1

        async def note(outcome: Outcome) -> None:
            self._commands_running -= 1
            if outcome.code == 0 and not _asks_for_outage(line):
                self._successes.append(Success(line, started_at, self.world.now()))
            elif not outcome.is_refused:
                self._excused_at = self.world.now()

        return note

    async def check(self) -> None:
        """Keep the next step from ending an outage, or from excusing it, before it is judged."""
        while not await self._probe() and self._find_suspects():  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            await self._probe()

    async def _probe(self) -> bool:
        """Return whether the cluster has a quorum, and report a lasting loss that a success has caused."""
        world, sent_at = self.world, self.world.now()
        for name in sorted(world.buses.keys() - world.moved.within(0), key=lambda name: name != world.best_node()):
            if world.site.is_running(name) and await self._can_read(name):
                self._seen_at = max(self._seen_at, sent_at)
                return True
        is_lost = sent_at > self._seen_at + LOST_AFTER_SECONDS
        if is_lost and not self._commands_running and (suspects := self._find_suspects()):
            world.report("success-costs-quorum", f"the quorum was lost after {suspects}")
            self._successes.clear()
        return False

    async def _can_read(self, node: str) -> bool:
        try:
            await self.world.buses[node].call("registry", "ls", prefix="/app/quorum", consistency="linear", timeout=2)
        except covey.CoveyError:
            return False
        return True

    def _find_suspects(self) -> list[str]:
        """Return the successes that would be to blame if the quorum had gone just after it was last seen."""
        world, since = self.world, self._seen_at - TAKES_EFFECT_SECONDS
        has_new_fault = world.area(Faults).last_began_at >= self._seen_at - FAULT_TAKES_EFFECT_SECONDS
        if has_new_fault or world.slowed.since(since) or self._excused_at >= since:
            return []
        lost_by = self._seen_at + 2 * POLL_SECONDS
        return [each.line for each in self._successes if each.started_at <= lost_by and each.ended_at >= since]

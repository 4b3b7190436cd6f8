"""Holders of a lock and members of a group, and the promises of exclusion, order and release."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import Area, Unsettled, World, cancel_all

LOCK = "report"
GROUP = "team"
RELEASE_WITHIN_SECONDS = 5.0


class Locks(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._tasks: list[asyncio.Task[None]] = []
        self._holders: list[covey.Lock] = []
        self._last_token = 0
        self._names = itertools.count()
        self._wound_down = False

    async def set_up(self) -> None:
        for node in ("n1", "n4"):
            await self.contend(node, hold=8, patience=None)
            await self.join_group(node)

    @step("locks", weight=4, node=NODES, hold=(0.5, 3, 30), patience=(0.1, 5, None))
    async def contend(self, node: str, hold: float, patience: float | None) -> None:
        """Take turns at the lock. After `patience` seconds, a wait or a turn is cancelled."""
        self._tasks.append(self.world.spawn(self._contend(node, hold, patience)))

    async def _contend(self, node: str, hold: float, patience: float | None) -> None:
        while True:
            with suppress(covey.CoveyError, TimeoutError):
                async with asyncio.timeout(patience), self.world.buses[node].lock(LOCK) as lock:
                    self._on_acquired(node, lock)
                    await asyncio.sleep(hold)
            await asyncio.sleep(5)

    def _on_acquired(self, node: str, lock: covey.Lock) -> None:
        if self.world.recovered.within() or self.world.moved.within():
            self._last_token = 0
            return
        if any(holder.held for holder in self._holders):
            self.world.report("two-lock-holders", f"{node} acquired a lock that is held")
        if lock.token <= self._last_token:
            self.world.report("lock-token-fell", f"token {lock.token} follows {self._last_token}")
        self._holders, self._last_token = [lock], lock.token

    @step("locks", weight=2)
    async def cancel_oldest_client(self) -> None:
        await cancel_all(self._tasks[:1])
        del self._tasks[:1]

    @step("locks", weight=2, site="daemons", node=NODES, seconds=(0.1, 2), timeout=(1, 10))
    async def lock_in_blocking_handler(self, node: str, seconds: float, timeout: float) -> None:
        """A blocking handler holds a lock, possibly for longer than its caller waits."""
        name, started_at = f"handler-{next(self._names)}", self.world.now()

        def run_program() -> bool:
            with covey.connect_sync(self.world.site.nodes[node].state) as bus:

                def handle() -> None:
                    with bus.lock(name, ttl=20):
                        time.sleep(seconds)

                with bus.serve(name, {"run": handle}):
                    with suppress(covey.Timeout):
                        bus.call(name, "run", timeout=timeout)
                    deadline = time.monotonic() + seconds + RELEASE_WITHIN_SECONDS
                    while (holder := bus.lock_holder(name)) and time.monotonic() < deadline:
                        time.sleep(0.2)
                    return holder is None

        with suppress(covey.CoveyError):
            if not await asyncio.to_thread(run_program) and self.world.is_calm_since(started_at - 10):
                self.world.report("lock-not-released/blocking-handler", f"the lock outlives its block on {node}")

    @step("locks", site="daemons", commands=["lock"], node=NODES)
    async def lock_from_shell(self, node: str) -> None:
        await self.world.covey("lock nightly -- true", node)

    @step("messages", node=NODES)
    async def join_group(self, node: str) -> None:
        self._tasks.append(self.world.spawn(self._be_member(node)))

    async def _be_member(self, node: str) -> None:
        while True:
            with suppress(covey.CoveyError):
                async with self.world.buses[node].group(GROUP) as group:
                    group.vote(lambda proposal: "approve")
                    async for _ in group:
                        pass
            await asyncio.sleep(5)

    @step("messages", commands=["group expel"])
    async def expel_member(self) -> None:
        shown = await self.world.covey(f"group show {GROUP}")
        if shown.code == 0 and shown.data["members"]:
            member = shown.data["members"][0]
            await self.world.covey(f"group expel {GROUP} {member['node']}/{member['member']} --yes")

    async def wind_down(self) -> None:
        await cancel_all(self._tasks)
        self._wound_down = True

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        if not self._wound_down:
            return
        for item in (await self.world.query("registry", "ls", prefix="/app/") or {}).get("items", ()):
            if item.get("lease") and not item["key"].startswith(("/app/locks/failover", "/app/locks/covey.actor:")):
                yield Unsettled("leak/lease", f"{item['key']} still exists")
        for group in await self.world.query("groups", "ls") or ():
            if group["name"] == GROUP and group["members"]:
                yield Unsettled("leak/group-member", f"{GROUP} still has {group['members']} members")

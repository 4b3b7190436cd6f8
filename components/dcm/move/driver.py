"""Performs the effects of `MoveMachine` in order, times each step and reports the outcome."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from ....bus.rpc.driver import Driver, settle
from ....errors import Busy, CoveyError, NotDefined, Refused
from ..definitions import Clusters
from ..lifecycle.driver import JOINED, Daemon
from ..model.endpoints import who_knows
from ..node import lifecycle_events
from ..node.cluster_queries import DefinitionStatus, ask_verdict
from ..node.crash_points import reached
from ..node.state import LocalNode, new_id
from ..settings import STATUS_TIME
from . import machine

log = logging.getLogger(__name__)

VOTES = ("primary", "follower")
"""Registry server states that count towards the quorum."""


class Mover:
    """Moves this node between its clusters."""

    def __init__(self, home: LocalNode, daemon: Daemon) -> None:
        self._home = home
        self._daemon = daemon
        self.machine = machine.MoveMachine()
        self._driver = Driver(self.machine, self._order)
        self._orders: asyncio.Queue[machine.Effect] = asyncio.Queue()
        self._answer: asyncio.Future[dict[str, Any]] | None = None
        self._gone: asyncio.Future[dict[str, Any]] | None = None  # settled when the node is on its way
        self._began = 0.0
        self._steps: list[tuple[str, float]] = []
        self._last: dict[str, Any] | None = None
        daemon.told = self._node_is
        daemon.stop_extensions.listeners.append(self._on_stop_extended)

    def progress(self) -> dict[str, Any]:
        """Return the current or last move as `{state, from, to, ms, steps, error}`; "idle" means finished."""
        if self._last is not None and not self._home.moving:
            return self._last
        state = self.machine.state
        told = self._told(self.machine.current, self.machine.target)
        return {"state": "ending" if self._home.moving and state == "idle" else state, **told, "error": None}

    def start(self) -> None:
        """Resume an interrupted move, if any. Call before the lifecycle starts."""
        now = self._home.clusters
        if now.target is not None and now.target != now.current:
            log.info("resuming an interrupted move to another cluster")
            self._begin()
            self._driver.feed(machine.Found(now.current, now.target, now.offline))

    async def take_to(self, target: str, force: bool, wait: bool) -> dict[str, Any]:
        """Move the node and return `{from, to, ms, steps}`. Without `wait`, return once the move has started."""
        if self._home.moving:
            raise Busy("this node is already being moved", "`covey cluster ls` shows the source and target")
        now = self._home.clusters
        self._answer = asyncio.get_running_loop().create_future()
        self._gone = asyncio.get_running_loop().create_future()
        answer = self._answer if wait else self._gone
        self._begin()
        self._driver.feed(machine.Asked(now.current, target, force, now.offline))
        return await asyncio.shield(answer)

    def hold(self) -> None:
        """Keep a move in progress from bringing the node online. Call before taking the node offline."""
        self._driver.feed(machine.Held())

    async def run(self) -> None:
        """Perform effects until cancelled. A state machine error terminates the DCM."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._driver.failed())
            tasks.create_task(self._perform_all())

    # --- orders -----------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        self._home.moving, self._began, self._steps = True, asyncio.get_running_loop().time(), []

    def _order(self, effect: machine.Effect) -> None:
        self._orders.put_nowait(effect)

    def _node_is(self, state: lifecycle_events.State, cluster: str) -> None:
        self._driver.feed(machine.NodeIs(state, cluster, self._daemon.machine.reason))

    def _on_stop_extended(self, _component: str, seconds: float) -> None:
        self._driver.feed(lifecycle_events.StopExtended(seconds))

    async def _perform_all(self) -> None:
        while True:
            effect = await self._orders.get()
            await _PERFORM[type(effect)](self, effect)

    async def _at(self, effect: machine.At) -> None:
        self._steps.append((effect.step, asyncio.get_running_loop().time()))
        log.info("move: %s: %s", effect.step, lifecycle_events.MOVE_STEPS[effect.step])
        reached(effect.step, self._home)

    async def _check(self, effect: machine.Check) -> None:
        try:
            await asyncio.to_thread(self._home.store.clusters)  # into a damaged file no pointer can be written
            if not effect.force:
                await self._keeps_quorum()
            await self._answers(effect.target)
        except CoveyError as problem:
            self._driver.feed(machine.Checked(problem))
        else:
            self._driver.feed(machine.Checked())

    async def _point(self, effect: machine.Point) -> None:
        home = self._home

        def pointed(now: Clusters) -> Clusters:
            online = effect.online and not self.machine.held  # it may have been held since this effect was queued
            return now.pointing(effect.current, effect.target, offline=now.offline and not online)

        try:
            home.clusters = await asyncio.to_thread(home.store.change, pointed)
        except (CoveyError, OSError) as why:
            log.error("the pointers cannot be written: %s", why)
            self._driver.feed(machine.Pointed(str(why)))
            return
        self._driver.feed(machine.Pointed())

    async def _go(self, effect: machine.Go) -> None:
        target = self._home.clusters.target
        try:
            server = target is not None and await asyncio.to_thread(self._home.serves, target)
        except CoveyError as why:  # the life machine finds the same, and says so
            log.error("%s", why)
            server = False
        if self.machine.held:
            return
        self._daemon.feed(lifecycle_events.Switch(new_id(), server, effect.reason))
        self._daemon.stop_extensions.notify()
        if self._gone is not None and not self._gone.done():
            self._gone.set_result(self._told(self.machine.current, self.machine.target))

    async def _rest(self, effect: machine.Rest) -> None:
        self._daemon.feed(lifecycle_events.OfflineAsked(effect.reason, operator=False))
        await self._daemon.settled(machine.AT_REST)
        await self._home.reload()
        if self._home.replica is None and self._daemon.machine.state in machine.AT_REST:
            self._daemon.feed(lifecycle_events.Undefined())
        self._node_is(self._daemon.machine.state, self._home.clusters.target or "")

    async def _ended(self, effect: machine.Ended) -> None:
        told = self._told(effect.current, effect.target)
        problem = effect.problem
        if problem:  # its last step is long past: the wait in vain and the way back count, too
            told["ms"] = round((asyncio.get_running_loop().time() - self._began) * 1000, 1)
        await self._home.audit("dcm", "moved", problem.code if problem else "done", **told)
        error = {"code": problem.code, "message": problem.message, "hint": problem.hint} if problem else None
        self._last, self._home.moving = {"state": "idle", **told, "error": error}, False
        for answer in (self._answer, self._gone):
            if answer is not None:
                settle(answer, problem or told)
                answer.exception()  # somebody may have gone without it
        self._answer = self._gone = None

    def _told(self, current: str | None, target: str) -> dict[str, Any]:
        names = {cluster: known.name for cluster, known in self._home.clusters.defined().items()}
        times = [self._began, *(at for _, at in self._steps)]
        steps = [
            {"step": step, "ms": round((at - before) * 1000, 1), "what": lifecycle_events.MOVE_STEPS[step]}
            for (step, at), before in zip(self._steps, times, strict=False)
        ]
        ms = round((times[-1] - self._began) * 1000, 1)
        return {"from": names.get(current or ""), "to": names.get(target), "ms": ms, "steps": steps}

    # --- m1 ---------------------------------------------------------------------------------------------------

    async def _keeps_quorum(self) -> None:
        """Refuse to leave when the registry servers that stay would be no majority."""
        home = self._home
        if not home.server or self._daemon.machine.state not in JOINED:
            return
        own, servers = home.here().node.number, home.here().servers.servers
        if own not in servers:
            return
        try:
            status = await home.bus.call("registry", "status", timeout=STATUS_TIME)
        except CoveyError as why:
            raise Refused(f"cannot verify that the registry keeps its quorum without this node: {why}", FORCE) from why
        stay = [one["number"] for one in status["servers"] if one["state"] in VOTES and one["number"] != own]
        if len(stay) <= len(servers) // 2:
            others = "none of the others votes" if not stay else f"only {', '.join(map(str, stay))} of the others vote"
            raise Refused(
                f"node {own} is a registry server of {home.here().cluster.name}, which would lose its quorum: {others}",
                FORCE,
            )

    async def _answers(self, target: str) -> None:
        """Refuse when the target does not list this node, or nobody there can say so from a current read."""
        home = self._home
        replica = await asyncio.to_thread(home.replica_of, target)
        if replica.servers.running == (replica.node.number,):
            return  # its registry is this node's own
        places = who_knows(replica.node, replica.servers, replica.nodes)
        asked = [asyncio.ensure_future(ask_verdict(home.bus, [place], target, replica.node)) for place in places]
        said: DefinitionStatus | None = None
        try:
            for each in asyncio.as_completed(asked):
                said = await each or said
                if said is not None and said.standing in ("defined", "gone"):
                    break
        finally:
            for each in asked:
                each.cancel()
        name = replica.cluster.name
        if said is None and replica.node.number in replica.servers.running:
            return  # without the copy that it has there may be no majority that could say so; its join will ask
        if said is None:
            raise Refused(
                f"no registry server of {name} responds", "check that the cluster is running; nothing was changed"
            )
        if said.standing != "defined":
            raise NotDefined(
                f"{name} no longer lists this node, according to {said.place}",
                f"remove its local data with `covey node forget {name}`, or define the node there again",
            )


FORCE = "add another server with `covey registry define-server` first, or use --force"

_PERFORM: dict[type[Any], Callable[[Mover, Any], Any]] = {
    machine.Check: Mover._check,
    machine.Point: Mover._point,
    machine.Go: Mover._go,
    machine.Rest: Mover._rest,
    machine.At: Mover._at,
    machine.Ended: Mover._ended,
}

"""Runs this node's part in failover while services are defined: the guard, an agent per service, and its report."""

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Literal

import covey
import msgspec
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.liveness import call_liveness
from covey.components.management.failover.component.fencing.fencer import Fencer
from covey.components.management.failover.component.shared_state.history import History, describe_change
from covey.components.management.failover.component.shared_state.mirror import RETRY, Mirror
from covey.components.management.failover.component.shared_state.takers import Taker
from covey.components.management.failover.model.messages import ORDERED, Member, Status
from covey.components.records.failover import MEMBERS, VERSION
from msgspec.structs import replace

from .agent import Agent, Shared
from .guard_link import GuardLink
from .hazards import HostFacts, collect_hazards
from .planner import Planner

log = logging.getLogger(__name__)

TOPIC = "failover.service"
"""Event `{name, phase, problem}`, published when a service changes on this node."""

MEMBER_TTL_SECONDS = 4.0
"""Seconds after which the report of a silent node disappears."""

STATUS_TIMEOUT_SECONDS = 35.0
"""Seconds without a status of a service, after which this node tells the others not to wait for its probe."""

REFRESH_SECONDS = 5.0
"""Seconds between checks for changed controller settings and online nodes."""

STOP_EXTENSION_SECONDS = 10.0
"""The time that a leaving node asks for, again and again, while a service is still stopping."""

REJOIN_TIMEOUT_SECONDS = 4.0
"""How long a stopping node waits for the DCM to say whether it will rejoin, before it consults the view."""

VIEW_TIMEOUT_SECONDS = 0.5
"""How long a stopping node waits to learn whether it was expelled."""

CONFIRM_STOP_SECONDS = 3.0
"""Seconds for recording a stop in the registry."""


class Manager:
    """Runs for as long as this node has services. Call `changed` whenever the mirror changes."""

    def __init__(self, context: covey.ComponentContext, mirror: Mirror, fencer: Fencer) -> None:
        self._context = context
        self._mirror = mirror
        self._link = GuardLink(context.local.state_dir, context.options.watchdog, self.changed)
        node = context.local.node_name
        planner = Planner(context, mirror, self.changed)
        self._planner = planner
        self._history = History(context.bus, node, mirror.clock)
        self._shared = Shared(
            node,
            context.bus,
            mirror,
            self._link,
            self.changed,
            self._history,
            planner.plans,
            planner.refresh,
            fencer,
            Taker(context),
        )
        self._agents: dict[str, tuple[Agent, asyncio.Task[None]]] = {}
        self._wakes = {name: asyncio.Event() for name in ("agents", "plans", "report", "events")}
        self._lease: covey.Lease | None = None
        self._silent_since: dict[str, float] = {}
        self._left_active: dict[str, Status] = {}
        """The last status of each paused or blocked service that this leaving node has not stopped."""

    def changed(self) -> None:
        for event in (*self._wakes.values(), *(agent.wake for agent, _ in self._agents.values())):
            event.set()

    async def run(self) -> None:
        """Return when no service is left. If cancelled, hand the services over first, unless the node is rejoining.

        The guard of a rejoining node keeps its deadlines, and the next manager adopts the locks, as after a crash.
        """
        jobs = (
            self._supervise(),
            self._link.run(),
            self._plan(),
            self._report(),
            self._announce(),
            self._history.run(),
        )
        tasks = [asyncio.create_task(job) for job in jobs]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        except asyncio.CancelledError:
            if not await self._is_rejoining():
                await self._hand_over(tasks[0])
                await self._history.flush()
            raise
        finally:
            tasks += [task for _, task in self._agents.values()]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            if self._lease is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.5):
                        await self._lease.release()

    async def _hand_over(self, supervising: asyncio.Task[None]) -> None:
        """Wait for the agents, which renew their leases for as long as the stop actions take.

        Once nothing is active, do not wait long for a registry that may be gone.
        """
        self._shared.expelled = await self._read_membership() == "expelled"
        self._shared.leaving = True
        self.changed()
        active_at = extended_at = now = covey.lease_clock()
        while self._agents and not supervising.done() and now < active_at + CONFIRM_STOP_SECONDS:
            await asyncio.wait([supervising], timeout=0.1)
            now = covey.lease_clock()
            if any(self._is_unfinished(name) for name in self._agents):
                active_at = now
                if now >= extended_at + 1.0:
                    extended_at = now
                    await self._context.extend_stop(STOP_EXTENSION_SECONDS)

    async def _is_rejoining(self) -> bool:
        """Return whether this component is being stopped only so that its node can rejoin the cluster.

        The answer comes from the DCM, the component that joins the node to the cluster and starts the other components.
        If the DCM does not respond, ask again, unless the node is still a member and so has no need to rejoin. The loop
        may last until the component's stop times out. That is safe: the guard process still stops each service before
        its lease ends.
        """
        while True:
            try:
                return await call_dcm(self._context.bus, timeout=REJOIN_TIMEOUT_SECONDS).is_rejoining()
            except covey.Timeout:
                if await self._read_membership() == "member":
                    return False
            except covey.CoveyError:  # The DCM has crashed.
                return False

    async def _read_membership(self) -> Literal["member", "expelled", "unknown"]:
        """Return this node's membership of the cluster, or "unknown" if the liveness component does not respond.

        A node that is leaving on purpose counts as a "member" until it has finished leaving.
        """
        try:
            status = await call_liveness(self._context.bus, timeout=VIEW_TIMEOUT_SECONDS).status()
        except covey.Timeout:
            return "unknown"
        except covey.CoveyError:
            # Liveness has stopped already. A node that has failed, such as a clone, stops all components at once.
            return "expelled"
        return "expelled" if status.state == "removed" else "member"

    def _is_unfinished(self, name: str) -> bool:
        """Whether a service is still stopping, or its stop has failed and the registry can yet be told."""
        status = self._link.latest(name)
        (agent, _) = self._agents[name]
        if status is not None and status.phase in ("starting", "running", "stopping"):
            return True
        unverified = status.phase != "stopped" if status else not self._link.problem
        return unverified and agent.holds_lock and not self._mirror.situation(name).state.paused

    async def _wait(self, name: str, seconds: float | None = None) -> None:
        await wait_for_event(self._wakes[name], seconds)
        self._wakes[name].clear()

    async def _supervise(self) -> None:
        """Keep an agent for each service that is defined or that the guard knows."""
        shared = self._shared
        dropped = set[str]()
        while True:
            for name, (_, task) in list(self._agents.items()):
                if task.done():
                    task.result()
                    del self._agents[name]
                    if shared.leaving and (last := self._link.latest(name)) and last.is_active:
                        self._left_active[name] = replace(last, instance=None)
                    self._planner.forget(name)
                    self._history.forget(name)
                    shared.taker.forget(name)
                    self._link.drop(name)
                    dropped.add(name)
                    self.changed()
            report = self._link.report
            if report is not None and shared.contact and not shared.leaving:
                dropped &= report.services.keys()
                wanted = (shared.plans.keys() & self._planner.definitions().keys()) | (report.services.keys() - dropped)
                for name in wanted - self._agents.keys():
                    agent = Agent(name, shared)
                    self._agents[name] = agent, asyncio.create_task(agent.run())
                    self._agents[name][1].add_done_callback(lambda _: self.changed())
            unused = report is not None and report.services.keys() <= dropped and not self._planner.definitions()
            if not self._agents and (shared.leaving or unused):
                return
            await self._wait("agents")

    async def _plan(self) -> None:
        """Keep the plans in step with the definitions and the node's controllers."""
        refresh_at = 0.0
        retry = covey.RetryDelay(*RETRY)
        while True:
            now = covey.lease_clock()
            update = partial(self._planner.update, everything=now >= refresh_at)
            if await retry.until_success(update, partial(log.debug, "cannot plan: %s")):
                self.changed()
            refresh_at = now + REFRESH_SECONDS if now >= refresh_at else refresh_at
            await self._wait("plans", RETRY[0] if self._planner.waits else REFRESH_SECONDS)

    # --- reports ----------------------------------------------------------------------------------------------

    def statuses(self) -> dict[str, Status]:
        """Return the guard's statuses, with what only the component knows."""
        statuses = {}
        link = self._link
        has_device = self._shared.me in self._mirror.fenceable
        for name, (agent, _) in self._agents.items():
            if (status := link.latest(name)) is None or link.report is None:
                continue
            host = self._planner.hosts.get(name, HostFacts())
            hazards = collect_hazards(
                host,
                status,
                link.report.watchdog_problem,
                has_fence_device=has_device,
                watchdog_taken=link.report.watchdog_taken,
            )
            status = replace(status, hazards=hazards, disowns_lock=agent.is_lock_foreign)
            if status.stop_cause == ORDERED and agent.stop_cause:
                status = replace(status, stop_cause=agent.stop_cause)
            if agent.fence_problem and not status.failed:
                status = replace(status, failed=agent.fence_problem, fence_problem=agent.fence_problem, retry=False)
            statuses[name] = replace(status, failing="its guard does not respond") if link.late else status
        return statuses

    def _member(self) -> Member:
        """Return the report.

        Starts wait for the probes of all nodes that report. So a node that cannot probe reports *missing*, and a
        leaving node goes on reporting the services that it is done with, while the others are still stopping.
        """
        statuses = self.statuses()
        mirror = self._mirror
        now = covey.lease_clock()
        silent = mirror.definitions.keys() - statuses.keys()
        self._silent_since = {name: self._silent_since.get(name, now) for name in silent}
        for name, since in self._silent_since.items():
            situation = mirror.situation(name)
            known = (situation.definition.fingerprint, situation.state.epoch)
            if self._shared.leaving and name not in self._agents:
                statuses[name] = self._left_active.get(name, Status("stopped", *known))
            elif self._link.problem or now >= since + STATUS_TIMEOUT_SECONDS:
                problem = self._link.problem or "its guard or its controllers do not respond; see its log"
                statuses[name] = Status("stopped", *known, missing=problem)
            elif name in self._planner.waits:
                statuses[name] = Status("probing", *known, waiting=self._planner.waits[name])
        has_watchdog = any(host.has_watchdog for host in self._planner.hosts.values())
        return Member(
            statuses,
            self._shared.leaving,
            VERSION,
            os.geteuid(),
            mirror.generation,
            has_watchdog,
            self._shared.taker.definition_id,
        )

    def _renewed(self, _deadline: float) -> None:
        first = not self._shared.contact
        self._shared.contact = covey.lease_clock()
        for agent, _ in self._agents.values():
            agent.renew_order()
        if first:
            self.changed()

    async def _report(self) -> None:
        """Publish this node's statuses under a lease."""
        published = None
        retry = covey.RetryDelay(*RETRY)
        while True:
            try:
                if self._lease is None or not self._lease.held:
                    self._lease = self._context.bus.lease(ttl=MEMBER_TTL_SECONDS, on_renew=self._renewed)
                    published = None
                    self._lease.when_lost(self.changed)
                    await self._lease.acquire()
                if (member := self._member()) != published:
                    published = None
                    await self._lease.put(MEMBERS + self._shared.me, msgspec.to_builtins(member))
                    published = member
            except covey.CoveyError as error:
                await retry.wait_after(error, log, "publish this node's report")
                continue
            retry.reset()
            await self._wait("report", REFRESH_SECONDS)

    async def _announce(self) -> None:
        """Log, publish and record the changes on this node."""
        announced: Mapping[str, Status] = {}
        while True:
            statuses = self.statuses()
            for name, status in statuses.items():
                before = announced.get(name)
                for event, detail in describe_change(before, status) if before else ():
                    self._history.record(name, event, detail)
                if status.recovery and status.recovery != (before and before.recovery):
                    self._history.record_recovery(name, status.recovery)
                if before is None or (before.phase, before.problem) != (status.phase, status.problem):
                    await self._publish_change(name, status, before.problem if before else "")
            announced = statuses
            await self._wait("events")

    async def _publish_change(self, name: str, status: Status, last_problem: str) -> None:
        is_new = status.problem and status.problem != last_problem
        level, detail = (logging.WARNING, f": {status.problem}") if is_new else (logging.INFO, "")
        log.log(level, "%s: %s%s", name, status.phase, detail)
        with suppress(covey.CoveyError):
            await self._context.bus.publish(TOPIC, {"name": name, "phase": status.phase, "problem": status.problem})

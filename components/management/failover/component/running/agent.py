"""Performs the decisions of `ServiceMachine` for one service on this node."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import covey
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.interfaces.registry import call_registry
from covey.components.management.failover.component.fencing.fencer import Fencer
from covey.components.management.failover.component.shared_state.history import History
from covey.components.management.failover.component.shared_state.mirror import RETRY, Mirror
from covey.components.management.failover.component.shared_state.takers import Taker
from covey.components.management.failover.model.fencing import RETRY_SECONDS
from covey.components.management.failover.model.messages import RECOVERED, Order, Plan
from covey.components.records.failover import LOCKS, State
from msgspec.structs import replace

from .guard_link import GuardLink
from .machine import Decision, ServiceMachine

log = logging.getLogger(__name__)

FRESH_PLAN_SECONDS = 5.0
"""How long the plan that was made for a hand-over is used without another look at the controllers."""

PROBE_TIMEOUT_SECONDS = 15.0
"""How long the start of new resources waits for online nodes that do not report, such as those without failover."""

KEEP_SECONDS = 5.0
"""Seconds for which resources that were found active may stay so without a lock, after contact with the registry."""


@dataclass
class Shared:
    """What the agents of a node have in common."""

    me: str
    """This node's name."""
    bus: covey.Connection
    mirror: Mirror
    link: GuardLink
    changed: Callable[[], None]
    """Wakes the manager, so that it acts on a change and reports it."""
    history: History
    plans: dict[str, Plan]
    """The plan of each service, for the guard."""
    refresh_plan: Callable[[str], Awaitable[None]]
    """Brings the plan of a service up to date."""
    fencer: Fencer
    taker: Taker
    contact: float = 0.0
    """When the registry last responded."""
    leaving: bool = False
    """Whether the node is giving up its services."""
    expelled: bool = False
    """Whether it does so because it is no longer in the view."""


class Agent:
    """Holds the lock of one service and gives the guard its orders. After a failed fencing, it sets `fence_problem`."""

    def __init__(self, name: str, shared: Shared) -> None:
        self.name = name
        self.wake = asyncio.Event()
        self.fence_problem = ""
        self._shared = shared
        self._machine = ServiceMachine(shared.me, shared.taker.definition_id)
        self._lock: covey.Lock | None = None
        self._order: Order | None = None  # without its times
        self._fingerprint_seen = ("", 0.0)  # the definition's fingerprint, and since when
        self._fence_retry_at = 0.0
        self._resumed_at = 0.0
        self._refreshed_at = 0.0

    @property
    def holds_lock(self) -> bool:
        return self._lock is not None and self._lock.held

    @property
    def is_lock_foreign(self) -> bool:
        """Whether the lock has this node's name, but was taken by another host or before this one booted."""
        return self._machine.is_lock_foreign

    @property
    def stop_cause(self) -> str:
        """Why the guard was last ordered to stop the running service, or ""."""
        return self._machine.cause.text

    async def run(self) -> None:
        """Act until the service is undefined or the node leaves, and the service has been handed over."""
        retry = covey.RetryDelay(*RETRY)
        try:
            while await retry.until_success(self._step, partial(log.debug, "%s: %s", self.name)):
                await wait_for_event(self.wake, 1.0)
        finally:
            if self._lock is not None:  # the service may still run, and the guard knows until when it may
                await self._lock.abandon()

    def renew_order(self, _deadline: float = 0.0) -> None:
        """Send the current order with the latest times."""
        if self._order is None:
            return
        shared = self._shared
        lock = self._lock
        order = self._order
        if order.mode != "leave" and lock is not None and lock.token:
            order = replace(order, deadline=lock.deadline, expires=lock.expires)
        elif order.mode == "keep":
            order = replace(order, deadline=max(shared.contact, self._resumed_at) + KEEP_SECONDS)
        shared.link.order(self.name, order, shared.plans.get(self.name))

    async def _step(self) -> bool:
        self.wake.clear()
        shared = self._shared
        name = self.name
        if not shared.mirror.nodes:  # An order without their addresses would cut an adopted primary off its replicas.
            await shared.mirror.load_cluster()
        if self._lock is not None and not self._lock.held:
            log.warning("%s: the lock was lost, so the guard stops the service", name)
            await self._lock.abandon()
            self._lock = None
        if not await self._examine_lock():
            self.wake.set()
            return True
        now = covey.lease_clock()
        if self.fence_problem and now >= self._fence_retry_at:
            self.fence_problem = ""
            shared.changed()
        defined = shared.mirror.definitions.get(name)
        if defined is not None and defined.fingerprint != self._fingerprint_seen[0]:
            self._fingerprint_seen = (defined.fingerprint, now)
        awaited = shared.mirror.online if now < self._fingerprint_seen[1] + PROBE_TIMEOUT_SECONDS else ()
        situation = shared.mirror.situation(name, awaited)
        holder = shared.mirror.holders.get(name)
        if situation.replication and not situation.generation:
            await shared.mirror.begin_generation()
        retiring = shared.leaving or defined is None
        is_unknown_to_guard = shared.link.report is not None and shared.link.latest(name) is None
        if retiring and is_unknown_to_guard and name not in shared.plans:
            return False
        token = self._lock.token if self._lock else None
        self._machine.leaving = shared.leaving
        self._machine.expelled = shared.expelled
        decision = self._machine.decide(now, situation, shared.link.status(name), token, retiring=retiring)
        if mode := decision.mode or (self._order and self._order.mode):
            state = situation.state
            was_paused = self._order is not None and self._order.paused
            if was_paused and state.is_unguarded_on(shared.me):
                # After a registry outage, the end of a pause can arrive while `contact` is still old. No other node
                # starts an unguarded service, so the deadline may count from now.
                self._resumed_at = now
            order = self._machine.make_order(situation, mode)
            if order.expected and not (self._order and self._order.expected):
                await self._refresh_plan()
            begins_stop = mode == "stop" and self._order is not None and self._order.mode == "run"
            if begins_stop and (state.restart or state.stopped):  # The stop command may just have been corrected.
                await shared.refresh_plan(name)
            self._order = order
            self.renew_order()
        await self._act(decision, holder)
        return decision.action != "finish"

    async def _examine_lock(self) -> bool:
        """Tell the machine whether the lock is foreign. Return False if the lock has changed meanwhile."""
        shared = self._shared
        holder = shared.mirror.holders.get(self.name)
        is_foreign = False
        if self._lock is None and holder is not None and holder.value == shared.me:
            is_foreign = not await shared.taker.has_taken(
                self.name, holder, has_run=self.name in shared.link.seen_running
            )
        if holder != shared.mirror.holders.get(self.name):
            return False
        if is_foreign != self._machine.is_lock_foreign:
            self._machine.is_lock_foreign = is_foreign
            shared.changed()
        return True

    async def _act(self, decision: Decision, holder: covey.LockHolder | None) -> None:
        """Perform a decision, which was made while `holder` had the lock."""
        mirror = self._shared.mirror
        match decision.action:
            case "acquire" | "adopt" if mirror.fencer_of(self._shared.me):
                pass  # This node is being fenced, and the fencer may yet delete its locks.
            case "acquire" if not self.fence_problem:
                await self._refresh_plan()
                await self._acquire()
            case "adopt" if holder is not None:
                await self._adopt(holder.lease)
            case "release":
                await self._release()
            case "fence" if not self.fence_problem:
                await self._fence(decision.node, keep_lock=decision.mode == "run")
            case "write" if decision.state is not None:
                await self._write(decision.state)

    async def _refresh_plan(self) -> None:
        """Refresh the plan, unless this node expects a hand-over and has just done so."""
        is_expected = self._order is not None and self._order.expected
        if not is_expected or covey.lease_clock() >= self._refreshed_at + FRESH_PLAN_SECONDS:
            await self._shared.refresh_plan(self.name)
            self._refreshed_at = covey.lease_clock()

    async def _write(self, state: State) -> None:
        shared = self._shared
        before = self._shared.mirror.situation(self.name).state
        compare = [
            *shared.mirror.unchanged(self.name),
            *shared.mirror.guards(shared.me),
            *([self._lock.guard] if self._lock else []),
        ]
        if before.restart and not state.restart:
            await shared.refresh_plan(self.name)
        state = state.following(before, shared.mirror.clock.now().timestamp())
        if not await shared.mirror.write(self.name, state, compare):
            return
        if cause := state.cause_of_restart(before):
            shared.history.record(self.name, RECOVERED, f"it was restarted, because {cause}")
        if before.active and before.owner != state.owner:
            shared.history.record(self.name, "took over", f"from {before.owner}, which did not confirm a stop")

    async def _acquire(self) -> None:
        definition = self._shared.mirror.situation(self.name).definition
        async with self._shared.taker.signed_lease(self.name, definition.ttl) as lease:
            await self._hold(lease, definition.ttl, definition.margin)

    async def _adopt(self, lease: str) -> None:
        """Resume a lease. It keeps its length, even if the definition has changed since."""
        margin = self._shared.mirror.situation(self.name).definition.margin
        ttl = (await call_registry(self._shared.bus).lease_ttl(lease=lease)).ttl
        await self._hold(lease, ttl, margin if margin < ttl * 2 / 3 else ttl * 0.65)

    async def _hold(self, lease: str, ttl: float, margin: float) -> None:
        shared = self._shared
        lock = shared.bus.lock(
            LOCKS + self.name,
            ttl=ttl,
            margin=margin,
            value=shared.me,
            wait=False,
            on_renew=self.renew_order,
            lease=lease,
        )
        lock.when_lost(self.wake.set)
        await lock.acquire()
        self._lock = lock
        self.wake.set()

    async def _release(self) -> None:
        lock = self._lock
        self._lock = None
        if lock is not None:
            await lock.release()
        self.wake.set()

    async def _fence(self, node: str, *, keep_lock: bool) -> None:
        """A fencing that succeeds, here or on another node, changes the state and so wakes this agent."""
        shared = self._shared
        try:
            await shared.fencer.for_service(node, self.name)
        except covey.Failed as error:
            self.fence_problem = f"fencing {node} failed: {error.message}"
            self._fence_retry_at = covey.lease_clock() + RETRY_SECONDS
            log.error("%s: %s", self.name, self.fence_problem)
            shared.history.record(self.name, "failed", self.fence_problem)
            shared.changed()
            if not keep_lock:
                await self._release()

"""Queues this node for the locks of its controllers, and serves a term whenever it holds one.

A lock is released only when no call of its term can still be running: either the controller has confirmed that, or the
last deadline that it was granted has passed.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.client.connection import Connection
from covey.components.client.locks.client import Lock
from covey.components.interfaces.resources import ACTOR_LOCKS, CandidateStatus
from covey.components.resources.effects import EffectRunner
from covey.components.resources.machine import ResourcesMachine
from covey.components.resources.messages import Term, TermBegun, TermEnded
from covey.controllers.runtime.interface import ControllerMethods, call_controller
from covey.errors import CoveyError

from .adoption import adopt_resources

log = logging.getLogger(__name__)

LEASE_SECONDS = 10.0
"""The time to live of an actor's lock, and so the longest time until a lost actor is replaced."""

FIRST_PATIENCE_SECONDS = 15.0
"""How long a controller may keep failing before its node hands the lock on."""

MAX_PATIENCE_SECONDS = 240.0
"""The patience doubles up to this while each term fails. Then the backend is at fault, and no takeover helps."""

SHUTDOWN_SECONDS = 1.0
"""How long a node that stops tries to hand a lock on at once."""

RETRY_SECONDS = (0.25, 2.0)

UNSTOPPABLE_WARNING = (
    "with `isolation: inline`, a change that ignores its cancellation keeps running after this node has lost the lock"
)


class Duties(NamedTuple):
    """What the management features do in a term."""

    prepare: list[Callable[[Term], Awaitable[None]]]
    """Each takes over what the previous actor has stored. Raises CoveyError."""
    serve: list[Callable[[Term], Awaitable[None]]]
    """Each works until it is cancelled at the end of the term."""


class Candidacies:
    """This node's candidacy for each controller that runs here and has cluster-scoped classes."""

    def __init__(self, bus: Connection, node: int, machine: ResourcesMachine, runner: EffectRunner) -> None:
        self._new_candidacy = partial(_Candidacy, bus, node, machine, runner.feed)
        self._candidacies: dict[str, _Candidacy] = {}
        self._changes: asyncio.Queue[tuple[str, frozenset[str]]] = asyncio.Queue()
        runner.on("candidacy", self._changes.put_nowait)

    async def run(self, duties: Duties) -> None:
        """Follow the controllers until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                controller, classes = await self._changes.get()
                if controller not in self._candidacies:
                    self._candidacies[controller] = self._new_candidacy(controller, duties)
                    tasks.create_task(self._candidacies[controller].run())
                self._candidacies[controller].set_classes(classes)

    def status(self, controller: str) -> CandidateStatus:
        """Return whether this node acts for a controller, or else what keeps it from queuing."""
        if candidacy := self._candidacies.get(controller):
            return candidacy.status
        return CandidateStatus()


class _Candidacy:
    """The terms of one controller."""

    def __init__(
        self,
        bus: Connection,
        node: int,
        machine: ResourcesMachine,
        feed: Callable[[object], None],
        controller: str,
        duties: Duties,
    ) -> None:
        self.status = CandidateStatus()
        self._bus = bus
        self._node = node
        self._machine = machine
        self._feed = feed
        self._controller = controller
        self._duties = duties
        self._classes: frozenset[str] = frozenset()
        self._classes_changed = asyncio.Event()
        self._renewed = asyncio.Event()
        self._granted_until = -math.inf  # When the controller's code has certainly stopped, on the lease clock.
        self._confirmed_deadline = -math.inf  # The last deadline that the controller is known to have received.
        self._patience = FIRST_PATIENCE_SECONDS

    def set_classes(self, classes: frozenset[str]) -> None:
        """End the present term, and from now on queue for these classes, if there are any."""
        self._classes = classes
        self._classes_changed.set()

    async def run(self) -> None:
        """Queue for the lock and serve terms, until cancelled."""
        retry = RetryDelay(*RETRY_SECONDS)
        while True:
            self._classes_changed.clear()
            if not self._classes:
                self.status = CandidateStatus()
                await self._classes_changed.wait()
                continue
            try:
                await self._contend(self._classes)
                retry.reset()
            except CoveyError as error:
                self.status = CandidateStatus(obstacle=error.message)
                await retry.wait_after(error, log, f"act for the controller {self._controller}")

    async def _contend(self, classes: frozenset[str]) -> None:
        """Queue once, and serve the term. Raises CoveyError."""
        self.status = CandidateStatus()
        name = ACTOR_LOCKS + self._controller
        lock = self._bus.lock(name, LEASE_SECONDS, value=self._node, on_renew=lambda _: self._renewed.set())
        try:
            await _first_to_end(self._classes_changed.wait(), self._hold(lock, classes))
        except asyncio.CancelledError:
            await self._end_term(lock, SHUTDOWN_SECONDS)
            raise
        except CoveyError:
            await self._end_term(lock, math.inf)
            raise
        await self._end_term(lock, math.inf)

    async def _hold(self, lock: Lock, classes: frozenset[str]) -> None:
        """Wait for the lock, and act until it is lost or should pass on. Raises CoveyError."""
        await lock.acquire()
        term = Term(self._controller, classes, lock.key, lock.token)
        await _first_to_end(lock.lost(), self._serve(lock, term))

    async def _serve(self, lock: Lock, term: Term) -> None:
        entries = await adopt_resources(self._bus, term, self._node)
        for prepare in self._duties.prepare:
            await prepare(term)
        warning = "" if await self._grant(lock, until=lock.deadline) else UNSTOPPABLE_WARNING
        self._feed(TermBegun(term, tuple((entry.key, entry.value, entry.mod_revision) for entry in entries)))
        self.status = CandidateStatus(is_acting=True, warning=warning)
        log.info("controller %s: this node is the actor, with the fencing token %d", self._controller, term.token)
        if warning:
            log.warning("controller %s: %s", self._controller, warning)
        duties = [serve(term) for serve in self._duties.serve]
        await _first_to_end(*duties, self._extend_grants(lock), self._wait_to_hand_over(lock))

    async def _grant(self, lock: Lock, until: float) -> bool:
        """Pass the lock's deadline to the controller. Return whether it can stop any change. Raises CoveyError."""
        self._renewed.clear()
        self._granted_until = lock.expires  # The request may arrive even if its response does not.
        deadline = lock.deadline
        can_stop_changes = await self._call_controller(until).act(token=lock.token, deadline=deadline)
        self._confirmed_deadline = deadline
        return can_stop_changes

    async def _extend_grants(self, lock: Lock) -> None:
        while await self._renewed.wait():
            # The controller refuses to extend a grant that has run out, so the term is over by then.
            await self._grant(lock, until=self._confirmed_deadline)

    async def _wait_to_hand_over(self, lock: Lock) -> None:
        """Return once the controller has been failing for too long, and another node waits for the lock."""
        clock = asyncio.get_running_loop().time
        failing_since = math.inf
        while True:
            await asyncio.sleep(1.0)
            supervisor = self._machine.controllers.get(self._controller)
            if supervisor is None or not supervisor.role.term:
                return
            if not supervisor.fails_as_actor:
                if supervisor.role.unlisted == supervisor.role.standby:  # Its first discovery has succeeded.
                    self._patience = FIRST_PATIENCE_SECONDS
                failing_since = math.inf
                continue
            failing_since = min(failing_since, clock())
            if clock() >= failing_since + self._patience and await self._has_successor(lock):
                log.warning("controller %s: it keeps failing, so another node takes over", self._controller)
                self._patience = min(2 * self._patience, MAX_PATIENCE_SECONDS)
                return

    async def _has_successor(self, lock: Lock) -> bool:
        with suppress(CoveyError):  # Without the registry, the lock is about to be lost anyway.
            holder = await self._bus.lock_holder(lock.name)
            return holder is not None and holder.waiting > 0
        return False

    async def _end_term(self, lock: Lock, max_wait: float) -> None:
        """Stop acting, and release the lock. If calls may still run after `max_wait` seconds, let it expire instead."""
        if self.status.is_acting:
            self._feed(TermEnded(self._controller))
            log.info("controller %s: this node is no longer the actor", self._controller)
        self.status = CandidateStatus()
        try:
            await self._stop_controller(lock, min(self._granted_until, lease_clock() + max_wait))
        except BaseException:  # The process may outlast this run, and must not go on renewing.
            await lock.abandon()
            raise
        if lease_clock() < self._granted_until:
            await lock.abandon()
        await lock.release()

    async def _stop_controller(self, lock: Lock, until: float) -> None:
        """Ask the controller to stop acting, and wait up to `until` for it to confirm that nothing runs."""
        deadline = lock.deadline if lock.held else 0.0  # After a revocation, another node may be acting already.
        while lease_clock() < until:
            try:
                await self._call_controller(until).resign(deadline=deadline)
            except CoveyError:  # It may be restarting. The new process then confirms that the old one has ended.
                await asyncio.sleep(RETRY_SECONDS[0])
            else:
                self._granted_until = -math.inf
                return

    def _call_controller(self, until: float) -> ControllerMethods:
        timeout = max(until - lease_clock(), RETRY_SECONDS[0])
        return call_controller(self._bus, service=f"controller.{self._controller}", timeout=timeout)


async def _first_to_end(*awaitables: Awaitable[object]) -> None:
    """Run some awaitables until one returns or raises, and the others have cleaned up."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    done.pop().result()

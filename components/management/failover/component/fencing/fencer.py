"""Performs the decisions of `FenceMachine`: fences a node under its fence lock, and releases its services."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import covey
import msgspec
from covey.bus.polling import Poll
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.registry import call_registry
from covey.components.management.failover.component.shared_state.history import new_event, record_event
from covey.components.management.failover.component.shared_state.mirror import RETRY, Mirror
from covey.components.management.failover.model.fencing import (
    Attempt,
    FenceCommand,
    FenceMachine,
    Level,
    Method,
    Target,
    released_services,
)
from covey.components.management.failover.model.messages import Device
from covey.components.records.failover import CHECKING, FENCED, FENCING, LOCKS, MEMBERS, Fenced

from .fence import Metadata, read_metadata, run_agent, run_fence_command

log = logging.getLogger(__name__)


VIEW_TOPIC = "liveness.view"
DEPARTURES = "/departures/"
"""A node that shuts down gracefully first writes its number under this prefix."""

LOCK_TTL_SECONDS = 15.0
"""The lease of a fence lock. It outlasts an election, which follows the fencing of the registry's primary."""

POLL_SECONDS = 0.5
"""The time between decisions about absent nodes."""

CHECK_WAIT_SECONDS = 1.0
"""How long a fencing waits for checks of its devices to end, since a device may take only one session."""

LOCATE_SECONDS = 0.5
LOCATE_BY_HAND_SECONDS = 3.0
"""How long a node has to say that it is in another cluster, in case the registry lacks that. It delays a takeover."""

PING_TIMEOUT_SECONDS = 1.0
SILENCE_WITHIN_SECONDS = 5.0
"""How long a node may go on responding after its device has confirmed the power-off."""

CALLED_OFF_STATUS_SECONDS = 3.0
"""How long devices have to say whether a fencing was called off too late. The node takes no service meanwhile."""

Decide = Callable[[Target], Attempt | None]


class Fencer:
    """Fences other nodes from this one."""

    def __init__(self, context: covey.ComponentContext, mirror: Mirror) -> None:
        self._metadata: dict[str, Metadata] = {}
        self._context = context
        self._bus = context.bus
        self._mirror = mirror
        self._machine = FenceMachine(context.local.node_name)
        self._busy: set[str] = set()
        self._wake = asyncio.Event()

    def changed(self) -> None:
        """Call this whenever the mirror changes."""
        self._wake.set()
        self._wake = asyncio.Event()

    async def wait_for_change(self, seconds: float | None = None) -> None:
        """Return at the next change of the mirror or the view, or after some time."""
        await wait_for_event(self._wake, seconds)

    async def run_while[T](self, job: Coroutine[Any, Any, T], holds: Callable[[], Awaitable[bool]]) -> T | None:
        """Run a job, and test a condition after each change. Cancel the job and return None if that fails."""

        async def watch() -> None:
            while True:
                wake = self._wake
                with suppress(covey.CoveyError):  # The registry may be electing a primary.
                    if not await holds():
                        return
                await wake.wait()

        working = asyncio.create_task(job)
        watching = asyncio.create_task(watch())
        try:
            await asyncio.wait([working, watching], return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                return working.result()
            watching.result()
            return None
        finally:
            working.cancel()
            watching.cancel()
            await asyncio.gather(working, watching, return_exceptions=True)

    # --- reasons to fence -------------------------------------------------------------------------------------

    async def for_service(self, node: str, service: str) -> None:
        """Fence a node that holds up a service, unless that is in progress or no longer needed. Raises Failed."""
        await self._fence_if_due(node, lambda target: self._machine.for_service(covey.lease_clock(), target, service))

    async def by_hand(self, node: str) -> tuple[str, ...]:
        """Turn a node off, and return the devices that did. Raises Refused, Busy or Failed."""
        if node == self._context.local.node_name:
            raise covey.Refused(f"{node} cannot fence itself", "run the command on another node")
        try:
            method = await self._fence(node, Target.attempt, LOCATE_BY_HAND_SECONDS)
        except covey.LockBusy:
            raise covey.Busy(f"{node} is already being fenced", "see `covey failover history`") from None
        if not isinstance(method, Level):
            raise covey.Failed(f"fencing {node} was called off, because a device or a service has changed meanwhile")
        return method.devices

    async def run(self) -> None:
        """Look after absent nodes while there are devices, until cancelled."""
        retry = covey.RetryDelay(*RETRY)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_views())
            attempts: dict[str, asyncio.Task[None]] = {}
            while True:
                await self.wait_for_change(POLL_SECONDS if self._mirror.devices else None)
                absent = await retry.until_success(self._find_absent, partial(log.debug, "cannot read the view: %s"))
                attempts = {node: task for node, task in attempts.items() if not task.done()}
                for node in absent - attempts.keys():
                    attempts[node] = tasks.create_task(self._for_absence(node))

    async def _follow_views(self) -> None:
        async with self._bus.subscribe(VIEW_TOPIC) as events:
            async for _ in events:
                self.changed()

    async def _find_absent(self) -> set[str]:
        """Return the nodes outside the view that have devices and have not confirmed a stop."""
        mirror = self._mirror
        name = self._context.local.node_name
        if name != self._machine.me:
            self._machine = FenceMachine(name)
        can_fence = mirror.devices or any(definition.fence for definition in mirror.definitions.values())
        status = await call_liveness(self._bus).status() if can_fence else None
        online = {member.name: member.boot_id for member in status.view.members} if status and status.view else {}
        if self._machine.observe(covey.lease_clock(), online):
            self.changed()
        if status is None or not status.quorate:
            return set()
        self._machine.forget_unused(covey.lease_clock(), mirror.states)
        owners = {state.owner for state in mirror.states.values() if state.active}
        return (owners & mirror.fenceable) - online.keys()

    async def _for_absence(self, node: str) -> None:
        try:
            await self._fence_if_due(node, lambda target: self._machine.for_absence(covey.lease_clock(), target))
        except covey.CoveyError as error:
            log.debug("%s is not fenced yet: %s", node, error)

    # --- an attempt -------------------------------------------------------------------------------------------

    async def _fence_if_due(self, node: str, decide: Decide) -> None:
        """Decide once without the fence lock, because taking it wakes all nodes."""
        mirror = self._mirror
        if node in self._busy or mirror.fencer_of(node):
            return
        if decide(replace(mirror.target(node), essential=False)) is None:  # `essential` is not up to date yet.
            return
        self._busy.add(node)
        try:
            await mirror.load_cluster()
            attempt = decide(replace(mirror.target(node), departed=await self._has_departed(mirror, node)))
            if attempt is None:
                return
            if problem := self._machine.recent_failure(covey.lease_clock(), node, attempt):
                raise covey.Failed(problem)
            try:
                await self._fence(node, decide, LOCATE_SECONDS)
            except (covey.Failed, covey.Refused) as error:
                self._machine.failed(covey.lease_clock(), node, attempt, error.message)
                raise covey.Failed(error.message) from None
        except covey.LockBusy:
            pass  # The end of the other node's attempt changes the mirror.
        finally:
            self._busy.discard(node)

    async def _fence(self, node: str, decide: Decide, locate_seconds: float) -> Method | None:
        """Return the method that has fenced the node, or None if the decision has changed first."""
        me = self._context.local.node_name
        async with self._bus.lock(LOCKS + FENCING + node, LOCK_TTL_SECONDS, value=me, wait=False) as lock:
            current = await Mirror(self._bus).load()
            await self._load_cluster(current, node, lock)
            other_cluster = await self._find_other_cluster(current, node, locate_seconds)
            has_departed = await self._has_departed(current, node)
            before = replace(current.target(node), departed=has_departed, other_cluster=other_cluster)
            attempt = decide(before)
            if attempt is None:
                return None
            named = {name: holder for name, holder in current.holders.items() if holder.value == node}
            held = {name: holder for name, holder in named.items() if name not in before.out_of_reach}
            reports = [entry for entry in await self._bus.registry.ls(MEMBERS) if entry.key == MEMBERS + node]

            async def is_needed() -> bool:
                again = decide(replace((await current.load()).target(node), other_cluster=other_cluster))
                return again is not None and again.includes(attempt)

            has_begun = False

            async def fence_if_needed() -> tuple[Method, bool] | None:
                """The node may have reported during the calls so far, and a power-off cannot be taken back."""
                nonlocal has_begun
                await self._wait_for_checks(before)
                has_begun = await is_needed()
                return await self._try_methods(before, attempt) if has_begun else None

            outcome = await self.run_while(fence_if_needed(), is_needed)
            was_interrupted = has_begun and outcome is None and attempt.action == "off"
            if was_interrupted:
                outcome = await self._find_power_off(current.target(node))
            if outcome is None:
                log.warning("fencing %s is no longer needed", node)
                return None
            method, is_off = outcome
            may_be_alive = was_interrupted or node in current.online
            if is_off and may_be_alive:
                await self._verify_silence(current, node)
            released = await self._release_services(before, method, held if is_off else {}, lock)
            for entry in reports if is_off else ():
                with suppress(covey.CoveyError):  # The report expires by itself within seconds.
                    await call_registry(self._bus).lease_revoke(lease=entry.lease or "")
            await self._record(current, before.node, attempt, method, released)
            return method

    async def _load_cluster(self, current: Mirror, node: str, lock: covey.Lock) -> None:
        """Count voters that are silent or being fenced as lost, since the majority may then depend on `node`."""
        status = await current.load_cluster()
        if node not in current.online:
            return
        voters = {server.number for server in status.registry.servers if server.voter}
        others = [name for name in current.online if name != node and current.nodes[name].number in voters]
        responses = await asyncio.gather(*(self._responds(current, name) for name in others))
        lost = {name for name, responds in zip(others, responses, strict=True) if not responds}
        for name in others:
            if (holder := current.holders.get(FENCING + name)) and holder.token < lock.token:
                lost.add(name)
        await current.load_cluster(lost)

    async def _find_other_cluster(self, mirror: Mirror, node: str, seconds: float) -> str:
        if node not in mirror.nodes:
            return ""
        return await call_dcm(self._bus).node_other_cluster(number=mirror.nodes[node].number, wait=seconds)

    async def _has_departed(self, mirror: Mirror, node: str) -> bool:
        if node not in mirror.nodes:
            return False
        try:
            await self._bus.registry.get(f"{DEPARTURES}{mirror.nodes[node].number}")
        except covey.KeyNotFound:
            return False
        return True

    async def _responds(self, mirror: Mirror, node: str) -> bool:
        if node not in mirror.nodes:
            return False
        try:
            await call_dcm(self._bus, node=mirror.nodes[node].number, timeout=PING_TIMEOUT_SECONDS).local()
        except covey.CoveyError:
            return False
        return True

    async def _verify_silence(self, mirror: Mirror, node: str) -> None:
        """Raise Failed if the node still responds: a device with the wrong address or plug turns off another host."""
        async for _ in Poll(0.1, timeout=SILENCE_WITHIN_SECONDS):
            if not await self._responds(mirror, node):
                return
        raise covey.Failed(f"its device reports {node} as off, but it still responds", "check its plug")

    async def _try_methods(self, target: Target, attempt: Attempt) -> tuple[Method, bool]:
        """Return the first method that succeeds, and whether it has confirmed that the power is off."""
        problems = []
        for method in attempt.methods:
            try:
                if isinstance(method, FenceCommand):
                    log.warning("fencing %s with the command of %s", target.node, method.service)
                    await run_fence_command(method, target.node)
                    return method, False
                return method, await self._run_level(target, method, attempt.action)
            except covey.Failed as error:
                log.log(logging.DEBUG if attempt.refusal else logging.ERROR, "%s: %s", target.node, error.message)
                problems.append(error.message)
        if attempt.refusal:
            raise covey.Refused("; ".join([attempt.refusal, *problems]))
        raise covey.Failed("; ".join(problems) or f"{target.node} has no fence device")

    async def _find_power_off(self, target: Target) -> tuple[Method, bool] | None:
        """After an interrupted fencing, ask the fence devices whether the node is off already.

        If so, return the devices that report it, and True for a confirmed power-off. Return None if they do not
        confirm one in time.

        A fence agent may have cut the power just before the interruption. That must count as a fencing, or else the
        host would be off without an alert, and its services would wait for a second fencing.
        """
        with suppress(TimeoutError, covey.Refused):
            async with asyncio.timeout(CALLED_OFF_STATUS_SECONDS):
                # An attempt with a `refusal` only reads the power status.
                return await self._try_methods(target, Attempt(target.levels, refusal="the fencing was called off"))
        return None

    async def _wait_for_checks(self, target: Target) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_WAIT_SECONDS):
                while any(CHECKING + name in self._mirror.holders for name in target.devices):
                    await self.wait_for_change()

    async def _run_level(self, target: Target, level: Level, action: str) -> bool:
        """Return whether the level cuts the power. Raises Failed unless each of its devices has the node off."""
        cuts_power = False
        for name in level.devices:
            if action == "off":
                log.warning("fencing %s with %s", target.node, name)
            is_off, metadata = await self.run_device(name, target.devices[name], target.node, action)
            if not is_off:
                raise covey.Failed(f"{name} does not report it as off")
            cuts_power |= metadata.cuts_power(target.devices[name])
        if action == "status" and not cuts_power:
            raise covey.Failed(f"{level.devices[0]} does not control its power")
        return cuts_power

    async def run_device(self, name: str, device: Device, node: str, action: str) -> tuple[bool, Metadata]:
        """Perform an action. Return whether the device has the node off, and its agent's metadata. Raises Failed."""
        try:
            metadata = self._metadata.get(device.agent) or await read_metadata(device.agent)
            self._metadata[device.agent] = metadata
            if action == "status" and action not in metadata.actions:
                action = "monitor"
            return await run_agent(device, metadata, node, action), metadata
        except covey.Failed as error:
            self._metadata.pop(device.agent, None)  # The repair may be another version of the agent.
            raise covey.Failed(f"{name}: {error.message}", error.hint) from None

    async def _release_services(
        self, before: Target, method: Method, held: dict[str, covey.LockHolder], lock: covey.Lock
    ) -> set[str]:
        """End the node's claims, and the locks in `held`. Return the services.

        This persists for as long as the fence lock is held, because another attempt would fence the node again.
        """
        released: set[str] = set()
        retry = covey.RetryDelay(*RETRY)
        while True:
            try:
                current = await Mirror(self._bus).load()
                pending = dict(released_services(before, current.target(before.node), method))
                for name in pending.keys() - released:
                    if await current.write(name, pending[name], [*current.unchanged(name), lock.guard]):
                        released.add(name)
                if pending.keys() <= released:
                    await asyncio.gather(*(self._break_lock(holder, lock) for holder in held.values()))
                    return released
            except covey.CoveyError as error:
                log.debug("cannot record the fencing of %s: %s", before.node, error)
            await retry.wait()

    async def _break_lock(self, holder: covey.LockHolder, lock: covey.Lock) -> None:
        """Delete a lock's key. Unlike revoking its lease, this can be conditional on still holding the fence lock."""
        for entry in await self._bus.registry.ls(covey.lock_prefix(holder.name)):
            if entry.lease == holder.lease:
                await self._bus.registry.txn([lock.guard], [{"op": "delete", "key": entry.key}])

    async def _record(self, mirror: Mirror, node: str, attempt: Attempt, method: Method, released: set[str]) -> None:
        """Log the fencing, store it for the alert `node-fenced`, and add it to the history of each service."""
        devices = method.devices if isinstance(method, Level) else ()
        detail = node
        if devices:
            detail += f", {'found off' if attempt.refusal else 'turned off'} by {' and '.join(devices)}"
        log.warning("fenced %s", detail)
        if (status := mirror.nodes.get(node)) and not attempt.refusal:
            fenced = Fenced(status.definition_id, status.boot_id, f"{self._context.local.node_name} fenced {detail}")
            store = partial(self._bus.registry.put, FENCED + node, msgspec.to_builtins(fenced))
            await covey.RetryDelay(*RETRY).until_success(store, partial(log.debug, "cannot store the fencing: %s"))
        for name in sorted(released):
            event = new_event(mirror.clock, self._context.local.node_name, "fenced", detail)
            await record_event(self._bus, name, event)

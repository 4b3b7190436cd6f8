"""The recent events of each service. They are written in the background, and never hold up a start or a stop."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterator
from functools import partial

import covey
import msgspec
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.management.failover.model.messages import HISTORY, RECOVERED, RECOVERIES, Event, Recovery, Status
from covey.components.records.failover import SERVICES

from .mirror import RETRY

log = logging.getLogger(__name__)

MAX_EVENTS = 100
"""The number of events that are kept for each service."""

MAX_UNWRITTEN_EVENTS = 1000
"""The number of events that a node queues while it cannot reach the registry."""

MAX_DETAIL_LENGTH = 500

FLUSH_TIMEOUT_SECONDS = 0.5


def describe_change(before: Status, after: Status) -> Iterator[tuple[str, str]]:
    """Yield the event and the detail of each notable difference between two statuses of a node."""
    # The count of failures does not rise if an old one has left the window at the same time.
    has_other_problem = bool(after.failures) and before.problem != after.problem
    has_new_failure = after.failures > before.failures or has_other_problem
    if has_new_failure and after.problem and after.phase != "blocked":
        yield "failed", after.problem
    if after.unstarted and after.unstarted != before.unstarted:
        yield "failed", after.unstarted
    if after.unmet and not before.unmet:
        yield "requirement lost", after.unmet
    if after.killed and not before.killed:
        yield "killed", after.killed
    is_active = before.phase in ("starting", "running", "stopping") and after.phase in ("starting", "running")
    if is_active and after.fingerprint != before.fingerprint:
        yield "changed", "it has another list of resources"
        return
    if after.phase == before.phase:
        return
    if after.phase == "running":
        yield "adopted" if after.adopted or before.phase in ("probing", "found") else "started", ""
    elif after.phase == "blocked":
        yield "blocked", after.problem
    elif after.phase == "stopped" and before.phase in ("starting", "running", "stopping"):
        yield "stopped", f"in {after.stop_seconds:g} s" + (f", because {after.stop_cause}" if after.stop_cause else "")


async def read_history(bus: covey.Connection, service: str) -> tuple[list[Event], int]:
    """Return a service's events, oldest first, and the revision of their key."""
    try:
        entry = await bus.registry.get(HISTORY + service)
    except covey.KeyNotFound:
        return [], 0
    return entry.value_as(list[Event]), entry.mod_revision


async def append_event(bus: covey.Connection, service: str, event: Event) -> None:
    """Add an event, unless the service has been undefined. Repeating this does no harm."""
    while True:
        try:
            definition = await bus.registry.get(SERVICES + service)
        except covey.KeyNotFound:
            return
        events, revision = await read_history(bus, service)
        if event in events:
            return
        events = sorted([*events, event], key=lambda each: each.at)[-MAX_EVENTS:]
        if event not in events:  # It is older than all that are kept.
            return
        compare = [definition.guard, {"key": HISTORY + service, "mod_revision": revision}]
        puts = [{"op": "put", "key": HISTORY + service, "value": msgspec.to_builtins(events)}]
        if event.event == RECOVERED:
            puts.append({"op": "put", "key": RECOVERIES + service, "value": msgspec.to_builtins(event)})
        if await bus.registry.txn(compare, puts):
            return


async def record_event(bus: covey.Connection, service: str, event: Event) -> None:
    """Add an event for something that has already happened, so that a failure is only logged."""
    try:
        await append_event(bus, service, event)
    except covey.CoveyError as error:
        log.warning("the history of %s lacks the event '%s: %s': %s", service, event.event, event.detail, error)


def new_event(clock: covey.TrustedClock, node: str, event: str, detail: str) -> Event:
    return Event(round(clock.now().timestamp(), 3), node, event, detail[:MAX_DETAIL_LENGTH])


class History:
    """Queues this node's events until the registry takes them."""

    def __init__(self, bus: covey.Connection, node: str, clock: covey.TrustedClock) -> None:
        self._bus = bus
        self._clock = clock
        self._node = node
        self._unwritten: deque[tuple[str, Event]] = deque()
        self._last: dict[str, tuple[str, str]] = {}
        self._queued = asyncio.Event()
        self._written = asyncio.Event()

    def record(self, service: str, event: str, detail: str = "") -> None:
        """Queue an event. A fence command that fails again and again is recorded once."""
        repeated = event == "failed" and self._last.get(service) == (event, detail)
        self._last[service] = event, detail
        if not repeated:
            self._queue(service, new_event(self._clock, self._node, event, detail))

    def record_recovery(self, service: str, recovery: Recovery) -> None:
        """Queue a guard's recovery. It keeps the guard's time, so a restarted component does not add it again."""
        self._last.pop(service, None)
        detail = recovery.detail[:MAX_DETAIL_LENGTH]
        # The guard has only the host's clock. If that is wrong now, it may still have been right at the recovery.
        now = self._clock.now().timestamp()
        error = round(covey.now().timestamp() - now)
        at = min(recovery.at, recovery.at - error, key=lambda each: abs(now - each))
        self._queue(service, Event(round(at, 3), self._node, RECOVERED, detail))

    def forget(self, service: str) -> None:
        """Drop the last event of a service that this node no longer has. Its queued events stay."""
        self._last.pop(service, None)

    def _queue(self, service: str, event: Event) -> None:
        if len(self._unwritten) < MAX_UNWRITTEN_EVENTS:
            self._unwritten.append((service, event))
            self._queued.set()
            self._written.clear()

    async def flush(self) -> None:
        """Wait briefly until the queue is empty."""
        await asyncio.sleep(0)  # The last status may not have been recorded yet.
        await wait_for_event(self._written, FLUSH_TIMEOUT_SECONDS if self._unwritten else 0)

    async def run(self) -> None:
        """Write until cancelled."""
        retry = covey.RetryDelay(*RETRY)
        while await self._queued.wait():
            append = partial(append_event, self._bus, *self._unwritten[0])
            await retry.until_success(append, partial(log.debug, "cannot write the history: %s"))
            self._unwritten.popleft()
            if not self._unwritten:
                self._queued.clear()
                self._written.set()

"""Pauses services for a restart of this node's daemon, and resumes them without the help of whoever asked for it.

The service's state names the node that is to resume it, and an operator's `pause` or `resume` erases that name.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import covey
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.management.failover.component.explanations import explain
from covey.components.management.failover.component.shared_state.history import new_event, record_event
from covey.components.management.failover.component.shared_state.mirror import RETRY, Mirror
from covey.components.management.failover.model.placement import Situation

log = logging.getLogger(__name__)

RESTART_WITHIN_SECONDS = 30.0
"""How long services stay paused for a restart that does not begin."""


def check_restartable(situation: Situation, *, affected: bool) -> None:
    """Raise Refused if a service is changing its state or its node, or is `affected` by the restart and unhealthy."""
    name = situation.name
    (state, node, reason) = explain.summary(situation)
    if situation.held and not node:
        return
    if state in ("starting", "stopping", "waiting", "unknown") or (state == "failing" and affected):
        message = f"the service {name} is {state}" + (f" on {node}" if node else "") + (f": {reason}" if reason else "")
        raise covey.Refused(message, f"see `covey failover why {name}`")
    if state == "running" and situation.successor(node):
        raise covey.Refused(f"the service {name} is about to move", f"see `covey failover why {name}`")


def is_owner_ready(situation: Situation) -> bool:
    """Whether a paused service's node has probed it and could adopt it. A node that does not report would be fenced."""
    return not situation.state.active or situation.has_probed(situation.state.owner)


class RestartPauses:
    """Resumes the services that are paused for this node's restart, unless that restart is still to come."""

    def __init__(self, context: covey.ComponentContext, mirror: Mirror) -> None:
        self._context = context
        self._mirror = mirror
        self._resume_at = -math.inf  # So a new run of the component resumes them at once.
        self._changing = asyncio.Lock()
        self._wake = asyncio.Event()

    def changed(self) -> None:
        """Call this whenever the mirror changes."""
        self._wake.set()

    @asynccontextmanager
    async def pausing(self) -> AsyncIterator[None]:
        """Resume nothing during the block or, if it succeeds, until the restart is overdue."""
        async with self._changing:
            try:
                yield
                self._resume_at = covey.lease_clock() + RESTART_WITHIN_SECONDS
            finally:
                self._wake.set()

    async def run(self) -> None:
        """Resume services when they are due, until cancelled."""
        retry = covey.RetryDelay(*RETRY)
        while True:
            remaining = await retry.until_success(self._resume_if_due, partial(log.debug, "cannot resume services: %s"))
            await wait_for_event(self._wake, remaining if remaining > 0 else None)

    async def _resume_if_due(self) -> float:
        """Return the seconds until the services are due to resume."""
        self._wake.clear()
        async with self._changing:
            if (remaining := self._resume_at - covey.lease_clock()) <= 0:
                await self._resume()
        return remaining

    async def _resume(self) -> None:
        mirror = self._mirror
        node = self._context.local.node_name
        for name in list(mirror.states):
            situation = mirror.situation(name)
            if situation.state.paused_for != node or not is_owner_ready(situation):
                continue
            # If the comparison fails, the mirror is about to change, and this is called again.
            if await mirror.write(name, situation.state.resumed(), mirror.unchanged(name)):
                await record_event(
                    self._context.bus, name, new_event(mirror.clock, node, "command", "resume, after a restart")
                )

"""`covey.TrustedClock`: follows the verdicts of `components/liveness/clock_check.py`."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime

import msgspec
from covey.bus import wall_clock
from covey.bus.lease_clock import lease_clock
from covey.bus.rpc.client import Client
from covey.components.interfaces.liveness import CLOCK_TOPIC, ClockVerdict
from covey.components.policy.clocks import clocks_agree


class TrustedClock:
    """The host's wall clock, unless it has stepped by over a minute and the other nodes have not confirmed that.

    The time then continues from before the step. A node that has started with a wrong clock takes the time on which
    most others agree. Run `follow` in a task, and await `wait_until_checked` before the first decision.
    """

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self._verdict = ClockVerdict(None)
        self._is_checked = asyncio.Event()

    @property
    def skew(self) -> int:
        """The seconds by which the host's clock is ahead of the other nodes', or 0 if it is within a minute of most."""
        return self._verdict.skew

    def now(self) -> datetime:
        """Return the trusted time in UTC."""
        own = wall_clock.now()
        if self._verdict.offset is None:
            return own
        trusted = lease_clock() + self._verdict.offset
        return own if clocks_agree(own.timestamp(), trusted) else datetime.fromtimestamp(trusted, UTC)

    async def wait_until_checked(self) -> None:
        """Wait until the node has compared its clock with the others, which it does when it joins its cluster."""
        await self._is_checked.wait()

    async def follow(self, on_change: Callable[[], object] = lambda: None) -> None:
        """Follow the node's comparisons until cancelled, and call `on_change` after each new result."""
        async with self._bus.subscribe(CLOCK_TOPIC) as events:
            async for event in events:
                self._verdict = msgspec.convert(event.body, ClockVerdict)
                self._is_checked.set()
                on_change()

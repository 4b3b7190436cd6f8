"""Two ways to resume work on an event loop: when a state changes, and when a deadline expires."""

import asyncio
from collections.abc import Callable
from contextlib import suppress


async def wait_for_event(event: asyncio.Event, seconds: float | None = None, *, until: float | None = None) -> None:
    """Wait until an event is set, but only for some `seconds`, or `until` a time on the loop's clock."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(until) if seconds is None else asyncio.timeout(seconds):
            await event.wait()


class Signal:
    """Wakes the tasks that are waiting for a state to change. Unlike `asyncio.Event`, it does not stay set."""

    def __init__(self) -> None:
        self._event: asyncio.Event | None = None

    def notify(self) -> None:
        """Wake the tasks that are waiting now."""
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self, timeout: float | None = None) -> None:
        """Wait for the next notification, or for at most `timeout` seconds."""
        event = self._event = self._event or asyncio.Event()
        await wait_for_event(event, timeout)

    async def until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Wait until `condition` holds, checking it after each notification. Return False after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                while not condition():
                    await self.wait()
        except TimeoutError:
            return False
        return True


class Timer:
    """Calls a function once at a deadline that can be changed or withdrawn."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback
        self._handle: asyncio.TimerHandle | None = None

    def set(self, deadline: float | None) -> None:
        """Replace the deadline, which is a time on the running loop's clock, or None for never."""
        self.cancel()
        if deadline is not None:
            loop = asyncio.get_running_loop()
            self._handle = loop.call_at(max(deadline, loop.time()), self._callback)

    def cancel(self) -> None:
        """Withdraw the deadline."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

"""Tracks which run each component process is in. A run lasts for one boot id in one cluster.

Processes survive a move between clusters, and some of them also a rejoin. Each long-polls with its current run
("" if idle) and receives the desired one, so lost messages are harmless. The poll doubles as a heartbeat.
"""

import asyncio
from collections.abc import Callable

from covey.bus.rpc.timing.wakeups import Signal
from covey.components.dcm.node.spawner import Spawner
from covey.errors import CoveyError

from .stop_extensions import StopExtensions

POLL_SECONDS = 20.0
"""Seconds per long poll, which bounds the time to suspect a hung process."""

POLL_GRACE_SECONDS = 2.0
"""Seconds a process may take to poll again before it is probed."""


class ComponentRuns:
    """Starts and ends runs, spawning processes as needed."""

    def __init__(self, spawner: Spawner) -> None:
        self.stop_extensions = StopExtensions()
        self.on_spawn: Callable[[str], None] = lambda process: None
        self._spawner = spawner
        self._desired: dict[str, str] = {}  # by process: the boot id that it should run under
        self._reported: dict[str, str] = {}  # by process: the boot id that it last reported
        self._changed = Signal()
        self._overdue_timers: dict[str, asyncio.TimerHandle] = {}
        self._latest_poll: dict[str, object] = {}  # by process: identifies its newest poll
        self.silent: asyncio.Queue[str] = asyncio.Queue()
        """Processes that stopped polling and may be hung."""

    @property
    def idle(self) -> list[str]:
        """The idle processes."""
        return sorted(name for name, boot_id in self._desired.items() if not boot_id)

    async def begin(self, name: str, boot_id: str) -> None:
        """Start a run, spawning the process unless it exists. Propagates the spawner's errors."""
        known = name in self._desired
        self._set_desired(name, boot_id)
        if not known:
            self.on_spawn(name)
            try:
                await self._spawner.start(name)
            except BaseException:
                self.forget(name)
                raise

    async def end(self, name: str, deadline: float, *, keep: bool) -> None:
        """End a run, by force after `deadline` seconds. `keep` leaves the process idle."""
        # A process that has never polled cannot be told to go idle, so it is stopped instead.
        if keep and name in self._reported:
            self._set_desired(name, "")
            try:
                async with self.stop_extensions.timeout(deadline, name):
                    while self._reported.get(name, ""):
                        await self._changed.wait()
            except TimeoutError:
                keep = False
        # `_reported` is tested again because the process may have exited during the wait.
        if not (keep and name in self._reported):
            self.forget(name)
            await self._spawner.stop(name, deadline)

    async def stop_idle(self, deadline: float) -> None:
        """Stop the idle processes."""
        for name in self.idle:
            self.forget(name)
            try:
                await self._spawner.stop(name, deadline)
            except CoveyError, OSError:
                # The process will end with the daemon.
                continue

    def is_overdue(self, name: str) -> bool:
        """Return whether a process has not polled again since its last poll expired."""
        return name in self._overdue_timers

    def forget(self, name: str) -> None:
        """Forget a process that exited."""
        self._cancel_overdue_timer(name)
        self._desired.pop(name, None)
        self._reported.pop(name, None)
        self._latest_poll.pop(name, None)
        self._notify()

    async def poll(self, name: str, boot_id: str) -> str:
        """Record a process's current run; return the desired run once it differs or the poll expires."""
        self._cancel_overdue_timer(name)
        this_poll = self._latest_poll[name] = object()
        if self._reported.get(name) != boot_id:
            self._reported[name] = boot_id
            self._notify()
        try:
            async with asyncio.timeout(POLL_SECONDS):
                while self._desired.get(name, boot_id) == boot_id:
                    await self._changed.wait()
        except TimeoutError:
            # Ignore a poll that a dead predecessor of the process left behind.
            if name in self._desired and self._latest_poll.get(name) is this_poll:
                timer = asyncio.get_running_loop().call_later(POLL_GRACE_SECONDS, self.silent.put_nowait, name)
                self._overdue_timers[name] = timer
        return self._desired.get(name, boot_id)

    def _cancel_overdue_timer(self, name: str) -> None:
        timer = self._overdue_timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    def _set_desired(self, name: str, boot_id: str) -> None:
        self._desired[name] = boot_id
        self._notify()

    def _notify(self) -> None:
        self._changed.notify()

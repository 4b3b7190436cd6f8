"""Tracks which run each component process is in. A run lasts for one boot id in one cluster.

Processes survive a move between clusters. Each long-polls with its current run ("" if idle) and receives the desired
one, so lost messages are harmless. The poll doubles as a heartbeat.
"""

from __future__ import annotations

import asyncio

from ....bus.rpc.wakeups import Signal
from ....errors import CoveyError
from ..node.spawner import Spawner
from .stop_extensions import StopExtensions

POLL = 20.0
"""Seconds per long poll, which bounds the time to suspect a hung process."""

PATIENCE = 2.0
"""Seconds a process may take to poll again before it is probed."""


class ComponentRuns:
    """Starts and ends runs, spawning processes as needed."""

    def __init__(self, spawner: Spawner) -> None:
        self.stop_extensions = StopExtensions()
        self._spawner = spawner
        self._wanted: dict[str, str] = {}  # by process: the life it is to be in
        self._said: dict[str, str] = {}  # and the one that it says it is in
        self._changed = Signal()
        self._awaited: dict[str, asyncio.TimerHandle] = {}
        self._latest: dict[str, object] = {}  # by process: identifies its newest poll
        self.silent: asyncio.Queue[str] = asyncio.Queue()
        """Processes that stopped polling and may be hung."""

    @property
    def at_rest(self) -> list[str]:
        """The idle processes."""
        return sorted(name for name, life in self._wanted.items() if not life)

    async def begin(self, name: str, boot_id: str) -> None:
        """Start a run, spawning the process unless it exists. Propagates the spawner's errors."""
        known = name in self._wanted
        self._set(name, boot_id)
        if not known:
            try:
                await self._spawner.start(name)
            except BaseException:
                self.gone(name)
                raise

    async def end(self, name: str, deadline: float, *, keep: bool) -> None:
        """End a run, by force after `deadline` seconds. `keep` leaves the process idle."""
        if keep and name in self._said:
            self._set(name, "")
            try:
                async with self.stop_extensions.timeout(deadline, name):
                    while self._said.get(name, ""):
                        await self._changed.wait()
            except TimeoutError:
                keep = False
        if not (keep and name in self._said):
            self.gone(name)
            await self._spawner.stop(name, deadline)

    async def stop_resting(self, deadline: float) -> None:
        """Stop the idle processes."""
        for name in self.at_rest:
            self.gone(name)
            try:
                await self._spawner.stop(name, deadline)
            except (CoveyError, OSError):
                continue  # it is ended with the daemon

    def overdue(self, name: str) -> bool:
        """Return whether a process has not polled again since its last poll expired."""
        return name in self._awaited

    def gone(self, name: str) -> None:
        """Forget a process that exited."""
        self._asked(name)
        self._wanted.pop(name, None)
        self._said.pop(name, None)
        self._latest.pop(name, None)
        self._wake()

    async def ask(self, name: str, life: str) -> str:
        """Record a process's current run; return the desired run once it differs or the poll expires."""
        self._asked(name)
        poll = self._latest[name] = object()
        if self._said.get(name) != life:
            self._said[name] = life
            self._wake()
        try:
            async with asyncio.timeout(POLL):
                while self._wanted.get(name, life) == life:
                    await self._changed.wait()
        except TimeoutError:
            if name in self._wanted and self._latest.get(name) is poll:  # not one that a dead predecessor left
                late = asyncio.get_running_loop().call_later(PATIENCE, self.silent.put_nowait, name)
                self._awaited[name] = late
        return self._wanted.get(name, life)

    def _asked(self, name: str) -> None:
        awaited = self._awaited.pop(name, None)
        if awaited is not None:
            awaited.cancel()

    def _set(self, name: str, life: str) -> None:
        self._wanted[name] = life
        self._wake()

    def _wake(self) -> None:
        self._changed.notify()

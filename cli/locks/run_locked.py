"""Holds a lock while a guard process runs a command, and passes each new deadline and signal to the guard."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from collections.abc import Sequence

from ...components.connection import Connection
from ...components.registry.locks.client import Lock
from ...components.registry.locks.lease_machine import default_margin
from ...errors import LockLost, UsageError
from ..core.output import escape, print_note
from . import guard

FORWARDED = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
TERMINATING = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
"""Signals after which the lock is released as soon as the command has ended."""

LONGEST_DEFAULT_GRACE = 10.0
ANNOUNCE_AFTER = 1.0
"""Seconds of waiting after which a terminal is told what the command waits for."""


class LockedCommand:
    """One run of `covey lock`. `grace` is the time between SIGTERM and SIGKILL."""

    def __init__(self, bus: Connection, name: str, ttl: float, grace: float | None, wait: bool | float) -> None:
        self._grace = min(ttl / 5, LONGEST_DEFAULT_GRACE) if grace is None else grace
        margin = default_margin(ttl) + self._grace
        if not 0 <= self._grace <= ttl / 2:
            raise UsageError(f"a grace period of {self._grace:g} s does not fit --ttl", "use at most half of --ttl")
        self._lock: Lock = bus.lock(name, ttl, margin=margin, wait=wait, on_renew=self._renewed)
        self._guard: asyncio.StreamWriter | None = None
        self._report: dict[str, str] = {}  # the guard's lines so far
        self._signal = 0  # received before the command started
        self._hold_ended = asyncio.Event()

    async def run(self, command: Sequence[str], hold_seconds: float) -> int:
        """Wait for the lock, run the command and return its exit code. Raises LockLost or LockBusy.

        If the command could be started, the lock is kept until `hold_seconds` after it was acquired.
        """
        loop, lock = asyncio.get_running_loop(), self._lock
        acquiring = asyncio.create_task(lock.acquire())
        for number in FORWARDED:
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                loop.add_signal_handler(number, self._signalled, number, acquiring)
        if not (await asyncio.wait([acquiring], timeout=ANNOUNCE_AFTER))[0] and sys.stderr.isatty():
            print_note(f"waiting for lock {lock.name!r}")
        await asyncio.wait([acquiring])
        try:
            if self._signal:
                return 128 + self._signal
            acquiring.result()
            release_at = loop.time() + hold_seconds
            exit_code = await self._guarded(command)
            if "started" in self._report and loop.time() < release_at:
                await self._hold_until(release_at)
            return exit_code
        finally:
            await lock.release()

    async def _hold_until(self, release_at: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(release_at):
                await self._hold_ended.wait()
        if not self._lock.held:
            print_note(f"warning: lock {self._lock.name!r} was lost after the command ended, before --hold was over")

    def _signalled(self, number: int, acquiring: asyncio.Task[None]) -> None:
        if number in TERMINATING:
            self._hold_ended.set()
        if self._guard is None:
            self._signal = number
            acquiring.cancel()
        self._tell(f"signal {number:d}")

    def _renewed(self, deadline: float) -> None:
        self._tell(f"deadline {deadline!r}")

    def _lost(self) -> None:
        self._hold_ended.set()
        self._tell("stop 0")
        asyncio.get_running_loop().call_later(self._grace, self._kill)  # in case the guard is stopped

    def _kill(self) -> None:
        if self._report.keys() == {"started"}:
            with contextlib.suppress(OSError):
                os.killpg(int(self._report["started"]), signal.SIGKILL)

    def _tell(self, line: str) -> None:
        if self._guard is not None and not self._guard.is_closing():
            self._guard.write(f"{line}\n".encode())

    async def _guarded(self, command: Sequence[str]) -> int:
        lock = self._lock
        ours, theirs = socket.socketpair()
        reader, self._guard = await asyncio.open_connection(sock=ours)
        lock.when_lost(self._lost)
        if self._signal:
            self._tell(f"signal {self._signal:d}")
        environment = {**os.environ, "COVEY_FENCING_TOKEN": str(lock.token), "COVEY_LOCK_KEY": lock.key}
        with contextlib.closing(self._guard):
            with theirs:
                lock.check()
                theirs.set_inheritable(True)
                arguments = ("-IS", guard.__file__, str(theirs.fileno()), repr(self._grace), repr(lock.deadline))
                process = await asyncio.create_subprocess_exec(
                    sys.executable, *arguments, *command, env=environment, close_fds=False, process_group=0
                )
            with contextlib.suppress(ConnectionError):
                async for line in reader:
                    word, value = line.decode().split()
                    self._report[word] = value
            await process.wait()
        return await self._outcome(command[0])

    async def _outcome(self, program: str) -> int:
        lock, report = self._lock, self._report
        if "failed" in report:
            print_note(f"error: cannot run {escape(program)}: {os.strerror(int(report['failed']))}")
            return 127 if int(report["failed"]) == errno.ENOENT else 126
        if "exited" in report:
            code = int(report["exited"])
            return code if code >= 0 else 128 - code
        if "expired" not in report:
            await lock.abandon()  # nobody can confirm that the group has ended, so the lease must run out
            self._kill()
            raise LockLost(f"lock {lock.name!r} was given up: the guard process died", "the command was killed")
        try:
            lock.check()
        except LockLost as loss:
            raise LockLost(loss.message, "the command was terminated") from None
        raise LockLost(f"lock {lock.name!r} was lost: it was renewed too late", "the command was terminated")

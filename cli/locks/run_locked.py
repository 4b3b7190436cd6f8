"""Holds a lock while a guard process runs a command, and passes each new deadline and signal to the guard."""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from collections.abc import Sequence

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.cli.core.output import escape, print_note, print_warning
from covey.components.client.connection import Connection
from covey.components.client.locks.client import Lock
from covey.components.client.locks.lease_machine import default_margin
from covey.errors import LockLost, UsageError

from . import guard

FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
TERMINATING_SIGNALS = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
"""Signals after which the lock is released as soon as the command has ended."""

MAX_DEFAULT_GRACE_SECONDS = 10.0
WAITING_NOTICE_SECONDS = 1.0
"""Seconds of waiting after which a terminal is told what the command waits for."""


class LockedCommand:
    """One run of `covey lock`. `grace` is the time between SIGTERM and SIGKILL."""

    def __init__(self, bus: Connection, name: str, ttl: float, grace: float | None, wait: bool | float) -> None:
        self._grace = min(ttl / 5, MAX_DEFAULT_GRACE_SECONDS) if grace is None else grace
        margin = default_margin(ttl) + self._grace
        if not 0 <= self._grace <= ttl / 2:
            raise UsageError(f"a grace period of {self._grace:g} s does not fit --ttl", "use at most half of --ttl")
        self._lock: Lock = bus.lock(name, ttl, margin=margin, wait=wait, on_renew=self._on_renewal)
        self._guard: asyncio.StreamWriter | None = None
        self._guard_reports: dict[str, str] = {}
        self._early_signal = 0  # A signal that arrived before the command started.
        self._hold_ended = asyncio.Event()

    async def run(self, command: Sequence[str], hold_seconds: float) -> int:
        """Wait for the lock, run the command and return its exit code. Raises LockLost or LockBusy.

        If the command could be started, the lock is kept until `hold_seconds` after it was acquired.
        """
        loop, lock = asyncio.get_running_loop(), self._lock
        acquiring = asyncio.create_task(lock.acquire())
        for number in FORWARDED_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
                loop.add_signal_handler(number, self._on_signal, number, acquiring)
        if not (await asyncio.wait([acquiring], timeout=WAITING_NOTICE_SECONDS))[0] and sys.stderr.isatty():
            print_note(f"waiting for lock {lock.name!r}")
        await asyncio.wait([acquiring])
        try:
            if self._early_signal:
                return 128 + self._early_signal
            acquiring.result()
            release_at = loop.time() + hold_seconds
            exit_code = await self._run_under_guard(command)
            if "started" in self._guard_reports and loop.time() < release_at:
                await self._hold_until(release_at)
            return exit_code
        finally:
            await lock.release()

    async def _hold_until(self, release_at: float) -> None:
        await wait_for_event(self._hold_ended, until=release_at)
        if not self._lock.held:
            print_warning(f"lock {self._lock.name!r} was lost after the command ended, before --hold was over")

    def _on_signal(self, number: int, acquiring: asyncio.Task[None]) -> None:
        if number in TERMINATING_SIGNALS:
            self._hold_ended.set()
        if self._guard is None:
            self._early_signal = number
            acquiring.cancel()
        self._send_to_guard(f"signal {number:d}")

    def _on_renewal(self, deadline: float) -> None:
        self._send_to_guard(f"deadline {deadline!r}")

    def _on_loss(self) -> None:
        self._hold_ended.set()
        self._send_to_guard("stop 0")
        asyncio.get_running_loop().call_later(self._grace, self._kill_group)  # The guard itself may be stopped.

    def _kill_group(self) -> None:
        if self._guard_reports.keys() == {"started"}:
            with contextlib.suppress(OSError):
                os.killpg(int(self._guard_reports["started"]), signal.SIGKILL)

    def _send_to_guard(self, line: str) -> None:
        if self._guard is not None and not self._guard.is_closing():
            self._guard.write(f"{line}\n".encode())

    async def _run_under_guard(self, command: Sequence[str]) -> int:
        lock = self._lock
        own_socket, guard_socket = socket.socketpair()
        reader, self._guard = await asyncio.open_connection(sock=own_socket)
        lock.when_lost(self._on_loss)
        if self._early_signal:
            self._send_to_guard(f"signal {self._early_signal:d}")
        environment = {**os.environ, "COVEY_FENCING_TOKEN": str(lock.token), "COVEY_LOCK_KEY": lock.key}
        with contextlib.closing(self._guard):
            with guard_socket:
                lock.check()
                guard_socket.set_inheritable(True)
                arguments = ("-IS", guard.__file__, str(guard_socket.fileno()), repr(self._grace), repr(lock.deadline))
                process = await asyncio.create_subprocess_exec(
                    sys.executable, *arguments, *command, env=environment, close_fds=False, process_group=0
                )
            with contextlib.suppress(ConnectionError):
                async for line in reader:
                    name, value = line.decode().split()
                    self._guard_reports[name] = value
            await process.wait()
        return await self._exit_code(command[0])

    async def _exit_code(self, program: str) -> int:
        lock, reports = self._lock, self._guard_reports
        if "failed" in reports:
            print_note(f"error: cannot run {escape(program)}: {os.strerror(int(reports['failed']))}")
            return 127 if int(reports["failed"]) == errno.ENOENT else 126
        if "exited" in reports:
            code = int(reports["exited"])
            return code if code >= 0 else 128 - code
        if "expired" not in reports:
            await lock.abandon()  # Nothing confirms that the group has ended, so the lease must run out.
            self._kill_group()
            raise LockLost(f"lock {lock.name!r} was given up: the guard process died", "the command was killed")
        try:
            lock.check()
        except LockLost as error:
            raise LockLost(error.message, "the command was terminated") from None
        raise LockLost(f"lock {lock.name!r} was lost: it was renewed too late", "the command was terminated")

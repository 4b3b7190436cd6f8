"""The component's connection to the node's guard, which it starts, and replaces if it dies, hangs or is outdated."""

import asyncio
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
from covey.components.management.failover.lines import MAX_LINE_BYTES, PeerHung, encode_line, read_timely_lines
from covey.components.management.failover.model.messages import Command, GuardReport, Order, Plan, Status
from covey.components.records.failover import VERSION
from covey.components.records.guard_files import GUARD_DIRECTORY, GUARD_SOCKET
from covey.components.system.guard_process import read_guard_pid

log = logging.getLogger(__name__)


LATE_HEARTBEATS = 5
"""Missed heartbeats after which the guard's last report is no longer evidence that a service is healthy."""

RESPAWN_SECONDS = 2.0
"""Seconds between attempts to start a guard."""

injected_launchers: list[Callable[[Path], None]] = []
"""The last one starts a guard for a folder, instead of a process. Only the test fixtures add one: see `hosted.py`."""


def _subject(order: Order) -> tuple[str, int, str]:
    """Return the parts of an order that a status must reflect."""
    return order.mode, order.epoch, order.fingerprint


class GuardLink:
    """Keeps the guard supplied with the latest orders. `changed` is called when its report changes."""

    def __init__(self, state_dir: str, watchdog: str | None, changed: Callable[[], None]) -> None:
        self.report: GuardReport | None = None
        self.problem = ""
        self.late = False
        self.seen_running: set[str] = set()
        """The services that any guard has reported as running, including one that has been replaced since."""
        self._folder = Path(state_dir, GUARD_DIRECTORY)
        self._watchdog = watchdog
        self._changed = changed
        self._commands: dict[str, Command] = {}
        self._number = time.monotonic_ns()  # above the numbers of earlier runs
        self._writer: asyncio.StreamWriter | None = None

    def order(self, service: str, order: Order, plan: Plan | None) -> None:
        """Send an order unless it is the current one."""
        last = self._commands.get(service)
        if last is not None and (last.order, last.plan) == (order, plan):
            return
        same = last is not None and last.order and _subject(last.order) == _subject(order)
        self._number += 1
        number = last.number if last and same else self._number
        self._commands[service] = Command(service, number, order, plan, self._watchdog)
        self._send(Command(service, number, order, None if last and last.plan == plan else plan, self._watchdog))

    def drop(self, service: str) -> None:
        """Let the guard forget a service."""
        self._commands.pop(service, None)
        self.seen_running.discard(service)
        self._send(Command(service, 0, None, None, self._watchdog))

    def latest(self, service: str) -> Status | None:
        """Return the last status that the guard reported."""
        return self.report.services[service][1] if self.report and service in self.report.services else None

    def status(self, service: str) -> Status | None:
        """Return the status only if it reflects the current mode, epoch and resources."""
        if self.report is None or service not in self.report.services:
            return None
        number, status = self.report.services[service]
        return status if service not in self._commands or self._commands[service].number == number else None

    async def run(self) -> None:
        """Stay connected until cancelled."""
        while True:
            reader, self._writer = await self._connect()
            try:
                for command in self._commands.values():
                    self._send(command)
                await self._listen(reader, read_guard_pid(self._writer.get_extra_info("socket")))
            except (OSError, ValueError, msgspec.DecodeError) as error:
                log.error("the connection to the guard failed: %s", error)
            finally:
                self._writer.close()
                self._writer = self.report = None
            log.warning("the guard is gone; see %s", self._folder / "guard.log")
            self._changed()
            await asyncio.sleep(0.1)

    def _send(self, command: Command) -> None:
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(encode_line(command))

    async def _listen(self, reader: asyncio.StreamReader, pid: int) -> None:
        is_terminating = False
        try:
            async for line in read_timely_lines(reader, lambda missed: self._set_late(missed >= LATE_HEARTBEATS)):
                report = msgspec.json.decode(line, type=GuardReport)
                self._set_late(False)
                self.seen_running |= {name for name, (_, each) in report.services.items() if each.phase == "running"}
                is_outdated = bool(pid) and report.version < VERSION
                if is_outdated and self._is_safe_to_kill(report):
                    log.warning("replacing the guard, process %d, which is outdated", pid)
                    os.kill(pid, signal.SIGKILL)  # On SIGTERM it would stop the services.
                    return
                if is_outdated and self._watchdog and not is_terminating:
                    # It would keep its watchdog armed, and ignore newer settings, for as long as a service runs.
                    log.warning("restarting the services of the guard, process %d, which is outdated", pid)
                    os.kill(pid, signal.SIGTERM)
                    is_terminating = True
                if report != self.report:
                    self.report = report
                    self.problem = ""
                    self._changed()
        except PeerHung:
            if pid:
                log.error("killing the guard, process %d, which does not respond", pid)
                os.kill(pid, signal.SIGKILL)

    def _set_late(self, late: bool) -> None:
        if late != self.late:
            self.late = late
            self._changed()

    def _is_safe_to_kill(self, report: GuardReport) -> bool:
        """Whether the guard can be killed without interrupting an action or setting off a watchdog."""
        phases = {status.phase for _, status in report.services.values()}
        harmless = {"stopped"} if self._watchdog else {"stopped", "blocked", "found", "running"}
        return phases <= harmless

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        spawned = -RESPAWN_SECONDS
        while True:
            with suppress(OSError):
                return await asyncio.open_unix_connection(str(self._folder / GUARD_SOCKET), limit=MAX_LINE_BYTES)
            if injected_launchers:
                injected_launchers[-1](self._folder)
            elif time.monotonic() >= spawned + RESPAWN_SECONDS:
                problem = await asyncio.to_thread(self._spawn)
                spawned = time.monotonic()
                if problem != self.problem:
                    self.problem = problem
                    log.log(logging.ERROR if problem else logging.INFO, "%s", problem or "the guard has started")
                    self._changed()
            await asyncio.sleep(0.05)

    def _spawn(self) -> str:
        """Start a guard, which detaches itself. Return what went wrong, or ""."""
        words = [sys.executable, "-P", "-m", "covey.components.management.failover.guard", str(self._folder)]
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            self._folder.chmod(0o700)
            null = subprocess.DEVNULL
            done = subprocess.run(words, stdin=null, stdout=null, stderr=null, start_new_session=True, check=False)
        except OSError as error:
            return f"the guard cannot be started: {error}"
        return f"the guard cannot be started: exit code {done.returncode}" if done.returncode else ""

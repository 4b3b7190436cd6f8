"""Runs the program of a replay, and ends it with all that it has started."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
from covey.bus.polling import Poll
from covey.cli.core.output import print_warning
from covey.components.system.prctl import die_with_parent
from covey.errors import CoveyError

STOP_TIMEOUT_SECONDS = 35.0
"""After this time, a program that has not stopped is killed. An app gives its handlers 30 s."""

MAX_NOTIFICATION_BYTES = 4096

_ACTIVE_STATES = (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP)


class RunningProgram:
    """A program's first process, which leads the session of all others."""

    def __init__(self, process: asyncio.subprocess.Process, notifications: socket.socket) -> None:
        self.process = process
        self._notifications = notifications
        self._ready_count = 0
        self.was_killed = False
        """Whether it has ignored the signal to stop for too long."""

    def count_ready(self) -> int:
        """Return how many of its processes have reported that they are ready, as they would to systemd."""
        with suppress(BlockingIOError):
            while True:
                if b"READY=1" in self._notifications.recv(MAX_NOTIFICATION_BYTES):
                    self._ready_count += 1
        return self._ready_count

    def is_computing(self) -> bool:
        """Whether one of its threads runs, or waits for a CPU or a disk. Unlike CPU time, that shows under any load."""
        for member in _list_session(self.process.pid):
            with suppress(psutil.Error):
                if any(psutil.Process(thread.id).status() in _ACTIVE_STATES for thread in member.threads()):
                    return True
        return False


@asynccontextmanager
async def running_program(command: Sequence[str], state: Path, *, has_input: bool) -> AsyncIterator[RunningProgram]:
    """Run a program in its own session, with `state` as its node. Stop the session's processes at the end."""
    address = str(state.with_name("notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.setblocking(False)
        notifications.bind(address)
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=None if has_input else asyncio.subprocess.DEVNULL,
                env={**os.environ, "COVEY_STATE": str(state), "NOTIFY_SOCKET": address},
                start_new_session=True,
                preexec_fn=partial(die_with_parent, os.getpid()),
            )
        except OSError as error:
            raise CoveyError(f"cannot run {command[0]}: {error.strerror}") from None
        program = RunningProgram(process, notifications)
        asyncio.get_running_loop().add_reader(notifications, program.count_ready)  # A full socket would block it.
        try:
            yield program
        finally:
            asyncio.get_running_loop().remove_reader(notifications)
            await _stop(program)


async def _stop(program: RunningProgram) -> None:
    process = program.process
    try:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        async for _ in Poll(0.05, timeout=STOP_TIMEOUT_SECONDS):
            if not _list_session(process.pid):
                return
        program.was_killed = True
        print_warning(f"killing the program, which has not stopped within {STOP_TIMEOUT_SECONDS:g} s of SIGTERM")
    finally:  # Another Ctrl-C also leads here.
        for member in _list_session(process.pid):
            with suppress(psutil.Error):
                member.kill()
        await process.wait()


def _list_session(session: int) -> list[psutil.Process]:
    members = []
    for candidate in psutil.process_iter():
        with suppress(psutil.Error, OSError):  # The process has exited in the meantime.
            if os.getsid(candidate.pid) == session and candidate.status() != psutil.STATUS_ZOMBIE:
                members.append(candidate)
    return members

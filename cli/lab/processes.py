"""Starts, finds and signals lab daemons.

A pid file also records the process start time and the boot id, so a reused pid is not mistaken for a daemon.
"""

import json
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from subprocess import TimeoutExpired
from typing import IO, NamedTuple

import psutil
from covey.bus.polling import Poll
from covey.components.client.stop_extensions import POLLS_PER_TIMEOUT
from covey.components.daemon.process.fork_server import ForkedProcess, ForkServer
from covey.controllers.host.procfs import read_host_boot_id
from covey.errors import LabFailed, Refused

from .layout import Node, dir_argument

_START_MARKER = "--- lab: "
CHILD_EXIT_TIMEOUT_SECONDS = 5.0
"""How long the children of a killed daemon may take to exit."""


class Process(NamedTuple):
    """A process as it was listed. Its `handle` distinguishes it from a later one with the same pid."""

    pid: int
    parent: int
    session: int
    handle: psutil.Process


@dataclass
class Daemon:
    """A running node daemon."""

    node: Node
    pid: int
    child: ForkedProcess | None = None

    def wait_exit_code(self, timeout: float = 0.0) -> int | None:
        """Return the exit code if this command started the daemon and it exits within `timeout` seconds."""
        if self.child is not None:
            with suppress(TimeoutExpired):
                return self.child.wait(timeout)
        return None


def start(node: Node) -> Daemon:
    """Start a node's daemon in a new session; raises Refused if it is already running."""
    existing = find_daemon(node)
    if existing is not None:
        hint = f"`covey lab stop {node.number}{dir_argument(node.directory)}` stops it"
        raise Refused(f"{node.name} is already running, process {existing.pid}", hint)
    command = ["covey", "node", "start", str(node.file)]
    environment = {name: value for name, value in os.environ.items() if name != "COVEY_STATE"}
    try:
        node.log.touch(0o600)
        with node.log.open("ab") as log:
            log_start(log, command)
            child = fork_server().start(command, environment, log, log, node.directory, partial(write_pid_file, node))
    except OSError as error:
        raise LabFailed(
            f"cannot start {node.name}: {error.strerror or error}", f"check free memory and that {node.log} is writable"
        ) from None
    return Daemon(node, child.pid, child)


def lower_priority(daemon: Daemon, nice: int) -> None:
    """Give a responding daemon a smaller share of a busy host's CPUs, as far as the host allows. Blocks.

    Where the kernel schedules by session (see sched(7)), only the session's nice value counts. A user without
    privileges can set ten of those in a second.
    """
    with suppress(OSError):
        os.setpriority(os.PRIO_PGRP, daemon.pid, max(nice, os.getpriority(os.PRIO_PROCESS, daemon.pid)))
    with suppress(OSError):  # This kernel does not schedule by session, or the daemon has exited.
        for _ in Poll(0.1, timeout=5):
            with suppress(BlockingIOError):
                Path(f"/proc/{daemon.pid}/autogroup").write_text(str(nice))
                return


def log_start(log: IO[bytes], command: list[str]) -> None:
    """Mark the start of a process in its log."""
    log.write(f"{_START_MARKER}{time.strftime('%Y-%m-%d %H:%M:%S')} {' '.join(command)}\n".encode())
    log.flush()


def write_pid_file(node: Node, pid: int) -> None:
    record = {"pid": pid, "started": read_start_ticks(pid) or 0, "boot": read_host_boot_id()}
    node.pid_file.write_text(json.dumps(record) + "\n")


@cache
def fork_server() -> ForkServer:
    """Return the fork server that starts the daemons. They outlive it."""
    return ForkServer(
        "covey.cli:run",
        "covey.cli.root",
        "covey.cli.node.commands",
        "covey.cli.config.commands",
        outlive=True,
    )


def find_daemon(node: Node) -> Daemon | None:
    """Return a node's daemon, or None if it is not running."""
    try:
        record = json.loads(node.pid_file.read_text())
        pid, started, boot = int(record["pid"]), int(record["started"]), record["boot"]
    except OSError, ValueError, TypeError, KeyError:
        return None
    if boot == read_host_boot_id() and started == read_start_ticks(pid):
        with suppress(psutil.NoSuchProcess):
            if _is_alive(psutil.Process(pid)):
                return Daemon(node, pid)
    return None


def kill(daemon: Daemon) -> int:
    """Kill a daemon's parent process and return the number of processes that exited.

    Raises LabFailed if any child survives, except one with its own session, such as a server of a controller.
    """
    family = daemon_processes(daemon.pid)
    os.kill(daemon.pid, signal.SIGKILL)
    survivors = wait_for_exit(daemon, family, CHILD_EXIT_TIMEOUT_SECONDS)
    remaining = [process for process in survivors if process.session == daemon.pid]
    if remaining:
        raise LabFailed(
            f"{daemon.node.name} was killed, but {len(remaining)} of its {len(family)} processes are still running: "
            + ", ".join(str(process.pid) for process in remaining),
            "this is a bug: they should exit with their parent",
        )
    return len(family) - len(survivors)


def set_paused(daemon: Daemon, paused: bool) -> int:
    """Suspend or resume all processes of a daemon and return their count."""
    family = daemon_processes(daemon.pid)
    for process in family:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGSTOP if paused else signal.SIGCONT)
    return len(family)


def stop_all(daemons: list[Daemon], seconds: float, is_extended: Callable[[list[Daemon], float], bool]) -> list[Daemon]:
    """Send SIGTERM to all daemons, and return those that still have processes once none has exited for `seconds`.

    That time also starts again while `is_extended` says, within a timeout, that one of them has asked for more.
    """
    processes = all_processes() if daemons else []
    remaining = [(daemon, daemon_processes(daemon.pid, processes)) for daemon in daemons]
    for daemon in daemons:
        with suppress(ProcessLookupError):
            os.kill(daemon.pid, signal.SIGTERM)
    interval = seconds / POLLS_PER_TIMEOUT
    deadline, next_poll = time.monotonic() + seconds, time.monotonic() + interval
    while remaining and time.monotonic() <= deadline:
        time.sleep(0.02 + 0.001 * len(remaining))
        if time.monotonic() >= next_poll:
            if is_extended([daemon for daemon, _ in remaining], interval):
                deadline = time.monotonic() + interval + seconds
            next_poll = time.monotonic() + interval
        before = len(remaining)
        remaining = [(daemon, family) for daemon, family in remaining if any(_is_alive(each.handle) for each in family)]
        if len(remaining) < before:
            deadline = time.monotonic() + seconds
    return [daemon for daemon, _ in remaining]


def wait_for_exit(daemon: Daemon, family: list[Process], seconds: float) -> list[Process]:
    """Wait for processes to exit and return those still running."""
    for _ in Poll(0.02, timeout=seconds):
        daemon.wait_exit_code()
        family = [process for process in family if _is_alive(process.handle)]
        if not family:
            break
    return family


def daemon_processes(pid: int, processes: list[Process] | None = None) -> list[Process]:
    """Return a daemon's process, its descendants and the other processes in its session."""
    processes = processes or all_processes()
    family = {process.pid: process for process in processes if pid in (process.pid, process.session)}
    grew = True
    while grew:
        children = [process for process in processes if process.parent in family and process.pid not in family]
        family.update({process.pid: process for process in children})
        grew = bool(children)
    return list(family.values())


def read_start_ticks(pid: int) -> int | None:
    """Return when a process started, in clock ticks since the boot, or None if there is none.

    psutil converts this to the wall clock, so two commands would disagree about it after that clock has been set.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return None
    # The name in parentheses may contain anything, so count fields from the last one.
    return int(stat.rpartition(b")")[2].split()[19])


def all_processes() -> list[Process]:
    """Return all processes on this host."""
    processes = []
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):  # It has exited meanwhile, or is hidden from this user.
            handle = psutil.Process(pid)
            processes.append(Process(pid, handle.ppid(), os.getsid(pid), handle))
    return processes


def log_tail(path: Path, lines: int = 20) -> str:
    """Return the last log lines since the latest start, indented for an error message."""
    try:
        recent = path.read_text(errors="replace").rpartition(_START_MARKER)[2].splitlines()[1:]
    except OSError as error:
        return f"    ({error})"
    return "\n".join(f"    {line}" for line in recent[-lines:]) or "    (nothing)"


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    except psutil.NoSuchProcess:
        return False

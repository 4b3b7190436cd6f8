"""Finds and kills the processes of a service.

They are the members of its cgroups, their descendants, and the orphans that its keeper has adopted. Descendants matter
because `su` can move a daemon into the cgroup of a login session. For that reason, and because the worker must survive,
the processes are signalled one by one instead of through `cgroup.kill`.
"""

import asyncio
import logging
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import covey
import psutil
from covey.components.management.failover.model.worker_messages import KEEPER_NAME
from covey.controllers.commands.process_tags import find_by_tag_variable
from covey.controllers.commands.service_processes import service_tag
from covey.controllers.host.cgroups import delegated_cgroup

from .mounts import find_mount_users

log = logging.getLogger("covey.failover.guard")

OWN_CHILDREN = Path("/proc/thread-self/children")
"""Missing without the kernel option CONFIG_PROC_CHILDREN. All processes must then be scanned, which is slower."""

EXIT_TIMEOUT_SECONDS = 30.0
"""How long killed processes may take to exit. One that is blocked in the kernel never does."""

BRIEF_EXIT_TIMEOUT_SECONDS = 0.5
"""How long they are waited for where it is enough that they never run again; see `Targets.must_exit`."""

MAX_SUSPEND_ROUNDS = 20

EXIT_POLL_SECONDS = 0.005

SYSTEMCTL_TIMEOUT_SECONDS = 1.0
"""How long systemd may take to accept the stop jobs that accompany a kill."""


@dataclass(frozen=True)
class Targets:
    """What a kill hits."""

    cgroups: Collection[Path] = ()
    """The processes in these cgroups are killed."""
    keeper: int = 0
    """The id of the keeper whose descendants are killed, or 0 without one."""
    worker: int = 0
    """The id of the service's worker, or 0 without one."""
    units: Collection[str] = ()
    """The systemd units that are stopped at the same time, so that systemd does not restart them."""
    mount_points: Collection[str] = ()
    """The users of these mounts are killed."""
    roots: Collection[psutil.Process] = ()
    """Further processes, which are killed with their descendants."""
    must_exit: bool = True
    """False if it is enough that the processes never run again.

    That holds for a replicated service: what its processes still write reaches only this node's copy.
    """
    tag: str = ""
    """For a service without a cgroup: finds the processes that `on_change` has started."""


def service_cgroup(guard_directory: Path, service: str) -> Path | None:
    """Return the cgroup for what a service's controllers start. A later guard of the node derives the same one."""
    parent = delegated_cgroup()
    return parent / service_tag(guard_directory, service) if parent else None


def enter_cgroup(cgroup: Path, pids: Iterable[int]) -> None:
    """Move processes into a cgroup, which is created if necessary. Raises OSError."""
    cgroup.mkdir(exist_ok=True)
    for pid in pids:
        (cgroup / "cgroup.procs").write_text(str(pid))


async def kill_targets(targets: Targets, threads: Executor) -> tuple[int, list[int]]:
    """Return how many processes were killed, and the ids of those that remain.

    The service's own processes are killed on `threads`. The parts that a file system or systemd can block use the
    loop's default executor, so that they cannot occupy the last of those threads.
    """
    find_own = partial(find_processes, targets.cgroups, targets.keeper, targets.worker)
    kills = [kill_processes(find_own, targets.must_exit, threads)]
    kills += [kill_processes(partial(_find_tree, root), targets.must_exit, threads) for root in targets.roots]
    kills += [kill_processes(partial(_find_busy, point, targets.worker)) for point in targets.mount_points]
    if targets.tag:
        kills.append(kill_processes(partial(_find_tagged, targets.tag), targets.must_exit))
    _, results = await asyncio.gather(_queue_stop_jobs(targets.units), asyncio.gather(*kills))
    return sum(count for count, _ in results), sorted({pid for _, remaining in results for pid in remaining})


async def _queue_stop_jobs(units: Collection[str]) -> None:
    """systemd does not restart a unit that has a stop job. Other units are left to stop in their turn."""
    if not units:
        return
    options = ["--no-ask-password", "--no-block", "--job-mode=ignore-dependencies"]
    try:
        command = ["systemctl", "stop", *options, "--", *units]
        run = partial(subprocess.run, command, capture_output=True, timeout=SYSTEMCTL_TIMEOUT_SECONDS, check=True)
        await asyncio.to_thread(run)
    except (OSError, subprocess.SubprocessError) as error:
        log.warning("systemd may restart %s: %s", ", ".join(units), error)


def _find_tree(root: psutil.Process) -> set[int]:
    return set(filter(_is_alive_and_not_keeper, _with_descendants({root.pid}))) if root.is_running() else set()


def _find_tagged(tag: str) -> set[int]:
    """Return the ids of the live processes with this tag in their environment, and of their descendants.

    Keepers, covey's own processes that adopt a service's orphans, are left out.
    """
    return set(filter(_is_alive_and_not_keeper, _with_descendants(find_by_tag_variable(tag))))


def _find_busy(mount_point: str, worker: int) -> set[int]:
    """Return the users of a mount, except process 1, covey, and the commands that the worker is running."""
    users = find_mount_users(mount_point) - {1, os.getpid()}
    if worker:
        users -= _with_descendants({worker})
    return {pid for pid in users if _is_alive_and_not_keeper(pid) and not _is_covey(pid)}


def _is_covey(pid: int) -> bool:
    """A process that was started as `python -m covey...` has the name of the interpreter."""
    try:
        return _name(pid).startswith(b"covey") or b"\0-m\0covey." in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


async def kill_processes(
    find: Callable[[], set[int]], must_exit: bool = True, threads: Executor | None = None
) -> tuple[int, list[int]]:
    """Kill what `find` returns, and wait until it has exited. Return the number killed, and the ids that remain.

    Each round is a job of its own, so that a process that never exits keeps no thread from other kills.
    """
    victims: set[psutil.Process] = set()
    began_at = time.monotonic()

    def kill_round() -> set[int] | None:
        """Suspend and kill the processes once. Return None if another round is needed.

        Otherwise return the ids of the survivors: the processes that this user may not signal, or that have not exited
        in time. An empty set means success. Unless `must_exit` is set, a process that has got SIGKILL counts as gone
        after a brief wait, even if it has not exited.
        """
        alive = {process for process in victims if _is_alive(process)}
        remaining = find() | {process.pid for process in alive}
        elapsed = time.monotonic() - began_at
        if not must_exit and elapsed >= BRIEF_EXIT_TIMEOUT_SECONDS:
            # A process that has got SIGKILL never runs again, which is enough for this caller.
            remaining = {pid for pid in remaining if not covey.is_process_killed(pid)}
        if not remaining:
            return remaining
        alive |= _suspend_all(find)
        victims.update(alive)
        if alive and not _send_signal(alive, signal.SIGKILL):
            return remaining  # This user may signal none of them, so another round would not help.
        return remaining if elapsed >= EXIT_TIMEOUT_SECONDS else None

    while True:
        survivors = await asyncio.get_running_loop().run_in_executor(threads, kill_round)
        if survivors is not None:
            return len(victims), sorted(survivors)
        await asyncio.sleep(EXIT_POLL_SECONDS)


def _suspend_all(find: Callable[[], set[int]]) -> set[psutil.Process]:
    """Suspend processes until no new one appears, so that no child is lost from view when its parent is killed."""
    suspended: dict[int, psutil.Process] = {}
    for _ in range(MAX_SUSPEND_ROUNDS):
        new = find() - suspended.keys()
        if not new:
            break
        for pid in new:
            with suppress(psutil.NoSuchProcess):
                suspended[pid] = psutil.Process(pid)
                _send_signal([suspended[pid]], signal.SIGSTOP)
    return set(suspended.values())


def _send_signal(processes: Iterable[psutil.Process], number: signal.Signals) -> bool:
    """Return False if all of the processes belong to somebody whom this user may not signal."""
    permitted = False
    for process in processes:
        with suppress(psutil.AccessDenied):
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
            permitted = True
    return permitted


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.NoSuchProcess:
        return False


def find_processes(cgroups: Collection[Path], keeper: int, worker: int) -> set[int]:
    """Return the ids of a service's processes. 0 stands for a keeper or worker that does not exist."""
    spared = {keeper, worker}
    found = set(_children(keeper)) if keeper else set()
    for cgroup in cgroups:
        members = _read_pids(cgroup, "**/cgroup.procs")
        if os.getpid() not in members:  # A service must not be able to name the guard's own unit.
            found |= members
    return set(filter(_is_alive_and_not_keeper, _with_descendants(found - spared, spared)))


def find_sessions(daemons: set[int], earlier: set[int]) -> dict[psutil.Process, int]:
    """Return the session of each of the `daemons` that is neither one of the `earlier` ones nor descends from one."""
    sessions = {}
    for pid in daemons - _with_descendants(earlier & daemons):
        with suppress(psutil.NoSuchProcess, ProcessLookupError):
            sessions[psutil.Process(pid)] = os.getsid(pid)
    return sessions


def find_leaders(daemons: set[int]) -> set[psutil.Process]:
    """Return those of the `daemons` that lead a session."""
    return {process for process, session in find_sessions(daemons, set()).items() if process.pid == session}


def find_orphans(daemons: set[int], leaders: set[psutil.Process]) -> list[psutil.Process]:
    """Return the `daemons` that are left in the sessions of those `leaders` that have died."""
    sessions = {leader.pid for leader in leaders if leader.pid not in daemons}
    return [process for process, session in find_sessions(daemons, set()).items() if session in sessions]


def _with_descendants(pids: set[int], spared: Collection[int] = ()) -> set[int]:
    found = set(pids)
    unvisited = list(pids)
    while unvisited:
        children = _children(unvisited.pop()).difference(found, spared)
        found |= children
        unvisited += children
    return found


def _is_alive_and_not_keeper(pid: int) -> bool:
    try:
        return _is_alive(psutil.Process(pid)) and _name(pid) != KEEPER_NAME.encode()
    except psutil.NoSuchProcess, OSError:
        return False


def _name(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/comm").read_bytes().strip()
    except OSError:
        return b""


def _children(pid: int) -> set[int]:
    if OWN_CHILDREN.exists():
        return _read_pids(Path(f"/proc/{pid}/task"), "*/children")
    try:
        return {child.pid for child in psutil.Process(pid).children()}
    except psutil.NoSuchProcess:
        return set()


def _read_pids(directory: Path, pattern: str) -> set[int]:
    """Return the process ids in the matching files. One in another PID namespace is listed as 0, and left out."""
    pids: set[int] = set()
    with suppress(OSError):
        for path in directory.glob(pattern):
            with suppress(OSError):
                pids.update(map(int, path.read_text().split()))
    return pids - {0}

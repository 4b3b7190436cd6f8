"""Starts the guard's workers and kills its services' processes. `hosted.py` has a variant without processes."""

import asyncio
import socket
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil
from covey.components.management.failover.host.processes import Targets, kill_targets, service_cgroup
from covey.components.management.failover.model.worker_messages import FORK_OPTION, OWN_WORKER, SHARED_WORKER
from covey.components.system.thread_reserve import PoolWithReserve

KEEPER_MODULE = "covey.components.management.failover.keeper"

EXIT_TIMEOUT_SECONDS = 1.0

_KEEPER_FILE = Path(__file__).parents[1] / "keeper.py"


class Launcher:
    """Has workers forked by a server that has done their imports, which saves their memory and their time to start.

    The connections of one `group` are served by one process, which exits after the last of them.
    """

    def __init__(self) -> None:
        self._server: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None
        self._installation = (0, 0)
        self._lock = asyncio.Lock()
        self._groups: dict[str, socket.socket] = {}
        self._users = Counter[str]()
        self._kill_threads = PoolWithReserve()

    def choose_cgroup(self, guard_directory: Path, service: str) -> Path | None:
        """Return the cgroup for a service's workers, or None if they cannot have one."""
        return service_cgroup(guard_directory, service)

    async def kill(self, targets: Targets) -> tuple[int, list[int]]:
        return await kill_targets(targets, self._kill_threads)

    async def start(self, connection: socket.socket, group: str | None) -> None:
        """Pass a socket to a new worker, or to that of a group. Raises OSError. Call `release` in either case."""
        if group is not None:
            self._users[group] += 1
        with connection:
            async with self._lock:
                if group is None:
                    await self._fork(OWN_WORKER, connection)
                elif not _pass_socket(self._groups.get(group), SHARED_WORKER, connection):
                    await self._start_group(group, connection)

    def release(self, group: str | None) -> None:
        """Note that a connection has ended."""
        if group is None:
            return
        self._users[group] -= 1
        if not self._users[group]:
            del self._users[group]
            self._close_group(group)

    def is_server_busy(self) -> bool:
        """Return whether the *fork server*, the process from which workers are forked, uses a CPU or waits for one.

        A server that is idle or hangs does neither.
        """
        if self._server is None:
            return False
        try:
            return psutil.Process(self._server.pid).status() == psutil.STATUS_RUNNING
        except psutil.Error, OSError:
            return False

    def kill_server(self) -> None:
        """End the fork server, which its workers do not need. The next worker gets a new one."""
        if self._control is not None:
            self._control.close()
            self._control = None
        if self._server is not None:
            self._server.kill()

    async def close(self) -> None:
        """End the fork server, and wait briefly for its exit."""
        self.kill_server()
        self._kill_threads.shutdown(wait=False)
        if self._server is not None:
            with suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(self._server.wait, EXIT_TIMEOUT_SECONDS)

    async def _start_group(self, group: str, connection: socket.socket) -> None:
        self._close_group(group)
        ours, theirs = _control_pair()
        self._groups[group] = ours
        with theirs:
            socket.send_fds(ours, [SHARED_WORKER], [connection.fileno()])
            await self._fork(SHARED_WORKER, theirs)

    def _close_group(self, group: str) -> None:
        if control := self._groups.pop(group, None):
            control.close()

    async def _fork(self, kind: bytes, connection: socket.socket) -> None:
        """Have the server fork a worker. After an upgrade its imports are outdated, so a new server is started."""
        status = await asyncio.to_thread(_KEEPER_FILE.stat)
        installation = status.st_ino, status.st_mtime_ns
        if installation == self._installation and _pass_socket(self._control, kind, connection):
            return
        if self._control is not None:
            self._control.close()  # The server exits when it has served the requests that it has.
        ours, theirs = _control_pair()
        self._control = ours
        self._installation = installation
        with theirs:
            socket.send_fds(ours, [kind], [connection.fileno()])
            self._server = await asyncio.to_thread(_spawn_server, theirs)


def _control_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    return ours, theirs


def _pass_socket(control: socket.socket | None, kind: bytes, connection: socket.socket) -> bool:
    """Return False if no process reads from `control`."""
    if control is None:
        return False
    try:
        socket.send_fds(control, [kind], [connection.fileno()])
    except OSError:
        return False
    return True


def _spawn_server(control: socket.socket) -> subprocess.Popen[bytes]:
    """The server must not write bytecode, since that disk may hang."""
    command = [sys.executable, "-P", "-B", "-m", KEEPER_MODULE, FORK_OPTION, str(control.fileno())]
    null = subprocess.DEVNULL
    return subprocess.Popen(
        command, stdin=null, stdout=null, stderr=null, pass_fds=[control.fileno()], start_new_session=True
    )

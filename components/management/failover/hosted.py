"""Guards and workers as tasks of the calling process, for the `cluster` fixture of `covey.testing`.

A guard's deadlines are on the lease clock, and another process cannot follow a virtual one. The decisions and the
messages are those of a real node, but nothing is killed and no watchdog is armed, since the process is the test's own.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

from covey.components.records.guard_files import GUARD_SOCKET

from .component.running.guard_link import injected_launchers
from .guard.files import GuardFiles
from .guard.launcher import Launcher
from .guard.server import Guard
from .host.processes import Targets
from .model.messages import Order
from .worker.server import serve_connection

EXIT_TIMEOUT_SECONDS = 60.0
"""How long the guards may take to stop their services at the end of a test."""


class _HostedLauncher(Launcher):
    """Runs each worker as a task, which ends when the link closes its socket."""

    def __init__(self) -> None:
        super().__init__()
        self._kill_threads.shutdown()  # Nothing is killed.
        self._serving: set[asyncio.Task[None]] = set()

    def choose_cgroup(self, guard_directory: Path, service: str) -> None:
        return None

    async def kill(self, targets: Targets) -> tuple[int, list[int]]:
        return 0, []

    async def start(self, connection: socket.socket, group: str | None) -> None:
        task = asyncio.create_task(serve_connection(connection, keeper=0, pid=0))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    def release(self, group: str | None) -> None:
        """No process is shared."""


class _HostedGuard(Guard):
    def _arm(self, order: Order) -> None:
        """Leave the host's watchdog alone."""


async def _run_guard(guard: Guard, files: GuardFiles) -> None:
    with closing(files):
        await guard.run(files.directory / GUARD_SOCKET)


@asynccontextmanager
async def hosted_guards() -> AsyncIterator[None]:
    """Within the context, the nodes of this process run their guards on the current event loop."""
    guards: dict[Path, tuple[Guard, asyncio.Task[None]]] = {}

    def launch(folder: Path) -> None:
        if folder not in guards or guards[folder][1].done():
            folder.mkdir(mode=0o700, exist_ok=True)
            files = GuardFiles(folder)
            guard = _HostedGuard(files, _HostedLauncher())
            guards[folder] = guard, asyncio.create_task(_run_guard(guard, files))

    injected_launchers.append(launch)
    try:
        yield
    finally:
        injected_launchers.remove(launch)
        for guard, _ in guards.values():
            guard.terminate()
        async with asyncio.timeout(EXIT_TIMEOUT_SECONDS):
            await asyncio.gather(*(task for _, task in guards.values()))

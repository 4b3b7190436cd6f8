"""Guards and workers as tasks of the calling process, for the `cluster` fixture of `covey.testing`.

A guard's deadlines are on the lease clock, and another process cannot follow a virtual one. The decisions and the
messages are those of a real node, but nothing is killed and no watchdog is armed, since the process is the test's own.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, closing
from pathlib import Path

from .component.guard_link import injected_launchers
from .guard.files import GuardFiles
from .guard.server import Guard
from .guard.worker_link import WorkerLink
from .lines import MAX_LINE_BYTES, SOCKET
from .model.messages import Order
from .worker.server import Worker

EXIT_TIMEOUT_SECONDS = 60.0
"""How long the guards may take to stop their services at the end of a test."""


class _HostedWorkerLink(WorkerLink):
    """Runs the worker as a task, which ends when the link closes its socket."""

    _serving: asyncio.Task[None] | None = None

    @staticmethod
    def choose_cgroup(guard_directory: Path, service: str) -> None:
        return None

    async def kill_processes(self, cgroups: Collection[Path]) -> tuple[int, list[int]]:
        return 0, []

    async def _start_worker(self, connection: socket.socket) -> None:
        reader, writer = await asyncio.open_unix_connection(sock=connection, limit=MAX_LINE_BYTES)
        self._serving = asyncio.create_task(Worker(writer, keeper=0, pid=0).serve(reader))
        self._serving.add_done_callback(lambda _: writer.close())


class _HostedGuard(Guard):
    def _arm(self, order: Order) -> None:
        """Leave the host's watchdog alone."""


async def _run_guard(guard: Guard, files: GuardFiles) -> None:
    with closing(files):
        await guard.run(files.directory / SOCKET)


@asynccontextmanager
async def hosted_guards() -> AsyncIterator[None]:
    """Within the context, the nodes of this process run their guards on the current event loop."""
    guards: dict[Path, tuple[Guard, asyncio.Task[None]]] = {}

    def launch(folder: Path) -> None:
        if folder not in guards or guards[folder][1].done():
            folder.mkdir(mode=0o700, exist_ok=True)
            files = GuardFiles(folder)
            guard = _HostedGuard(files, _HostedWorkerLink)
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

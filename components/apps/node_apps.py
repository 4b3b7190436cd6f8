"""The apps of a node in one cluster: their supervisors, their records and their secrets."""

import asyncio
from collections import defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from contextvars import Context
from pathlib import Path
from typing import Any

from covey.bus.rpc.component_context import Local
from covey.components.interfaces.plugins import PluginObstacle
from covey.controllers.builtin.app.host_checks import read_secrets
from covey.controllers.builtin.app.interface import AppStatus
from covey.controllers.builtin.app.records import read_records, write_records
from covey.controllers.builtin.app.spec import AppSpec
from covey.controllers.packages.manifest import APP_CLASS
from covey.controllers.packages.usage import mark_used
from covey.errors import CoveyError, Failed, Retry

from .machine import Release
from .supervisor import Supervisor

SECRET_POLL_SECONDS = 1.0
"""How often the secrets are read. A change counts once two readings agree, as several files may change together."""

SECRET_RETRY_SECONDS = 60.0
"""How long to wait before secrets that a new copy did not accept are tried again."""


class NodeApps:
    """Changes of one app take turns, and go on when their caller gives up."""

    def __init__(self, local: Local) -> None:
        self.local = local
        self.is_online = asyncio.Event()
        self._specs = read_records(local.folder)
        self._supervisors: dict[str, Supervisor] = {}
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._recording = asyncio.Lock()
        self._tasks = asyncio.TaskGroup()
        self._has_started = asyncio.Event()
        self._is_stopping = False

    async def run(self) -> None:
        """Start the recorded apps once the node is online, and supervise until cancelled, which kills all copies."""
        async with self._tasks:
            await self.is_online.wait()
            for spec in self._specs.values():
                with suppress(OSError):  # A crash may have come between a mark and its record.
                    await self._mark_package(spec.name, spec)
                secrets = await _try_secrets(spec)
                if not self._is_stopping:
                    self._add_supervisor(spec.name, Release(spec, secrets or {}))
            self._has_started.set()
            await asyncio.Event().wait()

    async def stop(self) -> None:
        """Let all apps finish their work."""
        self._is_stopping = True
        await asyncio.gather(*(supervisor.stop() for supervisor in self._supervisors.values()))

    def status(self, name: str) -> AppStatus:
        """Return the dynamic attributes of an app."""
        supervisor = self._supervisors.get(name)
        return supervisor.status() if supervisor else AppStatus()

    def find_obstacles(self) -> Iterator[PluginObstacle]:
        """Yield each recorded app that keeps crashing, or has no ready copy."""
        for name in self._specs:
            status = self.status(name)
            if status.is_crashing:
                yield PluginObstacle(f"app {name} keeps crashing: {status.error}", failed=True)
            elif status.state != "running":
                yield PluginObstacle(f"app {name} has not started yet")

    async def deploy(self, spec: AppSpec) -> None:
        """Run an app with this spec from now on. Raises Failed if it does not become ready."""
        await self._take_turn(spec.name, self._deploy(spec))

    async def restart(self, name: str) -> None:
        """Replace an app's copy. Raises Failed if the new one does not become ready."""
        await self._take_turn(name, self._restart(name))

    async def remove(self, name: str) -> None:
        """Forget an app, and wait until it has stopped."""
        await self._take_turn(name, self._remove(name))

    async def _take_turn(self, name: str, change: Coroutine[Any, Any, None]) -> None:
        async def run() -> CoveyError | None:
            await self._has_started.wait()
            async with self._turns[name]:
                try:
                    await change
                except CoveyError as error:  # It is for the caller, and must not end the other tasks.
                    return error
            return None

        # A copy outlives the request, and its log lines must not have that request's trace id.
        if error := await asyncio.shield(self._tasks.create_task(run(), context=Context())):
            raise error

    async def _deploy(self, spec: AppSpec) -> None:
        release = Release(spec, await asyncio.to_thread(read_secrets, spec))
        if self._is_stopping:
            raise Retry("the node is stopping its apps")
        supervisor = self._supervisors.get(spec.name) or self._add_supervisor(spec.name, None)
        previous = supervisor.machine.current
        try:
            await supervisor.deploy(release)
            await self._record(spec.name, spec)
        except CoveyError:
            if previous is None:
                await self._drop_supervisor(spec.name)
            elif supervisor.machine.current is release:  # What runs must be what a reboot would start.
                await supervisor.deploy(previous)
            raise

    async def _restart(self, name: str) -> None:
        if name not in self._supervisors:
            raise Failed(f"this node has no app '{name}'")
        spec = self._specs[name]
        release = Release(spec, await asyncio.to_thread(read_secrets, spec))
        await self._supervisors[name].deploy(release, is_restart=True)

    async def _remove(self, name: str) -> None:
        if name in self._supervisors:
            await self._record(name, None)
            await self._drop_supervisor(name)

    async def _record(self, name: str, spec: AppSpec | None) -> None:
        async with self._recording:
            specs = {other: each for other, each in self._specs.items() if other != name}
            if spec:
                specs[name] = spec
            try:
                await self._mark_package(name, spec)
                await asyncio.to_thread(write_records, self.local.folder, specs)
            except OSError as error:
                raise Failed(f"cannot record the app '{name}': {error}") from None
            self._specs = specs

    async def _mark_package(self, name: str, spec: AppSpec | None) -> None:
        await asyncio.to_thread(mark_used, Path(self.local.folder), APP_CLASS, name, spec.package if spec else None)

    def _add_supervisor(self, name: str, current: Release | None) -> Supervisor:
        supervisor = self._supervisors[name] = Supervisor(name, current, self.local, self._tasks)
        self._tasks.create_task(self._follow_secrets(name, supervisor))
        return supervisor

    async def _drop_supervisor(self, name: str) -> None:
        await self._supervisors[name].stop()
        del self._supervisors[name]

    async def _follow_secrets(self, name: str, supervisor: Supervisor) -> None:
        """Deploy an app again when its secrets have changed. While they cannot be read, it keeps those that it has."""
        loop, machine = asyncio.get_running_loop(), supervisor.machine
        earlier = rejected = None
        retry_at = 0.0
        while not machine.is_stopped:
            await asyncio.sleep(SECRET_POLL_SECONDS)
            async with self._turns[name]:
                current = machine.current
                if current is None or not current.spec.secret_files:
                    continue
                secrets = await _try_secrets(current.spec)
                has_settled, earlier = secrets == earlier, secrets
                if secrets is None or secrets == current.secrets or not has_settled:
                    continue
                would_interrupt = not current.spec.overlap and machine.state == "running"
                if secrets == rejected and (would_interrupt or loop.time() < retry_at):
                    continue
                supervisor.log.info("a secret has changed")
                with suppress(CoveyError):  # The log and the status have the reason.
                    await supervisor.deploy(Release(current.spec, secrets))
                rejected = secrets if machine.current is current else None
                retry_at = loop.time() + SECRET_RETRY_SECONDS


async def _try_secrets(spec: AppSpec) -> dict[str, str] | None:
    try:
        return await asyncio.to_thread(read_secrets, spec)
    except Failed:
        return None

"""The guard's worker processes: which steps share one, and what happens when it hangs or dies."""

import asyncio
import signal
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest
from covey.components.management.failover.guard.launcher import Launcher
from covey.components.management.failover.guard.service_workers import ServiceWorkers
from covey.components.management.failover.guard.worker_link import WorkerLink
from covey.components.management.failover.lines import HUNG_HEARTBEATS
from covey.components.management.failover.model.messages import Plan
from covey.components.management.failover.model.steps import Step
from covey.components.records.failover import Definition, ResourceRef
from support.failover.flags import CLASS, FlagResources

pytestmark = pytest.mark.slow

FLAG = ResourceRef("Flag", "a")


class Services:
    """Two services with the same plan. Each read writes the process id of its worker to the file `reader`."""

    def __init__(self, folder: Path) -> None:
        self.flags = FlagResources(folder)
        (folder / "flag.yaml").write_text(CLASS.replace("'test -e", "'echo $PPID > reader; test -e"))
        node = {"node": 1, "node_name": "n1", "cluster_name": "test", "state_dir": str(folder)}
        self.source = {"class": "Flag", "key": "a", "stored": {}, "controller": "exec", "revision": "", "node": node}
        self.source |= {"options": {"files": ["flag.yaml"]}, "folder": str(folder)}
        self.launcher = Launcher()
        self.workers = {name: ServiceWorkers(name, None, self.launcher) for name in ("web", "db")}

    async def perform(self, service: str, operation, phase) -> str:
        plan = Plan(Definition((FLAG,)), (self.source,))
        return (await self.workers[service].perform(Step(operation, FLAG), self.source, plan, phase)).outcome

    async def reader(self, service: str, phase) -> psutil.Process:
        assert await self.perform(service, "probe", phase) in ("stopped", "running")
        return psutil.Process(int((self.flags.folder / "reader").read_text()))


@pytest.fixture
async def services(tmp_path: Path) -> AsyncIterator[Services]:
    created = Services(tmp_path)
    yield created
    await asyncio.gather(*(workers.close() for workers in created.workers.values()))
    await created.launcher.close()


async def test_a_hung_shared_worker_delays_no_stop_and_its_death_fails_no_probe(services: Services) -> None:
    shared = await services.reader("web", "stopped")
    assert await services.reader("db", "stopped") == shared
    shared.suspend()
    try:
        probe = asyncio.create_task(services.perform("web", "probe", "stopped"))
        assert await services.perform("db", "start", "starting") == "running"
        assert await services.perform("db", "stop", "stopping") == "stopped"
    finally:
        shared.kill()
    assert await probe == "stopped"


async def test_a_start_loads_the_controller_again_and_a_broken_one_does_not_fail_the_stop(services: Services) -> None:
    await services.reader("web", "stopped")
    (services.flags.folder / "flag.yaml").write_text("classes: [")
    assert await services.perform("web", "start", "starting") in ("failed", "missing")
    assert await services.perform("web", "stop", "stopping") == "stopped"
    assert await services.perform("web", "verify", "stopping") == "stopped"


async def test_a_fork_server_is_killed_when_it_hangs_but_not_while_it_is_busy(services: Services, monkeypatch) -> None:
    servers = []
    loop = asyncio.get_running_loop()
    spawned = asyncio.Event()

    def spawn_busy_server(control: socket.socket) -> subprocess.Popen[bytes]:
        command = ["sh", "-c", "echo; while :; do :; done"]
        server = subprocess.Popen(command, stdout=subprocess.PIPE, pass_fds=[control.fileno()])
        with server.stdout:
            server.stdout.readline()
        servers.append(server)
        loop.call_soon_threadsafe(spawned.set)
        return server

    heartbeat_seconds = 0.001
    monkeypatch.setattr("covey.components.management.failover.lines.HEARTBEAT_SECONDS", heartbeat_seconds)
    monkeypatch.setattr("covey.components.management.failover.guard.launcher._spawn_server", spawn_busy_server)
    probe = WorkerLink("web", None, services.launcher).perform(Step("probe", FLAG), services.source)
    await spawned.wait()
    for _ in range(3 * HUNG_HEARTBEATS):
        await asyncio.wait([probe], timeout=heartbeat_seconds)
    assert not probe.done()

    servers[0].send_signal(signal.SIGSTOP)
    result = await probe
    assert result.outcome == "failed"
    assert result.reason == "the guard killed its worker process, which did not respond within 30 s"
    assert await asyncio.to_thread(servers[0].wait) == -signal.SIGKILL

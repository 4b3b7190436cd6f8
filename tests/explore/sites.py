"""Where the nodes run: as tasks of this process on a virtual clock, or as real daemons."""

import asyncio
import json
import logging
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
from covey.components.daemon.process.inline import run_node
from covey.components.daemon.process.test_harness import SHIPPED
from covey.components.management.failover.hosted import hosted_guards
from covey.components.records.guard_files import has_guard
from covey.config.node import load_node
from covey.testing import Clock, Cluster
from support.failover.flags import kill_guard, remove_cgroups
from support.failover.ledger import put_ledger
from support.nodes.fake_packages import put_package
from support.nodes.wrong_clocks import wrong_clocks

from .directory import CALLS, ENTRIES
from .disks import Disks
from .host import CHECK_SCRIPT, FENCE_SCRIPT, JOB_SCRIPT

SERVERS = ("n1", "n2", "n3")
CONTROLLERS = {
    "simulated": "explore.controller:SimulatedHost",
    "databases": "explore.controller:SimulatedDatabases",
    "directory": "explore.directory:SharedDirectory",
}
SPARE_NODE = "n4"
NODES = (*SERVERS, SPARE_NODE)
NEW_HOST = "n5"
"""A host that is off, until a step lets it enrol under the spare node's name while the old host still runs."""

CLUSTER_NAME = "lab"
OTHER_CLUSTERS = ("dusk", "night")
"""The short-lived clusters that steps define beside the explored one."""


MEMORY = "/dev/shm"

CLOCK_SPEEDUP = 50.0
CLOCK_SPEEDUP_DURING_COMMANDS = 10.0
GUARD_EXIT_SECONDS = 40

_running_node: ContextVar[str] = ContextVar("running_node", default="-")


def node_of(host: str) -> str:
    return SPARE_NODE if host == NEW_HOST else host


class Site(ABC):
    """The files of four nodes that enrol with a shared secret, and the means to run them."""

    kind: str
    isolation: str

    def __init__(self) -> None:
        if "TMPDIR" not in os.environ and os.access(MEMORY, os.W_OK):
            tempfile.tempdir = MEMORY  # A real sync would hold the virtual clock back.
        self._cluster = Cluster(len(NODES) + 1)
        self.folder = self._cluster.folder
        self.nodes = {node.name: node for node in self._cluster}
        self._started: set[str] = set()
        self.secret = self.folder / "cluster.secret"
        self.secret.touch(0o600)
        self.secret.write_text(secrets.token_hex(32) + "\n")
        self.password = self.folder / "password"
        self.passwords: list[str] = []
        """All that the file `password` has held."""
        self.change_password()
        (self.folder / "journal").touch()
        (self.folder / "changes").touch()
        (self.folder / "check.sh").write_text(CHECK_SCRIPT)
        (self.folder / "job.sh").write_text(JOB_SCRIPT)
        (self.folder / "fence.sh").write_text(FENCE_SCRIPT)
        (self.folder / ENTRIES).mkdir()
        (self.folder / CALLS).touch()
        put_package(self.folder / "site", "covey-explore", {}, CONTROLLERS)
        self.python_path = [str(self.folder / "site"), str(Path(__file__).parents[1])]
        for name, node in self.nodes.items():
            node.environment["PYTHONPATH"] = os.pathsep.join(self.python_path)
            node.environment |= {"PIP_NO_INDEX": "1", "UV_OFFLINE": "1"}
            node.file.write_text(json.dumps(self._node_file(name)))

    def _node_file(self, name: str) -> dict[str, Any]:
        node = self.nodes[name]
        return {
            "node": {
                "name": node_of(name),
                "state_dir": name,
                "identity": {"value": f"machine-{name}"},
                "adapters": node.adapters,
                "port": node.port,
            },
            "security": {"mode": "curve", "key": {"file": node.key.name}},
            "cluster": {
                "name": CLUSTER_NAME,
                "servers": [self.nodes[server].address for server in SERVERS],
                "secret": {"file": self.secret.name},
            },
            "isolation": self.isolation,
            "lab": True,
            "controllers": {controller: {"enabled": False} for controller in SHIPPED},
        }

    def change_password(self) -> None:
        self.passwords.append(secrets.token_hex(12))
        temporary = self.password.with_suffix(".new")
        temporary.touch(0o600)
        temporary.write_text(self.passwords[-1] + "\n")
        temporary.replace(self.password)

    def addresses(self, name: str) -> list[str]:
        return [adapter.partition("/")[0] for adapter in self.nodes[name].adapters]

    def logs(self) -> list[Path]:
        return sorted([*self.folder.glob("*.log"), *self.folder.glob("*/failover/guard.log")])

    @contextmanager
    def _logging(self, now: Callable[[], float]) -> Iterator[None]:
        def annotate(record: logging.LogRecord) -> bool:
            record.node, record.clock = _running_node.get(), now()
            return True

        with closing(logging.FileHandler(self.folder / "episode.log")) as handler:
            handler.addFilter(annotate)
            handler.setFormatter(logging.Formatter("%(clock)7.2f %(node)s %(levelname)s %(name)s: %(message)s"))
            logging.root.setLevel(logging.INFO)
            logging.root.addHandler(handler)
            try:
                yield
            finally:
                logging.root.removeHandler(handler)

    @abstractmethod
    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the site's clock."""

    def was_started(self, name: str) -> bool:
        return name in self._started

    @abstractmethod
    def is_running(self, name: str) -> bool: ...

    @abstractmethod
    def start(self, name: str) -> None:
        """Start a daemon without waiting for it."""

    @abstractmethod
    async def stop(self, name: str) -> None:
        """Stop a daemon gracefully."""

    @abstractmethod
    async def kill_all(self, name: str) -> None:
        """End the daemon and the guard of a host that is cut off and has lost power."""

    @contextmanager
    def running_command(self) -> Iterator[None]:
        """Wrap the wait for a process that works in real time."""
        yield

    def processes(self) -> list[psutil.Process]:
        """Return the processes whose threads and descriptors must not leak."""
        return [psutil.Process()]

    def close(self) -> None:
        self._cluster.close()


class InProcess(Site):
    """Cheap enough for long waits and many episodes. A node can lose power, but has no process to kill."""

    kind = isolation = "inline"

    def __init__(self) -> None:
        super().__init__()
        self._clock = Clock()
        self._clock.loop.fastest = CLOCK_SPEEDUP
        self.disks = Disks(self._clock.loop)
        self.clock_errors: dict[str, float] = {}
        """The seconds by which each host's wall clock is ahead."""
        self._daemons: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}
        self._commands = 0
        self._power_losses = Counter[str]()
        put_ledger(self.folder / "site")

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        async def run_with_guards() -> T:
            with self._own_boot_ids(), wrong_clocks(_running_node) as self.clock_errors:
                async with hosted_guards():
                    return await main

        sys.path.insert(0, self.python_path[0])
        try:
            with self.disks.installed(), closing(self._clock), self._logging(self._clock.loop.time):
                return self._clock.loop.run_until_complete(run_with_guards())
        finally:
            sys.path.remove(self.python_path[0])

    @contextmanager
    def _own_boot_ids(self) -> Iterator[None]:
        """Give each host a new boot id after a power loss, so that it does not adopt the locks of its last boot."""

        def read_boot_id() -> str:
            name = _running_node.get()
            return f"{name}-boot-{self._power_losses[name]}"

        with (
            patch("covey.read_host_boot_id", read_boot_id),
            patch("covey.components.records.guard_files.read_host_boot_id", read_boot_id),
        ):
            yield

    @contextmanager
    def running_command(self) -> Iterator[None]:
        self._commands += 1
        self._clock.loop.fastest = CLOCK_SPEEDUP_DURING_COMMANDS
        try:
            yield
        finally:
            self._commands -= 1
            if not self._commands:
                self._clock.loop.fastest = CLOCK_SPEEDUP

    def is_running(self, name: str) -> bool:
        return name in self._daemons and not self._daemons[name][0].done()

    def start(self, name: str) -> None:
        shutdown = asyncio.Event()

        async def run_daemon() -> None:
            _running_node.set(name)
            try:
                await run_node(load_node(self.nodes[name].file), shutdown)
            except Exception:
                logging.exception("the daemon has crashed")

        self._daemons[name] = asyncio.create_task(run_daemon()), shutdown
        self._started.add(name)

    async def stop(self, name: str) -> None:
        task, shutdown = self._daemons[name]
        shutdown.set()
        await asyncio.wait([task])

    async def kill_all(self, name: str) -> None:
        """Cancel the node's tasks, and then undo whatever their clean-up wrote."""
        state = self.nodes[name].state
        image = state.with_suffix(".image")
        with suppress(shutil.Error):  # A thread may rename a temporary file meanwhile.
            shutil.copytree(state, image, ignore=shutil.ignore_patterns("*sock"))
        task, _ = self._daemons[name]
        task.cancel()
        await asyncio.wait([task])
        for _ in range(GUARD_EXIT_SECONDS * 2):
            if not has_guard(str(state)):
                break
            await asyncio.sleep(0.5)
        shutil.rmtree(state, ignore_errors=True)
        image.rename(state)
        self._power_losses[name] += 1


class Daemons(Site):
    """Real processes in real time, for kills of single processes and for blocking clients."""

    kind, isolation = "daemons", "process"

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        with self._logging(lambda: time.time() % 3600):
            return asyncio.run(main)

    def is_running(self, name: str) -> bool:
        return name in self._started and self.nodes[name].ended is None

    def start(self, name: str) -> None:
        self.nodes[name].start()
        self._started.add(name)

    async def stop(self, name: str) -> None:
        os.kill(self.nodes[name].pid, signal.SIGTERM)
        while self.is_running(name):  # noqa: ASYNC110 (another step may be waiting for the same process)
            await asyncio.sleep(0.05)

    async def kill_all(self, name: str) -> None:
        node = self.nodes[name]
        kill_guard(node.state)
        node.kill()
        kill_guard(node.state)  # The daemon may have replaced it.
        remove_cgroups(node.state)
        _forget_started_services(node.state)

    def processes(self) -> list[psutil.Process]:
        found = super().processes()
        for name in filter(self.is_running, NODES):
            for pid in self.nodes[name].processes():
                with suppress(psutil.Error):
                    found.append(psutil.Process(pid))
        return found


def _forget_started_services(state: Path) -> None:
    """Delete the guard's records, which a real reboot would invalidate by changing the kernel's boot id."""
    for record in state.glob("failover/*.started"):
        record.unlink()


SITES: dict[str, type[Site]] = {site.kind: site for site in (InProcess, Daemons)}

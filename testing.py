"""Test tools for plugin authors.

`check_controller` validates a controller against its description as a node would, without a node or pytest. The pytest
fixtures `node`, `cluster` and `clock` run nodes in-process on a virtual clock; enable them with `pytest_plugins =
["covey.testing"]`. The protocol simulator and the consistency checkers are exported here too.
The fixture `live_node` runs a real daemon, for tests of programs. The fixture `apps` runs a `covey.App` on a
daemon that all tests share.

`running_cluster` starts real daemons, which die with the test process. Each cluster has its own directory, loopback
addresses and port, so tests can run in parallel.
"""

import asyncio
import atexit
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import psutil

from .apps.app import App
from .apps.testing import IDLE_TIMEOUT_SECONDS, AppRunner, clear_node, wait_despite_failures, wait_until_idle
from .bus import virtual_clock
from .bus.polling import Poll
from .bus.rpc.typed.interface_check import check_interface
from .bus.transport.keys import make_keys
from .components.client.blocking.connection import SyncConnection, connect_sync
from .components.client.cluster_readiness import wait_until_ready
from .components.client.connection import Connection, connect
from .components.daemon.process.fork_server import ForkedProcess, ForkServer
from .components.daemon.process.test_harness import (
    SHIPPED,
    Clock,
    HostedCluster,
    HostedNode,
    hosted_cluster,
    with_timeout,
)
from .components.replay.player import replay_file
from .components.replay.report import Report
from .controllers.api.base import Controller
from .controllers.kit.contract_tests import ContractTest, Skipped, contract_of
from .controllers.kit.fake_node import FakeNode
from .controllers.kit.harness import check_controller
from .controllers.kit.replication_contract import CHECKS, InstanceDriver, run_check
from .controllers.kit.temporary_install import install_for_test
from .controllers.runtime.binding import bind
from .errors import CoveyError
from .plugins import management

if TYPE_CHECKING:
    from .bus.sim.linearizability import (
        NotLinearizable,
        Read,
        Register,
        Transaction,
        check_registers,
        check_transactions,
        check_watch,
    )
    from .bus.sim.nemesis import Nemesis
    from .bus.sim.simulation import Link, SimulationFailure, World

__all__ = [
    "Answer",
    "Apps",
    "Clock",
    "Cluster",
    "FakeNode",
    "HostedCluster",
    "HostedNode",
    "InstanceDriver",
    "Link",
    "Nemesis",
    "Node",
    "NotLinearizable",
    "Read",
    "Register",
    "SimulationFailure",
    "Transaction",
    "World",
    "check_controller",
    "check_interface",
    "check_registers",
    "check_transactions",
    "check_watch",
    "contract",
    "replication_contract",
    "running_cluster",
    "wait_until_idle",
]

_LAZY_IMPORTS = {
    **dict.fromkeys(("Link", "SimulationFailure", "World"), "sim.simulation"),
    "Nemesis": "sim.nemesis",
    **dict.fromkeys(("NotLinearizable", "Read", "Register", "Transaction"), "sim.linearizability"),
    **dict.fromkeys(("check_registers", "check_transactions", "check_watch"), "sim.linearizability"),
}

PATIENCE = 60.0
"""Default timeout in seconds, generous because test hosts are busy."""

_NODE_FILE = """\
node:
  name: {name}
  state_dir: ./{name}
  identity: generated
  adapters: [{adapters}]
  port: {port}
security: {security}
isolation: {isolation}
"""

_ONLY_HOST_CONTROLLER = (
    f"controllers: {{{', '.join(f'{name}: {{enabled: false}}' for name in SHIPPED if name != 'host')}}}\n"
)

MODE = "curve"
"""The default security mode."""


def _import_lazily(name: str) -> Any:
    """Import the simulator and the checkers on first use."""
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f".bus.{_LAZY_IMPORTS[name]}", __package__), name)


if not TYPE_CHECKING:  # Otherwise a type checker would accept any misspelt name.
    __getattr__ = _import_lazily


_ALL_CONTROLLERS_REPORTED_STEP = 24
"""The step of the boot log at which every controller has stored its first discovery."""

# The process asks the kernel to kill it when its parent dies, and then runs the `covey` command. It does not use
# `die_with_parent`, because `Node.python` may have another release of covey.
_START = "import ctypes; ctypes.CDLL(None).prctl(1, 9); from covey.cli import run; run()"


@cache
def preloaded() -> ForkServer:
    """The parent of the daemons of this process's tests."""
    modules = (
        "covey.cli.root",
        "covey.cli.node.commands",
        "covey.cli.lab.commands",
        "covey.cli.config.commands",
    )
    parent = ForkServer("covey.cli:run", *modules)
    atexit.register(parent.close)
    return parent


@cache
def _preloaded_client() -> ForkServer:
    """A smaller parent for commands that only call a daemon. A process takes longer to exit the more it inherits."""
    commands = [f"covey.cli.{name}.commands" for name in ("cluster", "failover", "node", "plugin", "resource", "tap")]
    parent = ForkServer("covey.cli:run", "covey.cli.root", "covey.components.client.connection", *commands, nodes=False)
    atexit.register(parent.close)
    return parent


_LOCAL_WORK_WORDS = frozenset(
    {"lab", "config", "check", "start", "init", "install", "restore", "force", "txn", "import", "export", "balance"}
) | {"support-bundle"}
"""Words of the commands that run a node or validate a file themselves."""


def fork_server_for(words: Sequence[str]) -> ForkServer:
    """Return the parent from which `covey WORDS…` runs fastest. Either parent can run any command."""
    return _preloaded_client() if _LOCAL_WORK_WORDS.isdisjoint(words) else preloaded()


@dataclass(frozen=True)
class Answer:
    """The exit code and output of a `covey` command."""

    code: int
    out: str
    err: str

    @property
    def data(self) -> Any:
        """The `data` of a command run with `-o json`."""
        document = json.loads(self.out)
        if "error" in document:
            raise AssertionError(f"the command failed: {document['error']}")
        return document["data"]

    @property
    def error(self) -> dict[str, str]:
        """The `code`, `message` and `hint` of a failed command run with `-o json`."""
        document: dict[str, str] = json.loads(self.out)["error"]
        return document


def run_covey(words: Sequence[str], environment: Mapping[str, str], timeout: float = 90.0) -> Answer:
    """Run `covey WORDS…` for at most `timeout` seconds. A traceback in the output fails the test."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        process = fork_server_for(words).start(["covey", *words], environment, out, err)
        try:
            code = process.wait(timeout)
        finally:
            process.kill()
            process.wait()
        outputs = []
        for file in (out, err):
            file.seek(0)
            outputs.append(file.read().decode())
    assert "Traceback (most recent call last)" not in "".join(outputs), "".join(outputs)
    return Answer(code, *outputs)


MAX_CONCURRENT_JOINS = 10
"""Maximum number of nodes that join concurrently."""


class Node:
    """A node of a `Cluster`, with its files and its daemon."""

    def __init__(
        self,
        number: int,
        folder: Path,
        adapters: list[str],
        port: int,
        isolation: str,
        environment: Mapping[str, str],
        mode: str = MODE,
        fresh: bool = False,
        hardware: bool = False,
    ) -> None:
        self.number = number
        self.name = f"n{number}"
        self.adapters = adapters
        self.port = port
        self.state = folder / self.name
        self.file = folder / f"{self.name}.yaml"
        self.log = folder / f"{self.name}.log"
        self.address = f"{adapters[0].partition('/')[0]}:{port}"
        self.environment = {**os.environ, **environment, "COVEY_STATE": str(self.state)}
        self.python: str | None = None
        """The interpreter of another covey installation to start the daemon with, for mixed-version tests."""
        self._fresh = fresh
        self._child: subprocess.Popen[bytes] | ForkedProcess | None = None
        self.mode = mode
        security = "{mode: open}"
        self.key = folder / f"{self.name}.key"
        if mode == "curve":
            make_keys(self.key)
            security = f"{{mode: curve, key: {{file: {self.name}.key}}}}"
        fields = {"name": self.name, "adapters": ", ".join(adapters), "port": port, "isolation": isolation}
        self.file.write_text(
            _NODE_FILE.format(**fields, security=security) + ("" if hardware else _ONLY_HOST_CONTROLLER)
        )

    def write_labels(self, labels: Mapping[str, str]) -> None:
        """Replace the labels in the node's file. They take effect at the next start or `covey reload`."""
        opening = f"node:\n  labels: {json.dumps(dict(labels), ensure_ascii=False)}\n"
        self.file.write_text(re.sub(r"(?m)^node:\n(  labels: .*\n)?", lambda _: opening, self.file.read_text()))

    # --- the daemon -----------------------------------------------------------------------------------------------

    @property
    def pid(self) -> int:
        """The process id of the running or most recent daemon."""
        assert self._child is not None, f"{self.name} was never started"
        return self._child.pid

    @property
    def ended(self) -> int | None:
        """The daemon's exit code (negative: the signal that ended it), None while it runs."""
        assert self._child is not None, f"{self.name} was never started"
        return self._child.poll()

    def start(self) -> None:
        """Start the daemon without waiting for it."""
        assert self._child is None or self.ended is not None, f"{self.name} is already running"
        with self.log.open("ab") as log:
            self._child = self._run(["node", "start", str(self.file)], log)

    def _run(self, words: Sequence[str], output: IO[bytes]) -> subprocess.Popen[bytes] | ForkedProcess:
        if not (self._fresh or self.python):
            return preloaded().start(["covey", *words], self.environment, output, output)
        return subprocess.Popen(
            [self.python or sys.executable, "-P", "-c", _START, *words],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    def stop(self, seconds: float = 30.0) -> int:
        """Stop the daemon gracefully with SIGTERM and return its exit code."""
        os.kill(self.pid, signal.SIGTERM)
        return self.wait_end(seconds)

    def wait_end(self, seconds: float = 30.0) -> int:
        """Wait until the daemon and all its processes have exited; return its exit code."""
        assert self._child is not None, f"{self.name} was never started"
        try:
            code = self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} did not exit within {seconds:g} s; {self.last_words()}") from None
        self._wait_for_all_processes()
        return code

    def kill(self) -> None:
        """Kill the daemon, and check that all its processes exit."""
        assert self._child is not None, f"{self.name} was never started"
        self._child.kill()
        self._child.wait()
        self._wait_for_all_processes()

    def processes(self) -> dict[int, str]:
        """Return the daemon's live processes, including itself, as `{pid: name}`."""
        return {pid: name for pid, name in _session_processes(self.pid) if name}

    def _wait_for_all_processes(self, seconds: float = 5.0) -> None:
        """Wait until all of the daemon's processes have exited. Kill any that remain, and raise AssertionError."""
        for _ in Poll(0.01, timeout=seconds):
            if not (strays := self.processes()):
                return
        for _ in Poll(0.01, timeout=seconds):
            if not (remaining := self.processes()):
                break
            strays |= remaining
            for pid in remaining:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        raise AssertionError(f"{self.name} exited and left processes running: {strays}")

    def last_words(self, lines: int = 30) -> str:
        """Return the end of the daemon's log, for messages."""
        tail = self.log.read_text(errors="replace").splitlines()[-lines:] if self.log.exists() else []
        return f"the end of {self.log}:\n" + "\n".join(f"    {line}" for line in tail)

    # --- talking to it --------------------------------------------------------------------------------------------

    def covey(self, *words: str, timeout: float = 90.0) -> Answer:
        """Run `covey WORDS…` on this node. A traceback in the output fails the test."""
        return run_covey(words, self.environment, timeout)

    def connect(self) -> AbstractAsyncContextManager[Connection]:
        """Connect to the node's bus: `async with node.connect() as bus`."""
        return connect(self.state)

    def call(self, service: str, verb: str, /, **arguments: Any) -> Any:
        """Call a method of a service on a new connection. An action may take until its deadline."""

        async def call_once() -> Any:
            async with connect(self.state, cluster="any") as bus:  # The call may move the node.
                return await bus.call(service, verb, **with_timeout(service, verb, arguments))

        return asyncio.run(call_once())

    def wait(
        self,
        what: str,
        holds: Callable[[Any], bool],
        seconds: float = PATIENCE,
        *,
        ask: tuple[str, str] = ("dcm", "cluster_status"),
        **arguments: Any,
    ) -> Any:
        """Poll the method `ask` until `holds(result)`, ignoring bus errors, and return that result.

        After `seconds`, or if the daemon exits, raises AssertionError with the last result and the end of the log.
        """
        return asyncio.run(self._wait(what, holds, time.monotonic() + seconds, ask, arguments))

    async def _wait(
        self,
        what: str,
        predicate: Callable[[Any], bool],
        deadline: float,
        method: tuple[str, str],
        arguments: dict[str, Any],
    ) -> Any:
        last_result: Any = "nothing"
        started_at = time.monotonic()

        async def pause() -> None:
            """Short waits end promptly, and long ones use little CPU time."""
            await asyncio.sleep(min(max((time.monotonic() - started_at) / 4, 0.05), 0.5))

        while True:
            try:
                async with connect(self.state, cluster="any") as bus:
                    while time.monotonic() < deadline:
                        last_result = await bus.call(*method, timeout=5.0, **arguments)
                        if predicate(last_result):
                            return last_result
                        await pause()
            except CoveyError as error:
                last_result = f"{error.code}: {error}"
            if time.monotonic() > deadline or self.ended is not None:
                raise AssertionError(f"{self.name}: waited for {what}, last saw {last_result}; {self.last_words()}")
            await pause()

    def prepared(self) -> dict[str, Any]:
        """Return the arguments of `dcm.node_define` for this node: its address and, in mode curve, a new join token."""
        token = self.call("dcm", "node_prepare")["token"] if self.mode == "curve" else None
        return {"address": self.address, "token": token}

    def joining(self) -> list[str]:
        """Return the arguments of `covey node define` for this node."""
        arguments = self.prepared()
        return [arguments["address"], *(["--token", arguments["token"]] if arguments["token"] else [])]

    def define(self, other: Node, **wanted: Any) -> Any:
        """Define another node to this one's cluster; return its definition."""
        return self.call("dcm", "node_define", timeout=30.0, **other.prepared(), **wanted)

    def wait_up(self) -> None:
        """Wait until the daemon responds on its bus."""
        self.wait("its daemon to respond", lambda _: True)

    def wait_online(self, seconds: float = PATIENCE) -> Any:
        """Wait until the node reports itself online; return its cluster status."""
        return self.wait("the node to be online", lambda status: status["node_state"] == "online", seconds)

    def wait_discovered(self, seconds: float = PATIENCE) -> None:
        """Wait until each controller has stored its resources or failed. A node can be online before that."""

        def reported(steps: Any) -> bool:
            return _ALL_CONTROLLERS_REPORTED_STEP in [
                step["step"] for step in steps if step["how"] in ("done", "failed")
            ]

        self.wait("its controllers to report", reported, seconds, ask=("dcm", "node_boot_log"))

    def wait_ready(self, seconds: float = PATIENCE, *, allow_failed: bool = False) -> None:
        """Wait until this node is ready, as `covey cluster wait-for ready` defines it. Other nodes may be down.

        With `allow_failed`, a plugin that has failed is not waited for. Raises AssertionError after `seconds`.
        """
        self._wait_ready(seconds, allow_failed=allow_failed, all_nodes=False)

    def _wait_ready(self, seconds: float, *, allow_failed: bool, all_nodes: bool) -> None:
        deadline = time.monotonic() + seconds
        self.wait_online(seconds)

        async def wait() -> None:
            async with self.connect() as bus:
                numbers = None if all_nodes else [bus.node.number]
                await wait_until_ready(bus, deadline - time.monotonic(), numbers, allow_failed=allow_failed)

        try:
            asyncio.run(wait())
        except CoveyError as error:
            raise AssertionError(f"{self.name}: {error.message}; {self.last_words()}") from None


class Cluster:
    """Real nodes on this host, iterable and indexed by node number. `close` stops and removes them.

    The first `servers` nodes become registry servers. With `fresh`, each daemon starts in a new interpreter instead of
    being forked. Only the `host` controller runs unless `hardware` is set, which a test must do to write its own
    `controllers:` section.
    """

    def __init__(
        self,
        nodes: int,
        *,
        isolation: str = "process",
        environment: Mapping[str, str] | None = None,
        mode: str = MODE,
        servers: int = 1,
        fresh: bool = False,
        hardware: bool = False,
    ) -> None:
        self.servers = servers
        self.folder = Path(tempfile.mkdtemp(prefix="cv", dir=_short_temp_directory()))
        adapters, port = _place(nodes)
        self._nodes = [
            Node(number, self.folder, adapters[number - 1], port, isolation, environment or {}, mode, fresh, hardware)
            for number in range(1, nodes + 1)
        ]

    def __iter__(self) -> Iterator[Node]:
        return iter(self._nodes)

    def __getitem__(self, number: int) -> Node:
        return self._nodes[number - 1]

    def up(self) -> None:
        """Start all nodes, form the cluster `lab`, and wait until they are ready, except for plugins that fail.

        If they are online but not ready after a minute, this gives a RuntimeWarning and returns.
        """
        for node in self:
            node.start()
        for node in self:
            node.wait_up()
        first, *others = self
        first.call("dcm", "cluster_define", name="lab")
        first.wait_online()
        for node in others:
            first.define(node, name=node.name, number=node.number)
            if node.number % MAX_CONCURRENT_JOINS == 0:
                node.wait_online()  # This waits for the current group of nodes.
        self.wait_online()
        for number in range(2, self.servers + 1):
            first.wait(  # The previous server may already vote while its promotion is still being committed, so retry.
                "another registry server to be accepted",
                lambda _: True,
                ask=("dcm", "registry_define_server"),
                number=number,
            )
            self.wait_voting(number)
        try:
            self.wait_ready(allow_failed=True)
        except AssertionError as error:  # A test may involve a plugin that neither reports nor fails.
            warnings.warn(f"the cluster is not ready: {error}", RuntimeWarning, stacklevel=2)

    def wait_voting(self, *numbers: int, ask: int = 1, seconds: float = PATIENCE) -> Any:
        """Wait until these nodes' registry servers vote, as the node `ask` sees it; return that `registry status`."""

        def voting(status: Any) -> bool:
            voters = {server["number"] for server in status["servers"] if server["state"] in ("primary", "follower")}
            return set(numbers) <= voters

        what = f"the registry servers {', '.join(map(str, numbers))} to vote"
        return self[ask].wait(what, voting, seconds, ask=("registry", "status"))

    def wait_online(self, seconds: float = PATIENCE) -> None:
        """Wait until every node sees all nodes online."""

        def all_online(status: Any) -> bool:
            return [entry["state"] for entry in status["nodes"]] == ["online"] * len(self._nodes)

        for node in self:
            node.wait("all nodes to be online", all_online, seconds)

    def wait_ready(self, seconds: float = PATIENCE, *, allow_failed: bool = False) -> None:
        """Wait like `covey cluster wait-for ready` on the first node. The arguments are those of `Node.wait_ready`."""
        self[1]._wait_ready(seconds, allow_failed=allow_failed, all_nodes=True)

    def show(self) -> None:
        """Print the end of each daemon's log, which pytest shows if the test fails."""
        for node in self:
            print(node.last_words(60))

    def close(self) -> None:
        """Kill all nodes, check that no process remains, and remove the files."""
        failures = []
        for node in self:
            try:
                if node._child is not None:
                    node.kill()
            except AssertionError as error:
                failures.append(str(error))
        shutil.rmtree(self.folder)
        assert not failures, "\n".join(failures)


@contextmanager
def running_cluster(
    nodes: int = 1,
    *,
    isolation: str = "inline",
    environment: Mapping[str, str] | None = None,
    mode: str = MODE,
    servers: int = 1,
    hardware: bool = False,
    labels: Mapping[int, Mapping[str, str]] | None = None,
) -> Iterator[Cluster]:
    """Yield a cluster with all nodes ready, and `labels` by node number. On exit, show the logs and remove it.

    A cluster that is not ready after a minute is yielded with a RuntimeWarning.
    """
    created = Cluster(
        nodes, isolation=isolation, environment=environment, mode=mode, servers=servers, hardware=hardware
    )
    with closing(created) as cluster:
        try:
            for number, node_labels in (labels or {}).items():
                cluster[number].write_labels(node_labels)
            cluster.up()
            yield cluster
        finally:
            cluster.show()


class Apps:
    """Runs apps in the background of a test. `bus` is a blocking connection to their node."""

    def __init__(self, bus: SyncConnection) -> None:
        self.bus = bus
        self._runner = AppRunner(bus.state_directory)

    def start(self, app: App) -> None:
        """Run an app until the test ends. Return once it is ready, or raise the error of its start."""
        self.bus.run_async(lambda _: self._runner.start(app))

    def wait_until_idle(self, timeout: float = IDLE_TIMEOUT_SECONDS) -> None:
        """The blocking form of `covey.testing.wait_until_idle`."""
        self.bus.call("bus", "ping")  # This sends the events that the blocking connection still holds.
        self.bus.run_async(lambda bus: wait_until_idle(bus, timeout))

    def replay(self, file: str | os.PathLike[str], *, ignore: str | Sequence[str] = ()) -> None:
        """Replay a recording to the started apps, as `covey tap play --calls` does. `ignore` is its `--ignore`.

        Raises AssertionError with each call whose reply or error differs, and each failure of a job or a handler that
        the recording does not have. Raises Refused if nothing can be replayed to the apps, and Timeout if a call hangs.
        What is skipped or only partly compared gives a RuntimeWarning. Done jobs are removed first, to free their ids.
        """
        ignored = [ignore] if isinstance(ignore, str) else ignore

        async def replay(bus: Connection) -> Report:
            return await replay_file(bus, Path(file), lambda _: wait_despite_failures(bus), ignored)

        self.wait_until_idle()
        report = self.bus.run_async(replay)
        if report.has_failed:
            lines = [line for difference in report.differences for line in difference.describe()]
            raise AssertionError("\n".join([*lines, *report.failures.new, report.describe()]))
        if report.is_partial:
            warnings.warn(f"{file}: {report.describe()}", RuntimeWarning, stacklevel=2)

    def stop(self) -> None:
        """Stop all apps, and raise the error of one that has failed."""
        self.bus.run_async(lambda _: self._runner.stop())


def _short_temp_directory() -> str:
    """Return the temporary directory, or /tmp if its path is too long for the Unix sockets in it."""
    default = tempfile.gettempdir()
    return default if len(os.fsencode(default)) <= 60 else "/tmp"


def _place(nodes: int) -> tuple[list[list[str]], int]:
    """Choose two random loopback networks, and two adjacent ports that are free on all their addresses."""
    rng = random.SystemRandom()
    for _ in range(100):
        # Each part has a fixed number of digits, so that column widths and message sizes are the same in every run.
        first, second, port = rng.randint(100, 250), rng.randrange(100, 254, 2), rng.randrange(20000, 32000, 2)
        hosts = [[f"127.{first}.{second + network}.{number}" for network in (0, 1)] for number in range(1, nodes + 1)]
        if all(_is_free(host, candidate) for pair in hosts for host in pair for candidate in (port, port + 1)):
            return [[f"{host}/24" for host in pair] for pair in hosts], port
    raise AssertionError("no port is free on loopback addresses")


def _is_free(host: str, port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def _session_processes(session: int) -> Iterator[tuple[int, str]]:
    """Yield `(pid, name)` of a session's live processes. A daemon's children stay in it even when orphaned."""
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):  # The process has exited in the meantime.
            if os.getsid(pid) != session:
                continue
            process = psutil.Process(pid)
            if process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                yield pid, process.name()


if find_spec("pytest"):
    import pytest

    @pytest.fixture
    def clock() -> Iterator[Clock]:
        """The virtual clock of `node` and `cluster`. Move it with `clock.advance("30s")`."""
        with closing(Clock()) as clock:
            yield clock

    @pytest.fixture
    def cluster(clock: Clock) -> Iterator[Callable[..., HostedCluster]]:
        """`cluster(3)` returns three online nodes in this process. Takes the options of `hosted_cluster`."""
        with ExitStack() as stack:
            features = AsyncExitStack()
            stack.callback(lambda: clock.run(features.aclose()))
            for context in management.load_hooks().extend_test_cluster():
                clock.run(features.enter_async_context(context))
            yield lambda nodes=1, **given: stack.enter_context(hosted_cluster(clock, *_place(nodes), **given))

    @pytest.fixture
    def node(cluster: Callable[..., HostedCluster]) -> HostedNode:
        """An online single-node cluster in this process."""
        return cluster()[1]

    @pytest.fixture
    def live_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
        """A new single-node cluster in a real daemon, which `covey.connect()` and `covey.connect_sync()` reach."""
        with running_cluster() as nodes:
            monkeypatch.setenv("COVEY_STATE", str(nodes[1].state))
            yield nodes[1]

    @pytest.fixture(scope="session")
    def _node_of_apps() -> Iterator[Node]:
        with running_cluster() as nodes:
            yield nodes[1]

    @pytest.fixture
    def apps(_node_of_apps: Node, monkeypatch: pytest.MonkeyPatch) -> Iterator[Apps]:
        """Runs apps on a real node that the tests share. After each, it removes jobs, events and the keys in /app/."""
        monkeypatch.setenv("COVEY_STATE", str(_node_of_apps.state))
        with connect_sync() as bus:
            started = Apps(bus)
            try:
                yield started
                started.stop()
            finally:
                clear_node(bus)

    def pytest_configure(config: pytest.Config) -> None:
        """A package counts as installed while it is tested, so that nodes find its plugins."""
        config.add_cleanup(install_for_test(config.rootpath))

    def pytest_enter_pdb() -> None:
        """Suspend deadlines, since the other threads keep running while pdb holds one."""
        virtual_clock.suspended.set()

    def pytest_leave_pdb() -> None:
        """Resume deadlines."""
        virtual_clock.suspended.clear()

    def pytest_runtest_teardown() -> None:
        """Resume deadlines after `quit` in pdb, for which pytest does not call `pytest_leave_pdb`."""
        virtual_clock.suspended.clear()


def contract(
    controller: type[Controller],
    *,
    options: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    actions: Mapping[str, Mapping[str, Any]] | None = None,
    define: Mapping[str, Mapping[str, Any] | Sequence[Mapping[str, Any]]] | None = None,
    set: Mapping[str, Mapping[str, Any]] | None = None,
    node: FakeNode | None = None,
) -> Callable[..., None]:
    """Return a parametrized test of a controller against its description: `test_contract = contract(Gpu)`.

    `options` are the controller's settings, with paths relative to `folder`. Operations with side effects run only if
    listed: `actions={"GpuDevice.Reset": {"Hard": True}}` runs on the first resource found, and `define={"Note":
    {"Name": "x", "Text": "y"}}` creates a resource and removes it again. `set={"Note": {"Text": "z"}}` changes that
    resource, or else the first one found, twice. The resources of the classes in `depends` are defined first.
    A list of resources for a class also tests concurrent removals. `node` supplies declarations and contents.
    """
    import pytest

    suite = contract_of(controller, options, folder, actions, define, node, set)

    @pytest.mark.parametrize("promise", list(suite.promises()), ids=lambda promise: promise.name)
    def test(promise: ContractTest) -> None:
        failure = ""
        try:
            suite.keep(promise)
        except Skipped as skipped:
            pytest.skip(str(skipped))
        except AssertionError as error:
            failure = str(error) or "the check failed"
        if failure:  # Failing inside the `except` block would make pytest show the error twice.
            pytest.fail(failure, pytrace=False)

    return test


def replication_contract(controller: type[Controller], driver: type[InstanceDriver]) -> Callable[[str], None]:
    """Return a parametrized test of a `covey.Replicable`: `test_replication = replication_contract(Db, DbDriver)`.

    Each case runs up to three real instances on loopback addresses, without a daemon.
    """
    import pytest

    @pytest.mark.parametrize("promise", list(CHECKS))
    def test(promise: str) -> None:
        adapters, port = _place(3)
        addresses = [pair[0].partition("/")[0] for pair in adapters]
        try:
            run_check(promise, bind("", controller), driver, addresses, port)
        except Skipped as skipped:
            pytest.skip(str(skipped))

    return test

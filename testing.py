"""Test tools for plugin authors.

`check_controller` validates a controller against its description as a node would, without a node or pytest. The pytest
fixtures `node`, `cluster` and `clock` run nodes in-process on a virtual clock; enable them with `pytest_plugins =
["covey.testing"]`. The protocol simulator and the consistency checkers are exported here too.

`running_cluster` starts real daemons, which die with the test process. Each cluster has its own folder, loopback
addresses and port, so tests can run in parallel.
"""

from __future__ import annotations

import asyncio
import atexit
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from .bus.transport.keys import make_keys
from .components.connection import Connection, connect
from .components.dcm.process.fork_server import ForkedProcess, ForkServer
from .components.dcm.process.test_harness import SHIPPED, Clock, HostedCluster, HostedNode, hosted_cluster, with_timeout
from .controllers.api.base import Controller
from .controllers.kit.contract_tests import ContractTest, Skipped, contract_of
from .controllers.kit.harness import check_controller
from .controllers.kit.temporary_install import install_for_test
from .errors import CoveyError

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
    "Clock",
    "Cluster",
    "HostedCluster",
    "HostedNode",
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
    "check_registers",
    "check_transactions",
    "check_watch",
    "contract",
    "running_cluster",
]

_LATER = {
    **dict.fromkeys(("Link", "SimulationFailure", "World"), "sim.simulation"),
    "Nemesis": "sim.nemesis",
    **dict.fromkeys(("NotLinearizable", "Read", "Register", "Transaction"), "sim.linearizability"),
    **dict.fromkeys(("check_registers", "check_transactions", "check_watch"), "sim.linearizability"),
}

_CONTROLLERS_READY = 24  # a step of the boot log

PATIENCE = 60.0
"""Default timeout in seconds, generous because test hosts are busy."""

_NODE = """\
node:
  name: {name}
  state_dir: ./{name}
  identity: generated
  adapters: [{adapters}]
  port: {port}
security: {security}
isolation: {isolation}
"""

_HOST_ALONE = f"controllers: {{{', '.join(f'{name}: {{enabled: false}}' for name in SHIPPED if name != 'host')}}}\n"

MODE = "curve"
"""The default security mode."""


def _later(name: str) -> Any:
    """Import the simulator and the checkers on first use."""
    if name not in _LATER:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f".bus.{_LATER[name]}", __package__), name)


if not TYPE_CHECKING:  # a type checker would accept any misspelt name
    __getattr__ = _later


# the process itself asks to die with its parent, then is what `covey …` is
_START = "import ctypes; ctypes.CDLL(None).prctl(1, 9); from covey.cli import run; run()"


@cache
def preloaded() -> ForkServer:
    """The parent of the daemons and commands of this process's tests."""
    modules = (
        "covey.cli.root",
        "covey.cli.node.commands",
        "covey.cli.lab.commands",
        "covey.components.dcm.node.config_file",
    )
    parent = ForkServer("covey.cli:run", *modules)
    atexit.register(parent.close)
    return parent


@dataclass(frozen=True)
class Answer:
    """The exit code and output of a `covey` command."""

    code: int
    out: str
    err: str

    @property
    def data(self) -> Any:
        """The `data` of a command run with `-o json`."""
        found = json.loads(self.out)
        if "error" in found:
            raise AssertionError(f"the command failed: {found['error']}")
        return found["data"]

    @property
    def error(self) -> dict[str, str]:
        """The `code`, `message` and `hint` of a failed command run with `-o json`."""
        found: dict[str, str] = json.loads(self.out)["error"]
        return found


def run_covey(words: Sequence[str], environment: Mapping[str, str], timeout: float = 90.0) -> Answer:
    """Run `covey WORDS…` for at most `timeout` seconds. A traceback in the output fails the test."""
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        running = preloaded().start(["covey", *words], environment, out, err)
        try:
            code = running.wait(timeout)
        finally:
            running.kill()
            running.wait()
        said = []
        for file in (out, err):
            file.seek(0)
            said.append(file.read().decode())
    assert "Traceback (most recent call last)" not in "".join(said), "".join(said)
    return Answer(code, *said)


AT_ONCE = 10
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
        text = {"name": self.name, "adapters": ", ".join(adapters), "port": port, "isolation": isolation}
        self.file.write_text(_NODE.format(**text, security=security) + ("" if hardware else _HOST_ALONE))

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
        self._gone()
        return code

    def kill(self) -> None:
        """Kill the daemon, and check that all its processes exit."""
        assert self._child is not None, f"{self.name} was never started"
        self._child.kill()
        self._child.wait()
        self._gone()

    def processes(self) -> dict[int, str]:
        """Return the daemon's live processes, including itself, as `{pid: name}`."""
        return {pid: name for pid, name in _sessions(self.pid) if name}

    def _gone(self, seconds: float = 5.0) -> None:
        """Wait until no process of the daemon is left; those that stay are ended, and named in an AssertionError."""
        strays: dict[int, str] = {}
        until = time.monotonic() + seconds
        while (left := self.processes()) and time.monotonic() < until + seconds:
            if time.monotonic() > until:
                strays |= left
                for pid in left:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            time.sleep(0.01)
        assert not strays, f"{self.name} exited and left processes running: {strays}"

    def last_words(self, lines: int = 30) -> str:
        """Return the end of the daemon's log, for messages."""
        found = self.log.read_text(errors="replace").splitlines()[-lines:] if self.log.exists() else []
        return f"the end of {self.log}:\n" + "\n".join(f"    {line}" for line in found)

    # --- talking to it --------------------------------------------------------------------------------------------

    def covey(self, *words: str, timeout: float = 90.0) -> Answer:
        """Run `covey WORDS…` on this node. A traceback in the output fails the test."""
        return run_covey(words, self.environment, timeout)

    def connect(self) -> AbstractAsyncContextManager[Connection]:
        """Connect to the node's bus: `async with node.connect() as bus`."""
        return connect(self.state)

    def call(self, service: str, verb: str, /, **arguments: Any) -> Any:
        """Call a method of a service on a new connection. An action may take until its deadline."""

        async def ask() -> Any:
            async with self.connect() as bus:
                return await bus.call(service, verb, **with_timeout(service, verb, arguments))

        return asyncio.run(ask())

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
        self, what: str, holds: Callable[[Any], bool], until: float, ask: tuple[str, str], arguments: dict[str, Any]
    ) -> Any:
        seen: Any = "nothing"
        while True:
            try:
                async with self.connect() as bus:
                    pause = 0.05
                    while time.monotonic() < until:
                        seen = await bus.call(*ask, timeout=5.0, **arguments)
                        if holds(seen):
                            return seen
                        await asyncio.sleep(pause)
                        pause = min(1.4 * pause, 0.5)
            except CoveyError as problem:
                seen = f"{problem.code}: {problem}"
            if time.monotonic() > until or self.ended is not None:
                raise AssertionError(f"{self.name}: waited for {what}, last saw {seen}; {self.last_words()}")
            await asyncio.sleep(0.05)

    def prepared(self) -> dict[str, Any]:
        """Return the arguments of `dcm.node_define` for this node: its address and, in mode curve, a new join token."""
        token = self.call("dcm", "node_prepare")["token"] if self.mode == "curve" else None
        return {"address": self.address, "token": token}

    def joining(self) -> list[str]:
        """Return the arguments of `covey node define` for this node."""
        given = self.prepared()
        return [given["address"], *(["--token", given["token"]] if given["token"] else [])]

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
            return any(one["step"] == _CONTROLLERS_READY and one["how"] in ("done", "failed") for one in steps)

        self.wait("its controllers to report", reported, seconds, ask=("dcm", "node_boot_log"))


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
        self.folder = Path(tempfile.mkdtemp(prefix="cv", dir=_short_folder()))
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
        """Start all nodes, form the cluster `lab`, and wait for nodes, registry servers and the first discovery."""
        for node in self:
            node.start()
        for node in self:
            node.wait_up()
        first, *others = self
        first.call("dcm", "cluster_define", name="lab")
        first.wait_online()
        for node in others:
            first.define(node, name=node.name, number=node.number)
            if node.number % AT_ONCE == 0:
                node.wait_online()  # those before have had their turn
        self.wait_online()
        for number in range(2, self.servers + 1):
            first.wait(  # not while the one before, which is seen to vote already, is still being made a voter
                "another registry server to be accepted",
                lambda _: True,
                ask=("dcm", "registry_define_server"),
                number=number,
            )
            self.wait_voting(number)
        with suppress(AssertionError):  # a test may be about a controller that never reports
            for node in self:
                node.wait_discovered()

    def wait_voting(self, *numbers: int, ask: int = 1, seconds: float = PATIENCE) -> Any:
        """Wait until these nodes' registry servers vote, as the node `ask` sees it; return that `registry status`."""

        def voting(status: Any) -> bool:
            found = {one["number"] for one in status["servers"] if one["state"] in ("primary", "follower")}
            return set(numbers) <= found

        what = f"the registry servers {', '.join(map(str, numbers))} to vote"
        return self[ask].wait(what, voting, seconds, ask=("registry", "status"))

    def wait_online(self, seconds: float = PATIENCE) -> None:
        """Wait until every node sees all nodes online."""

        def all_online(status: Any) -> bool:
            return [one["state"] for one in status["nodes"]] == ["online"] * len(self._nodes)

        for node in self:
            node.wait("all nodes to be online", all_online, seconds)

    def show(self) -> None:
        """Print the ends of the daemons' logs: pytest shows them when the test failed."""
        for node in self:
            print(node.last_words(60))

    def close(self) -> None:
        """Kill all nodes, check that no process remains, and remove the files."""
        problems = []
        for node in self:
            try:
                if node._child is not None:
                    node.kill()
            except AssertionError as problem:
                problems.append(str(problem))
        shutil.rmtree(self.folder)
        assert not problems, "\n".join(problems)


@contextmanager
def running_cluster(
    nodes: int = 1,
    *,
    isolation: str = "inline",
    environment: Mapping[str, str] | None = None,
    mode: str = MODE,
    servers: int = 1,
    hardware: bool = False,
) -> Iterator[Cluster]:
    """Yield a cluster with all nodes online. On exit, print the end of each log and remove the cluster."""
    made = Cluster(nodes, isolation=isolation, environment=environment, mode=mode, servers=servers, hardware=hardware)
    with closing(made) as cluster:
        try:
            cluster.up()
            yield cluster
        finally:
            cluster.show()


def _short_folder() -> str:
    """Return where temporary folders go, unless a local socket in one would have too long a path."""
    usual = tempfile.gettempdir()
    return usual if len(os.fsencode(usual)) <= 60 else "/tmp"


def _place(nodes: int) -> tuple[list[list[str]], int]:
    """Choose two loopback networks of one's own and a port that is free on all their addresses (and the next one)."""
    chance = random.SystemRandom()
    for _ in range(100):
        first, second, port = chance.randint(3, 250), chance.randrange(0, 254, 2), chance.randrange(20000, 32000, 2)
        hosts = [[f"127.{first}.{second + network}.{number}" for network in (0, 1)] for number in range(1, nodes + 1)]
        if all(_is_free(host, each) for pair in hosts for host in pair for each in (port, port + 1)):
            return [[f"{host}/24" for host in pair] for pair in hosts], port
    raise AssertionError("no port is free on loopback addresses")


def _is_free(host: str, port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def _sessions(session: int) -> Iterator[tuple[int, str]]:
    """Yield `(pid, name)` of the live processes of a session: a daemon's children stay in it whoever adopts them."""
    for path in Path("/proc").iterdir():
        if not path.name.isdecimal():
            continue
        try:
            if os.getsid(int(path.name)) != session:
                continue
            text = (path / "stat").read_text()
        except OSError:
            continue  # it ended meanwhile
        name, _, rest = text.partition("(")[2].rpartition(")")
        if rest.split()[0] not in "ZX":
            yield int(path.name), name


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
            yield lambda nodes=1, **given: stack.enter_context(hosted_cluster(clock, *_place(nodes), **given))

    @pytest.fixture
    def node(cluster: Callable[..., HostedCluster]) -> HostedNode:
        """An online single-node cluster in this process."""
        return cluster()[1]

    def pytest_configure(config: pytest.Config) -> None:
        """A package counts as installed while it is tested, so that nodes find its plugins."""
        config.add_cleanup(install_for_test(config.rootpath))


def contract(
    controller: type[Controller],
    *,
    options: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    actions: Mapping[str, Mapping[str, Any]] | None = None,
    define: Mapping[str, Mapping[str, Any]] | None = None,
) -> Callable[..., None]:
    """Return a parametrized test of a controller against its description: `test_contract = contract(Gpu)`.

    `options` are the controller's settings, with paths relative to `folder`. Operations with side effects run only if
    listed: `actions={"GpuDevice.Reset": {"Hard": True}}` runs on the first resource found, and `define={"Note":
    {"Name": "x", "Text": "y"}}` creates a resource and removes it again.
    """
    import pytest

    made = contract_of(controller, options, folder, actions, define)

    @pytest.mark.parametrize("promise", list(made.promises()), ids=lambda promise: promise.name)
    def test(promise: ContractTest) -> None:
        broken = ""
        try:
            made.keep(promise)
        except Skipped as why:
            pytest.skip(str(why))
        except AssertionError as problem:
            broken = str(problem) or "the check failed"
        if broken:  # not where it was caught: pytest would show it twice
            pytest.fail(broken, pytrace=False)

    return test

"""Contract tests of `Replicable`, for `covey.testing.replication_contract`.

Every call goes to a new controller object, and most calls are made twice, because failover repeats them after its
process was killed.
"""

import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, wait
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
from covey.bus.polling import Poll
from covey.bus.virtual_clock import run_in_real_time
from covey.controllers.api.base import Node
from covey.controllers.api.replication import InstanceStatus, Primary, PrimarySettings
from covey.controllers.runtime.binding import BoundController
from covey.errors import CoveyError, Diverged, Failed

from .contract_tests import Skipped
from .harness import open_harness

BLOCKED_SECONDS = 0.5
"""How long a write must go unacknowledged to count as waiting."""


@dataclass
class InstanceDriver(ABC):
    """What `replication_contract` cannot do through the controller. A test has one object for each node.

    The instance must listen only on `address`, a loopback address. `port` is free, and the same for all nodes.
    `directory` is empty, readable by every user, and removed after the test.
    """

    address: str
    port: int
    directory: Path

    timeout = 60.0
    """The seconds for which a test waits for a state."""

    @abstractmethod
    def options(self) -> Mapping[str, Any]:
        """Return the controller's options for one resource on this node, and create what they need. Called once."""

    @abstractmethod
    def create(self) -> None:
        """Create a database without rows, as an operator would, and leave it stopped."""

    @abstractmethod
    def write(self, row: int) -> None:
        """Add a row as a client, and wait for the acknowledgement without a timeout. Raise if it is refused."""

    @abstractmethod
    def read(self) -> Iterable[int]:
        """Return the rows of the running instance, which may be a replica."""

    @abstractmethod
    def wipe(self) -> None:
        """Delete the data of the stopped instance, as the replacement of a disk would."""

    def close(self) -> None:  # noqa: B027
        """Remove what a killed instance has left outside `directory`. This is optional, and called after each test."""


class Instance:
    """One node's instance in a test. `peers` has the address of every node."""

    def __init__(self, bound: BoundController, name: str, driver: InstanceDriver, peers: dict[str, str]) -> None:
        self.name, self.driver, self.replication = name, driver, ""
        self._bound, self._peers, self._options = bound, peers, driver.options()
        self._node = Node(int(name[1:]), name, state=str(driver.directory / "covey"))
        Path(self._node.state).mkdir(exist_ok=True)

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of `Replicable` once."""
        return run_in_real_time(self._call(method, arguments))

    async def _call(self, method: str, arguments: tuple[Any, ...]) -> Any:
        async with open_harness(self._bound, self._options, self.driver.directory, self._node) as harness:
            modes = {cls.name: cls.replication for cls in harness.bound.classes}
            found = [resource for resource in await harness.discover() if modes[resource["class"]]]
            assert len(found) == 1, f"{self.name} must discover one replicable resource, also while stopped: {found}"
            self.replication = modes[found[0]["class"]]
            return await harness.replicate(found[0], method, *arguments)

    def repeat(self, method: str, *arguments: Any) -> None:
        """Call a method twice."""
        for _ in range(2):
            self.call(method, *arguments)

    def status(self) -> InstanceStatus:
        """Call `instance_status`."""
        status: InstanceStatus = self.call("instance_status")
        return status

    def expect(self, when: str, **expected: Any) -> InstanceStatus:
        """Return the status, which must have these values."""
        status = self.status()
        actual = {name: getattr(status, name) for name in expected}
        assert actual == expected, f"{when}, {self.name} must report {expected}, not {actual}"
        return status

    def expect_rows(self, when: str, *rows: int) -> None:
        """Require exactly these rows."""
        actual = sorted(self.driver.read())
        assert actual == list(rows), f"{when}, {self.name} must have the rows {list(rows)}, not {actual}"

    def expect_read_only(self, when: str) -> None:
        """Require that the instance is a replica, and refuses a write."""
        self.expect(when, role="replica")
        assert self.begin_write(0).exception(self.driver.timeout), f"{when}, {self.name} must refuse writes"

    def wait_until(self, what: str, condition: Callable[[InstanceStatus], object]) -> None:
        """Poll the status until the condition is true."""
        for _ in Poll(0.05, timeout=self.driver.timeout):
            try:
                seen: object = (status := self.status())
                if condition(status):
                    return
            except Failed as error:
                seen = error
        raise AssertionError(f"{self.name} must {what}, but reports {seen}")

    def begin_write(self, row: int) -> Future[None]:
        """Write in a thread, since a commit may wait for ever."""
        result: Future[None] = Future()

        def write() -> None:
            try:
                self.driver.write(row)
                result.set_result(None)
            except Exception as error:
                result.set_exception(error)

        threading.Thread(target=write, daemon=True).start()
        return result

    def write(self, row: int, begun: Future[None] | None = None) -> None:
        """Require that a write is acknowledged."""
        result = begun or self.begin_write(row)
        assert wait([result], self.driver.timeout).done, f"{self.name} must acknowledge the row {row}"
        result.result()

    def settings(self, term: int, *wait_for: str) -> PrimarySettings:
        """Return the settings of a primary in this test."""
        return PrimarySettings(term, wait_for, self._peers)

    def start(self) -> None:
        """Start the instance, which must then be a read-only replica of nobody."""
        self.repeat("start_instance")
        self.expect_read_only("after start_instance")
        self.expect("after start_instance", streaming=False)

    def stop(self) -> None:
        """Stop the instance, and require that its main process has exited."""
        processes = self.processes()[:1]
        self.repeat("stop_instance")
        self.expect("after stop_instance", role="stopped", pid=0)
        assert not any(map(_is_alive, processes)), "stop_instance must wait for the process to exit"

    def promote(self, term: int, *wait_for: str) -> Primary:
        """Promote the running replica."""
        self.repeat("promote", self.settings(term, *wait_for))
        self.expect("after promote", role="primary", term=term)
        return Primary(self.name, self.driver.address, term)

    def create_primary(self) -> Primary:
        """Create a database, make it the primary in term 1, and write the row 1."""
        self.driver.create()
        self.start()
        primary = self.promote(1)
        self.write(1)
        return primary

    def follow(self, primary: Primary) -> None:
        """Make the running replica stream."""
        self.repeat("follow", primary)
        self.wait_until("stream after follow", lambda status: status.streaming)
        self.expect("after follow", role="replica", term=primary.term)

    def rejoin(self, primary: Primary) -> str:
        """Replace the data, make the instance stream, and return its data id."""
        self.call("stop_instance")
        before = self.status().data_id
        self.call("rejoin", primary)
        data_id = self.expect("after rejoin", term=primary.term).data_id
        assert data_id not in ("", before), "rejoin must give the instance a new data id"
        self.call("start_instance")
        self.follow(primary)
        return self.expect("after the start that follows rejoin", data_id=data_id).data_id

    def catch_up(self, primary: Instance) -> None:
        """Wait until both sides report that this replica has the primary's present position."""
        position, data_id = primary.status().position, self.status().data_id
        assert position is not None, "a primary must report its position"
        primary.wait_until(
            f"report the offset {position[1]} in streams[{data_id!r}]",
            lambda status: status.streams.get(data_id, -1) >= position[1],
        )
        self.wait_until(f"reach the position {position}", lambda status: (status.position or (-1, -1)) >= position)

    def processes(self) -> list[psutil.Process]:
        """Return the main process and its descendants."""
        with suppress(psutil.NoSuchProcess):
            if pid := self.status().pid:
                return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        return []

    def kill(self) -> None:
        """Kill the instance as a crash would."""
        _kill(self.processes())
        self.wait_until("exit when its pid is killed", lambda status: status.role == "stopped")

    def close(self) -> None:
        """Leave no process behind, whatever state a failed test has left."""
        with suppress(CoveyError, AssertionError):
            self.call("stop_instance")
        with suppress(CoveyError, AssertionError):
            _kill(self.processes())
        self.driver.close()


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def _kill(processes: list[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def _check_identity(first: Instance, second: Instance, _: Instance) -> None:
    """Existing data has an id and an origin of its own. A start and a stop keep both, and a wipe ends the id."""
    first.stop()
    first.expect("without data", data_id="")
    first.driver.create()
    second.driver.create()
    new, other = first.expect("before the first start", role="stopped", term=0), second.status()
    is_valid = new.data_id.isascii() and new.data_id.isalnum() and new.data_id == new.data_id.lower()
    assert is_valid and len(new.data_id) <= 32, f"{new.data_id!r} must be 1 to 32 lower-case letters and digits"
    assert new.data_id != other.data_id and new.origin != other.origin, "two databases must differ in id and origin"
    first.start()
    first.promote(1)
    first.stop()
    first.expect("after a start and a stop", data_id=new.data_id, origin=new.origin)
    first.driver.wipe()
    first.expect("after a wipe", data_id="")
    first.driver.create()
    assert first.status().data_id != new.data_id, "new data must have a new data id"


def _check_restart(first: Instance, *_: Instance) -> None:
    """A stopped primary keeps its rows, data id and term, and starts as a replica. Only `promote` changes that."""
    first.create_primary()
    first.repeat("configure_primary", first.settings(2))
    data_id = first.expect("after configure_primary", role="primary", term=2).data_id
    first.stop()
    first.expect("while stopped", data_id=data_id, term=2)
    first.start()
    first.expect("after a restart", data_id=data_id, term=2)
    first.expect_rows("after a restart", 1)
    with suppress(CoveyError):
        first.call("configure_primary", first.settings(2))
    first.expect_read_only("after configure_primary on a replica")


def _check_crash(first: Instance, *_: Instance) -> None:
    """A killed primary keeps its term and starts as a replica. It has every acknowledged row, or a new data id."""
    first.create_primary()
    first.stop()  # The restart puts data on the disk, also for a database that writes only snapshots.
    first.start()
    first.promote(2)
    first.write(2)
    before = first.status()
    first.kill()
    data_id = first.expect("after a crash", term=2, origin=before.origin).data_id
    first.start()
    if before.data_id in (data_id, first.status().data_id):
        first.expect_rows("with the same data id after a crash", 1, 2)


def _check_hang(first: Instance, *_: Instance) -> None:
    """An instance that hangs is not reported as stopped, and `stop_instance` ends it."""
    first.create_primary()
    processes = first.processes()
    assert processes, "a running instance must report its pid"
    try:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        with suppress(Failed):
            assert first.status().role != "stopped", "an instance that hangs must not be reported as stopped"
        first.call("stop_instance")
        assert not _is_alive(processes[0]), "stop_instance must end an instance that hangs"
    finally:
        _kill(processes)


def _check_replica(first: Instance, second: Instance, _: Instance) -> None:
    """A clone streams under a data id of its own. After a restart it keeps that and its term, and follows nobody."""
    primary = first.create_primary()
    data_id = second.rejoin(primary)
    assert data_id != first.status().data_id, "a clone must not have its primary's data id"
    first.write(2)
    second.catch_up(first)
    second.expect_read_only("while streaming")
    second.stop()
    second.expect("while stopped", data_id=data_id, origin=first.status().origin, term=1)
    second.start()
    first.write(3)
    time.sleep(BLOCKED_SECONDS)
    second.expect_rows("as a replica of nobody", 1, 2)
    second.rejoin(primary)


def _check_switchover(first: Instance, second: Instance, third: Instance) -> None:
    """After the primary has stopped, a promoted replica has every row, and the others can follow it."""
    primary = first.create_primary()
    for replica in (second, third):
        replica.rejoin(primary)
        replica.catch_up(first)
    first.write(2)
    first.stop()
    primary = second.promote(2)
    second.expect_rows("after a switchover", 1, 2)
    second.write(3)
    first.start()
    for replica in (third, first):
        replica.follow(primary)
        replica.catch_up(second)
    third.stop()
    third.expect("after following a new primary", term=2)
    second.stop()
    first.promote(3)
    first.expect_rows("after a switchover back", 1, 2, 3)


def _check_diverged(first: Instance, second: Instance, _: Instance) -> None:
    """`follow` refuses to discard a row that the new primary lacks, and changes nothing. `rejoin` discards it."""
    second.rejoin(first.create_primary())
    second.catch_up(first)
    second.stop()
    first.write(2)
    first.stop()
    second.start()
    primary = second.promote(2)
    second.write(3)
    first.start()
    data_id = first.status().data_id
    for _attempt in range(2):
        with suppress(Diverged):
            first.call("follow", primary)
            raise AssertionError("follow must raise Diverged if the primary lacks one of the replica's rows")
    first.expect("after Diverged", data_id=data_id, term=1, streaming=False)
    first.expect_rows("after Diverged", 1, 2)
    first.rejoin(primary)
    first.catch_up(second)
    second.stop()
    first.promote(3)
    first.expect_rows("after rejoin", 1, 3)


def _check_wait_for(first: Instance, second: Instance, third: Instance) -> None:
    """A commit waits for every replica in `wait_for`, from the first write after a promotion."""
    first.status()
    if first.replication != "synchronous":
        raise Skipped("the class is asynchronous")
    primary = first.create_primary()
    ids = [replica.rejoin(primary) for replica in (second, third)]
    first.repeat("configure_primary", first.settings(1, *ids))
    assert sorted(first.status().wait_for) == sorted(ids), "the status must report the wait_for that is in effect"
    first.write(2)
    third.stop()
    waiting = first.begin_write(3)
    assert not wait([waiting], BLOCKED_SECONDS).done, "a commit must wait for every replica in wait_for"
    first.repeat("configure_primary", first.settings(1, ids[0]))
    first.write(3, waiting)
    first.kill()
    second.promote(2, "nobody")
    second.expect_rows("after a failover", 1, 2, 3)
    waiting = second.begin_write(4)
    assert not wait([waiting], BLOCKED_SECONDS).done, "the first commit after promote must obey wait_for"
    second.call("configure_primary", second.settings(2))
    second.write(4, waiting)


CHECKS: dict[str, Callable[[Instance, Instance, Instance], None]] = {
    "identity": _check_identity,
    "restart": _check_restart,
    "crash": _check_crash,
    "hang": _check_hang,
    "replica": _check_replica,
    "switchover": _check_switchover,
    "diverged": _check_diverged,
    "wait-for": _check_wait_for,
}


def run_check(name: str, bound: BoundController, driver: type[InstanceDriver], addresses: list[str], port: int) -> None:
    """Run one of `CHECKS` on three new instances. Raises AssertionError, Skipped or the controller's error."""
    peers = {f"n{number}": address for number, address in enumerate(addresses, 1)}
    with ExitStack() as stack:
        instances = []
        for node, address in peers.items():
            # pytest's directories are private, and too long for Unix sockets.
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cv", dir="/tmp")))
            directory.chmod(0o755)
            instances.append(Instance(bound, node, driver(address, port, directory), peers))
            stack.callback(instances[-1].close)
        CHECKS[name](*instances)

"""Builders of replicas and state machines for the registry's unit tests."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from covey.bus.machine import Asked, Effect, Notify, Persist, Persisted, Reply
from covey.components.registry import create, messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.raft.replay import encode_snapshot, recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Loaded
from covey.components.registry.storage.layout import registry_directory
from covey.components.registry.storage.write_ahead_log import Disk
from support.registry.results import to_plain
from support.registry.world import loaded_from

CLUSTER = "c-1"
NODE = {"number": 1, "name": "n1", "id": "id-1", "definition_id": "d-1", "addresses": ["127.1.0.1/16"], "port": 7400}


class Builders:
    """Builders; one instance serves all tests."""

    cluster = CLUSTER
    node = NODE

    def bootstrap(self, state: Path) -> Path:
        """Bootstrap a registry and return its replica's directory."""
        create(state / CLUSTER, cluster_id=CLUSTER, cluster_name="blue", node=NODE, servers=[1])
        return registry_directory(state / CLUSTER)

    def bootstrap_record(self) -> bytes:
        """Return the record of a first entry, for tests without files."""
        then = (
            ("/cluster/definition", b"\x80"),
            ("/cluster/servers", b"\x82\xa7servers\x91\x01\xa7primary\x01"),
            ("/nodes/1", b"\x80"),
        )
        return entries.encode(entries.Entry(1, 1, 0, entries.Bootstrap(CLUSTER, 0, then)), records.INITIAL_DIGEST)

    def make_machine(self, disk: list[list[bytes]] | None = None, settings: Settings | None = None) -> RegistryMachine:
        """Return a state machine on an in-memory disk, which by default has only the bootstrap entry."""
        settings = settings or Settings()
        written = disk if disk is not None else [[self.bootstrap_record()]]
        return RegistryMachine(1, recover(loaded_from(written), settings), settings, Random(1))


class ReplicaWriter:
    """Appends transactions to a replica, and keeps the state that loading it must produce."""

    def __init__(self, directory: Path, settings: Settings) -> None:
        disk, loaded = Disk.open(directory, CLUSTER, settings)
        assert disk is not None, loaded.damaged
        self.disk, self.settings = disk, settings
        recovered = recover(loaded, settings)
        self.store, self.last_digest = replay_all(loaded), recovered.last_digest

    def encode(self, count: int, size: int = 40) -> list[bytes]:
        """Make the records of `count` more transactions and apply them."""
        encoded = []
        for _ in range(count):
            index = self.store.index + 1
            value = b"\xc4" + bytes([size]) + bytes([index % 256]) * size
            body = entries.Transaction(f"id-{index}", (), ((f"/app/k{index % 7}", value),), ())
            entry = entries.Entry(self.store.epoch, index, index * 10, body)
            record = entries.encode(entry, self.last_digest)
            self.last_digest = records.digest_of(record)
            self.store.apply(entry)
            encoded.append(record)
        return encoded

    def encode_conflicting(self, count: int, size: int = 40) -> list[bytes]:
        """Make the records of `count` entries that will be truncated, without applying them."""
        encoded, digest = [], self.last_digest
        for offset in range(1, count + 1):
            value = b"\xc4" + bytes([size]) + b"!" * size
            body = entries.Transaction("", (), (("/app/doomed", value),), ())
            record = entries.encode(entries.Entry(self.store.epoch, self.store.index + offset, 0, body), digest)
            digest = records.digest_of(record)
            encoded.append(record)
        return encoded

    def truncation_record(self) -> bytes:
        """Make the record that truncates the conflicting entries."""
        return records.encode_truncation(self.store.index, self.store.epoch, self.last_digest)

    def append(self, count: int, size: int = 40) -> None:
        self.disk.append(self.encode(count, size))

    def append_with_truncation(self, conflicting: int, count: int) -> None:
        """Write conflicting entries, truncate them, and write and commit others in their place."""
        self.disk.append(self.encode_conflicting(conflicting))
        self.disk.append([self.truncation_record(), *self.encode(count), records.encode_commit_hint(self.store.index)])

    def snapshot_record(self) -> bytes:
        return encode_snapshot(self.store, self.last_digest)

    def write_snapshot(self) -> None:
        self.disk.write_snapshot(self.snapshot_record())
        self.disk.trim()


def replay_all(loaded: Loaded) -> Store:
    """Return the state of an intact replica, including its uncommitted entries."""
    assert not loaded.damaged, loaded.damaged
    recovered = recover(loaded, Settings())
    assert not recovered.damaged, recovered.damaged
    store = recovered.store
    for index in range(store.index + 1, recovered.log.last_index + 1):
        store.apply(recovered.log.entry_at(index))
    store.check_invariants()
    return store


class MachineDriver:
    """Steps a state machine on an in-memory disk, and collects its effects."""

    def __init__(self, machine: RegistryMachine, disk: list[list[bytes]]) -> None:
        self.machine, self.disk = machine, disk
        self.now = 100.0
        self.replies: dict[int, Any] = {}
        self.published: list[Any] = []
        self.sent: list[Any] = []
        self.snapshots: list[bytes] = []
        self.pending: list[Persist] = []
        self._request = 0

    def step(self, event: Any = None) -> list[Effect]:
        effects = self.machine.step(self.now, event)
        self.machine.check_invariants()
        for effect in effects:
            match effect:
                case Persist():
                    self.pending.append(effect)
                case Reply():
                    assert effect.request not in self.replies, "a request got two responses"
                    self.replies[effect.request] = to_plain(effect.result)
                case Notify(what="snapshot"):
                    self.snapshots.append(bytes(effect.body))
                case Notify():
                    pass
                case _:
                    (self.published if hasattr(effect, "topic") else self.sent).append(effect)
        return effects

    def submit(self, request: Any, alone: bool = True) -> int:
        """Send a request and return its number. With `alone`, it is the only one of its event loop iteration."""
        self._request += 1
        self.step(Asked(self._request, request, cause=f"c{self._request}"))
        if alone and self.machine.deadline == 0.0:
            self.step()
        return self._request

    def sync(self, count: int | None = None) -> None:
        """Complete the next `count` writes, or all."""
        completed, self.pending = self.pending[:count], self.pending[count:] if count is not None else []
        if completed:
            self.disk.extend(list(write.data) for write in completed)
            self.step(Persisted(completed[-1].number))
            if count is None and self.pending:
                self.sync()

    def execute(self, request: Any) -> Any:
        """Send a request, complete its writes and return the response."""
        request_number = self.submit(request)
        self.sync()
        return self.replies[request_number]

    def open_writes(self) -> MachineDriver:
        """Elect the server and enable writes."""
        self.step()
        self.sync()
        self.step(messages.GroupFormed())
        self.sync()
        assert self.machine.phase == "writes"
        return self


@pytest.fixture(scope="session")
def builders() -> Builders:
    return Builders()


@pytest.fixture
def driver(builders: Builders) -> MachineDriver:
    """A state machine on a newly bootstrapped log."""
    disk = [[builders.bootstrap_record()]]
    return MachineDriver(builders.make_machine(disk), disk)


@pytest.fixture
def make_driver(builders: Builders) -> Callable[..., MachineDriver]:
    def make(disk: list[list[bytes]] | None = None, settings: Settings | None = None) -> MachineDriver:
        disk = disk if disk is not None else [[builders.bootstrap_record()]]
        return MachineDriver(builders.make_machine(disk, settings), disk)

    return make


@pytest.fixture(scope="session")
def writer() -> type[ReplicaWriter]:
    return ReplicaWriter


@pytest.fixture(scope="session")
def replay() -> Callable[[Loaded], Store]:
    return replay_all


@pytest.fixture(scope="session", params=["grown", "cut", "installed"])
def long_replica(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, builders: Builders
) -> tuple[Path, int, int]:
    """The directory, last index and state hash of a replica with several segments and snapshots.

    "grown" was only appended to. "cut" was truncated repeatedly, also across segments, and has commit hints.
    "installed" also received a leader's snapshot.
    """
    directory = builders.bootstrap(tmp_path_factory.mktemp("long"))
    writer = ReplicaWriter(directory, Settings(segment_bytes=700))
    for round in range(12):
        if request.param == "installed" and round == 6:
            writer.disk.append(writer.encode_conflicting(3))
            skipped = writer.encode(9)
            hint = records.encode_commit_hint(writer.store.index)
            writer.disk.append([*skipped[:2], writer.snapshot_record(), hint, *writer.encode(2)])
        if request.param == "grown" or round % 2:
            writer.append(1 + round % 3)
        else:
            writer.append_with_truncation(1 + round % 7, 1 + round % 3)
        if round in (3, 8) or (request.param != "installed" and round == 6):
            writer.write_snapshot()
    writer.disk.close()
    return directory, writer.store.index, writer.store.state_hash


@pytest.fixture
def replica_copy(tmp_path: Path, long_replica: tuple[Path, int, int]) -> Path:
    """A copy of that replica, which a test may damage."""
    return Path(shutil.copytree(long_replica[0], tmp_path / "copy"))

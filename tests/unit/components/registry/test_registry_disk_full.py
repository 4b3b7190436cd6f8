"""On a full disk, a write leaves no trace and fails with an error, and writes resume when there is space."""

import asyncio
import errno
import os
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Address, Persist, Received
from covey.components.interfaces.registry import Operation, RegistryStatus
from covey.components.registry import messages
from covey.components.registry.messages import AppendSystem, Get, Status, Transact
from covey.components.registry.raft.states import State
from covey.components.registry.requests.status import blocked_election_reason, merge_reports
from covey.components.registry.settings import Settings
from covey.components.registry.state import records
from covey.components.registry.storage import layout
from covey.components.registry.storage.durable_files import DiskFailed, NoSpaceError
from covey.components.registry.storage.wal_writer import Writer
from covey.components.registry.storage.write_ahead_log import Disk, load
from covey.errors import DiskFull, KeyNotFound, Refused
from support.registry.stepper import SETTINGS, Stepper

REASON = "/copy/log-1: No space left on device"


def put(key: str, id: str = "") -> Transact:
    return Transact(id, (), (Operation("put", key, 1),))


class FullDisk:
    """Replaces `os.pwrite`. Files may grow by a limited number of bytes in total, and preallocation fails."""

    def __init__(self, patch: pytest.MonkeyPatch, free_bytes: int, error: int = errno.ENOSPC) -> None:
        self.free_bytes, self._error = free_bytes, error
        self._write = os.pwrite
        patch.setattr(os, "pwrite", self.write)

    def write(self, descriptor: int, data: Any, offset: int) -> int:
        size = os.fstat(descriptor).st_size
        fits = bytes(data)[: max(size - offset, 0) + self.free_bytes]
        if not any(fits):
            raise OSError(self._error, os.strerror(self._error))
        count = self._write(descriptor, fits, offset)
        self.free_bytes -= max(offset + count - size, 0)
        return count


# --- files ---


@pytest.mark.parametrize("free_bytes", [0, 1, 200])
@pytest.mark.parametrize("segment_bytes", [1, 1 << 20], ids=["new segment", "same segment"])
@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
def test_a_write_that_does_not_fit_leaves_no_trace(
    tmp_path: Path,
    builders: Any,
    writer: Any,
    replay: Any,
    monkeypatch: pytest.MonkeyPatch,
    free_bytes: int,
    segment_bytes: int,
    error: int,
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings(segment_bytes=segment_bytes))
    with monkeypatch.context() as patch:
        disk = FullDisk(patch, 1 << 20, error)
        replica.append(1)
        index = replica.store.index
        before = {path.name: path.read_bytes() for path in directory.iterdir()}
        batch = replica.encode(8)
        for _ in range(2):
            disk.free_bytes = free_bytes
            with pytest.raises(NoSpaceError, match=r"log-0+"):
                replica.disk.append(batch)
        after = {path.name: path.read_bytes() for path in directory.iterdir()}
        assert after == before
    assert replay(load(directory, builders.cluster)[0]).index == index
    replica.disk.append(batch)
    replica.append(2)
    replica.disk.close()
    loaded, _ = load(directory, builders.cluster)
    assert replay(loaded).state_hash == replica.store.state_hash
    assert not loaded.repaired


def test_preallocated_space_is_usable_on_a_full_disk(
    tmp_path: Path, builders: Any, writer: Any, replay: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings(segment_bytes=64 * 1024))
    replica.append(1)
    written = 0
    with monkeypatch.context() as patch:
        FullDisk(patch, 0)
        while written < 1000:
            index = replica.store.index
            batch = replica.encode(1)
            try:
                replica.disk.append(batch)
            except NoSpaceError:
                break
            written += 1
            loaded, _ = load(directory, builders.cluster)
            assert (loaded.damaged, loaded.repaired) == ((), ()), "zeros after the last batch are not a torn write"
            assert replay(loaded).index > index
    assert 10 < written < 1000
    replica.disk.close()
    assert replay(load(directory, builders.cluster)[0]).index == index


@pytest.mark.parametrize("free", [100, 1 << 30], ids=["little free space", "space runs out"])
def test_preallocation_leaves_space_for_votes_and_the_next_segment(
    tmp_path: Path, builders: Any, writer: Any, monkeypatch: pytest.MonkeyPatch, free: int
) -> None:
    """On ext4, even a failed attempt takes the last free space, which would prevent elections."""

    def write(descriptor: int, data: Any, offset: int) -> int:
        if any(data):
            return real_pwrite(descriptor, data, offset)
        os.ftruncate(descriptor, offset + len(data) // 2)
        raise OSError(errno.ENOSPC, "No space left on device")

    replica = writer(builders.bootstrap(tmp_path), Settings(segment_bytes=2000))
    real_fstatvfs, real_pwrite = os.fstatvfs, os.pwrite
    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(
        os, "fstatvfs", lambda path: SimpleNamespace(f_frsize=real_fstatvfs(path).f_frsize, f_bavail=free)
    )
    for _ in range(20):
        replica.append(1)
        files = sorted((tmp_path).rglob("log-*"))
        assert files[-1].read_bytes()[-1:] != b"\0"
    assert len(files) > 1
    replica.disk.close()


def test_a_segment_releases_its_preallocation_before_the_next_one_is_created(
    tmp_path: Path, builders: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next one may need that space."""
    replica = writer(builders.bootstrap(tmp_path), Settings(segment_bytes=4000))
    while replica.disk._offset < 4000:
        replica.append(1)
    (log,) = tmp_path.rglob("log-*")
    assert log.stat().st_size > replica.disk._offset
    with monkeypatch.context() as patch:
        FullDisk(patch, 0)
        with pytest.raises(NoSpaceError):
            replica.disk.append(replica.encode(1))
        assert log.stat().st_size == replica.disk._offset
    replica.disk.close()


def test_the_old_hard_state_remains_if_the_new_one_does_not_fit(
    tmp_path: Path, builders: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    with monkeypatch.context() as patch:
        FullDisk(patch, 3)
        with pytest.raises(NoSpaceError):
            replica.disk.append([records.encode_hard_state(9), *replica.encode(1)])
    replica.disk.close()
    loaded, _ = load(directory, builders.cluster)
    assert loaded.current_term < 9 and not list(directory.glob("*.tmp"))


@pytest.mark.parametrize("call", ["ftruncate", "fsync"])
def test_a_failure_to_undo_a_write_is_fatal(
    tmp_path: Path, builders: Any, writer: Any, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    replica = writer(builders.bootstrap(tmp_path), Settings())

    def fail(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        FullDisk(patch, 5)
        patch.setattr(os, call, fail)
        with pytest.raises(DiskFailed, match=r"at byte \d+: No space left on device \(errno 28, ENOSPC\)"):
            replica.append(1)
    replica.disk.abandon()


# --- the writer thread ---


class SometimesFullDisk:
    """A disk that stores its batches unless it is full."""

    def __init__(self) -> None:
        self.full = False
        self.stored: list[bytes] = []

    def append(self, batch: list[bytes]) -> None:
        if self.full:
            raise NoSpaceError(errno.ENOSPC, "No space left on device", "/copy/log-1")
        self.stored += batch

    def close(self) -> None:
        pass


class BatchCountingDisk(SometimesFullDisk):
    """A disk that records the size of each batch."""

    def __init__(self) -> None:
        super().__init__()
        self.batches: list[int] = []

    def append(self, batch: list[bytes]) -> None:
        super().append(batch)
        self.batches.append(len(batch))


def test_writes_queued_behind_a_rejected_batch_are_discarded() -> None:
    asyncio.run(_write_after_a_rejected_batch())


async def _write_after_a_rejected_batch() -> None:
    disk, completed = SometimesFullDisk(), asyncio.Queue[int]()
    rejections = asyncio.Queue[str]()

    def on_disk_full(reason: str) -> None:
        writer.write(4, [b"d"])  # The state machine writes this in response.
        writer.flush()
        rejections.put_nowait(reason)

    writer = Writer(disk, completed.put_nowait, lambda: None, on_disk_full)  # type: ignore[arg-type]
    writer.write(1, [b"a"])
    writer.flush()
    assert await completed.get() == 1
    while writer._job:  # A job that ends during the busy wait below could not be restarted.
        await asyncio.wait([writer._job])
    disk.full = True
    writer.write(2, [b"b"])
    writer.flush()
    until = time.monotonic() + 20
    while not writer._discarding:  # The event loop does not know yet, and submits more.
        assert time.monotonic() < until
    disk.full = False
    writer.write(3, [b"c"])
    writer.flush()
    assert "No space" in await rejections.get()
    assert await completed.get() == 4
    await writer.close()
    assert disk.stored == [b"a", b"d"] and completed.empty() and rejections.empty()


def test_an_error_on_close_is_reported() -> None:
    asyncio.run(_fail_on_close())


async def _fail_on_close() -> None:
    class Failing(SometimesFullDisk):
        abandoned = False

        def close(self) -> None:
            raise DiskFailed("cannot write", "check the disk")

        def abandon(self) -> None:
            self.abandoned = True

    disk = Failing()
    writer = Writer(disk, lambda _: None, lambda: None, lambda _: None)  # type: ignore[arg-type]
    await writer.close()
    with pytest.raises(DiskFailed):
        await writer.wait_failed()
    assert disk.abandoned


def test_no_snapshot_is_written_after_the_replica_is_closed(tmp_path: Path, builders: Any, writer: Any) -> None:
    """A rebuild may have put another replica in the directory."""
    replica = writer(builders.bootstrap(tmp_path), Settings())
    replica.append(3)
    replica.disk.close()
    with pytest.raises(OSError, match="the replica is closed"):
        replica.disk.write_snapshot(replica.snapshot_record())
    assert not list(tmp_path.rglob("snapshot-*"))


# --- a single server ---


def report_disk_full(driver: Any) -> list[Persist]:
    """Reject the pending writes, and return those that the state machine issues in response."""
    driver.pending.clear()
    return [effect for effect in driver.step(messages.DiskSpaceExhausted(REASON)) if isinstance(effect, Persist)]


def test_pending_writes_fail_while_reads_continue_and_writes_resume_with_space(driver: Any) -> None:
    driver.open_writes()
    driver.execute(put("/app/old"))
    submitted = [driver.submit(put(f"/app/{number}", f"id-{number}")) for number in range(3)]
    source = Address("liveness")
    driver.step(Received(source, AppendSystem("s", driver.machine.epoch, "liveness.view", "", b"x"), "c"))
    hash_before = driver.machine.store.state_hash
    assert len(report_disk_full(driver)) == 1, "the smallest entry is tried at once"
    for request in submitted:
        error = driver.replies[request]
        assert type(error) is DiskFull and error.exit_code == 6
        assert "node 1 is full, nothing was written: /copy/log-1" in error.message
    assert [item.message.id for item in driver.sent if isinstance(item.message, messages.SystemRefused)] == ["s"]
    report_disk_full(driver)
    assert not driver.machine.writable and driver.machine.leading.primary == 1
    assert driver.execute(Status())["closed_because"] == f"the disk of node 1 is full: {REASON}"
    assert driver.execute(Get("/app/old"))["value"] == 1
    assert type(driver.execute(put("/app/more"))) is DiskFull and not driver.pending
    assert driver.machine.deadline == driver.now + 1.0
    driver.now += 1.0
    driver.step()
    driver.sync()
    assert driver.machine.writable and driver.machine.deadline is None
    assert driver.machine.store.state_hash == hash_before
    assert driver.execute(put("/app/1", "id-1"))["succeeded"], "a rejected id is not remembered"
    durable_records = [record for batch in driver.disk for record in batch]
    assert driver.machine.store.revision == 3 and durable_records


def test_writes_stay_enabled_if_only_a_large_one_does_not_fit(driver: Any) -> None:
    driver.open_writes()
    request = driver.submit(put("/app/large"))
    assert len(report_disk_full(driver)) == 1
    driver.sync()
    assert type(driver.replies[request]) is DiskFull
    assert driver.machine.writable and driver.execute(put("/app/small"))["succeeded"]


def test_entries_missing_from_a_full_disk_stay_in_memory_despite_snapshots() -> None:
    """They must be written once there is space again."""
    sim = Stepper(3, settings=msgspec.structs.replace(SETTINGS, snapshot_interval_bytes=300))
    sim.establish_leader(1)
    sim.manual_sync.add(1)
    durable = sim.durable_index(1)
    sim.step(1, messages.DiskSpaceExhausted("full"))
    for number in range(12):
        sim.put(1, "x" * 100 + str(number))
        sim.deliver_all()
    assert sim.commit_index(1) > durable + 10
    assert sim.raft(1).log.base.index <= durable
    sim.manual_sync.clear()
    sim.wait(1, 1.1)
    sim.deliver_all()
    assert sim.durable_index(1) == sim.last_index(1)


@pytest.mark.parametrize("refusals", [1, 3])
def test_a_server_that_starts_on_a_full_disk_waits_for_space(
    make_driver: Callable[..., Any], builders: Any, refusals: int
) -> None:
    disk = [[builders.bootstrap_record()]]
    driver = make_driver(disk)
    driver.step()
    for _ in range(refusals):
        assert not report_disk_full(driver)
        assert REASON in driver.machine.read_only_reason and driver.machine.phase == "stale"
        driver.now += 1.0
        driver.step()
    driver.sync()
    assert driver.machine.phase == "reads" and driver.machine.epoch >= 2
    driver.step(messages.GroupFormed())
    report_disk_full(driver)
    assert REASON in driver.machine.read_only_reason
    driver.now += 1.0
    driver.step()
    driver.sync()
    assert driver.machine.writable and driver.machine.read_only_reason == ""
    after = make_driver([list(batch) for batch in disk]).open_writes()
    assert after.machine.epoch == driver.machine.epoch + 1


# --- several servers ---


def open_with_full_disks(*full: int) -> Stepper:
    """Return three servers led by node 1, with a pending entry that these servers' full disks have rejected."""
    sim = Stepper(3)
    sim.establish_leader(1)
    for number in full:
        sim.disks[number].full = True
    sim.put(1, "trigger", "first")
    sim.run(3.0)
    return sim


def servers_with_full_disks(sim: Stepper, number: int) -> dict[int, str]:
    status = sim.result_of(sim.submit(number, Status()))
    return {server["number"]: server["disk_full"] for server in status["servers"] if "disk_full" in server}


def test_two_full_disks_of_three_disable_writes_until_there_is_space() -> None:
    """New writes must fail at once, and the status must give the reason."""
    sim = open_with_full_disks(2, 3)
    pending = len(sim.requests)
    assert sim.machines[1].state is State.DISK_FULL_LEADER and not sim.machines[2].writable
    last = sim.last_index(1)
    late_write, removal = sim.put(1, "late"), sim.change_servers(1, 3, "undefine")
    for request in (late_write, sim.submit(1, AppendSystem("s", sim.machines[1].epoch, "kind", "", b"x"))):
        error = sim.error_of(request)
        assert type(error) is DiskFull and error.exit_code == 6
        assert "the disks of nodes 2, 3 are full, nothing was written" in error.message
    assert type(sim.error_of(removal)) is Refused
    assert sim.last_index(1) == last, "nothing is proposed that cannot be committed"
    status = sim.result_of(sim.submit(1, Status()))
    assert not status["writable"] and status["closed_because"].startswith("the disks of nodes 2, 3 are full: no space")
    assert servers_with_full_disks(sim, 1) == dict.fromkeys((2, 3), "no space left on device")
    read = sim.read(1)
    retry = sim.put(1, "trigger", "first")
    sim.run(1.0)
    assert isinstance(sim.responses[read], KeyNotFound), "linearizable reads continue"
    assert pending not in sim.responses and retry not in sim.responses, "a retry joins the pending entry"
    sim.disks[3].full = False
    sim.run(3.0)
    assert sim.result_of(pending) == sim.result_of(retry) and sim.machines[1].writable
    opened = [kind for kind in sim.describe_log(1) if "WritesOpened" in kind]
    assert len(opened) == 2, "writes are enabled again exactly once"
    assert servers_with_full_disks(sim, 1) == {2: "no space left on device"}
    sim.disks[2].full = False
    sim.heal_and_settle()
    assert servers_with_full_disks(sim, 1) == {} and sim.value() == "trigger"


def test_one_full_disk_of_three_is_reported_and_writes_continue() -> None:
    sim = open_with_full_disks(3)
    assert sim.result_of(len(sim.requests))["succeeded"] and sim.machines[1].state is State.WRITABLE_LEADER
    assert servers_with_full_disks(sim, 1) == servers_with_full_disks(sim, 3) == {3: "no space left on device"}
    assert type(sim.error_of(sim.change_servers(1, 2, "stop"))) is Refused, "the others would not be enough"
    sim.disks[3].full = False
    sim.heal_and_settle()


def test_a_full_disk_that_prevents_an_election_is_named_and_does_not_raise_the_term() -> None:
    sim = open_with_full_disks(3)
    term = sim.raft(2).current_term
    sim.crash(1)
    sim.run(20.0)
    assert sim.raft(2).current_term == term
    reports = {
        number: msgspec.convert(sim.result_of(sim.submit(number, Status())), RegistryStatus) for number in (2, 3)
    }
    servers, _ = merge_reports((1, 2, 3), reports)
    reason = blocked_election_reason(servers, {3: "c"})
    assert reason == "no primary can be elected, because the disk of node c is full"
    sim.disks[3].full = False
    sim.run(5.0)
    assert sim.is_leader(2)


def test_a_primary_with_a_full_disk_transfers_leadership() -> None:
    sim = open_with_full_disks(1)
    assert sim.machines[2].writable and not sim.is_leader(1)
    sim.disks[1].full = False
    sim.heal_and_settle()


@pytest.mark.parametrize("full", [(1, 3), (1, 2, 3)])
def test_a_primary_stays_when_a_majority_of_disks_is_full(full: tuple[int, ...]) -> None:
    """Votes need space too, so no other server could be elected to serve reads."""
    sim = open_with_full_disks(*full)
    epoch = sim.machines[1].epoch
    sim.step(1, messages.ShuttingDown())
    sim.run(5.0)
    assert sim.machines[1].state is State.DISK_FULL_LEADER and sim.machines[1].epoch == epoch
    assert f"the disks of nodes {', '.join(map(str, full))} are full" in sim.error_of(sim.put(1, "late")).message
    read = sim.read(1)
    sim.run(1.0)
    assert isinstance(sim.responses[read], KeyNotFound)
    for number in full:
        sim.disks[number].full = False
    sim.heal_and_settle()


def test_one_of_two_servers_can_be_removed_while_its_disk_is_full() -> None:
    sim = Stepper(2)
    sim.establish_leader(1)
    sim.disks[2].full = True
    pending = sim.put(1, "waits")
    sim.run(2.0)
    assert sim.machines[1].state is State.DISK_FULL_LEADER
    removal = sim.change_servers(1, 2, "undefine")
    sim.run(1.0)
    assert sim.result_of(removal)["servers"] == [1] and sim.result_of(pending)["succeeded"]
    assert sim.machines[1].state is State.WRITABLE_LEADER


def test_entries_sent_to_a_departing_server_are_not_rolled_back() -> None:
    """Until the removal is committed, the leader is not the only server, so such a write may still be applied."""
    sim = Stepper(2)
    sim.establish_leader(1)
    pending = sim.put(1, "waits")
    sim.disks[1].full = True
    removal = sim.change_servers(1, 2, "undefine")
    assert pending not in sim.responses and removal not in sim.responses
    sim.disks[1].full = False
    sim.run(3.0)
    assert sim.result_of(pending)["succeeded"] and sim.result_of(removal)["servers"] == [1]


@pytest.mark.parametrize("only", [False, True])
def test_a_rebuild_deletes_the_quarantined_replica_first_unless_it_is_the_only_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, only: bool
) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    directory = tmp_path / "registry"
    layout.quarantine_path(directory).mkdir()
    if not only:
        directory.mkdir()
    monkeypatch.setattr(layout, "write_replica", full)
    with pytest.raises(NoSpaceError):
        Disk.rebuild(directory, "c", Settings(), b"", b"", generation=0)
    assert list(tmp_path.iterdir()) == [layout.quarantine_path(directory) if only else directory]

"""A disk without room: nothing of the write stays, whoever waits is told so, and writes open again with room."""

from __future__ import annotations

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
from covey.components.registry import messages
from covey.components.registry.messages import AppendSystem, Get, Operation, Status, Transact
from covey.components.registry.raft.states import State
from covey.components.registry.settings import Settings
from covey.components.registry.state import records
from covey.components.registry.storage import layout
from covey.components.registry.storage.durable_files import DiskFailed, NoSpaceError
from covey.components.registry.storage.wal_writer import Writer
from covey.components.registry.storage.write_ahead_log import Disk, load
from covey.errors import DiskFull, KeyNotFound, Refused
from support.registry.stepper import SETTINGS, Script

REASON = "/copy/log-1: No space left on device"


def put(key: str, id: str = "") -> Transact:
    return Transact(id, (), (Operation("put", key, 1),))


class FullDisk:
    """`os.pwrite` of a disk on which files may grow by so many bytes in all, and none may grow ahead, with zeros."""

    def __init__(self, patch: pytest.MonkeyPatch, room: int, error: int = errno.ENOSPC) -> None:
        self.room, self._error = room, error
        self._write = os.pwrite
        patch.setattr(os, "pwrite", self.write)

    def write(self, descriptor: int, data: Any, offset: int) -> int:
        size = os.fstat(descriptor).st_size
        fits = bytes(data)[: max(size - offset, 0) + self.room]
        if not any(fits):
            raise OSError(self._error, os.strerror(self._error))
        count = self._write(descriptor, fits, offset)
        self.room -= max(offset + count - size, 0)
        return count


# --- the files ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("room", [0, 1, 200])
@pytest.mark.parametrize("segment_bytes", [1, 1 << 20], ids=["new segment", "same segment"])
@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
def test_what_found_no_room_leaves_no_trace(
    tmp_path: Path,
    kit: Any,
    writer: Any,
    rebuild: Any,
    monkeypatch: pytest.MonkeyPatch,
    room: int,
    segment_bytes: int,
    error: int,
) -> None:
    folder = kit.found(tmp_path)
    one = writer(folder, Settings(segment_bytes=segment_bytes))
    with monkeypatch.context() as patch:
        disk = FullDisk(patch, 1 << 20, error)
        one.append(1)
        index = one.store.index
        before = {path.name: path.read_bytes() for path in folder.iterdir()}
        batch = one.encode(8)
        for _ in range(2):
            disk.room = room
            with pytest.raises(NoSpaceError, match=r"log-0+"):
                one.disk.append(batch)
        after = {path.name: path.read_bytes() for path in folder.iterdir()}
        assert after == before
    assert rebuild(load(folder, kit.cluster)[0]).index == index
    one.disk.append(batch)
    one.append(2)
    one.disk.close()
    loaded, _ = load(folder, kit.cluster)
    assert rebuild(loaded).state_hash == one.store.state_hash
    assert not loaded.repaired


def test_what_was_reserved_is_written_to_though_the_disk_is_full(
    tmp_path: Path, kit: Any, writer: Any, rebuild: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = kit.found(tmp_path)
    one = writer(folder, Settings(segment_bytes=64 * 1024))
    one.append(1)
    written = 0
    with monkeypatch.context() as patch:
        FullDisk(patch, 0)
        while written < 1000:
            index = one.store.index
            batch = one.encode(1)
            try:
                one.disk.append(batch)
            except NoSpaceError:
                break
            written += 1
            loaded, _ = load(folder, kit.cluster)
            assert (loaded.damaged, loaded.repaired) == ((), ()), "zeros behind the last batch are no torn one"
            assert rebuild(loaded).index > index
    assert 10 < written < 1000
    one.disk.close()
    assert rebuild(load(folder, kit.cluster)[0]).index == index


@pytest.mark.parametrize("free", [100, 1 << 30], ids=["little is free", "and then there is none"])
def test_the_log_leaves_room_for_votes_and_its_next_file(
    tmp_path: Path, kit: Any, writer: Any, monkeypatch: pytest.MonkeyPatch, free: int
) -> None:
    """It took the last room of a disk, as a try that fails does on ext4, and nobody could be elected."""

    def write(descriptor: int, data: Any, offset: int) -> int:
        if any(data):
            return written(descriptor, data, offset)
        os.ftruncate(descriptor, offset + len(data) // 2)
        raise OSError(errno.ENOSPC, "No space left on device")

    one = writer(kit.found(tmp_path), Settings(segment_bytes=2000))
    real, written = os.fstatvfs, os.pwrite
    monkeypatch.setattr(os, "pwrite", write)
    monkeypatch.setattr(os, "fstatvfs", lambda path: SimpleNamespace(f_frsize=real(path).f_frsize, f_bavail=free))
    for _ in range(20):
        one.append(1)
        files = sorted((tmp_path).rglob("log-*"))
        assert files[-1].read_bytes()[-1:] != b"\0"
    assert len(files) > 1
    one.disk.close()


def test_a_log_file_gives_back_what_it_reserved_before_the_next_one_begins(
    tmp_path: Path, kit: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It held the room that the next one did not find."""
    one = writer(kit.found(tmp_path), Settings(segment_bytes=4000))
    while one.disk._offset < 4000:
        one.append(1)
    (log,) = tmp_path.rglob("log-*")
    assert log.stat().st_size > one.disk._offset
    with monkeypatch.context() as patch:
        FullDisk(patch, 0)
        with pytest.raises(NoSpaceError):
            one.disk.append(one.encode(1))
        assert log.stat().st_size == one.disk._offset
    one.disk.close()


def test_a_promise_that_found_no_room_is_the_old_one(
    tmp_path: Path, kit: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = kit.found(tmp_path)
    one = writer(folder, Settings())
    with monkeypatch.context() as patch:
        FullDisk(patch, 3)
        with pytest.raises(NoSpaceError):
            one.disk.append([records.encode_hard_state(9), *one.encode(1)])
    one.disk.close()
    loaded, _ = load(folder, kit.cluster)
    assert loaded.current_term < 9 and not list(folder.glob("*.tmp"))


@pytest.mark.parametrize("call", ["ftruncate", "fsync"])
def test_what_cannot_be_taken_back_for_sure_ends_the_process(
    tmp_path: Path, kit: Any, writer: Any, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    one = writer(kit.found(tmp_path), Settings())

    def fail(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        FullDisk(patch, 5)
        patch.setattr(os, call, fail)
        with pytest.raises(DiskFailed, match=r"at byte \d+: No space left on device \(errno 28, ENOSPC\)"):
            one.append(1)
    one.disk.abandon()


# --- the writer's thread --------------------------------------------------------------------------------------------


class Flaky:
    """A disk that keeps what it is given, or has no room."""

    def __init__(self) -> None:
        self.full = False
        self.kept: list[bytes] = []

    def append(self, batch: list[bytes]) -> None:
        if self.full:
            raise NoSpaceError(errno.ENOSPC, "No space left on device", "/copy/log-1")
        self.kept += batch

    def close(self) -> None:
        pass


class Counting(Flaky):
    """A disk that remembers how many records came at once."""

    def __init__(self) -> None:
        super().__init__()
        self.batches: list[int] = []

    def append(self, batch: list[bytes]) -> None:
        super().append(batch)
        self.batches.append(len(batch))


def test_what_was_ordered_behind_a_refused_batch_is_not_written_either() -> None:
    asyncio.run(orders_behind_a_refused_batch())


async def orders_behind_a_refused_batch() -> None:
    disk, done = Flaky(), asyncio.Queue[int]()
    refused = asyncio.Queue[str]()

    def hear(reason: str) -> None:
        writer.write(4, [b"d"])  # what the machine orders when it hears of it
        writer.flush()
        refused.put_nowait(reason)

    writer = Writer(disk, done.put_nowait, lambda: None, hear)  # type: ignore[arg-type]
    writer.write(1, [b"a"])
    writer.flush()
    assert await done.get() == 1
    while writer._job:  # a job that ends during the busy wait below could not be restarted
        await asyncio.wait([writer._job])
    disk.full = True
    writer.write(2, [b"b"])
    writer.flush()
    until = time.monotonic() + 20
    while not writer._discarding:  # the loop does not know yet, and orders more
        assert time.monotonic() < until
    disk.full = False
    writer.write(3, [b"c"])
    writer.flush()
    assert "No space" in await refused.get()
    assert await done.get() == 4
    await writer.close()
    assert disk.kept == [b"a", b"d"] and done.empty() and refused.empty()


def test_an_error_at_the_end_is_told_too() -> None:
    asyncio.run(fails_at_the_end())


async def fails_at_the_end() -> None:
    class Failing(Flaky):
        abandoned = False

        def close(self) -> None:
            raise DiskFailed("cannot write", "see to the disk")

        def abandon(self) -> None:
            self.abandoned = True

    disk = Failing()
    writer = Writer(disk, lambda _: None, lambda: None, lambda _: None)  # type: ignore[arg-type]
    await writer.close()
    with pytest.raises(DiskFailed):
        await writer.wait_failed()
    assert disk.abandoned


def test_a_snapshot_never_comes_to_a_folder_after_its_copy_was_closed(tmp_path: Path, kit: Any, writer: Any) -> None:
    """Another copy may have the folder then: a refill put it there."""
    one = writer(kit.found(tmp_path), Settings())
    one.append(3)
    one.disk.close()
    with pytest.raises(OSError, match="the replica is closed"):
        one.disk.write_snapshot(one.image())
    assert not list(tmp_path.rglob("snapshot-*"))


# --- the machine ----------------------------------------------------------------------------------------------------


def refuse(run: Any) -> list[Persist]:
    """The disk refuses what was ordered; return what the machine orders at that."""
    run.pending.clear()
    return [effect for effect in run.step(messages.DiskSpaceExhausted(REASON)) if isinstance(effect, Persist)]


def test_the_askers_are_told_reads_go_on_and_writes_open_with_room(run: Any) -> None:
    run.open()
    run.answer(put("/app/old"))
    asked = [run.ask(put(f"/app/{number}", f"id-{number}")) for number in range(3)]
    source = Address("liveness")
    run.step(Received(source, AppendSystem("s", run.machine.epoch, "liveness.view", "", b"x"), "c"))
    hash_before = run.machine.store.state_hash
    assert len(refuse(run)) == 1, "the smallest entry is tried at once"
    for request in asked:
        problem = run.replies[request]
        assert type(problem) is DiskFull and problem.exit_code == 6
        assert "node 1 is full, nothing was written: /copy/log-1" in problem.message
    assert [each.message.id for each in run.sent if isinstance(each.message, messages.SystemRefused)] == ["s"]
    refuse(run)
    assert not run.machine.writable and run.machine.leading.primary == 1
    assert run.answer(Status())["closed_because"] == f"the disk of node 1 is full: {REASON}"
    assert run.answer(Get("/app/old"))["value"] == 1
    assert type(run.answer(put("/app/more"))) is DiskFull and not run.pending
    assert run.machine.deadline == run.now + 1.0
    run.now += 1.0
    run.step()
    run.sync()
    assert run.machine.writable and run.machine.deadline is None
    assert run.machine.store.state_hash == hash_before
    assert run.answer(put("/app/1", "id-1"))["succeeded"], "an id that was refused is not taken for known"
    again = [record for batch in run.disk for record in batch]
    assert run.machine.store.revision == 3 and again


def test_only_a_large_write_finds_no_room(run: Any) -> None:
    run.open()
    request = run.ask(put("/app/large"))
    assert len(refuse(run)) == 1
    run.sync()
    assert type(run.replies[request]) is DiskFull
    assert run.machine.writable and run.answer(put("/app/small"))["succeeded"]


def test_what_a_full_disk_lacks_stays_in_memory_whatever_snapshots_say() -> None:
    """The log was forgotten up to a snapshot; when there was room again the disk was told to go on from there."""
    script = Script(3, settings=msgspec.structs.replace(SETTINGS, snapshot_interval_bytes=300))
    script.open(1)
    script.slow.add(1)
    durable = script.durable(1)
    script.step(1, messages.DiskSpaceExhausted("full"))
    for number in range(12):
        script.put(1, "x" * 100 + str(number))
        script.talk()
    assert script.committed(1) > durable + 10
    assert script.raft(1).log.base.index <= durable
    script.slow.clear()
    script.wait(1, 1.1)
    script.talk()
    assert script.durable(1) == script.last(1)


@pytest.mark.parametrize("refusals", [1, 3])
def test_a_registry_that_starts_on_a_full_disk_waits_for_room(
    new_run: Callable[..., Any], kit: Any, refusals: int
) -> None:
    disk = [[kit.founded()]]
    run = new_run(disk)
    run.step()
    for _ in range(refusals):
        assert not refuse(run)
        assert REASON in run.machine.read_only_reason and run.machine.phase == "stale"
        run.now += 1.0
        run.step()
    run.sync()
    assert run.machine.phase == "reads" and run.machine.epoch >= 2
    run.step(messages.GroupFormed())
    refuse(run)
    assert REASON in run.machine.read_only_reason
    run.now += 1.0
    run.step()
    run.sync()
    assert run.machine.writable and run.machine.read_only_reason == ""
    after = new_run([list(records_of) for records_of in disk]).open()
    assert after.machine.epoch == run.machine.epoch + 1


# --- several machines -----------------------------------------------------------------------------------------------


def open_with_full_disks(*full: int) -> Script:
    """Three servers, of which node 1 leads; these find out that their disks are full by an entry that waits since."""
    script = Script(3)
    script.open(1)
    for number in full:
        script.disks[number].full = True
    script.put(1, "finds out", "first")
    script.run(3.0)
    return script


def servers_with_full_disks(script: Script, number: int) -> dict[int, str]:
    status = script.result(script.ask(number, Status()))
    return {one["number"]: one["disk_full"] for one in status["servers"] if "disk_full" in one}


def test_two_full_disks_of_three_close_writes_until_there_is_room() -> None:
    """Every write waited until its caller gave up, and the status said that all was well."""
    script = open_with_full_disks(2, 3)
    waits = len(script.questions)
    assert script.machines[1].state is State.DISK_FULL_LEADER and not script.machines[2].writable
    last = script.last(1)
    put_late, defined = script.put(1, "late"), script.define(1, 3, "undefine")
    for request in (put_late, script.ask(1, AppendSystem("s", script.machines[1].epoch, "kind", "", b"x"))):
        problem = script.refused(request)
        assert type(problem) is DiskFull and problem.exit_code == 6
        assert "the disks of nodes 2, 3 are full, nothing was written" in problem.message
    assert type(script.refused(defined)) is Refused
    assert script.last(1) == last, "what cannot be committed is not in the log"
    status = script.result(script.ask(1, Status()))
    assert not status["writable"] and status["closed_because"].startswith("the disks of nodes 2, 3 are full: no space")
    assert servers_with_full_disks(script, 1) == dict.fromkeys((2, 3), "no space left on device")
    read = script.read(1)
    again = script.put(1, "finds out", "first")
    script.run(1.0)
    assert isinstance(script.answers[read], KeyNotFound), "reads go on, and are exact"
    assert waits not in script.answers and again not in script.answers, "a retry waits for what is in the log already"
    script.disks[3].full = False
    script.run(3.0)
    assert script.result(waits) == script.result(again) and script.machines[1].writable
    opened = [kind for kind in script.kinds(1) if "WritesOpened" in kind]
    assert len(opened) == 2, "they open once, and stay open"
    assert servers_with_full_disks(script, 1) == {2: "no space left on device"}
    script.disks[2].full = False
    script.peace()
    assert servers_with_full_disks(script, 1) == {} and script.value() == "finds out"


def test_one_full_disk_of_three_is_named_and_writes_go_on() -> None:
    script = open_with_full_disks(3)
    assert script.result(len(script.questions))["succeeded"] and script.machines[1].state is State.WRITABLE_LEADER
    assert servers_with_full_disks(script, 1) == servers_with_full_disks(script, 3) == {3: "no space left on device"}
    assert type(script.refused(script.define(1, 2, "stop"))) is Refused, "the others would not be enough"
    script.disks[3].full = False
    script.peace()


def test_a_primary_whose_disk_is_full_hands_over_to_one_that_has_room() -> None:
    script = open_with_full_disks(1)
    assert script.machines[2].writable and not script.leads(1)
    script.disks[1].full = False
    script.peace()


@pytest.mark.parametrize("full", [(1, 3), (1, 2, 3)])
def test_a_primary_hands_over_to_nobody_when_a_majority_has_no_room(full: tuple[int, ...]) -> None:
    """Votes need room, too: nobody could be elected, and nothing could be read."""
    script = open_with_full_disks(*full)
    epoch = script.machines[1].epoch
    script.step(1, messages.ShuttingDown())
    script.run(5.0)
    assert script.machines[1].state is State.DISK_FULL_LEADER and script.machines[1].epoch == epoch
    assert f"the disks of nodes {', '.join(map(str, full))} are full" in script.refused(script.put(1, "late")).message
    read = script.read(1)
    script.run(1.0)
    assert isinstance(script.answers[read], KeyNotFound)
    for number in full:
        script.disks[number].full = False
    script.peace()


def test_one_of_two_servers_that_has_no_room_can_be_given_up() -> None:
    script = Script(2)
    script.open(1)
    script.disks[2].full = True
    waits = script.put(1, "waits")
    script.run(2.0)
    assert script.machines[1].state is State.DISK_FULL_LEADER
    gone = script.define(1, 2, "undefine")
    script.run(1.0)
    assert script.result(gone)["servers"] == [1] and script.result(waits)["succeeded"]
    assert script.machines[1].state is State.WRITABLE_LEADER


def test_what_is_on_its_way_to_a_server_that_is_about_to_go_is_not_taken_back() -> None:
    """A write was told that it was not done, since its server took itself for the only one already; and it was done."""
    script = Script(2)
    script.open(1)
    waits = script.put(1, "waits")
    script.disks[1].full = True
    gone = script.define(1, 2, "undefine")
    assert waits not in script.answers and gone not in script.answers
    script.disks[1].full = False
    script.run(3.0)
    assert script.result(waits)["succeeded"] and script.result(gone)["servers"] == [1]


@pytest.mark.parametrize("only", [False, True])
def test_the_copy_before_the_damaged_one_makes_room_for_the_new_one_unless_it_is_the_only_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, only: bool
) -> None:
    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    folder = tmp_path / "registry"
    layout.quarantine_path(folder).mkdir()
    if not only:
        folder.mkdir()
    monkeypatch.setattr(layout, "write_replica", full)
    with pytest.raises(NoSpaceError):
        Disk.rebuild(folder, "c", Settings(), b"", b"", generation=0)
    assert list(tmp_path.iterdir()) == [layout.quarantine_path(folder) if only else folder]

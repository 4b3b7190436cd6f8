"""After a crash at any sync, every acknowledged write is present once, and the next term continues from it."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import AppendSystem, Get, ListSystem, Transact
from covey.components.registry.raft.replay import recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import records
from covey.components.registry.storage import wal_segments
from covey.components.registry.storage.write_ahead_log import Disk

MakeDriver = Callable[..., Any]
CLUSTER = "c-1"


def make_requests() -> list[Any]:
    """Transactions that depend on one another, and system entries between them."""
    requests: list[Any] = []
    for number in range(12):
        compare = (Comparison("/app/n", 2 + (number - 1) if number else 0),)
        then = (Operation("put", "/app/n", number), Operation("put", f"/app/{number}", "x" * number))
        requests.append(Transact(f"t{number}", compare, then))
        if number % 3 == 0:
            requests.append(AppendSystem(f"s{number}", 2, "k", "", b"%d" % number, keep=3))
    return requests


def restart_and_retry(driver: Any, acknowledged: dict[str, Any]) -> None:
    """Restart from the disk, check the acknowledged writes, and check that a retry of each request is applied once."""
    driver.open_writes()
    for request in make_requests():
        if isinstance(request, AppendSystem) and request.id not in acknowledged:
            continue  # The entry belongs to an epoch that has ended.
        response = driver.execute(request)
        if request.id in acknowledged:
            assert response == acknowledged[request.id], request.id
        else:
            assert response["succeeded"], request.id
    assert driver.execute(Get("/app/n"))["value"] == 11
    assert driver.machine.store.revision == 1 + 12
    retained = [entry["body"] for entry in driver.execute(ListSystem("k"))["entries"]]
    for id in [id for id in acknowledged if id.startswith("s")][-1:]:
        assert id.removeprefix("s").encode() in retained


@pytest.mark.slow
@pytest.mark.parametrize("survivors", [0, 1, 2, 9], ids=lambda n: f"{n}-unsynced-survive")
def test_acknowledged_writes_survive_a_crash_at_every_sync(survivors: int, make_driver: MakeDriver) -> None:
    total = 2 + len(make_requests())
    for crash_at in range(total + 1):
        driver = make_driver()
        driver.step()
        driver.step(messages.GroupFormed())
        submitted: dict[str, int] = {}
        pending_work = make_requests()
        synced = 0
        while synced < crash_at and (driver.pending or pending_work):
            while pending_work and driver.machine.writable and len(driver.pending) < 3:
                request = pending_work.pop(0)
                submitted[request.id] = driver.submit(request)
            if driver.pending:
                driver.sync(1)
                synced += 1
        acknowledged = {id: driver.replies[number] for id, number in submitted.items() if number in driver.replies}
        unsynced = driver.pending
        disk = driver.disk + [list(write.data) for write in unsynced[:survivors]]
        restart_and_retry(make_driver(disk), acknowledged)


def test_acknowledged_writes_survive_a_torn_tail_in_real_files(
    tmp_path: Path, builders: Any, make_driver: MakeDriver, replay: Any
) -> None:
    settings = Settings(segment_bytes=300, snapshot_interval_bytes=500)
    directory = builders.bootstrap(tmp_path)
    disk, loaded = Disk.open(directory, CLUSTER, settings)
    assert disk is not None
    machine = RegistryMachine(1, recover(loaded, settings), settings, Random(1))
    driver = type(make_driver())(machine, [])
    driver.step()
    driver.step(messages.GroupFormed())
    shutil.copyfile(directory / "synced", tmp_path / "mark")
    acknowledged: dict[str, Any] = {}
    submitted: dict[str, int] = {}
    pending_work = make_requests()
    crashes = 0
    while driver.pending or pending_work:
        if pending_work and machine.writable:
            request = pending_work.pop(0)
            submitted[request.id] = driver.submit(request)
        write = driver.pending[0]
        before = _size(directory)
        disk.append(write.data)
        _check_kill_around_last_write(directory, tmp_path / f"crash{crashes}", before, acknowledged, replay)
        crashes += 1
        driver.sync(1)
        acknowledged = {id: driver.replies[number] for id, number in submitted.items() if number in driver.replies}
        for record in driver.snapshots[-1:]:
            disk.write_snapshot(record)
            disk.trim()
            driver.snapshots.clear()
            driver.step(messages.SnapshotWritten(records.index_of(record)))
    assert crashes > 15 and list(directory.glob("snapshot-*")) and wal_segments.list_serials(directory)[0] > 1
    disk.close()


def _size(directory: Path) -> int:
    return wal_segments.segment_path(directory, wal_segments.list_serials(directory)[-1]).stat().st_size


def _check_kill_around_last_write(
    directory: Path, crash_directory: Path, before: int, acknowledged: dict[str, Any], replay: Any
) -> None:
    """Simulate a kill during the write of the last batch, before the sync mark was updated, and one after it."""
    for torn in (False, True):
        copy = shutil.copytree(directory, crash_directory / str(torn))
        if torn:
            shutil.copyfile(crash_directory.parent / "mark", copy / "synced")
            last = wal_segments.segment_path(copy, wal_segments.list_serials(copy)[-1])
            size = last.stat().st_size
            with last.open("r+b") as file:
                file.truncate(size - 7 if size - 7 > before or size < before else size)
        disk, loaded = Disk.open(copy, CLUSTER)
        assert disk is not None, loaded.damaged
        recovered = recover(loaded, Settings())
        assert not recovered.damaged
        store = replay(loaded)
        for id, response in acknowledged.items():
            retained = store.outcome_of(id)
            assert retained is not None, f"{id} was acknowledged and is gone"
            if "revision" in response:
                assert retained.revision == response["revision"]
        disk.close()
    shutil.copyfile(directory / "synced", crash_directory.parent / "mark")

"""A replica's files: synced data is always loaded, damage is always reported, and nothing is partly loaded."""

import errno
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.components.registry import create
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.components.registry.storage import wal_segments
from covey.components.registry.storage.contents import Loaded
from covey.components.registry.storage.durable_files import DiskFailed
from covey.components.registry.storage.wal_sync_mark import MarkFile, SyncMark
from covey.components.registry.storage.write_ahead_log import Disk, load
from covey.errors import AlreadyDefined, AlreadyRunning, NotImplementedYet
from hypothesis import given, settings
from hypothesis import strategies as st

CLUSTER = "c-1"
FIRST = "435652310000000e0100000000000000010000000000000001920093a163009192a22f61c401015ab926f50e2c69f2f89a182b588fd613"
SECOND = (
    "4356523100000016040000000000000002000000000000000292cd05dc96a1729192a22f61019192a22f61c090c200f7"
    "0ae82a53ab308a9b116bc2287566b8"
)
Replay = Callable[[Loaded], Store]
registry = settings(max_examples=100)


def _modified_replica(source: Path, modify: Callable[[Path], None]) -> tuple[Loaded, Path]:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(shutil.copytree(source, Path(temporary) / "copy"))
        modify(directory)
        return load(directory, CLUSTER)[0], directory


def _files(directory: Path) -> list[Path]:
    return sorted(directory.iterdir())


def test_a_bootstrapped_replica_holds_the_definition_servers_and_node(
    tmp_path: Path, builders: Any, replay: Replay
) -> None:
    directory = builders.bootstrap(tmp_path)
    loaded, _ = load(directory, CLUSTER)
    store = replay(loaded)
    assert (store.cluster_id, store.generation, store.epoch, store.index, store.revision) == (CLUSTER, 0, 1, 1, 1)
    assert [key for key, _ in store.ls("/")] == ["/cluster/definition", "/cluster/servers", "/nodes/1"]
    assert not loaded.repaired
    assert directory == tmp_path / CLUSTER / "configuration" / "registry"


def test_a_second_bootstrap_or_one_with_two_servers_is_refused(tmp_path: Path, builders: Any) -> None:
    with pytest.raises(NotImplementedYet, match="as its only registry server"):
        create(tmp_path / CLUSTER, cluster_id=CLUSTER, cluster_name="b", node=builders.node, servers=[1, 2])
    assert not (tmp_path / CLUSTER).exists()
    builders.bootstrap(tmp_path)
    with pytest.raises(AlreadyDefined):
        builders.bootstrap(tmp_path)


def test_a_bootstrap_can_be_repeated_after_a_crash(tmp_path: Path, builders: Any, replay: Replay) -> None:
    leftover = tmp_path / CLUSTER / "configuration" / "registry.new"
    leftover.mkdir(parents=True)
    (leftover / "identity").write_bytes(b"half")
    replay(load(builders.bootstrap(tmp_path), CLUSTER)[0])
    assert not leftover.exists()


def test_appended_entries_survive_every_reopen(tmp_path: Path, builders: Any, writer: Any, replay: Replay) -> None:
    directory = builders.bootstrap(tmp_path)
    for round in range(5):
        replica = writer(directory, Settings(segment_bytes=500))
        assert replica.store.index == 1 + 6 * round
        replica.append(1)
        replica.append(2)
        replica.append(3)
        replica.disk.close()
        store = replay(load(directory, CLUSTER)[0])
        assert (store.index, store.state_hash) == (replica.store.index, replica.store.state_hash)
    assert len(wal_segments.list_serials(directory)) > 3


def test_trimming_keeps_two_snapshots_and_the_log_after_the_older(
    long_replica: tuple[Path, int, int], replay: Replay
) -> None:
    directory, index, state_hash = long_replica
    snapshots = sorted(path.name for path in directory.glob("snapshot-*"))
    assert len(snapshots) == 2
    older = int(snapshots[0].removeprefix("snapshot-"))
    loaded, log_scan = load(directory, CLUSTER)
    assert log_scan is not None and not log_scan.superseded
    assert log_scan.segments[0].serial > 1
    assert log_scan.segments[0].first_index <= older + 1 < min(segment.first_index for segment in log_scan.segments[1:])
    store = replay(loaded)
    assert (store.index, store.state_hash) == (index, state_hash)
    assert loaded.commit_index >= older


@pytest.mark.slow
def test_disk_use_stays_within_three_times_the_data(tmp_path: Path, builders: Any, replay: Replay) -> None:
    """All sizes are a thousandth of the real ones: 100 keys of 256 bytes, 8 KiB segments, a snapshot each 16 KiB."""
    directory, small_sizes = (
        builders.bootstrap(tmp_path),
        Settings(segment_bytes=8 << 10, snapshot_interval_bytes=16 << 10),
    )
    disk, loaded = Disk.open(directory, CLUSTER, small_sizes)
    assert disk is not None
    store, digest, bytes_since_snapshot, image = replay(loaded), loaded.entries[-1].digest, 0, b""
    trimmed = []
    for number in range(3000):
        batch: list[bytes] = []
        if number % 7 == 0:  # Add a deposed leader's entries and their truncation.
            conflicting = entries.Transaction("", (), (("/app/x", b"\xc4\xff" + bytes(255)),), ())
            batch += [entries.encode(entries.Entry(1, store.index + 1, 0, conflicting), digest)]
            batch += [records.encode_truncation(store.index, 1, digest)]
        body = entries.Transaction("", (), ((f"/app/{number % 100}", b"\xc4\xff" + bytes(255)),), ())
        entry = entries.Entry(1, store.index + 1, 0, body)
        batch += [entries.encode(entry, digest), records.encode_commit_hint(store.index)]
        digest = records.digest_of(batch[-2])
        store.apply(entry)
        disk.append(batch)
        bytes_since_snapshot += sum(map(len, batch))
        if bytes_since_snapshot > max(small_sizes.snapshot_interval_bytes, len(image) // 2):
            image, bytes_since_snapshot = encode_snapshot(store, digest), 0
            disk.write_snapshot(image)
            disk.trim()
            trimmed.append(sum(path.stat().st_size for path in directory.iterdir()))
    disk.close()
    assert len(trimmed) > 30 and max(trimmed) <= 3 * 100 * 256 + (64 << 10), max(trimmed)
    assert replay(load(directory, CLUSTER)[0]).state_hash == store.state_hash


@pytest.mark.slow
@registry
@given(data=st.data())
def test_any_flipped_byte_is_reported_or_harmless(
    data: st.DataObject, long_replica: tuple[Path, int, int], replay: Replay
) -> None:
    source, index, state_hash = long_replica
    name = data.draw(st.sampled_from([path.name for path in _files(source)]))
    size = (source / name).stat().st_size
    position, bit = data.draw(st.integers(0, size - 1)), data.draw(st.integers(0, 7))

    def flip(directory: Path) -> None:
        raw = bytearray((directory / name).read_bytes())
        raw[position] ^= 1 << bit
        (directory / name).write_bytes(raw)

    _assert_intact_or_reported(*_modified_replica(source, flip), name, position, index, state_hash, replay)
    loaded, _ = _modified_replica(source, flip)
    if name.startswith("log-"):
        assert loaded.damaged, "a flipped byte of the log was not detected"
        assert loaded.damaged[0].position <= position


@pytest.mark.slow
@registry
@given(data=st.data())
def test_any_truncated_file_is_reported_or_harmless(
    data: st.DataObject, long_replica: tuple[Path, int, int], replay: Replay
) -> None:
    source, index, state_hash = long_replica
    name = data.draw(st.sampled_from([path.name for path in _files(source)]))
    size = (source / name).stat().st_size
    length = data.draw(st.integers(0, size - 1))

    def truncate(directory: Path) -> None:
        os.truncate(directory / name, length)

    loaded, directory = _modified_replica(source, truncate)
    _assert_intact_or_reported(loaded, directory, name, length, index, state_hash, replay)
    if name.startswith("log-"):
        assert loaded.damaged, "a truncated log was not detected"
        assert loaded.damaged[0].position <= length


def _assert_intact_or_reported(
    loaded: Loaded, directory: Path, name: str, position: int, index: int, state_hash: int, replay: Replay
) -> None:
    if loaded.damaged:
        assert str(directory / name) in [damage.path for damage in loaded.damaged]
        assert all(damage.position >= 0 and damage.reason for damage in loaded.damaged)
        assert loaded.entries == () and loaded.snapshot is None, "a damaged replica was partly loaded"
        error = loaded.damaged[0].error()
        assert loaded.damaged[0].path in str(error) and f"byte {loaded.damaged[0].position}" in str(error)
    else:
        store = replay(loaded)
        assert (store.index, store.state_hash) == (index, state_hash)


def test_any_missing_file_is_reported_or_harmless(long_replica: tuple[Path, int, int], replay: Replay) -> None:
    source, _, state_hash = long_replica
    reported = set()
    for path in _files(source):
        loaded, directory = _modified_replica(source, lambda directory, name=path.name: (directory / name).unlink())  # type: ignore[misc]
        if loaded.damaged:
            reported.add(path.name)
            assert loaded.damaged[0].path.startswith(str(directory)) and "missing" in loaded.damaged[0].reason
        else:  # A newer snapshot covers this file, or older files can replace this snapshot.
            assert replay(loaded).state_hash == state_hash
    logs = [wal_segments.segment_path(source, serial).name for serial in wal_segments.list_serials(source)]
    assert len(logs) > 2 and {"identity", "hard-state", "synced", *logs[1:]} <= reported
    assert load(source / "nowhere", CLUSTER)[0].damaged[0].path == str(source / "nowhere")


def test_swapped_segments_are_reported_as_damage(replica_copy: Path) -> None:
    first, second = [
        wal_segments.segment_path(replica_copy, serial) for serial in wal_segments.list_serials(replica_copy)
    ][:2]
    a, b = first.read_bytes(), second.read_bytes()
    first.write_bytes(b)
    second.write_bytes(a)
    assert "it was renamed or moved" in load(replica_copy, CLUSTER)[0].damaged[0].reason


def test_a_corrupt_snapshot_is_quarantined_and_the_older_one_used(
    replica_copy: Path, long_replica: tuple[Path, int, int], replay: Replay
) -> None:
    newest = max(replica_copy.glob("snapshot-*"))
    raw = bytearray(newest.read_bytes())
    raw[100] ^= 1
    newest.write_bytes(raw)
    disk, loaded = Disk.open(replica_copy, CLUSTER)
    assert disk is not None
    disk.close()
    assert [damage.path for damage in loaded.repaired] == [str(newest)]
    assert replay(loaded).state_hash == long_replica[2]
    assert not newest.exists() and (replica_copy / "snapshot-unreadable").exists()


def test_an_intact_snapshot_of_another_log_is_rejected(
    replica_copy: Path, long_replica: tuple[Path, int, int], writer: Any, replay: Replay
) -> None:
    newest = max(replica_copy.glob("snapshot-*"))
    record = records.decode_single(newest.read_bytes(), records.SNAPSHOT)
    payload = b"another log here" + record.payload[16:]
    seed = records.SEEDS[records.SNAPSHOT]
    newest.write_bytes(records.encode(records.SNAPSHOT, record.term, record.index, payload, seed))
    loaded, _ = load(replica_copy, CLUSTER)
    assert [damage.path for damage in loaded.repaired] == [str(newest)]
    assert "does not belong to this log" in loaded.repaired[0].reason
    assert replay(loaded).state_hash == long_replica[2]


def test_a_trimmed_log_without_an_intact_snapshot_is_damaged(replica_copy: Path) -> None:
    for path in replica_copy.glob("snapshot-*"):
        path.unlink()
    loaded, _ = load(replica_copy, CLUSTER)
    assert "no snapshot covers the earlier entries" in loaded.damaged[0].reason


def test_a_replica_of_another_cluster_is_damaged(replica_copy: Path) -> None:
    loaded, _ = load(replica_copy, "c-2")
    assert "belongs to cluster c-1" in loaded.damaged[0].reason and not loaded.entries


def test_a_damaged_replica_is_not_modified(replica_copy: Path) -> None:
    log = wal_segments.segment_path(replica_copy, wal_segments.list_serials(replica_copy)[0])
    os.truncate(log, log.stat().st_size - 1)
    before = {path.name: path.read_bytes() for path in _files(replica_copy)}
    disk, loaded = Disk.open(replica_copy, CLUSTER)
    assert disk is None and loaded.damaged
    assert {path.name: path.read_bytes() for path in _files(replica_copy)} == before


# --- torn writes ---


def _replica_with_pending_batch(tmp_path: Path, builders: Any, writer: Any) -> tuple[Path, Any, bytes]:
    """Return a replica with five synced batches, and the bytes of a sixth."""
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    for _ in range(5):
        replica.append(2)
    replica.disk.close()
    path = wal_segments.segment_path(directory, 1)
    synced = path.stat().st_size
    shutil.copytree(directory, tmp_path / "ahead")
    ahead = writer(tmp_path / "ahead", Settings())
    ahead.append(3, size=60)
    ahead.disk.close()
    return directory, replica, wal_segments.segment_path(tmp_path / "ahead", 1).read_bytes()[synced:]


@pytest.mark.slow
def test_a_torn_last_batch_is_dropped_and_reported_at_any_offset(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay
) -> None:
    directory, replica, batch = _replica_with_pending_batch(tmp_path, builders, writer)
    path = wal_segments.segment_path(directory, 1)
    synced = path.read_bytes()
    for length in range(1, len(batch)):
        path.write_bytes(synced + batch[:length])
        loaded, _ = load(directory, CLUSTER)
        store = replay(loaded)
        assert (store.index, store.state_hash) == (replica.store.index, replica.store.state_hash)
        assert [damage.path for damage in loaded.repaired] == [str(path)]
        assert len(synced) <= loaded.repaired[0].position <= len(synced) + length
    path.write_bytes(synced + batch)
    assert replay(load(directory, CLUSTER)[0]).index == replica.store.index + 3, "a complete batch is loaded"


def test_pages_of_the_last_batch_may_be_missing_in_any_pattern(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay
) -> None:
    directory, replica, batch = _replica_with_pending_batch(tmp_path, builders, writer)
    path = wal_segments.segment_path(directory, 1)
    synced = path.read_bytes()
    for start in range(0, len(batch), 16):
        for end in range(start + 16, len(batch) + 16, 48):
            with_hole = batch[:start] + bytes(min(end, len(batch)) - start) + batch[end:]
            path.write_bytes(synced + with_hole)
            loaded, _ = load(directory, CLUSTER)
            assert replay(loaded).index == replica.store.index and loaded.repaired


def test_a_replica_accepts_writes_after_a_torn_batch(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay
) -> None:
    directory, replica, batch = _replica_with_pending_batch(tmp_path, builders, writer)
    path = wal_segments.segment_path(directory, 1)
    size = path.stat().st_size
    with path.open("ab") as file:
        file.write(batch[:-1])
    reopened = writer(directory, Settings())
    assert path.stat().st_size == size
    reopened.append(1)
    reopened.disk.close()
    loaded, _ = load(directory, CLUSTER)
    assert replay(loaded).index == replica.store.index + 1 and not loaded.repaired


def test_an_outdated_sync_mark_loses_nothing(tmp_path: Path, builders: Any, writer: Any, replay: Replay) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.append(2)
    stale = (directory / "synced").read_bytes()
    for _ in range(4):
        replica.append(2)
    replica.disk.close()
    (directory / "synced").write_bytes(stale)
    path = wal_segments.segment_path(directory, 1)
    original = path.read_bytes()
    assert replay(load(directory, CLUSTER)[0]).state_hash == replica.store.state_hash
    # The mark does not cover these, but a later batch proves that they were synced.
    for position in _batch_offsets(original, path)[2:-1]:
        path.write_bytes(original[: position + 60] + b"\xff\xff" + original[position + 62 :])
        damage = load(directory, CLUSTER)[0].damaged[0]
        assert "proves that this one was synced" in damage.reason and position <= damage.position <= position + 62
    path.write_bytes(original[:-1])
    assert replay(load(directory, CLUSTER)[0]).index == replica.store.index - 2


def _batch_offsets(data: bytes, path: Path) -> list[int]:
    head = records.decode(data, 0, records.SEEDS[records.SEGMENT], records.SEGMENT)
    offsets, position = [], head.end
    while position < len(data):
        offsets.append(position)
        position = data.find(records.MAGIC, position)
        size = records.HEADER.unpack_from(data, position)[1]
        start = position + records.HEADER.size
        position = start + size + 16 + msgspec.msgpack.decode(data[start : start + size])[1]
    return offsets


def test_a_new_segment_gets_its_name_only_when_complete(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.append(3)
    replica.disk.close()
    segment = wal_segments.segment_path(directory, 2)
    for content in (b"", b"CVR1\0\0", os.urandom(80)):
        segment.with_name(segment.name + ".tmp").write_bytes(content)
        loaded, _ = load(directory, CLUSTER)
        assert replay(loaded).index == replica.store.index and not loaded.repaired
        reopened = writer(directory, Settings())
        reopened.disk.close()
        assert not list(directory.glob("*.tmp"))
        segment.write_bytes(content)
        assert load(directory, CLUSTER)[0].damaged[0].path == str(segment), "a named segment's header cannot be torn"
        segment.unlink()


def test_one_corrupt_slot_of_the_mark_is_reported_and_the_other_used(replica_copy: Path, replay: Replay) -> None:
    raw = bytearray((replica_copy / "synced").read_bytes())
    raw[20] ^= 1
    (replica_copy / "synced").write_bytes(raw)
    loaded, _ = load(replica_copy, CLUSTER)
    replay(loaded)
    assert [(damage.path, damage.position) for damage in loaded.repaired] == [(str(replica_copy / "synced"), 0)]
    raw[600] ^= 1
    raw[530] ^= 1
    (replica_copy / "synced").write_bytes(raw)
    assert len(load(replica_copy, CLUSTER)[0].damaged) == 2


def test_an_older_slot_of_the_mark_may_name_a_segment_that_was_trimmed(
    replica_copy: Path, long_replica: tuple[Path, int, int], replay: Replay
) -> None:
    path, first = replica_copy / "synced", wal_segments.list_serials(replica_copy)[0]
    assert first > 1
    MarkFile.create(path, SyncMark(3, first - 1, 400, b"a digest of then"))
    raw = bytearray(path.read_bytes())
    raw[530] ^= 1  # The newer slot is torn.
    path.write_bytes(raw)
    assert replay(load(replica_copy, CLUSTER)[0]).state_hash == long_replica[2]
    MarkFile.create(path, SyncMark(3, wal_segments.list_serials(replica_copy)[-1] + 1, 400, b"a digest of then"))
    assert "is missing; it was synced" in load(replica_copy, CLUSTER)[0].damaged[0].reason


def test_a_mark_of_another_log_is_damage(replica_copy: Path) -> None:
    mark, _, _ = MarkFile.read(replica_copy / "synced")
    assert mark
    MarkFile.create(replica_copy / "synced", msgspec.structs.replace(mark, digest=b"another log here"))
    assert "the sync mark belongs to another log" in load(replica_copy, CLUSTER)[0].damaged[0].reason
    MarkFile.create(replica_copy / "synced", msgspec.structs.replace(mark, index=mark.index + 1))
    assert "the sync mark belongs to another log" in load(replica_copy, CLUSTER)[0].damaged[0].reason


# --- intact but invalid records ---


def test_a_record_that_does_not_continue_the_log_is_neither_written_nor_loaded(
    tmp_path: Path, builders: Any, writer: Any
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.append(3)
    replica.disk.append([records.encode_commit_hint(3)])
    last, digest = replica.store.index, replica.last_digest
    invalid = {
        "truncation at 2 .* committed up to 3": records.encode_truncation(2, 1, digest),
        "truncation at 5 .* ends at 4": records.encode_truncation(5, 1, digest),
        "index 6 cannot follow a log that ends at 4": records.encode(4, 1, last + 2, b"", digest),
        "kind 37": records.encode(records.SYNC_MARK, 1, last + 1, b"", records.SEEDS[records.SYNC_MARK]),
    }
    path = wal_segments.segment_path(directory, 1)
    for reason, record in invalid.items():
        with pytest.raises(ValueError, match=reason):
            replica.disk.append([record])
    replica.disk.close()
    original, intact = path.read_bytes(), load(directory, CLUSTER)[0]
    assert not intact.damaged
    invalid["names another entry 3"] = records.encode_truncation(3, 1, digest)
    for record in invalid.values():
        path.write_bytes(original + wal_segments.encode_batch(4, last + 1, [record], _salt(original)))
        damage = load(directory, CLUSTER)[0].damaged
        assert damage and damage[0].path == str(path) and damage[0].position >= len(original), record
    path.write_bytes(
        original + wal_segments.encode_batch(4, last + 1, [records.encode_commit_hint(9)], _salt(original))
    )
    loaded = load(directory, CLUSTER)[0]
    assert (loaded.damaged, loaded.repaired, loaded.commit_index) == ((), (), 3), "a hint beyond the end is ignored"


def _salt(data: bytes) -> bytes:
    head = records.decode(data, 0, records.SEEDS[records.SEGMENT], records.SEGMENT)
    return msgspec.msgpack.decode(head.payload, type=wal_segments.SegmentHeader).salt


# --- disk errors ---


@pytest.mark.parametrize("call", ["fdatasync", "pwrite"])
def test_a_disk_error_is_fatal_and_does_not_advance_the_mark(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.append(1)
    mark, index = (directory / "synced").read_bytes(), replica.store.index

    def fail(*_: Any) -> Any:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        with pytest.raises(DiskFailed, match=r"log-0+1 at byte \d+: Input/output error \(errno 5, EIO\)"):
            replica.append(1)
    assert (directory / "synced").read_bytes() == mark
    replica.disk.close()
    assert replay(load(directory, CLUSTER)[0]).index in (index, index + 1)


def test_a_snapshot_that_does_not_fit_leaves_the_replica_intact(
    tmp_path: Path, builders: Any, writer: Any, replay: Replay, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())

    def full(*_: Any) -> Any:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        with pytest.raises(OSError, match="No space"):
            replica.write_snapshot()
    assert not list(directory.glob("snapshot*"))
    replica.append(1)
    replica.disk.close()
    replay(load(directory, CLUSTER)[0])


def test_two_processes_cannot_open_one_replica(tmp_path: Path, builders: Any, writer: Any) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    with pytest.raises(AlreadyRunning):
        Disk.open(directory, CLUSTER)
    replica.disk.close()
    disk, _ = Disk.open(directory, CLUSTER)
    assert disk is not None
    disk.close()


def test_a_vote_counts_only_in_its_own_term(tmp_path: Path, builders: Any, writer: Any) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.disk.append([records.encode_hard_state(9, 3), records.encode_hard_state(10, 2)])
    loaded, _ = load(directory, CLUSTER)
    assert (loaded.current_term, loaded.voted_for) == (10, 2)
    replica.disk.append([records.encode(4, 11, 2, b"", replica.last_digest)])
    replica.disk.close()
    loaded, _ = load(directory, CLUSTER)
    assert (loaded.current_term, loaded.voted_for) == (11, 0)


def test_the_hard_state_is_durable_independently_of_the_log(tmp_path: Path, builders: Any, writer: Any) -> None:
    directory = builders.bootstrap(tmp_path)
    replica = writer(directory, Settings())
    replica.disk.append([records.encode_hard_state(9)])
    replica.disk.close()
    assert load(directory, CLUSTER)[0].current_term == 9


# --- the record format ---


@pytest.mark.slow
@registry
@given(st.binary(max_size=200), st.binary(min_size=1, max_size=16), st.data())
def test_a_record_decodes_only_if_it_is_intact(payload: bytes, previous: bytes, data: st.DataObject) -> None:
    record = records.encode(4, 3, 9, payload, previous)
    decoded = records.decode(record, 0, previous)
    assert (decoded.kind, decoded.term, decoded.index, decoded.payload, decoded.end) == (4, 3, 9, payload, len(record))
    position = data.draw(st.integers(0, len(record) - 1))
    for modified in (record[:position], record[:position] + bytes([record[position] ^ 0x10]) + record[position + 1 :]):
        with pytest.raises(records.BadRecord) as bad:
            records.decode(modified, 0, previous)
        assert bad.value.position == 0 and bad.value.reason
    with pytest.raises(records.BadRecord):
        records.decode(record, 0, previous + b"x")


def test_the_encoding_of_a_record_is_frozen() -> None:
    bootstrap = entries.Entry(1, 1, 0, entries.Bootstrap("c", 0, (("/a", b"\x01"),)))
    first = entries.encode(bootstrap, records.INITIAL_DIGEST)
    put = entries.Transaction("r", (("/a", 1),), (("/a", None),), (), False)
    second = entries.encode(entries.Entry(2, 2, 1500, put), records.digest_of(first))
    assert first.hex() == FIRST
    assert second.hex() == SECOND
    assert entries.decode(records.decode(second, 0, records.digest_of(first))).body == put

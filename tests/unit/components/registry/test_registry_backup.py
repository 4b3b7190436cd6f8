"""Backups are written atomically and verified when read, and a restore starts a new generation."""

import asyncio
import errno
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.components.registry.admin import backup, generation
from covey.components.registry.admin.backup_download import BackupDownload
from covey.components.registry.raft.replay import encode_snapshot, recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Loaded
from covey.errors import BackupDamaged, Busy, Compacted, CoveyError, NotFound, Refused
from support.faults.kill_at_step import every_step

TAKEN_AT = "2026-01-01T00:00:00.000Z"
VALUES: list[Any] = ["text", 7, -1, 1 << 63, 0.1, 1e300, None, True, {"a": [1, {"b": None}]}, "", "ünïcode ☃"]


def populated_store() -> tuple[Store, bytes]:
    """Return a store with typical contents, and the digest of its last entry."""
    store, digest = Store(), records.INITIAL_DIGEST
    keys = {"/cluster/definition": {"id": "c-1", "name": "blue"}, "/cluster/servers": {"servers": [1, 2, 3]}}
    then = tuple((key, pack_value(key, value)) for key, value in keys.items())
    bodies: list[entries.Body] = [entries.Bootstrap("c-1", 2, then), entries.TermStarted(1)]
    for number, value in enumerate(VALUES):
        key = f"/app/{number}"
        bodies.append(entries.Transaction(f"id-{number}", (), ((key, pack_value(key, value)),), ()))
    bodies.append(entries.SystemEntry("", "liveness.view", "", b"a view", 2))
    for index, body in enumerate(bodies, 1):
        record = entries.encode(entries.Entry(3, index, index, body), digest)
        store.apply(entries.Entry(3, index, index, body))
        digest = records.digest_of(record)
    return store, digest


@pytest.fixture
def record() -> bytes:
    return encode_snapshot(*populated_store())


def test_a_backup_round_trips(tmp_path: Path, record: bytes) -> None:
    path = tmp_path / "night.backup"
    header = backup.write(path, record, TAKEN_AT)
    store, digest = populated_store()
    assert (header.cluster_id, header.cluster_name, header.incarnation) == ("c-1", "blue", (2, 3, store.index))
    assert (header.revision, header.keys, header.taken_at, header.size) == (store.revision, 13, TAKEN_AT, len(record))
    loaded = backup.read(path)
    assert loaded.header == header
    assert loaded.last_digest == digest
    assert loaded.store.to_image() == store.to_image()
    assert path.stat().st_mode & 0o777 == 0o600
    assert [entry.name for entry in tmp_path.iterdir()] == ["night.backup"]
    assert path.read_bytes().startswith(b"covey-backup 1 ")  # `head -1` identifies the file.


def test_every_flipped_byte_and_truncation_is_detected(tmp_path: Path, record: bytes) -> None:
    path = tmp_path / "b"
    backup.write(path, record, TAKEN_AT)
    original = path.read_bytes()
    for position in range(len(original)):
        path.write_bytes(original[:position] + bytes([original[position] ^ 1]) + original[position + 1 :])
        with pytest.raises(BackupDamaged):
            backup.read(path)
        path.write_bytes(original[:position])
        with pytest.raises(BackupDamaged):
            backup.read(path)
    path.write_bytes(original + b"\0")
    with pytest.raises(BackupDamaged, match="too long"):
        backup.read(path)
    path.write_bytes(original)
    backup.read(path)


def test_the_header_of_another_backup_is_detected(tmp_path: Path, record: bytes) -> None:
    """The header and the record are each intact, but do not belong together."""
    store, digest = populated_store()
    other = encode_snapshot(generation.next_generation(store, digest, 1, now=0).store, digest)
    a, b = tmp_path / "a", tmp_path / "b"
    backup.write(a, record, TAKEN_AT)
    backup.write(b, other, TAKEN_AT)
    line, _ = a.read_bytes().split(b"\n", 1)
    header = msgspec.structs.replace(backup.read(b).header, revision=1)
    header_json = msgspec.json.encode(header)
    b.write_bytes(
        f"covey-backup 1 {records.compute_digest(b'backup', header_json).hex()} ".encode() + header_json + b"\n" + other
    )
    with pytest.raises(BackupDamaged, match="revision"):
        backup.read(b)
    b.write_bytes(line + b"\n" + other)
    with pytest.raises(BackupDamaged):
        backup.read(b)


@pytest.mark.parametrize(
    "text", [b"", b"\n", b"hello\n", b"covey-backup 1\n", b"\xff\xfe\n\n", b"covey-backup 1 a b\n"]
)
def test_other_files_are_rejected(text: bytes, tmp_path: Path) -> None:
    (tmp_path / "b").write_bytes(text)
    with pytest.raises(BackupDamaged) as caught:
        backup.read(tmp_path / "b")
    assert str(tmp_path / "b") in caught.value.message
    assert caught.value.exit_code == 10
    with pytest.raises(BackupDamaged):
        backup.read(tmp_path)
    with pytest.raises(BackupDamaged):
        backup.read(tmp_path / "none")


def test_a_newer_format_is_named_in_the_error(tmp_path: Path, record: bytes) -> None:
    path = tmp_path / "b"
    backup.write(path, record, TAKEN_AT)
    path.write_bytes(path.read_bytes().replace(b"covey-backup 1 ", b"covey-backup 3 ", 1))
    with pytest.raises(BackupDamaged, match="format 3"):
        backup.read(path)


def test_an_existing_file_is_not_replaced_and_no_temporary_file_remains(
    tmp_path: Path, record: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "b"
    path.write_bytes(b"precious")
    with pytest.raises(Refused):
        backup.write(path, record, TAKEN_AT)
    (tmp_path / "link").symlink_to(tmp_path / "nowhere")
    with pytest.raises(Refused):
        backup.write(tmp_path / "link", record, TAKEN_AT)
    with pytest.raises(Refused):
        backup.write(tmp_path / "none" / "b", record, TAKEN_AT)
    with pytest.raises(BackupDamaged):
        backup.write(tmp_path / "c", record[:-1] + b"?", TAKEN_AT)
    # The file appears while the backup is being written.
    monkeypatch.setattr(backup, "check_absent", lambda path: None)
    with pytest.raises(Refused):
        backup.write(path, record, TAKEN_AT)
    assert path.read_bytes() == b"precious"
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["b", "link"]


@pytest.mark.parametrize("call", ["fsync", "link"])
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_a_disk_error_leaves_no_file(
    call: str, number: int, tmp_path: Path, record: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, call, refuse)
    with pytest.raises(CoveyError, match="cannot be written"):
        backup.write(tmp_path / "b", record, TAKEN_AT)
    assert list(tmp_path.iterdir()) == []


def test_a_kill_at_any_step_leaves_a_complete_file_or_none(tmp_path: Path, record: bytes) -> None:
    directory = tmp_path / "backups"
    path = directory / "b"
    directory.mkdir()
    complete_files = 0
    for _ in every_step(lambda: backup.write(path, record, TAKEN_AT), directory, least=3):
        if path.exists():
            backup.read(path)
            complete_files += 1
        else:
            backup.write(path, record, TAKEN_AT)  # The first attempt's leftovers must not get in the way.
    assert complete_files > 0


def test_a_backup_can_be_written_without_hard_links(
    tmp_path: Path, record: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise OSError(errno.EPERM, "no links here")

    monkeypatch.setattr(os, "link", refuse)
    backup.write(tmp_path / "b", record, TAKEN_AT)
    assert backup.read(tmp_path / "b").header.taken_at == TAKEN_AT
    assert [entry.name for entry in tmp_path.iterdir()] == ["b"]


# --- a new generation -------------------------------------------------------------------------------------------------


def test_a_new_generation_keeps_all_data_and_advances_its_counters() -> None:
    store, digest = populated_store()
    before = store.to_image()
    replica = generation.next_generation(
        store,
        digest,
        2,
        now=0,  # The clock is behind the counters.
        current_term=9,
        compare=[Comparison("/app/0", store.mod_revision("/app/0")), Comparison("/app/new", 0)],
        then=[Operation("put", "/app/new", {"a": 1}), Operation("delete", "/app/1")],
    )
    assert store.to_image() == before  # The input is not modified.
    snapshot = records.decode_single(replica.snapshot, records.SNAPSHOT)
    loaded = recover(Loaded(snapshot=snapshot), Settings()).store
    assert loaded.to_image() == replica.store.to_image()
    assert (loaded.generation, loaded.cluster_id) == (1002, "c-1")
    assert loaded.epoch == 9 + generation.EPOCH_JUMP == snapshot.term
    assert records.decode_single(replica.hard_state, records.HARD_STATE).term == loaded.epoch
    assert loaded.index == store.index + generation.INDEX_JUMP + 1 == snapshot.index
    assert loaded.revision == store.revision + generation.INDEX_JUMP + 1
    for number, value in enumerate(VALUES):
        item = loaded.get(f"/app/{number}")
        assert (item is None) if number == 1 else (item is not None and unpack_value(item.value) == value)
    assert list(loaded.system_entries("liveness.view")) == list(store.system_entries("liveness.view"))
    servers = loaded.get("/cluster/servers")
    assert servers is not None
    assert unpack_value(servers.value) == {"servers": [2], "learners": [], "stopped": [], "primary": 2}
    with pytest.raises(Compacted):  # This applies to any revision that the lost registry may have reached.
        loaded.changes("/", store.revision + 500_000_000, 1000)


def test_a_second_restore_of_one_backup_supersedes_the_first() -> None:
    """The surviving nodes know the generation of the first."""
    store, digest = populated_store()
    first = generation.next_generation(store, digest, 1, now=1.8e9).store
    second_restore = generation.next_generation(store, digest, 1, now=1.8e9 + 10).store
    assert second_restore.epoch == first.epoch + 10_000
    assert second_restore.index - first.index == second_restore.revision - first.revision == 10_000_000


def test_generations_of_the_same_second_are_ordered_alike_by_every_counter() -> None:
    """One command on all hosts can force two replicas at once, or one replica twice."""
    store, digest = populated_store()
    two, three = (generation.next_generation(store, digest, server, now=1.8e9 + 0.1).store for server in (2, 3))
    twice = generation.next_generation(two, digest, 2, now=1.8e9 + 0.7).store
    later = generation.next_generation(store, digest, 1, now=1.8e9 + 5).store
    for name in ("generation", "epoch", "index", "revision"):
        numbers = [getattr(restored, name) for restored in (two, three, twice, later)]
        assert numbers == sorted(set(numbers)), name


def test_a_new_generation_is_refused_if_a_comparison_fails() -> None:
    store, digest = populated_store()
    with pytest.raises(generation.Conflict) as caught:
        generation.next_generation(store, digest, 1, now=0, compare=[Comparison("/app/0", 0), Comparison("/app/x", 0)])
    assert caught.value.keys == ["/app/0"]


# --- downloads ---


def test_a_backup_is_served_in_chunks() -> None:
    async def scenario() -> None:
        downloads = BackupDownload(chunk_bytes=4)
        download = downloads.start(1, b"0123456789")
        assert (download.size, download.parts) == (10, 3)
        assert downloads.read_chunk(download.token, 0) == b"0123"
        with pytest.raises(Busy):
            downloads.check_idle()
        with pytest.raises(Busy):
            downloads.start(1, b"other")
        assert [downloads.read_chunk(download.token, number) for number in (1, 2, 2)] == [b"4567", b"89", b"89"]
        for token, number in ((download.token, 3), (download.token, -1), ("", 0), ("other", 0)):
            with pytest.raises(NotFound):
                downloads.read_chunk(token, number)
        next_download = downloads.start(1, b"next")
        with pytest.raises(NotFound):
            downloads.read_chunk(download.token, 0)
        assert downloads.read_chunk(next_download.token, 0) == b"next"
        downloads.discard()

    asyncio.run(scenario())


def test_a_slow_download_continues_and_an_abandoned_one_is_discarded() -> None:
    async def scenario() -> None:
        downloads = BackupDownload(chunk_bytes=4)
        download = downloads.start(1, b"0123456789")
        await asyncio.sleep(30)
        downloads.check_idle()
        assert downloads.read_chunk(download.token, 0) == b"0123"
        await asyncio.sleep(30)
        with pytest.raises(Busy):
            downloads.check_idle()
        await asyncio.sleep(100)
        downloads.check_idle()
        with pytest.raises(NotFound):
            downloads.read_chunk(download.token, 1)

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())


def test_only_a_stale_backup_has_a_new_format(tmp_path: Path, record: bytes) -> None:
    """Earlier releases must go on reading ordinary backups, and refuse one about which they cannot warn."""
    linear, stale = (backup.make_header(record, TAKEN_AT, "", kind)[1] for kind in ("linear", "stale"))
    assert linear.startswith(b"covey-backup 1 ") and b"consistency" not in linear
    assert stale.startswith(b"covey-backup 101 ") and b'"consistency":"stale"' in stale
    (tmp_path / "relabelled").write_bytes(stale.replace(b" 101 ", b" 1 ") + record)
    with pytest.raises(BackupDamaged, match="does not match the contents: format"):
        backup.read(tmp_path / "relabelled")


def test_a_stale_backup_of_format_101_is_read() -> None:
    loaded = backup.read(Path(__file__).parents[3] / "upgrade" / "fixtures" / "stale-101.backup")
    assert (loaded.header.consistency, loaded.store.to_image()) == ("stale", populated_store()[0].to_image())

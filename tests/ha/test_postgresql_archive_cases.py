"""Long suite `ha`: the WAL archive across changes of the primary, with real PostgreSQL servers and no daemon."""

import shutil
from pathlib import Path

import pytest
from covey.controllers.builtin.postgresql import backlog, timelines
from covey.controllers.builtin.postgresql.background import Background
from covey.controllers.builtin.postgresql.directory import PLACEHOLDER
from covey.controllers.builtin.postgresql.server import Server
from support.ha.pgbackrest import needs_pgbackrest
from support.postgresql import needs_postgresql, on_instances
from support.postgresql_replicas import (
    Archive,
    alter_system,
    configure,
    create_primary,
    fill_segments,
    monitoring,
    remove_old_wal,
    share_backlog,
)
from support.waiting import block_until

pytestmark = [pytest.mark.long, needs_postgresql]


def kept_files(instance):
    return [file.name for file in instance.driver.data.with_name("main.covey").glob("wal-*/*")]


def recycle_wal(primary, replica):
    """Make a replica remove its old segments."""
    alter_system(replica, "wal_keep_size", "0")
    remove_old_wal(primary)
    replica.catch_up(primary)
    (end,) = primary.driver.sql("SELECT pg_current_wal_flush_lsn()::text")
    block_until(lambda: replica.driver.sql(f"SELECT pg_last_wal_replay_lsn() >= '{end}'") == [True])
    replica.driver.sql("CHECKPOINT")


# --- the backlog --------------------------------------------------------------------------------------------------


@on_instances
def test_the_backlog_outlasts_the_loss_of_two_primaries(first, second, third):
    archive = Archive(first)
    primary = create_primary(first, *archive.settings)
    for replica in (second, third):
        replica.rejoin(primary)
    archive.fail.touch()
    segments = fill_segments(first, 2)
    share_backlog(first, second, third)
    first.kill()
    third.follow(second.promote(2))
    segments += fill_segments(second, 2)
    share_backlog(second, third)
    second.kill()
    third.promote(3)
    with monitoring(third) as monitor:
        block_until(lambda: f"to {segments[-1]}, which this host keeps" in " ".join(monitor.status().alerts))
        archive.fail.unlink()
        block_until(lambda: monitor.status() and archive.has(segments) and not kept_files(third))
    assert (archive.path / f"{segments[-1][:8]}.history").exists()


@pytest.mark.parametrize("has_spares", [True, False])
@on_instances
def test_segments_that_a_replica_has_recycled_are_archived_or_named(first, second, _, has_spares, monkeypatch):
    monkeypatch.setattr(backlog, "SPARE_AFTER_SECONDS", 0 if has_spares else float("inf"))
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    archive.fail.touch()
    segments = fill_segments(first, 3)
    share_backlog(first, second)
    recycle_wal(first, second)
    assert not (second.driver.data / "pg_wal" / segments[-1]).exists()
    first.kill()
    archive.fail.unlink()
    second.promote(2)
    with monitoring(second) as monitor:
        if has_spares:
            block_until(lambda: monitor.status() and archive.has(segments))
            return
        (alert,) = block_until(lambda: [each for each in monitor.status().alerts if "base backup" in each])
        record = Path(alert.rpartition(" ")[2])
        assert set(segments) <= set(record.read_text().split())
        record.unlink()
        block_until(lambda: not monitor.status().alerts)


@on_instances
def test_spare_copies_are_removed_once_the_primary_has_archived_them(first, second, _, monkeypatch):
    monkeypatch.setattr(backlog, "SPARE_AFTER_SECONDS", 0)
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    archive.hang.touch()
    segments = fill_segments(first, 2)
    share_backlog(first, second)
    (spares,) = second.driver.data.with_name("main.covey").glob("spare-*")
    assert set(segments) <= {file.name for file in spares.iterdir()}
    archive.hang.unlink()
    block_until(lambda: share_backlog(first, second) or not any(spares.iterdir()))


@on_instances
def test_a_segment_that_was_archived_meanwhile_is_no_fault_unless_it_differs(first, second, _):
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    share_backlog(first, second)
    segments = fill_segments(first, 2)
    second.catch_up(first)
    block_until(lambda: archive.has(segments))
    first.kill()
    (archive.path / segments[-1]).write_text("truncated")
    second.promote(2)
    with monitoring(second) as monitor:
        block_until(lambda: f"{segments[-1]}; see covey's log" in " ".join(monitor.status().alerts))
    assert kept_files(second) == segments[-1:]


@on_instances
def test_an_archive_library_gets_the_backlog(first, second, _):
    archive = Archive(first)
    library = ("archive_mode = on", "archive_library = basic_archive")
    second.rejoin(create_primary(first, *library))
    segments = fill_segments(first, 3)
    share_backlog(first, second)
    first.kill()
    configure(second, f"basic_archive.archive_directory = '{archive.path}'")
    second.promote(2)
    with monitoring(second) as monitor:
        block_until(lambda: monitor.status() and fill_segments(second, 1) and archive.has(segments))


@needs_pgbackrest
@pytest.mark.parametrize("options", ["", "--archive-async"])
@on_instances
def test_pgbackrest_takes_the_files_that_a_former_primary_has_kept(first, _second, _third, options):
    home = first.driver.data.parent
    settings = {"repo1-path": "repository", "lock-path": "locks", "spool-path": "spool", "pg1-path": "main"}
    lines = [f"{name}={home / path}" for name, path in settings.items()]
    lines += [f"pg1-socket-path={home}", f"pg1-port={first.driver.port}", "archive-async=y", "log-level-file=off"]
    (home / "pgbackrest.conf").write_text("\n".join(["[db]", *lines, ""]))
    arguments = [f"--config={home}/pgbackrest.conf", "--stanza=db"]
    command = f"test ! -e {home}/fail && pgbackrest {' '.join(arguments)} {options} archive-push %p"
    (home / "fail").touch()
    create_primary(first, "archive_mode = on", f"archive_command = '{command}'")
    first.driver.run(shutil.which("pgbackrest"), *arguments, "stanza-create")
    segments = fill_segments(first, 2)
    first.call("stop_instance")
    (home / "fail").unlink()
    with monitoring(first) as monitor:
        block_until(lambda: monitor.status() and kept_files(first))
        block_until(lambda: monitor.status() and not kept_files(first))
    assert set(segments) <= {file.name[:24] for file in home.glob("repository/archive/db/*/*/*.gz")}


@pytest.mark.parametrize("victim", ["postgres", "archive_command"])
@on_instances
def test_a_program_that_a_stop_kills_is_no_fault_of_the_archive(first, _second, _third, victim, monkeypatch):
    archive = Archive(first)
    create_primary(first, *archive.settings)
    archive.fail.touch()
    fill_segments(first, 1)
    first.call("stop_instance")
    suicide = ["sh", "-c", "kill -KILL $$"]
    with monitoring(first) as monitor:
        if victim == "postgres":
            monkeypatch.setattr(Server, "_command", lambda *_: suicide)
        else:
            configure(first, f"archive_command = '{suicide[-1]}'")
            monitor.archiver.keep_unarchived()
        monkeypatch.setattr(Background, "poll", lambda _, job: job())
        assert monitor.archiver.poll() == []
        (alert,) = monitor.archiver.poll()
        assert alert.endswith(f"{victim} was killed")


# --- timeline numbers ---------------------------------------------------------------------------------------------


def leave_drill(archive, instance):
    """Archive the history of a timeline that would follow an instance's further on, and return its number."""
    timeline, offset = instance.status().position
    ancestors = (instance.driver.data / f"pg_wal/{timeline:08X}.history").read_text()
    (archive.path / f"{timeline + 1:08X}.history").write_text(f"{ancestors}\n{timeline}\t0/{offset + 8:X}\tdrill\n")
    return timeline + 1


@pytest.mark.parametrize("mode", ["on", "always"])
@on_instances
def test_all_copies_follow_a_promotion_that_skips_a_timeline(first, second, third, mode):
    archive = Archive(first)
    primary = create_primary(first, *archive.settings, archive.restore_setting, f"archive_mode = {mode}")
    for replica in (second, third):
        replica.rejoin(primary)
    third.call("start_instance")
    drill = leave_drill(archive, first)
    first.write(2)
    second.catch_up(first)
    second.call("start_instance")
    first.write(-1)
    first.kill()
    primary = second.promote(2)
    second.write(3)
    assert second.status().position[0] == drill + 1
    assert archive.read_requests() == [f"{timeline:08X}.history" for timeline in (drill - 1, drill, drill + 1)]

    third.follow(primary)
    first.rejoin(primary)
    for replica in (first, third):
        replica.catch_up(second)
        assert not (replica.driver.data / f"pg_wal/archive_status/{drill:08X}.history.ready").exists()
        replica.call("stop_instance")
        replica.call("start_instance")
        replica.expect_rows("after a restart", 1, 2, 3)
    assert "pg_rewind" in (first.driver.data / "backup_label.old").read_text()


@pytest.mark.parametrize("is_restarted", [True, False])
@on_instances
def test_a_replica_whose_promotion_ended_at_the_placeholder_follows_again(first, second, _, is_restarted):
    primary = create_primary(first)
    second.rejoin(primary)
    second.call("stop_instance" if is_restarted else "start_instance")
    (second.driver.data / f"pg_wal/{first.status().position[0] + 1:08X}.history").write_text(PLACEHOLDER)
    second.call("start_instance")
    second.follow(primary)
    first.write(2)
    block_until(lambda: second.driver.read() == [1, 2])


@pytest.mark.parametrize("command", ["sleep 600", "exit 127", "true", "echo > %p"])
@on_instances
def test_no_fault_of_the_archive_prevents_a_promotion(first, second, _, command, monkeypatch):
    monkeypatch.setattr(timelines, "ARCHIVE_SECONDS", 0.5)
    second.rejoin(create_primary(first, *Archive(first).settings))
    configure(second, f"restore_command = '{command}'")
    first.kill()
    second.promote(2)
    second.write(2)
    second.expect_rows("after the promotion", 1, 2)


@pytest.mark.parametrize(("code", "is_fault"), [(1, False), (74, False), (127, True)])
@on_instances
def test_a_promotion_warns_of_a_failed_restore_but_not_of_a_missing_file(first, second, _, code, is_fault, caplog):
    second.rejoin(create_primary(first, *Archive(first).settings))
    configure(second, f"restore_command = 'exit {code}'")
    first.kill()
    second.promote(2)
    assert ("restore_command has failed" in caplog.text) == is_fault


@on_instances
def test_settings_that_endanger_the_archive_are_warnings(first, second, _):
    second.rejoin(create_primary(first, *Archive(first).settings))
    assert "set restore_command" in " ".join(first.status().warnings)
    configure(second, "archive_mode = off")
    second.call("stop_instance")
    second.call("start_instance")
    second.follow(first.promote(1))
    with monitoring(second) as monitor:
        block_until(lambda: "a takeover would end the archive" in " ".join(monitor.status().warnings))

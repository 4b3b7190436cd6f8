"""Following, rewinding, cloning, the archive and slots of real PostgreSQL servers, without a daemon.

`make long-test SUITE=ha` runs these. The result of each case must be right, or safe and reported.
"""

import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import psutil
import psycopg
import pytest
from covey.controllers.api.replication import PrimarySettings
from covey.controllers.builtin.postgresql import directory
from covey.controllers.builtin.postgresql.instance import Instance
from covey.controllers.builtin.postgresql.rejoin import rejoin
from covey.errors import Failed, Retry
from support.ha.faults import suspended
from support.postgresql import PASSWORD, needs_postgresql, on_instances
from support.postgresql_replicas import (
    Archive,
    add_member,
    alter_system,
    configure,
    connect,
    copy_files,
    create_primary,
    diverge,
    fill_segments,
    monitoring,
    read_options,
    refusal,
    remove_old_wal,
    running_by_hand,
)
from support.waiting import block_until

pytestmark = [pytest.mark.long, needs_postgresql]

needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs files of another user")

END_STREAMS = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication"


def control_inode(instance):
    """Return a number that a rewind keeps and a clone changes, as long as the old file has another link."""
    control = instance.driver.data / "global/pg_control"
    with suppress(FileExistsError):
        os.link(control, instance.driver.directory / "pg_control")
    return control.stat().st_ino


def expect_kept(instance, primary, reason):
    """Require that a rejoin is refused, and leaves the copy as it was."""
    data_id = instance.status().data_id
    with pytest.raises(Failed, match=reason):
        instance.call("rejoin", primary)
    instance.expect("after a refused rejoin", data_id=data_id)


def expect_alert(instance, text):
    instance.wait_until(f"alert of {text!r}", lambda status: text in " ".join(status.alerts))


def require_version(instance, version):
    if int((instance.driver.data / "PG_VERSION").read_text()) < version:
        pytest.skip(f"needs PostgreSQL {version}")


# --- following ----------------------------------------------------------------------------------------------------


@on_instances
def test_a_replica_follows_although_waiting_commits_use_all_connections(first, second, _):
    primary = create_primary(first)
    add_member(first, second)
    second.call("start_instance")
    waiting = first.begin_write(2)
    block_until(lambda: first.driver.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
    with ExitStack() as clients:
        with suppress(psycopg.OperationalError):
            while True:
                clients.enter_context(connect(first))
        second.call("follow", primary)
        first.write(2, waiting)


@on_instances
def test_a_replica_stays_attached_while_its_primary_is_unreachable(first, second, _):
    primary = create_primary(first)
    add_member(first, second)
    hba = first.driver.data / "pg_hba.conf"
    rules = hba.read_text()
    hba.write_text(f"host replication,postgres covey_replication all reject\n{rules}")
    first.driver.sql("SELECT pg_reload_conf()")
    first.driver.sql(END_STREAMS)
    second.wait_until("lose its stream", lambda status: not status.streaming)
    with pytest.raises(Retry):
        second.call("follow", primary)
    hba.write_text(rules)
    first.driver.sql("SELECT pg_reload_conf()")
    first.write(2)


@on_instances
def test_a_replica_that_was_restarted_by_hand_follows_again(first, second, _):
    primary = create_primary(first)
    add_member(first, second)
    second.call("stop_instance")
    second.driver.start_by_hand()
    second.follow(primary)
    second.expect("after a start by hand", promoted_by_hand=False)
    first.write(2)


@on_instances
def test_an_identity_of_version_1_is_kept_and_not_promoted_by_hand(first, second, _):
    primary = create_primary(first)
    add_member(first, second)
    for instance in (first, second):
        data_id, file = instance.status().data_id, instance.driver.data / "covey.json"
        stored = json.loads(file.read_text())
        file.write_text(json.dumps({key: stored[key] for key in ("data_id", "term", "origin", "place")}))
        instance.expect("with a file of version 1", data_id=data_id, term=1, promoted_by_hand=False)
    second.follow(primary)
    second.driver.sql("SELECT pg_promote()")
    second.expect("after a promotion by hand", promoted_by_hand=True)


@on_instances
def test_a_replica_that_was_promoted_beside_its_primary_acknowledges_nothing(first, second, _):
    primary = create_primary(first)
    second.rejoin(primary)
    second.driver.run("pg_ctl", "promote", "-D", second.driver.data)
    waiting = second.begin_write(2)
    block_until(lambda: second.driver.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))
    assert not waiting.done()
    second.expect("after a promotion by hand", promoted_by_hand=True)
    control = control_inode(second)
    first.write(3)
    second.rejoin(primary)
    assert control_inode(second) == control, "it must not be cloned"
    second.expect("after rejoin", promoted_by_hand=False)
    second.expect_rows("after rejoin", 1, 3)


@on_instances
def test_a_replica_is_not_given_up_for_a_primary_that_was_overwritten_with_a_backup(first, second, third):
    create_primary(first)
    data_id = add_member(first, second)
    first.call("stop_instance")
    copy_files(first.driver.data, third.driver.data)
    first.driver.start_by_hand()
    first.write(2)
    confirmed = second.status().replayed or second.status().position[1]
    first.call("stop_instance")
    copy_files(third.driver.data, first.driver.data)

    first.call("start_instance")
    assert first.status().position < second.status().position
    assert refusal(second, first.promote(2, data_id)).details["fork"] < confirmed
    second.expect_rows("after the refusal", 1, 2)


@on_instances
def test_a_replica_is_not_given_up_for_a_primary_whose_log_was_reset(first, second, _):
    primary = create_primary(first)
    data_id = add_member(first, second)
    first.write(2)
    first.kill()
    (first.driver.data / "postmaster.pid").unlink()
    first.driver.run("pg_resetwal", "--force", first.driver.data)
    first.driver.start_by_hand()
    assert refusal(second, primary).details["fork"] == 0

    first.call("stop_instance")
    first.call("start_instance")
    assert refusal(second, first.promote(2, data_id)).details["fork"] == 0
    second.promote(3)
    second.expect_rows("after the refusal", 1, 2)


@on_instances
def test_a_replica_that_is_merely_too_far_behind_has_no_fork(first, second, _):
    primary = create_primary(first)
    second.rejoin(primary)
    second.call("start_instance")
    alter_system(first, "max_slot_wal_keep_size", "1MB")
    remove_old_wal(first)
    error = refusal(second, primary)
    assert "fork" not in error.details and "max_slot_wal_keep_size" in error.message
    first.write(2)
    second.rejoin(primary)
    second.expect_rows("after rejoin", 1, 2)


@pytest.mark.parametrize("has_history", [True, False])
@on_instances
def test_a_replica_whose_promotion_was_interrupted_follows_another(first, second, third, has_history):
    primary = create_primary(first)
    for replica in (second, third):
        replica.rejoin(primary)
    first.write(2)
    second.catch_up(first)
    second.call("start_instance")
    timeline, offset = second.status().position
    second.call("stop_instance")
    wal, segment = second.driver.data / "pg_wal", f"{0:08X}{offset >> 20:08X}"
    copy_files(wal / f"{timeline:08X}{segment}", wal / f"{timeline + 1:08X}{segment}")
    if has_history:
        ancestors = (wal / f"{timeline:08X}.history").read_text()
        (wal / f"{timeline + 1:08X}.history").write_text(f"{ancestors}\n{timeline}\t0/{offset:X}\tno reason\n")
    first.write(3)
    third.catch_up(first)
    first.kill()
    primary = third.promote(2)

    second.call("start_instance")
    assert "fork" not in refusal(second, primary).details
    second.rejoin(primary)
    second.catch_up(third)
    second.promote(3)
    second.expect_rows("after a failover", 1, 2, 3)


@on_instances
def test_of_two_copies_that_were_promoted_at_the_same_offset_one_reports_that_as_the_fork(first, second, third):
    primary = create_primary(first)
    for replica in (second, third):
        replica.rejoin(primary)
    first.write(2)
    first.stop()
    for replica in (second, third):
        replica.call("start_instance")
    _, fork = second.status().position
    assert third.status().position == second.status().position
    second.promote(2)
    second.write(3)
    second.kill()
    primary = third.promote(3)
    third.write(4)

    second.call("start_instance")
    assert refusal(second, primary).details["fork"] == fork
    second.rejoin(primary)
    second.catch_up(third)
    second.expect_rows("after rejoin", 1, 2, 4)


@on_instances
def test_copies_that_are_ahead_of_the_new_primary_report_the_fork_and_are_rewound(first, second, third):
    primary = create_primary(first)
    for replica in (second, third):
        replica.rejoin(primary)
    second.catch_up(first)
    second.call("start_instance")
    _, fork = second.status().position
    first.write(2)
    third.catch_up(first)
    third.call("start_instance")
    first.write(4)
    first.kill()
    primary = second.promote(2)
    first.call("start_instance")
    for copy in (third, first):
        assert refusal(copy, primary).details["fork"] == fork
        control = control_inode(copy)
        copy.rejoin(primary)
        assert control_inode(copy) == control, "it must not be cloned"
        copy.expect_rows("after rejoin", 1)


@on_instances
def test_a_second_stream_under_the_name_of_a_member_raises_an_alert(first, second, third):
    primary = create_primary(first)
    data_id = add_member(first, second)
    second.call("stop_instance")
    second.driver.start_by_hand()  # This server has no private path to its password.
    second.follow(primary)
    second.call("stop_instance")
    copy_files(second.driver.data, third.driver.data)
    with running_by_hand(third.driver):
        alter_system(third, "primary_slot_name", "")
        expect_alert(first, f"another server confirms commits as the replica {data_id}")


@on_instances
def test_a_standby_that_admits_no_session_follows(first, second, _):
    primary = create_primary(first)
    add_member(first, second)
    with connect(first) as client:
        client.execute("BEGIN")
        for _ in range(70):
            client.execute("SAVEPOINT s; INSERT INTO rows VALUES (0)")
        first.driver.sql("CHECKPOINT")
        first.write(2)
        second.catch_up(first)
        second.call("stop_instance")
        second.call("start_instance")
        assert second.status().recovering
        second.call("follow", primary)
        first.write(3)
        client.execute("ROLLBACK")
    first.driver.sql("CHECKPOINT")
    second.wait_until("admit sessions", lambda status: not status.recovering)
    second.expect_rows("once the transaction has ended", 1, 2, 3)


@on_instances
def test_nodes_with_unusual_names_get_slots_of_their_own(first, second, _):
    primary = create_primary(first)
    names = ["any", "FIRST", "Db-1", "db_1", "n" * 70, "n" * 71, second.name]
    first.call("configure_primary", PrimarySettings(1, (), dict.fromkeys(names, second.driver.address)))
    assert first.driver.sql("SELECT count(*) FROM pg_replication_slots") == [len(names)]
    data_id = second.rejoin(primary)

    renamed = {"n9" if name == second.name else name: second.driver.address for name in names}
    second._node = type(second._node)(9, "n9", state=second._node.state)
    first.call("configure_primary", PrimarySettings(1, (data_id,), renamed))
    second.wait_until("lose its stream", lambda status: not status.streaming)
    second.follow(primary)
    first.write(2)


@pytest.mark.parametrize("change", ["BEGIN; LOCK rows; COMMIT", "VACUUM (TRUNCATE false) rows"])
@on_instances
def test_queries_that_hold_up_replay_delay_neither_a_promotion_nor_following(first, second, third, change):
    primary = create_primary(first, "max_standby_streaming_delay = -1")
    with ExitStack() as stack:
        for replica in (second, third):
            data_id = replica.rejoin(primary)
            reader = stack.enter_context(closing(connect(replica)))
            reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM rows")
        first.driver.sql("UPDATE rows SET number = 1")
        first.driver.sql(change)
        first.write(2)
        for replica in (second, third):
            replica.catch_up(first)
            status = replica.status()
            assert status.replayed < status.position[1]
        first.kill()
        third.follow(second.promote(2, data_id))
        second.write(3)
        second.expect_rows("after a failover", 1, 2, 3)


# --- rewinding and cloning ----------------------------------------------------------------------------------------


@needs_root
@on_instances
def test_a_copy_is_kept_while_the_primary_has_a_file_that_it_cannot_read(first, second, _):
    second.rejoin(create_primary(first))
    primary = diverge(first, second)
    unreadable = second.driver.data / "postgresql.conf.bak"
    unreadable.touch(0o600)
    unreadable.write_text("root's copy")
    expect_kept(first, primary, "Permission denied")
    first.call("start_instance")
    first.expect_rows("after a refused rejoin", 1, 2)
    unreadable.unlink()
    first.rejoin(primary)
    first.expect_rows("after rejoin", 1, 3)


@needs_root
@on_instances
def test_a_copy_with_files_of_root_is_replaced_only_if_all_can_be_removed(first, second, _):
    second.rejoin(create_primary(first))
    primary = diverge(first, second)
    (first.driver.data / "saved").mkdir()
    (first.driver.data / "saved/file").touch()
    expect_kept(first, primary, "saved does not belong to postgres")
    shutil.rmtree(first.driver.data / "saved")
    for instance in (first, second):
        (instance.driver.data / "notes").write_text(instance.name)
    (first.driver.data / "old.conf").touch(0o600)
    first.rejoin(primary)
    first.expect_rows("after rejoin", 1, 3)


@on_instances
def test_a_copy_is_kept_while_the_primary_has_too_few_wal_senders(first, second, _):
    second.rejoin(create_primary(first, "max_wal_senders = 3"))
    primary = diverge(first, second)
    server = second.driver
    login = {"host": server.address, "port": server.port, "user": "covey_replication", "password": PASSWORD}
    with ExitStack() as stack:
        senders = [stack.enter_context(psycopg.connect(**login, replication="true")) for _ in range(3)]
        expect_kept(first, primary, "max_wal_senders")
        senders[0].close()
        first.rejoin(primary)  # A rewind needs one sender, and a clone two.
        first.expect_rows("after a rewind", 1, 3)
        first.call("stop_instance")
        expect_kept(first, primary, "max_wal_senders")


@pytest.mark.parametrize("lacks", ["wal", "hints"])
@on_instances
def test_a_copy_that_cannot_be_rewound_is_cloned_and_keeps_its_own_files(first, second, _, lacks):
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    second.call("start_instance")
    first.write(2)
    if lacks == "wal":
        first.call("configure_primary", PrimarySettings(1))
        remove_old_wal(first)
    else:
        first.call("stop_instance")
        first.driver.start_by_hand()
        if first.driver.sql("SHOW data_checksums") == ["on"]:
            pytest.skip("checksums make wal_log_hints needless")
    archive.fail.touch()
    segments = fill_segments(first, 2)
    alter_system(first, "work_mem", "7MB")
    own_files = {"server.key": "key", "conf.d/host.conf": "# host"}
    (first.driver.data / "conf.d").mkdir()
    for name, text in own_files.items():
        (first.driver.data / name).write_text(text)
    shutil.chown(first.driver.data / "conf.d", first.driver.data.owner())
    first.call("stop_instance")

    control = control_inode(first)
    first.rejoin(second.promote(2))
    assert control_inode(first) != control
    first.expect_rows("after a clone", 1)
    assert first.driver.sql("SHOW work_mem") == ["7MB"]
    assert {name: (first.driver.data / name).read_text() for name in own_files} == own_files
    archive.fail.unlink()
    with monitoring(first) as monitor:
        block_until(lambda: monitor.status() and archive.has(segments))


@on_instances
def test_a_trial_clone_needs_neither_the_archive_nor_the_wal_since_its_start(first, second, _):
    archive = Archive(first)
    primary = create_primary(first, *archive.settings, "max_slot_wal_keep_size = 4MB")
    second.rejoin(primary)
    second.call("stop_instance")
    first.driver.sql("CREATE TABLE ballast AS SELECT generate_series(1, 500000)")
    reading = "SELECT pid FROM pg_stat_progress_basebackup WHERE phase = 'streaming database files'"
    with ThreadPoolExecutor() as pool, connect(first) as client:
        call = pool.submit(second.call, "rejoin", primary)
        while not (row := client.execute(reading).fetchone()):
            assert not call.done(), call.result()
        with suspended([psutil.Process(row[0])]):
            (last,) = fill_segments(first, 8)[-1:]
            block_until(lambda: archive.has([last]))
            remove_old_wal(first)
            archive.fail.touch()
        call.result()
    second.call("start_instance")
    second.follow(primary)


def find_program(instance, name):
    """Return the processes of a PostgreSQL program that write to an instance's directory."""
    found = psutil.Process().children(recursive=True)
    with suppress(psutil.NoSuchProcess):
        return [each for each in found if each.name() == name and str(instance.driver.data) in " ".join(each.cmdline())]
    return []


@on_instances
def test_an_interrupted_clone_is_not_started_and_the_next_has_the_settings_of_its_host(first, second, _):
    primary = create_primary(first)
    # The clone of an empty database can end before the test has found its process.
    first.driver.sql("CREATE TABLE ballast AS SELECT generate_series(1, 2000000)")
    second.rejoin(primary)
    configure(second, "work_mem = 7MB")
    second.call("stop_instance")
    with ThreadPoolExecutor() as pool:
        call = pool.submit(second.call, "rejoin", primary)
        for process in block_until(lambda: find_program(second, "pg_basebackup")):
            process.kill()
        assert isinstance(call.exception(), Failed)
    second.expect("after an interrupted clone", data_id="", role="stopped")
    with pytest.raises(Failed):
        second.call("start_instance")
    second.rejoin(primary)
    assert second.driver.sql("SHOW work_mem") == ["7MB"]


@on_instances
def test_a_clone_may_stall_for_longer_than_wal_sender_timeout(first, second, _):
    primary = create_primary(first, "wal_sender_timeout = 1s")
    first.driver.sql("CREATE TABLE ballast AS SELECT generate_series(1, 500000)")
    with ThreadPoolExecutor() as pool, connect(first) as client:
        call = pool.submit(second.call, "rejoin", primary)
        block_until(lambda: client.execute("SELECT FROM pg_stat_replication WHERE sent_lsn > '0/0'").rowcount)
        processes = find_program(second, "pg_basebackup")
        assert processes
        for process in processes:
            process.suspend()
        time.sleep(2)  # The stall is the fault.
        for process in processes:
            process.resume()
        call.result()


@on_instances
def test_a_backup_without_its_wal_is_refused_and_follows_once_it_has_that(first, second, _):
    primary = create_primary(first)
    socket = first.driver.data.parent
    with (first.driver.data / "pg_hba.conf").open("a") as rules:
        rules.write("local replication all peer\n")
    first.driver.sql("SELECT pg_reload_conf()")
    second.driver.run("pg_basebackup", "-D", second.driver.data, "-h", socket, "-p", first.driver.port, "-Xn", "-cfast")
    with pytest.raises(Failed, match="a backup without its WAL"):
        second.call("start_instance")
    first.write(2)
    for file in (first.driver.data / "pg_wal").glob("0*"):
        copy_files(file, second.driver.data / "pg_wal" / file.name)
    second.call("start_instance")
    second.follow(primary)
    second.expect_rows("as a seeded replica", 1, 2)


@on_instances
def test_a_new_clone_keeps_a_linked_wal_directory(first, second, _):
    primary = create_primary(first)
    second.rejoin(primary)
    second.call("stop_instance")
    wal = second.driver.data.with_name("wal")
    (second.driver.data / "pg_wal").rename(wal)
    (second.driver.data / "pg_wal").symlink_to(wal)
    first.write(2)
    second.rejoin(primary)
    assert (second.driver.data / "pg_wal").readlink() == wal
    second.expect_rows("after a new clone", 1, 2)


@on_instances
def test_only_an_empty_directory_on_its_own_volume_gets_a_first_clone(first, second, third, monkeypatch, tmp_path):
    primary = create_primary(first)
    third.driver.create()
    expect_kept(third, primary, "not a copy of the primary's database")

    (second.driver.data / "lost+found").mkdir(parents=True)
    (second.driver.data / ".profile").touch()
    expect_kept(second, primary, "not a copy of the primary's database")
    (second.driver.data / ".profile").unlink()

    fstab = tmp_path / "fstab"
    monkeypatch.setattr(directory, "FSTAB", fstab)
    fstab.write_text(f"/dev/absent {second.driver.data} ext4 nofail 0 2\n")
    expect_kept(second, primary, "is not mounted")
    fstab.write_text(f"# /dev/absent {second.driver.data} ext4 nofail 0 2\nproc /proc proc defaults 0 0\n")
    second.rejoin(primary)


@on_instances
def test_a_copy_is_rewound_after_two_quick_switchovers(first, second, third):
    primary = create_primary(first)
    for replica in (second, third):
        replica.rejoin(primary)
    third.call("start_instance")
    third.follow(diverge(first, second))
    third.catch_up(second)
    second.kill()
    control = control_inode(first)
    first.rejoin(third.promote(3))
    assert control_inode(first) == control
    first.expect_rows("after a rewind", 1, 3)


@on_instances
def test_clones_that_fall_behind_before_they_stream_raise_an_alert(first, second, _):
    primary = create_primary(first, "max_slot_wal_keep_size = 1MB")
    instance = Instance(read_options(second), second.name)
    rejoin(instance, primary)
    remove_old_wal(first)
    second.call("start_instance")
    assert "max_slot_wal_keep_size" in refusal(second, primary).message
    second.call("stop_instance")
    rejoin(instance, primary)
    assert "raise max_slot_wal_keep_size" in " ".join(instance.monitor.status().alerts)


# --- the archive, slots and settings ------------------------------------------------------------------------------


@on_instances
def test_a_switchover_does_not_wait_for_the_archive_and_leaves_no_gap_in_it(first, second, _):
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    archive.hang.touch()
    segments = fill_segments(first, 4)
    second.catch_up(first)
    first.call("stop_instance")
    # After the time limit of a stop, the processes would be killed, and would leave this file.
    assert not (first.driver.data / "postmaster.pid").exists()
    primary = second.promote(2)
    first.call("start_instance")
    first.follow(primary)
    alter_system(first, "wal_keep_size", "0")
    remove_old_wal(second)
    first.catch_up(second)
    first.driver.sql("CHECKPOINT")
    assert not (first.driver.data / "pg_wal" / segments[0]).exists()

    archive.hang.unlink()
    with monitoring(first) as monitor:
        block_until(lambda: monitor.status() and archive.has(segments))


@on_instances
def test_a_former_primary_that_stays_stopped_archives_its_last_segments(first, _second, _third):
    archive = Archive(first)
    create_primary(first, *archive.settings)
    archive.fail.touch()
    segments = fill_segments(first, 2)
    first.call("stop_instance")
    archive.fail.unlink()
    with monitoring(first) as monitor:
        block_until(lambda: monitor.status() and archive.has(segments))
    first.call("start_instance")
    first.promote(2)
    later = fill_segments(first, 1)
    block_until(lambda: archive.has(later), "PostgreSQL's archiver, which a file archived twice would block")


@on_instances
def test_a_logical_slot_of_a_former_primary_raises_an_alert_until_it_is_dropped(first, second, _):
    second.rejoin(create_primary(first, "wal_level = logical"))
    first.driver.sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput')")
    first.expect("with a slot on the primary", alerts=())
    first.call("stop_instance")
    primary = second.promote(2)
    first.call("start_instance")
    first.follow(primary)
    expect_alert(first, "the unused slot feed")
    first.driver.sql("SELECT pg_drop_replication_slot('feed')")
    first.expect("without the slot", alerts=())


@on_instances
def test_a_physical_slot_of_a_former_primary_raises_an_alert_while_it_keeps_wal(first, second, _):
    second.rejoin(create_primary(first))
    first.driver.sql("SELECT pg_create_physical_replication_slot('barman', true)")
    first.driver.sql("SELECT pg_create_physical_replication_slot('never_used')")
    first.expect("with slots on the primary", alerts=())
    first.call("stop_instance")
    primary = second.promote(2)
    first.call("start_instance")
    first.follow(primary)
    (alert,) = first.status().alerts
    assert "keeps WAL" in alert
    first.driver.sql(alert.split("`")[1])
    first.expect("with only the slot that keeps nothing", alerts=())


@on_instances
def test_an_absent_replica_that_holds_back_vacuum_raises_an_alert(first, second, _):
    primary = create_primary(first, "hot_standby_feedback = on", "wal_receiver_status_interval = 1s")
    second.rejoin(primary)
    (slot,) = block_until(lambda: first.driver.sql("SELECT slot_name FROM pg_replication_slots WHERE xmin IS NOT NULL"))
    second.kill()
    first.expect("at first", alerts=())
    first.driver.sql("DO $$ BEGIN FOR i IN 0..100000 LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END $$")
    expect_alert(first, f"the unused slot {slot}")
    first.driver.sql(f"SELECT pg_drop_replication_slot('{slot}')")
    second.call("start_instance")
    second.follow(primary)
    first.expect("afterwards", alerts=())


@on_instances
def test_a_replica_whose_slot_has_expired_follows_without_a_clone(first, second, _):
    primary = create_primary(first)
    require_version(first, 18)
    second.rejoin(primary)
    second.call("start_instance")
    alter_system(first, "idle_replication_slot_timeout", "1s")
    is_lost = "SELECT 1 FROM pg_replication_slots WHERE wal_status = 'lost' AND starts_with(slot_name, 'covey_n2')"
    block_until(lambda: first.driver.sql("CHECKPOINT") or first.driver.sql(is_lost))
    second.follow(primary)


@on_instances
def test_a_replica_that_was_away_during_a_switchover_follows_or_is_cloned(first, second, third):
    primary = create_primary(first)
    for replica in (second, third):
        replica.rejoin(primary)
    third.call("start_instance")
    first.write(2)
    remove_old_wal(first)
    first.call("stop_instance")
    primary = second.promote(2)
    remove_old_wal(second)
    assert "fork" not in refusal(third, primary).details
    third.rejoin(primary)
    third.expect_rows("after a clone", 1, 2)


@on_instances
def test_failover_slots_reach_the_replica_and_a_missing_awaited_slot_raises_an_alert(first, second, _):
    primary = create_primary(first, "wal_level = logical", "hot_standby_feedback = on")
    require_version(first, 17)
    second.rejoin(primary)
    first.driver.sql("SELECT pg_create_logical_replication_slot('feed', 'pgoutput', false, false, true)")
    alter_system(second, "sync_replication_slots", "on")
    block_until(lambda: second.driver.sql("SELECT 1 FROM pg_replication_slots WHERE synced"))
    second.expect("with a synchronized slot", alerts=())

    (slot,) = first.driver.sql("SELECT slot_name FROM pg_replication_slots WHERE active AND slot_type = 'physical'")
    alter_system(first, "synchronized_standby_slots", slot)
    first.expect("while the slot exists", alerts=())
    first.call("stop_instance")
    first.call("start_instance")
    first.promote(2)
    expect_alert(first, f"subscribers wait for the slot {slot}")


@on_instances
def test_a_replica_warns_of_alter_system_values_that_differ(first, second, _):
    second.rejoin(create_primary(first))
    alter_system(first, "archive_command", "upload --token secret %p")
    for instance in (first, second):
        alter_system(instance, "work_mem", "7MB")
    with monitoring(second) as monitor:
        (warning,) = block_until(lambda: [each for each in monitor.status().warnings if "ALTER SYSTEM" in each])
    assert "has set archive_command differently" in warning and "secret" not in warning


@on_instances
def test_a_value_that_alter_system_sets_while_covey_writes_the_file_is_kept(first, _second, _third, monkeypatch):
    create_primary(first)
    statements, fsync = ["ALTER SYSTEM SET work_mem = '7MB'"], os.fsync

    def fsync_slowly(descriptor):
        if statements and "auto.conf" in str(Path(f"/proc/self/fd/{descriptor}").readlink()):
            first.driver.sql(statements.pop())
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", fsync_slowly)
    first.call("configure_primary", first.settings(1, "other"))
    first.expect("after configure_primary", wait_for=("other",))
    assert first.driver.sql("SHOW work_mem") == ["7MB"]

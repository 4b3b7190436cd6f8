"""What administrators and hosts do to a PostgreSQL server's start, stop, promotion and status. For long suite `ha`."""

import fcntl
import functools
import ipaddress
import os
import shutil
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psutil
import psycopg
import pytest
from covey import Primary
from covey.errors import Failed, Unsupported
from support.postgresql import needs_postgresql
from support.postgresql_servers import (
    append,
    await_health,
    await_report,
    begin_waiting_write,
    connect,
    on_workers,
    overflow_savepoints,
    read_text,
    replicate,
)
from support.waiting import block_until

pytestmark = [pytest.mark.long, needs_postgresql]

needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs root")
needs_no_huge_pages = pytest.mark.skipif(
    any(int(file.read_text()) for file in Path("/proc/sys/vm").glob("nr_*hugepages")), reason="the host has huge pages"
)


def find_process(instance, title):
    return block_until(
        lambda: next((child for child in instance.processes() if title in " ".join(child.cmdline())), None), title
    )


def restart(instance, term, *wait_for):
    instance.stop()
    instance.call("start_instance")
    return instance.promote(term, *wait_for)


def call_new_worker(instance, method, *arguments):
    """Call a new controller object, which has no session yet, and has the instance's present options."""
    return type(instance).call(instance, method, *arguments)


def reload(instance):
    instance.driver.sql("SELECT pg_reload_conf()")


def reconnect_replicas(primary):
    primary.driver.sql("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication")


def read_log(instance):
    return (instance.driver.data / "server.log").read_text()


@contextmanager
def volume(instance, size):
    """Put the instance's data directory on an ext4 volume of its own."""
    image, mount_point = instance.driver.directory / "image", instance.driver.data.parent
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", image, size], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, mount_point], check=True)
    try:
        shutil.chown(mount_point, "postgres", "postgres")
        yield mount_point
    finally:
        try:
            instance.call("stop_instance")
        finally:
            subprocess.run(["umount", "--lazy", mount_point], check=True)


# --- start and stop -----------------------------------------------------------------------------------------------


@on_workers
def test_a_smart_shutdown_is_reported_and_can_be_completed(first, _second, _third):
    first.create_primary()
    with closing(connect(first)):
        os.kill(first.status().pid, signal.SIGTERM)
        await_report(first, "recovering", "shutting down")
        restart(first, 2)
    first.write(2)


@on_workers
def test_a_replica_that_admits_no_session_follows_and_takes_over(first, second, _third):
    (data_id,) = replicate(first, second)
    with closing(connect(first)) as session:
        overflow_savepoints(session)
        first.driver.sql("CHECKPOINT")
        first.write(2)
        second.wait_until("replay", lambda status: status.replayed >= first.status().position[1])
        second.driver.sql("CHECKPOINT")
        replayed = second.status().replayed
        second.stop()
        second.call("start_instance")
        second.wait_until("report its position", lambda status: status.recovering and status.position)
        assert second.status().position[1] >= replayed
        second.follow(Primary(first.name, first.driver.address, 1))
        first.write(3)
        assert first.status().wait_for == (data_id,)
        first.kill()
    second.promote(2)
    second.expect_rows("after the takeover", 1, 2, 3)


@on_workers
def test_a_standby_without_sessions_has_a_position_if_its_wal_ends_with_a_segment(first, _second, _third):
    first.create_primary()
    with closing(connect(first)) as session:
        overflow_savepoints(session)
        first.driver.sql("CHECKPOINT")
        first.write(2)
        last = read_text(first, "SELECT pg_walfile_name(pg_switch_wal())")
        first.kill()
    for segment in (first.driver.data / "pg_wal").glob("?" * len(last)):
        if segment.name > last:
            segment.unlink()
    first.call("start_instance")
    first.wait_until("report its position", lambda status: status.recovering and status.position)
    first.promote(2)
    first.expect_rows("after the promotion", 1, 2)


@on_workers
def test_a_replica_follows_after_more_than_a_thousand_timelines(first, second, _third):
    """The earlier restarts are represented by their history files."""
    first.driver.create()
    first.start()
    offset = first.status().position[1]
    first.stop()
    wal = first.driver.data / "pg_wal"
    history = ""
    for parent in range(1, 1030):
        history += f"{parent}\t0/{offset:X}\tno recovery target specified\n"
        file = wal / f"{parent + 1:08X}.history"
        file.write_text(history)
        shutil.chown(file, wal.owner())
    data_id = second.rejoin(restart(first, 1))
    second.stop()
    for term in (2, 3):
        primary = restart(first, term, data_id)
    assert first.status().position[0] == 1033
    second.start()
    second.follow(primary)
    first.write(1)


@pytest.mark.parametrize("title", ["checkpointer", "idle"])
@on_workers
def test_a_switchover_loses_nothing_if_a_process_ignores_the_shutdown(first, second, _third, title):
    """The process is frozen again whenever it is woken, like one in a long checkpoint or an uninterruptible call."""
    replicate(first, second)
    with closing(connect(first)) as session:
        session.execute("INSERT INTO rows VALUES (2)")
        process = psutil.Process(session.info.backend_pid) if title == "idle" else find_process(first, title)

        def freeze():
            with suppress(psutil.NoSuchProcess):
                while process.status() != psutil.STATUS_ZOMBIE:
                    process.suspend()
                    with suppress(psutil.TimeoutExpired):
                        process.wait(0.001)

        freezer = threading.Thread(target=freeze)
        freezer.start()
        first.stop()
        freezer.join()
    second.promote(2)
    second.expect_rows("after the switchover", 1, 2)


@on_workers
def test_lock_files_that_name_another_server_do_not_prevent_a_start(first, second, _third):
    first.create_primary()
    second.create_primary()
    other = second.status().pid
    first.kill()
    for file in (first.driver.data / "postmaster.pid", *first.driver.data.parent.glob(".s.PGSQL.*.lock")):
        file.write_text(f"{other}\n" + file.read_text().partition("\n")[2])
    restart(first, 2)
    first.write(2)
    second.expect("beside the other server", pid=other)


@on_workers
def test_a_primary_that_was_restarted_by_hand_still_waits_for_its_replica(first, second, _third):
    data_ids = replicate(first, second)
    first.stop()
    first.driver.start_by_hand()
    first.expect("after pg_ctl", role="primary", wait_for=tuple(data_ids), alerts=())
    first.write(2)
    second.stop()
    begin_waiting_write(first, 3)


@on_workers
def test_crash_recovery_is_reported(first, _second, _third):
    first.create_primary()
    frozen = find_process(first, "walwriter")
    frozen.suspend()  # The postmaster waits for it before it begins the recovery.
    find_process(first, "background writer").kill()
    await_report(first, "recovering", "the database system is in recovery mode")
    with suppress(psutil.NoSuchProcess):
        frozen.resume()
    await_health(first)
    first.write(2)


@on_workers
def test_a_start_without_the_volume_of_the_log_fails_with_the_reason(first, _second, _third):
    first.create_primary()
    first.kill()
    wal = first.driver.data / "pg_wal"
    wal.rename(first.driver.directory / "unmounted")
    wal.symlink_to(first.driver.directory / "absent")
    with pytest.raises(Failed, match=r"did not start: FATAL: .*pg_wal"):
        first.call("start_instance")


@on_workers
def test_a_primary_is_not_restarted_as_one_after_a_crash_or_a_run_as_a_standby(first, _second, _third):
    first.create_primary()
    first.kill()
    for _ in range(2):
        with pytest.raises(Unsupported):
            first.call("restart_primary", first.settings(2))
        first.expect("after the refusal", role="stopped", term=1)
        first.start()
        first.stop()


@on_workers
def test_a_replica_streams_on_after_a_restart_as_a_primary(first, second, _third):
    data_ids = replicate(first, second)
    timeline = first.status().position[0]
    first.stop()
    first.call("restart_primary", first.settings(2, *data_ids))
    second.follow(Primary(first.name, first.driver.address, 2))
    first.write(2)
    assert first.status().position[0] == timeline


@on_workers
def test_a_detached_replica_does_not_look_for_wal_all_the_time(first, _second, _third):
    first.driver.create()
    first.start()
    block_until(lambda: read_text(first, "SHOW wal_retrieve_retry_interval") == "1h", "the longer interval")
    status = first.status()
    assert status.replayed == status.position[1]
    first.promote(1)
    first.write(1)


@on_workers
def test_a_missing_socket_directory_is_created(first, _second, _third):
    first.create_primary()
    first.stop()
    sockets = first.driver.directory / "run"
    first._options["instances"]["main"]["socket_directory"] = str(sockets)
    call_new_worker(first, "start_instance")
    first.promote(2)
    first.write(2)
    assert list(sockets.glob(".s.PGSQL.*"))


# --- promotion ----------------------------------------------------------------------------------------------------


@on_workers
def test_a_promotion_that_hangs_can_be_stopped_for_another_replica(first, second, third):
    replicate(first, second, third)
    append(second, f"recovery_end_command = 'touch ended; while test -d /proc/{second.status().pid}; do sleep 1; done'")
    first.write(2)
    first.kill()
    errors = []

    def promote():
        try:
            second.call("promote", second.settings(2))
        except Failed as error:
            errors.append(error)

    promotion = threading.Thread(target=promote)
    promotion.start()
    block_until((second.driver.data / "ended").exists, "the command to run")
    call_new_worker(second, "stop_instance")
    promotion.join()
    assert errors
    third.promote(3)
    third.expect_rows("after the takeover", 1, 2)


FAILING_TRIGGER = """
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO absent VALUES (1); END $$;
CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit()
"""
REVOKE = "REVOKE EXECUTE ON FUNCTION pg_stat_file(text, boolean) FROM covey_replication"


@on_workers
def test_an_event_trigger_does_not_fire_for_covey(first, _second, _third):
    first.create_primary()
    first.driver.sql(f"{REVOKE}; {FAILING_TRIGGER}")
    restart(first, 2)
    first.write(2)
    first.expect("after the promotion", alerts=())


@on_workers
def test_a_role_that_cannot_be_set_up_is_an_alert_and_no_failed_promotion(first, _second, _third):
    first.driver.create()
    append(first, "max_prepared_transactions = 1")
    first.driver.start_by_hand()
    first.driver.sql("BEGIN; CREATE ROLE covey_replication; PREPARE TRANSACTION 'held'")
    restart(first, 1)
    first.write(1)
    await_report(first, "alerts", "cannot be set up: PostgreSQL: canceling statement due to lock timeout")
    first.driver.sql("COMMIT PREPARED 'held'")
    first.call("configure_primary", first.settings(1))
    first.expect("after the repair", alerts=())


@on_workers
def test_too_few_slots_are_an_alert_until_there_are_enough(first, _second, _third):
    first.driver.create()
    append(first, "max_replication_slots = 2")
    first.driver.start_by_hand()
    first.driver.sql("SELECT pg_create_physical_replication_slot('mine')")
    restart(first, 1)
    first.write(1)
    await_report(first, "alerts", "all replication slots are in use")
    first.driver.sql("SELECT pg_drop_replication_slot('mine')")
    first.call("configure_primary", first.settings(1))
    first.expect("with enough slots", alerts=())


@pytest.mark.parametrize("cause", ["slot", "setting"])
@on_workers
def test_unlimited_retention_is_kept_if_the_user_relies_on_it(first, _second, _third, cause):
    first.driver.create()
    append(first, "max_slot_wal_keep_size = -1" if cause == "setting" else "")
    first.driver.start_by_hand()
    if cause == "slot":
        first.driver.sql("SELECT pg_create_physical_replication_slot('mine', true)")
    first.call("configure_primary", first.settings(1))
    assert read_text(first, "SHOW max_slot_wal_keep_size") == "-1"
    assert read_text(first, "SHOW wal_keep_size") == "128MB"


@on_workers
def test_a_slot_that_is_created_under_the_limit_gets_a_warning(first, _second, _third):
    first.create_primary()
    assert read_text(first, "SHOW max_slot_wal_keep_size") == "4GB"
    first.driver.sql("SELECT pg_create_physical_replication_slot('mine')")
    await_report(first, "warnings", "also applies to your own slots")


# --- synchronous replication --------------------------------------------------------------------------------------


@on_workers
def test_a_superuser_that_commits_locally_does_not_prevent_adoption_or_promotion(first, second, _third):
    first.driver.create()
    first.driver.start_by_hand()
    first.driver.sql(f"ALTER ROLE {first.driver.data.owner()} SET synchronous_commit = local")
    first.call("configure_primary", first.settings(1))
    data_id = second.rejoin(Primary(first.name, first.driver.address, 1))
    first.call("configure_primary", first.settings(1, data_id))
    first.expect("after the adoption", wait_for=(data_id,))
    first.write(1)
    first.kill()
    second.promote(2, "absent")
    second.expect("after the takeover", wait_for=("absent",))
    second.expect_rows("after the takeover", 1)


@on_workers
def test_a_lower_commit_level_is_seen_behind_a_setting_of_the_superuser(first, _second, _third):
    first.create_primary()
    first.driver.sql(f"ALTER ROLE {first.driver.data.owner()} SET synchronous_commit = on")
    restart(first, 2, "absent")
    first.driver.sql("ALTER SYSTEM SET synchronous_commit = off")
    reload(first)
    first.wait_until("report that commits do not wait", lambda status: not status.wait_for)
    first.call("configure_primary", first.settings(2, "absent"))
    begin_waiting_write(first, 2)


@on_workers
def test_commits_wait_after_a_reset_with_debians_layout(first, _second, _third):
    first.driver.create()
    (first.driver.data / "conf.d").mkdir()
    shutil.chown(first.driver.data / "conf.d", first.driver.data.owner())
    append(first, "include_dir = 'conf.d'")
    before = (first.driver.data / "postgresql.conf").read_text()
    first.driver.start_by_hand()
    first.call("configure_primary", first.settings(1, "absent"))
    first.driver.sql("ALTER SYSTEM RESET ALL")
    reload(first)
    block_until(lambda: read_text(first, "SHOW wal_keep_size") == "0", "the reset")
    begin_waiting_write(first, 1)
    assert (first.driver.data / "postgresql.conf").read_text() == before


@on_workers
def test_a_frozen_wal_receiver_counts_as_a_hung_instance(first, second, _third):
    replicate(first, second)
    find_process(second, "walreceiver").suspend()
    waiting = begin_waiting_write(first, 2)
    with pytest.raises(Failed, match="WAL receiver"):
        second.status()
    second.call("stop_instance")
    second.start()
    second.follow(Primary(first.name, first.driver.address, 1))
    first.write(2, waiting)


@on_workers
def test_a_busy_checkpointer_is_reported_and_leaves_no_commit_waiting(first, _second, _third):
    first.create_primary()
    checkpointer = find_process(first, "checkpointer")
    checkpointer.suspend()
    with pytest.raises(Failed, match="checkpoint is slow"):
        first.call("configure_primary", first.settings(1, "absent"))
    checkpointer.resume()
    first.write(2)

    first.call("configure_primary", first.settings(1, "absent"))
    checkpointer.suspend()
    first.call("configure_primary", first.settings(1))
    waiting = begin_waiting_write(first, 3)
    await_report(first, "refusing", "checkpointer")
    checkpointer.resume()
    first.write(3, waiting)
    await_health(first)


@pytest.mark.parametrize("worker", ["same", "new"])
@on_workers
def test_waiting_commits_that_fill_all_connections_are_reported_and_released(first, _second, _third, worker):
    first.create_primary()
    first.call("configure_primary", first.settings(1, "absent"))
    with ExitStack() as stack:
        writer = stack.enter_context(closing(connect(first)))
        waiting = threading.Thread(target=writer.execute, args=["INSERT INTO rows VALUES (2)"], daemon=True)
        waiting.start()
        with pytest.raises(psycopg.OperationalError, match="too many clients"):
            while True:
                stack.enter_context(closing(connect(first)))
        await_report(first, "refusing", "max_connections")
        first.expect("with all connections in use", role="primary", recovering="", wait_for=("absent",))
        call = first.call if worker == "same" else functools.partial(call_new_worker, first)
        with suppress(Failed):
            call("configure_primary", first.settings(1))
        block_until(lambda: not waiting.is_alive(), "the commit")
    await_health(first)
    first.expect_rows("afterwards", 1, 2)


# --- configuration ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("file", "line", "reason"),
    [
        ("postgresql.conf", "work_mem = lots", 'invalid value for parameter "work_mem"'),
        ("postgresql.conf", "work_mem = = 4", "syntax error"),
        ("postgresql.conf", "shared_preload_libraries = absent", 'could not access file "absent"'),
        ("postgresql.conf", "wal_level = minimal", "wal_level"),
        ("postgresql.conf", "ssl = on", "server.crt"),
        pytest.param("postgresql.conf", "huge_pages = on", "huge_pages", marks=needs_no_huge_pages),
        ("pg_hba.conf", "host all all nowhere/99 trust", "cannot load"),
    ],
)
@on_workers
def test_a_server_that_would_not_start_is_unfit(first, _second, _third, file, line, reason):
    first.driver.create()
    first.start()
    await_health(first)
    append(first, line, file)
    await_report(first, "unfit", reason)
    first.stop()
    with pytest.raises(Failed):
        first.call("start_instance")


@on_workers
def test_a_misspelt_parameter_is_the_reason_why_a_replica_cannot_be_dropped(first, _second, _third):
    first.create_primary()
    first.call("configure_primary", first.settings(1, "absent"))
    first.expect("before the typo", wait_for=("absent",))
    append(first, "work_men = 4MB")
    with pytest.raises(Failed, match="work_men"):
        first.call("configure_primary", first.settings(1))
    first.expect("with the old list in effect", wait_for=("absent",))


@on_workers
def test_rules_that_were_removed_from_pg_hba_conf_are_reported_and_restored(first, second, _third):
    data_ids = replicate(first, second)
    (first.driver.data / "pg_hba.conf").write_text("host all app 127.0.0.0/8 trust\n")
    reload(first)
    reconnect_replicas(first)
    waiting = begin_waiting_write(first, 2)
    await_report(first, "alerts", "replicas cannot reconnect")
    first.call("configure_primary", first.settings(1, *data_ids))
    first.write(2, waiting)
    await_health(first)


@on_workers
def test_a_rule_that_would_lock_covey_out_makes_the_server_unfit(first, _second, _third):
    first.create_primary()
    file = first.driver.data / "pg_hba.conf"
    file.write_text(file.read_text().replace("local all all peer", "local all all scram-sha-256"))
    await_report(first, "unfit", "would lock covey out")


@needs_root
@on_workers
def test_rules_that_cannot_be_written_make_a_replica_unfit_but_do_not_fail_its_promotion(first, _second, _third):
    first.driver.create()
    file = first.driver.directory / "pg_hba.conf"
    file.write_text((first.driver.data / "pg_hba.conf").read_text())
    file.chmod(0o644)
    append(first, f"hba_file = '{file}'")
    first.start()
    await_report(first, "unfit", "cannot add its rules")
    first.promote(1)
    first.write(1)
    await_report(first, "alerts", "Permission denied")


@on_workers
def test_an_address_that_the_server_does_not_listen_on_is_reported(first, _second, _third):
    """A loopback address always exists, so the test relies on a server that found it in use at its start."""
    first.driver.create()
    floating = first.driver.address.rpartition(".")[0] + ".254"
    first._options["instances"]["main"]["listen_addresses"] += f",{floating}"
    with socket.create_server((floating, first.driver.port)):
        call_new_worker(first, "start_instance")
    await_report(first, "unfit", f"does not listen on {floating}")
    first.promote(1)
    await_report(first, "refusing", f"does not listen on {floating}")


@on_workers
def test_a_host_name_in_listen_addresses_is_checked_like_its_address(first, _second, _third):
    """The resolver takes a single number for the name of the address with that value, so no name server is asked."""
    first.driver.create()
    floating = first.driver.address.rpartition(".")[0] + ".254"
    first._options["instances"]["main"]["listen_addresses"] = str(int(ipaddress.ip_address(floating)))
    call_new_worker(first, "start_instance")
    first.promote(1)
    await_report(first, "alerts", f"replicas cannot reach {first.driver.address}")


@on_workers
def test_a_replica_that_lists_an_absent_address_is_unfit_unless_the_list_is_for_all_hosts(first, second, _third):
    primary = first.create_primary()
    second.rejoin(primary)
    for address, field in (("192.0.2.100", "unfit"), (first.driver.address, "warnings")):
        second._options["instances"]["main"]["listen_addresses"] += f",{address}"
        second.stop()
        call_new_worker(second, "start_instance")
        second.follow(primary)
        await_report(second, field, "would not listen on 192.0.2.100")
    append(second, "shared_buffers = 5MB")  # This shows when an inspection has seen the stream.
    await_report(second, "warnings", "restart is pending")
    second.expect("with the primary's address in the list", unfit="")


@on_workers
def test_options_of_an_adopted_servers_command_line_are_reported(first, _second, _third):
    driver = first.driver
    driver.create()
    options = f"-h {driver.address} -p {driver.port} -k {driver.data.parent} -c wal_keep_size=0 -c work_mem=9MB"
    driver.run("pg_ctl", "start", "-D", driver.data, "-o", options, "-l", driver.data.parent / "log")
    first.call("configure_primary", first.settings(1))
    await_report(first, "alerts", "wal_keep_size, work_mem")
    append(first, "wal_keep_size = 0\nwork_mem = 9MB")
    await_health(first)

    first.stop()
    options += " -c synchronous_commit=off"
    driver.run("pg_ctl", "start", "-D", driver.data, "-o", options, "-l", driver.data.parent / "log")
    with pytest.raises(Failed, match="command line"):
        first.call("configure_primary", first.settings(1, "absent"))
    first.expect("while commits do not wait", wait_for=())
    restart(first, 2, "absent")
    begin_waiting_write(first, 1)


@on_workers
def test_recovery_settings_are_overridden_with_a_warning(first, second, _third):
    (data_id,) = replicate(first, second)
    append(second, "recovery_min_apply_delay = 1h\nhot_standby = off\nrecovery_target = immediate")
    append(second, "recovery_target_action = promote\nrestore_command = 'touch restored; false'")
    second.stop()
    second.start()
    second.follow(Primary(first.name, first.driver.address, 1))
    first.write(2)
    block_until(lambda: second.driver.read() == [1, 2], "the replay")
    await_report(second, "warnings", "hot_standby, recovery_min_apply_delay, recovery_target")
    second.expect("with these settings", role="replica", data_id=data_id, unfit="")
    assert not (second.driver.data / "restored").exists()


# --- covey's own sessions -----------------------------------------------------------------------------------------


@on_workers
def test_a_locked_catalog_is_reported_and_does_not_prevent_a_takeover(first, second, _third):
    replicate(first, second)
    second.status()
    with closing(connect(first)) as holder, closing(connect(first)) as client:
        holder.execute("BEGIN; LOCK pg_db_role_setting")
        client.execute("INSERT INTO rows VALUES (2)")
        for instance in (first, second):
            await_report(instance, "alerts", "lock timeout")
        await_report(first, "refusing", "lock timeout")
        assert first.status().position
        assert "lock timeout" in call_new_worker(first, "instance_status").refusing
        first.kill()
    second.promote(2)
    second.expect_rows("after the takeover", 1, 2)


@pytest.mark.parametrize(
    "damage",
    [
        "ALTER ROLE covey_replication NOLOGIN",
        "ALTER ROLE covey_replication VALID UNTIL '2001-01-01' CONNECTION LIMIT 0",
        REVOKE,
    ],
)
@on_workers
def test_a_damaged_replication_role_is_reported_and_repaired(first, second, _third, damage):
    primary = first.create_primary()
    first.driver.sql(damage)
    await_report(first, "alerts", "has lost rights")
    first.call("configure_primary", first.settings(1))
    first.expect("after the repair", alerts=())
    second.rejoin(primary)


@on_workers
def test_the_hash_of_the_password_is_in_no_log_or_statistics(first, _second, _third):
    first.driver.create()
    append(first, "shared_preload_libraries = pg_stat_statements\nlog_transaction_sample_rate = 1")
    append(first, "log_min_duration_sample = 0\nlog_statement = all")
    first.start()
    first.promote(1)
    first.driver.sql("CREATE EXTENSION pg_stat_statements")
    recorded = read_text(first, "SELECT query FROM pg_stat_statements") + read_log(first)
    assert "CREATE EXTENSION" in recorded
    assert "SCRAM-SHA-256$" not in recorded
    assert "s3cret" not in recorded


@on_workers
def test_the_status_and_the_inspection_commit_nothing(first, _second, _third):
    first.create_primary()
    transaction = first.driver.sql("SELECT pg_snapshot_xmax(pg_current_snapshot())::text")
    append(first, "shared_buffers = 5MB")
    await_report(first, "warnings", "restart is pending")
    assert first.driver.sql("SELECT pg_snapshot_xmax(pg_current_snapshot())::text") == transaction


# --- the host -----------------------------------------------------------------------------------------------------


@needs_root
@on_workers
def test_a_server_whose_volume_has_failed_is_stopped_verifiably(first, _second, _third):
    with volume(first, "64M") as mount_point:
        first.create_primary()
        processes = first.processes()
        descriptor = os.open(mount_point, os.O_RDONLY)
        fcntl.ioctl(descriptor, 0x8004587D, (2).to_bytes(4, "little"))  # EXT4_IOC_SHUTDOWN, without a flush
        os.close(descriptor)
        with pytest.raises(Failed, match="Input/output error"):
            first.status()
        first.call("stop_instance")
        assert "Input/output error" in first.expect("after the stop", role="stopped").unfit
        assert not psutil.wait_procs(processes, 30)[1]


@needs_root
@on_workers
def test_a_full_data_volume_does_not_keep_commits_waiting(first, _second, _third):
    with volume(first, "64M") as mount_point:
        first.driver.create()
        wal = shutil.move(first.driver.data / "pg_wal", first.driver.directory / "wal")
        subprocess.run(["chown", "-R", "postgres:postgres", wal], check=True)
        (first.driver.data / "pg_wal").symlink_to(wal)
        first.start()
        first.promote(1)
        first.write(1)
        first.call("configure_primary", first.settings(1, "absent"))
        with suppress(OSError), (mount_point / "filler").open("wb", buffering=0) as filler:
            while True:
                os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, 4096)
        waiting = begin_waiting_write(first, 2)
        first.call("configure_primary", first.settings(1))
        first.write(2, waiting)
        await_report(first, "warnings", "is full")


@pytest.mark.parametrize("victim", [".", "postmaster.pid"])
@on_workers
def test_a_server_whose_files_are_removed_is_reported_at_once(first, _second, _third, victim):
    first.create_primary()
    subprocess.run(["rm", "-r", first.driver.data / victim], check=True)
    status = first.status()
    assert status.recovering or status.role == "stopped"
    first.stop()


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        ("UPDATE pg_database SET datcollate = 'xx_XX' WHERE datname = 'shop'", "incompatible with operating system"),
        ("UPDATE pg_proc SET probin = '$libdir/absent' WHERE proname = 'plpgsql_validator'", "$libdir/absent"),
        ("UPDATE pg_proc SET probin = '/etc/passwd' WHERE proname = 'plpgsql_validator'", "could not load library"),
    ],
)
@on_workers
def test_a_replica_that_lacks_a_locale_or_a_library_is_unfit(first, second, _third, damage, reason):
    """All servers share this host, so the catalog is made to name something that it lacks."""
    replicate(first, second)
    first.driver.sql("CREATE DATABASE shop")
    with connect(first, "shop") as session:
        session.execute(damage)
    await_report(second, "unfit", reason)
    await_report(first, "alerts", reason)


@on_workers
def test_a_primary_that_an_admin_lets_commit_alone_counts_as_promoted_by_hand(first, _second, _third):
    first.create_primary()
    for wait_for in (["absent"], [], ["absent"]):
        first.call("configure_primary", first.settings(2, *wait_for))
        assert not first.status().promoted_by_hand
    first.driver.sql("ALTER SYSTEM SET synchronous_standby_names = ''")
    first.driver.sql("SELECT pg_reload_conf()")
    first.write(2)
    first.kill()
    first.start()
    assert first.status().promoted_by_hand
    first.promote(3)
    assert not first.status().promoted_by_hand


@on_workers
def test_a_failing_archiver_is_an_alert_until_it_works(first, _second, _third):
    first.create_primary()
    append(first, "archive_mode = on\narchive_command = 'false'")
    first.stop()
    first.start()
    first.promote(2)
    await_report(first, "alerts", "PostgreSQL cannot archive")
    append(first, "archive_command = 'true'")
    first.driver.sql("SELECT pg_reload_conf()")
    first.write(2)
    first.driver.sql("SELECT pg_switch_wal()")
    await_health(first)


@on_workers
def test_a_hanging_archiver_is_an_alert_until_it_works(first, _second, _third):
    first.create_primary()
    release = first.driver.data / "release"
    append(first, f"archive_mode = on\narchive_command = 'until test -e {release}; do sleep 0.1; done'")
    first.stop()
    first.start()
    first.promote(2)
    first.write(2)
    segment = read_text(first, "SELECT pg_walfile_name(pg_switch_wal())")
    await_health(first)
    os.utime(first.driver.data / "pg_wal" / "archive_status" / f"{segment}.ready", (0, 0))
    await_report(first, "alerts", f"archived nothing for 5 min, while {segment} waits")
    release.touch()
    await_health(first)

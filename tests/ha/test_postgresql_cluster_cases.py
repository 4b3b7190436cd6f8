"""Long suite `ha`: routine work on a replicated PostgreSQL database, its mistakes and its accidents, on real hosts.

Clients write throughout. Besides its own assertions, each case fails if an acknowledged row is missing on any copy
afterwards, or if no client could commit for a minute and no alert said why. See `Case.finish` and `Checker`.
"""

import signal

import pytest
from support.failover.site import ADDRESS, NAMES
from support.ha.cases import BACKUP, MAX_CONNECTIONS, Case, Cases
from support.ha.faults import DAEMON_MODULE, send_signal, suspended
from support.ha.hosts import CLUSTER_INTERFACE
from support.ha.replicated import DATA, WITNESS
from support.ha.versions import PROGRAMS, VERSION

pytestmark = pytest.mark.long

CONFIG = f"/etc/postgresql/{VERSION}/main"
TYPO = "wrok_mem = 8MB"
LOCAL_COMMIT = "SET synchronous_commit = local; INSERT INTO writes VALUES (-txid_current())"
OPEN_SAVEPOINTS = "BEGIN" + "".join(f"; SAVEPOINT s; INSERT INTO existing VALUES ({row})" for row in range(70))
"""A standby admits no session while it does not know all running transactions, and a record lists 64 at most."""

ARCHIVE = f"""\
archive_command = '{{delay}}; cp %p {BACKUP}/%f.$(hostname) && mv {BACKUP}/%f.$(hostname) {BACKUP}/%f'
restore_command = 'cp {BACKUP}/%f %p'"""

THROTTLE_REPLICATION = """nft -f - <<END
table inet slow {
    chain input {
        type filter hook input priority 0
        tcp sport 5432 limit rate over 500 kbytes/second drop
    }
}
END"""


# Adoption


def test_adoption_ignores_the_recovery_target_of_an_old_restore(case: Cases) -> None:
    with case(adopted_with="recovery_target_time = '2020-01-01 00:00+00'") as db:
        db.move_to(db.standby)


# Copies that have lost commits, or that have others


@pytest.mark.parametrize("end", ["stop", "power_loss"])
def test_a_primary_whose_disk_was_restored_from_a_snapshot_is_not_promoted(case: Cases, end: str) -> None:
    with case() as db:
        db.hosts.snapshot_disk(db.owner)
        db.wait_for_commits(100)
        with db.planned_outage():
            if end == "stop":
                db.covey("failover stop db")
                db.hosts.power_off(db.owner)
            else:
                db.hosts.power_off(*NAMES)
            db.hosts.revert_disk(db.owner)
            for name in NAMES:
                db.cluster.switches.power_on(name)
            db.wait(lambda: db.instance(db.owner).get("role") in ("stopped", "replica"), "the reverted host")
            db.covey("failover start db")
        db.wait_for_takeover()


@pytest.mark.parametrize("change", ["older_files", "pg_resetwal"])
def test_a_primary_that_was_restored_in_place_during_a_pause_is_not_promoted(case: Cases, change: str) -> None:
    with case() as db:
        host = db.hosts[db.owner]
        with db.hosts.frozen_disk(db.owner, "data"):
            host.run(f"cp -a {DATA} /var/tmp/older")
        db.wait_for_commits(100)
        db.covey("failover pause db")
        with db.planned_outage():
            db.as_postgres(db.owner, f"pg_ctl stop -D {DATA}")
            if change == "older_files":
                host.run(f"cp -a /var/tmp/older/. {DATA}")
            else:
                db.as_postgres(db.owner, f"pg_resetwal {DATA}")
            host.run("rm -r /var/tmp/older")
            db.covey("failover resume db")
        db.wait_for_takeover()
        if change == "pg_resetwal":  # Such a copy cannot start as a replica, and is left to the admin.
            db.wait_for_alert("service-degraded", "wal_level=minimal")
            db.discard_copy(db.owner)


def fail_over_by_hand(db: Case) -> None:
    db.covey("failover pause db")
    db.as_postgres(db.owner, f"pg_ctl stop -D {DATA}")
    db.as_postgres(db.standby, f"pg_ctl promote -D {DATA}")
    db.sql("ALTER SYSTEM SET synchronous_standby_names = ''; SELECT pg_reload_conf()", db.standby)
    db.wait_for_takeover()
    db.wait_for_commits()


def test_a_failover_by_hand_keeps_its_commits_when_the_admin_confirms_it(case: Cases) -> None:
    with case() as db:
        fail_over_by_hand(db)
        db.assert_refused("failover resume db", f"{db.standby}.* by hand")
        db.covey(f"failover promote db --to {db.standby} --accept-data-loss")
        db.covey("failover resume db")
        db.cluster.wait_until_settled()
        assert db.cluster.owner == db.standby


def test_a_copy_that_was_promoted_by_hand_is_kept_after_a_forced_resume(case: Cases) -> None:
    with case() as db:
        db.must_recover = False
        fail_over_by_hand(db)
        db.covey("failover resume db --force")
        db.cluster.wait_for_write(lambda write: write.host != db.standby, "another primary")
        db.wait_for_alert("service-degraded", "by hand")
        db.observe(10)
        acknowledged = {str(write.row) for write in db.client.writes if write.host == db.standby}
        assert acknowledged <= set(read_rows_of_copy(db, db.standby))


def read_rows_of_copy(db: Case, name: str) -> list[str]:
    start_test_copy(db, name, "--primary_conninfo=")
    return db.as_postgres(name, "psql -XAt -p 5433 -c 'SELECT id FROM writes'").split()


def start_test_copy(db: Case, name: str, setting: str) -> None:
    """Copy a host's data, and run the copy on the same host with another port."""
    copy = "/var/tmp/copy"
    with db.hosts.frozen_disk(name, "data"):
        db.hosts[name].run(f"cp -a {DATA} {copy}; rm -f {copy}/postmaster.pid")
    server = f"{PROGRAMS}/postgres -D {CONFIG} --data_directory={copy} --external_pid_file={copy}.pid -p 5433 {setting}"
    db.hosts[name].run(f"systemd-run --unit=copy --uid=postgres {server}")
    db.hosts[name].run(f"until {PROGRAMS}/pg_isready -h /run/postgresql -p 5433; do sleep 0.5; done", timeout=60)


def test_a_replica_that_is_promoted_beside_the_primary_acknowledges_nothing(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.as_postgres(db.standby, f"pg_ctl promote --no-wait -D {DATA}")
        db.wait_for_alert("service-degraded", "by hand")
        db.wait_for_commits()
        db.discard_copy(db.standby)


def test_copies_with_more_wal_than_the_new_primary_are_rewound(case: Cases) -> None:
    with case() as db:
        db.sql("CHECKPOINT")
        # The daemon would take the replicas out of sync as soon as they lag.
        with suspended(db.covey_processes(DAEMON_MODULE)), db.replication_cut(db.standby):
            db.sql(LOCAL_COMMIT)
            with db.replication_cut(db.third):
                db.sql(LOCAL_COMMIT)
                db.hosts.power_off(db.owner)
        with suspended(db.hosts.database_processes(db.third)):
            db.wait(lambda: db.instance(db.standby).get("role") == "primary", "the promotion")


def test_a_rewind_survives_the_loss_of_the_new_primary_and_two_quick_moves(case: Cases) -> None:
    with case() as db:
        db.reboot_diverged_primary()
        second = db.cluster.owner
        db.hosts.power_off(second)
        db.cluster.wait_for_takeover(second)
        db.cluster.switches.power_on(second)
        db.cluster.wait_until_settled()
        last = db.cluster.owner
        db.move_to(second)
        db.move_to(db.owner if last != db.owner else db.third)


# Mistakes in the configuration


def test_a_typo_on_the_primary_does_not_make_commits_wait_for_a_stopped_replica(case: Cases) -> None:
    with case() as db:
        db.configure(TYPO, db.owner)
        db.wait_for_alert("service-degraded", "wrok_mem")
        check_standby_of_replica(db, "wrok_mem")


def test_a_lost_local_login_does_not_make_commits_wait_for_a_stopped_replica(case: Cases) -> None:
    with case() as db:
        hba = db.cluster.config_directory(db.owner) / "pg_hba.conf"
        original = hba.read_text()
        hba.write_text("".join(line for line in original.splitlines(True) if not line.startswith("local")))
        db.reload(db.owner)
        check_standby_of_replica(db, "pg_hba.conf")
        hba.write_text(original)
        db.reload(db.owner)


def check_standby_of_replica(db: Case, reason: str) -> None:
    """The command may be refused, but commits must go on."""
    db.must_not_restart = True
    code, output = db.try_covey(f"failover standby {db.standby}")
    assert code == 0 or reason in output
    db.observe(5)
    db.wait_for_commits()
    db.covey(f"failover unstandby {db.standby}")


def test_a_move_is_refused_if_no_server_could_start_again(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.configure(TYPO)
        db.assert_refused(f"failover move db --to {db.standby}", "wrok_mem")
        db.assert_refused("failover restart db", "wrok_mem")
        db.assert_refused(f"node offline {db.owner}", "wrok_mem")
        assert "wrok_mem" in db.try_covey("doctor")[1]


def test_an_edited_data_directory_does_not_take_the_replicas_away(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        original = db.cluster.cluster_file.read_text()
        (db.cluster.backup / "original.yaml").write_text(original)
        (db.cluster.backup / "edited.yaml").write_text(original.replace(DATA, f"{DATA}2"))
        code, output = db.try_covey(f"cluster apply {BACKUP}/edited.yaml")
        assert code == 0 or "data" in output
        db.observe(10)
        db.wait_for_commits()
        db.cluster.wait_until_redundant()
        db.covey(f"cluster apply {BACKUP}/original.yaml")


def test_a_replica_that_cannot_listen_on_the_floating_address_does_not_lock_clients_out_silently(case: Cases) -> None:
    with case() as db:
        own = [db.hosts.network.address(db.standby, CLUSTER_INTERFACE), db.cluster.address(db.standby)]
        db.configure(f"listen_addresses = '{','.join(own)},{ADDRESS}'", db.standby)
        db.restart_replica(db.standby)
        db.cluster.wait_until_redundant()
        db.wait_for_report("listen_addresses")
        db.assert_refused(f"failover move db --to {db.standby}", "listen_addresses")
        db.configure("")
        db.restart_replica(db.standby)


# The user's settings and objects


def test_a_superuser_that_commits_locally_does_not_prevent_a_takeover(case: Cases) -> None:
    with case() as db:
        db.sql("ALTER ROLE postgres SET synchronous_commit = local", undo="ALTER ROLE postgres RESET ALL")
        db.lose_power()


def test_a_server_without_synchronous_commit_is_corrected_although_the_superuser_has_it(case: Cases) -> None:
    with case() as db:
        db.sql("ALTER ROLE postgres SET synchronous_commit = on", undo="ALTER ROLE postgres RESET ALL")
        db.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE client_port = -1")  # covey reconnects.
        db.sql("ALTER SYSTEM SET synchronous_commit = off; SELECT pg_reload_conf()")
        db.wait(lambda: db.client.query("SHOW synchronous_commit", user="app") == ["on"], "the correction")
        db.cluster.wait_until_settled()
        with db.replication_cut(db.owner):
            db.observe()
            db.lose_power()


@pytest.mark.parametrize("manager", ["running", "paused", "hung"])
def test_a_reset_of_all_settings_just_before_a_power_loss_loses_no_commit(case: Cases, manager: str) -> None:
    with case() as db:
        if manager == "paused":
            db.covey("failover pause db")
        with db.replication_cut(db.owner):
            if manager == "hung":
                send_signal(db.covey_processes(DAEMON_MODULE), signal.SIGSTOP)
            db.sql("ALTER SYSTEM RESET ALL; SELECT pg_reload_conf()")
            db.observe(0.5)
            db.hosts.power_off(db.owner)
        if manager == "paused":
            db.covey("failover resume db --no-wait")
        db.wait_for_takeover_or_alert(db.owner)


def test_a_restart_keeps_unlogged_tables(case: Cases) -> None:
    with case() as db:
        db.sql("CREATE UNLOGGED TABLE cache AS SELECT 7", undo="DROP TABLE cache")
        db.restart_service()
        assert db.sql("TABLE cache") == ["7"]


def test_an_event_trigger_that_fails_for_covey_does_not_prevent_a_move(case: Cases) -> None:
    with case() as db:
        db.sql(
            """CREATE TABLE audit (command text);
            CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql
                AS 'BEGIN INSERT INTO audit VALUES (tg_tag); END';
            CREATE EVENT TRIGGER audit ON ddl_command_start EXECUTE FUNCTION audit()""",
            undo="DROP FUNCTION audit CASCADE; DROP TABLE audit",
        )
        db.move_to(db.standby)


@pytest.mark.parametrize("then", ["reconnect", "move"])
def test_a_restricted_replication_role_is_repaired(case: Cases, then: str) -> None:
    with case() as db:
        db.sql("ALTER ROLE covey_replication NOLOGIN CONNECTION LIMIT 0 VALID UNTIL '2020-01-01'")
        if then == "move":
            db.move_to(db.standby)
        else:
            db.must_not_restart = True
            db.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
            db.observe()


def test_a_pending_restart_and_a_setting_that_the_replicas_lack_are_shown(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.sql("ALTER SYSTEM SET work_mem = '9MB'", undo="ALTER SYSTEM RESET work_mem; SELECT pg_reload_conf()")
        db.configure("shared_buffers = 100MB")
        db.wait_for_report("work_mem")
        db.wait_for_report("shared_buffers")


# Servers that run, but do not serve


def test_a_replica_whose_replay_is_held_up_shows_its_lag_and_is_not_preferred(case: Cases) -> None:
    with case() as db:
        db.configure("max_standby_streaming_delay = -1", db.standby)
        db.open_session("BEGIN; SELECT count(*) FROM existing", db.standby)
        db.sql("BEGIN; LOCK existing; SELECT pg_logical_emit_message(true, 'test', repeat('x', 100000)); COMMIT")
        db.wait(lambda: (db.instance(db.standby).get("lag_bytes") or 0) > 100_000, "`ls` to show the lag")
        db.hosts.power_off(db.owner)
        # If the stream timed out before the choice, covey would end the query, and the replica would catch up.
        with suspended(db.processes(db.standby, "walreceiver")):
            db.wait(lambda: db.instance(db.third).get("role") == "primary", "the promotion")
        db.wait_for_takeover()
        assert db.cluster.owner == db.third


def fill_connections(db: Case, statement: str) -> None:
    """Open sessions of an ordinary role until only those that are reserved for superusers are left."""
    for _ in range(MAX_CONNECTIONS):
        db.sessions.enter_context(db.client.session(statement, user="web"))
    db.wait(lambda: db.client.query("SELECT", user="web") is None, "max_connections to be used up")


def test_replicas_reconnect_although_waiting_commits_have_used_up_the_connections(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.sql("CREATE ROLE web LOGIN; GRANT INSERT ON writes TO web", undo="DROP OWNED BY web; DROP ROLE web")
        with db.replication_cut(db.owner):
            fill_connections(db, "INSERT INTO writes VALUES (-txid_current())")
            db.observe(12)
        db.wait_for_commits()


def test_full_connections_are_an_alert_and_do_not_move_the_service(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.sql("CREATE ROLE web LOGIN", undo="DROP ROLE web")
        fill_connections(db, "SELECT")
        db.wait_for_alert("service-down", "connection")


def test_a_smart_shutdown_that_an_idle_session_holds_up_is_ended(case: Cases) -> None:
    with case() as db:
        db.open_session("SELECT")
        db.as_postgres(db.owner, f"pg_ctl stop --mode=smart --no-wait -D {DATA}")
        db.wait_for_restart()


@pytest.mark.parametrize("lost", ["primary", "all", "replica"])
def test_a_transaction_with_many_savepoints_does_not_prevent_a_start(case: Cases, lost: str) -> None:
    with case() as db:
        db.open_session(OPEN_SAVEPOINTS)
        db.sql("CHECKPOINT; CHECKPOINT")
        db.wait_for_commits()
        for replica in (db.standby, db.third):
            db.sql("CHECKPOINT", replica)
        if lost == "primary":
            db.kill_database()
        elif lost == "all":
            db.cold_start()
        else:
            db.kill_replica()
            db.cluster.wait_until_redundant()


@pytest.mark.parametrize("killed", ["backend", "server"])
def test_a_replica_takes_over_from_a_primary_whose_crash_recovery_takes_long(case: Cases, killed: str) -> None:
    with case() as db, db.stalled_recovery(db.owner):
        if killed == "backend":
            db.processes(db.owner, " app ")[0].kill()
        else:
            db.crash(db.owner)
        db.wait_for_takeover()


def test_a_primary_that_fails_at_each_start_hands_over_without_flooding_its_log(case: Cases) -> None:
    with case() as db:
        db.hosts[db.owner].run(f"mv {DATA}/pg_wal {DATA}.wal; ln -s /mnt/absent {DATA}/pg_wal")
        db.crash(db.owner)
        db.wait_for_takeover()
        db.wait_for_alert("service-degraded", "pg_wal")
        lines = db.cluster.read_log(db.owner).count("\n")
        db.observe(10)
        assert db.cluster.read_log(db.owner).count("\n") - lines < 50
        db.hosts[db.owner].run(f"rm {DATA}/pg_wal; mv {DATA}.wal {DATA}/pg_wal")


def test_a_primary_that_crashes_while_its_daemon_is_down_leaves_the_next_timeline_to_its_successor(case: Cases) -> None:
    with case() as db:
        host, histories = db.hosts[db.owner], f"ls {DATA}/pg_wal/*.history"
        before = host.run(histories)
        with suspended(db.covey_processes(DAEMON_MODULE)):
            host.run("systemctl stop --no-block covey; systemctl kill --kill-who=main -s KILL covey")
        db.crash(db.owner)
        db.wait_for_takeover()
        assert host.run(histories) == before
        host.run("systemctl start covey")


def test_a_promotion_that_hangs_does_not_keep_the_other_replica_from_serving(case: Cases) -> None:
    with case() as db:
        db.configure("recovery_end_command = 'sleep 1000'", db.standby)
        db.covey(f"failover move db --to {db.standby} --no-wait")
        db.wait_for_restart()


def test_a_frozen_receiver_of_the_last_replica_is_replaced(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.covey(f"failover standby {db.third}")
        db.wait(lambda: db.instance(db.third).get("role") == "stopped", "the other replica to stop")
        with suspended(db.processes(db.standby, "walreceiver")):
            db.observe()
            db.wait_for_commits()
        db.covey(f"failover unstandby {db.third}")


def test_servers_that_are_stopped_and_started_by_hand_during_a_pause_are_left_alone(case: Cases) -> None:
    with case() as db:
        db.is_reusable = False  # The new server is outside the host's control group, where later cases look for it.
        db.covey("failover pause db")
        db.as_postgres(db.standby, f"pg_ctl stop -D {DATA}")
        db.wait_for_commits()
        db.as_postgres(db.owner, f"pg_ctl restart -D {DATA} --log=/var/log/postgresql/postgresql-{VERSION}-main.log")
        db.wait_for_restart()
        db.observe()
        assert not db.hosts.database_processes(db.standby)
        db.covey("failover resume db")


def test_a_node_with_a_copy_is_not_renamed_during_a_pause(case: Cases) -> None:
    with case() as db:
        db.must_not_restart = True
        db.covey("failover pause db")
        db.assert_refused(f"node modify {db.standby} --name first", "db")
        db.covey("failover resume db")


def test_a_replica_takes_over_when_the_data_volume_fails_each_access(case: Cases) -> None:
    with case() as db:
        db.hosts.shut_down_disk(db.owner, "data")
        db.wait_for_takeover()
        db.hosts.power_off(db.owner)


def test_the_service_recovers_from_the_removal_of_the_pid_file(case: Cases) -> None:
    with case() as db:
        db.hosts[db.owner].run(f"rm {DATA}/postmaster.pid")
        db.wait_for_restart()


def test_a_replica_takes_over_after_the_removal_of_the_data_directory(case: Cases) -> None:
    with case() as db:
        db.wipe_primary()


# Archives and slots


def test_a_former_primary_is_rewound_although_it_could_restore_the_new_timeline(case: Cases) -> None:
    with case() as db:
        db.configure(ARCHIVE.format(delay=":"))
        db.lose_diverged_primary()


@pytest.mark.parametrize("change", ["move", "rewind"])
def test_a_slow_archive_gets_every_segment_after_the_primary_has_changed(case: Cases, change: str) -> None:
    with case() as db:
        hold = db.cluster.backup / "hold"
        hold.touch()
        db.configure(ARCHIVE.format(delay=f"while [ -e {BACKUP}/hold ]; do sleep 0.2; done"))
        segments = db.sql(f"{LOCAL_COMMIT}; SELECT pg_walfile_name(pg_switch_wal() - 1);" * 7)
        if change == "move":
            db.move_to(db.standby)
        else:
            db.reboot_diverged_primary()
        db.cluster.wait_until_settled()
        hold.unlink()
        db.wait(lambda: all((db.cluster.backup / name).exists() for name in segments), f"the archive to get {segments}")


def test_the_logical_slot_of_a_former_primary_is_an_alert_until_it_is_dropped(case: Cases) -> None:
    with case() as db:
        db.configure("hot_standby_feedback = on")
        db.sql("SELECT pg_create_logical_replication_slot('orders', 'pgoutput')")
        db.move_to(db.standby)
        db.cluster.wait_until_redundant()
        db.wait_for_alert("service-degraded", "orders")
        db.sql("SELECT pg_drop_replication_slot('orders')", db.owner)
        db.wait_for_sql("NOT EXISTS (SELECT FROM pg_replication_slots WHERE catalog_xmin IS NOT NULL)")


# Two hosts and a witness


def test_a_test_copy_of_the_replica_does_not_confirm_commits_for_it(case: Cases) -> None:
    with case(WITNESS) as db:
        receiver, startup = (db.processes(db.standby, title) for title in ("walreceiver", ": startup"))
        start_test_copy(db, db.standby, "--primary_slot_name=")
        with suspended(startup):  # This process would start another receiver.
            send_signal(receiver, signal.SIGTERM)
            db.observe(5)
            db.hosts.power_off(db.owner)
        assert "could not connect to the primary" in db.hosts[db.standby].run("journalctl --unit=copy")
        db.hosts[db.standby].run("systemctl kill --signal=KILL copy; systemctl stop copy; rm -r /var/tmp/copy")
        db.wait_for_takeover_or_alert(db.owner)


def test_the_loss_of_the_primary_during_a_bulk_load_is_a_takeover_or_an_alert(case: Cases) -> None:
    with case(WITNESS) as db:
        network = db.hosts.network.hosts[db.standby]
        network.run(THROTTLE_REPLICATION)
        db.sql("SELECT pg_logical_emit_message(false, 'test', repeat('x', 10000000))")
        db.observe()
        db.hosts.power_off(db.owner)
        network.run("nft delete table inet slow")
        db.wait_for_takeover_or_alert(db.owner)

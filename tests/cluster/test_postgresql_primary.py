"""The `postgresql` controller withstands an administrator's settings. `make long-test SUITE=ha` has the rarer cases."""

import pytest
from covey.errors import Unsupported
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
)

pytestmark = needs_postgresql


@on_workers
def test_a_crashed_primary_that_admits_no_session_as_a_standby_is_promoted(first, _second, _third):
    first.create_primary()
    with connect(first) as session:
        overflow_savepoints(session)
        first.driver.sql("CHECKPOINT")
        first.write(2)
        position = first.status().position
        first.kill()
        session.close()
    first.call("start_instance")
    first.wait_until("report its position", lambda status: status.recovering and status.position)
    assert first.status().position >= position

    first.promote(2, "absent")
    first.expect_rows("after the promotion", 1, 2)
    begin_waiting_write(first, 3)


@on_workers
def test_commits_wait_whatever_the_settings_of_the_superuser_and_the_server(first, _second, _third):
    first.create_primary()
    owner = first.driver.data.owner()
    for setting in ("synchronous_commit = on", "default_transaction_isolation = serializable", "role = app"):
        first.driver.sql(f"ALTER ROLE {owner} SET {setting}")
    append(first, "synchronous_commit = off\nrecovery_target_time = '2001-01-01 00:00+00'")
    first.stop()
    first.start()
    first.promote(2, "absent")
    waiting = begin_waiting_write(first, 2)

    first.driver.sql("ALTER SYSTEM RESET ALL")
    first.driver.sql("SELECT pg_reload_conf()")
    begin_waiting_write(first, 3)
    first.call("configure_primary", first.settings(2))
    first.write(2, waiting)


@on_workers
def test_files_that_would_not_load_are_reported_and_a_restart_keeps_unlogged_rows(first, _second, _third):
    first.create_primary()
    first.driver.sql("CREATE UNLOGGED TABLE cache AS SELECT 7 AS number")
    file = first.driver.data / "postgresql.conf"
    original = file.read_text()
    append(first, "work_men = 4MB")
    await_report(first, "unfit", 'unrecognized configuration parameter "work_men"')

    file.write_text(f"{original}shared_buffers = 5MB\n")
    await_report(first, "warnings", "a restart is pending for shared_buffers")
    await_health(first)

    first.stop()
    first.repeat("restart_primary", first.settings(2, "absent"))
    first.expect("after the restart", role="primary", term=2, wait_for=("absent",))
    begin_waiting_write(first, 2)
    assert first.driver.sql("SELECT number FROM cache") == [7]
    assert read_text(first, "SHOW shared_buffers") == "5MB"


@on_workers
def test_no_start_lets_commits_go_ahead_for_lack_of_wal_senders(first, _second, _third):
    first.create_primary()
    append(first, "max_wal_senders = 0")
    first.wait_until("report the setting", lambda status: "max_wal_senders to 0" in status.unfit)
    first.stop()
    with pytest.raises(Unsupported):
        first.call("restart_primary", first.settings(2, "absent"))
    first.start()
    first.promote(2, "absent")
    begin_waiting_write(first, 2)

    append(first, "default_transaction_read_only = on")
    first.wait_until("report that nobody can commit", lambda status: "read_only" in status.refusing)

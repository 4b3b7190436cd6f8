"""Following, rewinding, cloning, the archive and slots of real PostgreSQL servers, without a daemon.

`make ha-test` runs these. The result of each case must be right, or safe and reported.
"""

from __future__ import annotations

import json
from contextlib import ExitStack, suppress

import psycopg
import pytest
from covey.errors import Retry
from support.postgresql import needs_postgresql, on_instances
from support.postgresql_replicas import (
    add_member,
    alter_system,
    connect,
    copy_files,
    create_primary,
    fill_segments,
    refusal,
)
from support.waiting import block_until

pytestmark = needs_postgresql

END_STREAMS = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication"


def remove_old_wal(instance):
    """Make a primary remove all WAL that no slot keeps."""
    alter_system(instance, "wal_keep_size", "0")
    for _ in range(2):
        fill_segments(instance, 2)
        instance.driver.sql("CHECKPOINT")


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
    second.rejoin(primary)
    second.expect("after rejoin", promoted_by_hand=False)
    second.expect_rows("after rejoin", 1)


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
    if has_history:
        assert "fork" not in refusal(second, primary).details
        second.rejoin(primary)
    second.follow(primary)
    second.catch_up(third)
    second.promote(3)
    second.expect_rows("after a failover", 1, 2, 3)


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
        control = (copy.driver.data / "global/pg_control").stat().st_ino
        copy.rejoin(primary)
        assert (copy.driver.data / "global/pg_control").stat().st_ino == control, "it must not be cloned"
        copy.expect_rows("after rejoin", 1)

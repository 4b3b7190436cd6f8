"""The `postgresql` controller against real servers, without a daemon."""

import os

import pytest
from covey.controllers.builtin.postgresql import Postgresql
from covey.errors import Failed
from covey.testing import replication_contract
from support.postgresql import Database, needs_postgresql, on_instances

pytestmark = [needs_postgresql, pytest.mark.extended]

CONNECTION_LIMIT = "SELECT current_setting('max_connections')::int"

test_the_contract = replication_contract(Postgresql, Database)


def restart_with_connections(instance, limit):
    with (instance.driver.data / "postgresql.conf").open("a") as file:
        file.write(f"max_connections = {limit}\n")
    instance.stop()
    instance.start()


def wait_until_paused(instance):
    instance.wait_until("warn of the pause", lambda status: "replay is paused" in " ".join(status.warnings))


@on_instances
def test_a_limit_can_be_lowered_and_raised_in_any_order(first, second, _):
    data_id = second.rejoin(first.create_primary())
    restart_with_connections(second, 10)
    restart_with_connections(first, 10)
    second.follow(first.promote(2, data_id))
    first.write(2)
    assert first.driver.sql(CONNECTION_LIMIT) == [10]

    # PostgreSQL pauses a replica whose limit is too low, and ends it at the next attempt to go on.
    restart_with_connections(first, 30)
    second.call("follow", first.promote(3, data_id))
    first.write(3)
    wait_until_paused(second)
    first.kill()
    with pytest.raises(Failed):
        second.call("promote", second.settings(4))
    second.start()
    second.promote(4)
    second.expect_rows("after a failover", 1, 2, 3)
    assert second.driver.sql(CONNECTION_LIMIT) == [10]


@on_instances
def test_a_replica_whose_replay_is_paused_follows_the_next_primary(first, second, _):
    data_id = second.rejoin(first.create_primary())
    second.driver.sql("SELECT pg_wal_replay_pause()")
    first.write(2)
    wait_until_paused(second)
    first.stop()
    first.start()
    second.follow(first.promote(2, data_id))
    first.write(3)


@on_instances
def test_a_replica_that_has_missed_several_timelines_follows(first, second, _):
    data_id = second.rejoin(first.create_primary())
    for term in (2, 3):
        first.stop()
        first.call("start_instance")
        primary = first.promote(term, data_id)
    second.follow(primary)
    first.write(2)


@on_instances
def test_a_replica_that_was_detached_while_it_began_a_timeline_follows(first, second, _):
    data_id = second.rejoin(first.create_primary())
    first.stop()
    second.call("start_instance")
    first.call("start_instance")
    primary = first.promote(2, data_id)
    # The receiver fetches the history, creates the timeline's first file, and only then receives its content.
    theirs, ours = first.driver.data / "pg_wal", second.driver.data / "pg_wal"
    history = max(theirs.glob("*.history"))
    segment = min(theirs.glob(history.stem + "?" * 16))
    for file, content in ((history, history.read_bytes()), (segment, bytes(segment.stat().st_size))):
        (ours / "new").write_bytes(content)
        os.chown(ours / "new", file.stat().st_uid, file.stat().st_gid)
        (ours / "new").rename(ours / file.name)
    second.follow(primary)
    first.write(2)

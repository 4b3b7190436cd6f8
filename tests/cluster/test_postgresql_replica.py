"""A PostgreSQL replica must not lose commits to routine database work. Long suite `ha` has many more such cases."""

from concurrent.futures import wait

import pytest
from covey.controllers.kit.replication_contract import BLOCKED_SECONDS
from support.postgresql import Database, needs_postgresql, on_instances
from support.postgresql_replicas import (
    Archive,
    add_member,
    alter_system,
    configure,
    copy_files,
    create_primary,
    fill_segments,
    monitoring,
    refusal,
    running_by_hand,
    share_backlog,
)
from support.waiting import block_until

pytestmark = needs_postgresql


@on_instances
def test_a_promotion_by_hand_is_reported_until_the_copy_is_promoted(first, second, _):
    create_primary(first)
    add_member(first, second)
    first.call("stop_instance")
    shutdown = first.expect("after a stop", promoted_by_hand=False).shutdown
    assert shutdown <= second.expect("as a replica", promoted_by_hand=False, shutdown=None).position

    second.driver.sql("SELECT pg_promote()")
    alter_system(second, "synchronous_standby_names", "")
    second.write(2)
    second.expect("after a promotion by hand", promoted_by_hand=True)
    second.call("stop_instance")
    second.expect("while stopped", promoted_by_hand=True)
    second.call("start_instance")
    first.call("start_instance")
    assert shutdown < first.expect("after a start", promoted_by_hand=False, shutdown=None).position
    refusal(second, first.promote(2))
    second.expect("after a start and a refusal", promoted_by_hand=True)

    second.promote(3)
    second.expect("after promote", promoted_by_hand=False)
    second.expect_rows("after promote", 1, 2)


@on_instances
def test_a_copy_of_a_replica_cannot_confirm_commits_for_it(first, second, third):
    primary = create_primary(first)
    add_member(first, second)
    second.call("stop_instance")
    copy: Database = third.driver
    copy_files(second.driver.data, copy.data)
    with running_by_hand(copy):
        log = copy.data.parent / "log"
        block_until(lambda: "no password supplied" in log.read_text() or first.status().streams)
        waiting = first.begin_write(2)
        assert not wait([waiting], BLOCKED_SECONDS).done
        second.call("start_instance")
        second.follow(primary)
        first.write(2, waiting)
        first.kill()
        second.promote(2)
        second.expect_rows("after a failover", 1, 2)


@pytest.mark.extended
@on_instances
def test_a_rewind_keeps_the_unarchived_segments_and_the_settings_of_its_host(first, second, _):
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings))
    second.call("start_instance")
    archive.fail.touch()
    configure(first, "work_mem = 7MB")
    segments = fill_segments(first, 3)
    first.kill()
    primary = second.promote(2)
    fill_segments(second, 1)

    first.rejoin(primary)
    assert first.driver.sql("SHOW work_mem") == ["7MB"]
    with monitoring(first) as monitor:
        block_until(lambda: "archive_command exits with 1" in " ".join(monitor.status().alerts))
        archive.fail.unlink()
        block_until(lambda: not monitor.status().alerts)
    assert archive.has(segments)
    assert not list(first.driver.data.with_name("main.covey").glob("*/*"))


@on_instances
def test_a_new_primary_skips_a_timeline_of_the_archive_and_archives_what_the_lost_one_had_not(first, second, _):
    archive = Archive(first)
    second.rejoin(create_primary(first, *archive.settings, archive.restore_setting))
    drill = first.status().position[0] + 1
    (archive.path / f"{drill:08X}.history").touch()
    archive.fail.touch()
    segments = fill_segments(first, 3)
    share_backlog(first, second)
    first.kill()
    archive.fail.unlink()

    second.promote(2)
    assert second.status().position[0] == drill + 1
    share_backlog(second)
    with monitoring(second) as monitor:
        block_until(lambda: monitor.status() and archive.has(segments))

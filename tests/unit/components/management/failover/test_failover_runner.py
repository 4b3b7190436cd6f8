"""The guard's state machine: stopping, killing, counting failed checks, and requirements."""

import pytest
from covey.components.management.failover.component.shared_state.history import describe_change
from covey.components.management.failover.guard.runner import Runner
from covey.components.management.failover.model.messages import Order
from covey.components.management.failover.model.steps import Cancel, Kill, Step
from covey.components.records.failover import Definition, ResourceRef
from msgspec.structs import replace

ADDRESS, SERVER, QUERY = ResourceRef("A", "address"), ResourceRef("B", "server"), ResourceRef("C", "query")
LINK = ResourceRef("Adapter", "eth0", running="Up")
WEB = Definition((ADDRESS, SERVER))
RUN = Order("run", deadline=6.0, expires=10.0)
FOREVER = Order("run", deadline=9996.0, expires=10000.0)
STOP = replace(FOREVER, mode="stop")


def complete(runner, now, *outcomes):
    """Complete one effect with each outcome, and describe the effects. The outcome of a kill is its problem."""
    descriptions = []
    for outcome in outcomes:
        (effect,) = runner.advance(now)
        if isinstance(effect, Kill):
            runner.killed(effect, outcome)
            descriptions.append("kill" if effect.interrupt else "sweep")
        else:
            runner.done(now, effect, outcome)
            descriptions.append(f"{effect.operation} {effect.ref.key}")
    return descriptions


def settle(runner, now, **outcomes):
    """Complete all effects that are due. Resources behave, except for the reads of those named in `outcomes`."""
    while effects := runner.advance(now):
        for effect in effects:
            if isinstance(effect, Kill):
                runner.killed(effect)
            elif effect.operation in ("probe", "stop", "verify"):
                runner.done(now, effect, "stopped")
            else:
                runner.done(now, effect, outcomes.get(effect.ref.key, "running"))
    return runner.status(now)


def running(definition=WEB, order=RUN):
    runner = Runner(definition, order)
    assert settle(runner, 0).phase == "running"
    return runner


def test_at_the_deadline_resources_stop_in_reverse_and_each_stop_is_verified():
    runner = running()
    runner.obey(Order("keep", deadline=100.0))  # An order without a lock does not extend the deadline.
    effects = complete(runner, 6, "stopped", "stopped", "stopped", "stopped", "")
    assert effects == ["stop server", "verify server", "stop address", "verify address", "sweep"]
    assert (runner.advance(6), runner.phase, runner.expires) == ([], "stopped", None)
    assert runner.status(6).stop_cause == "its lease was not renewed in time"


def test_a_hanging_stop_is_killed_before_the_lease_expires_and_only_then_the_rest_stops():
    runner = running()
    (hanging,) = runner.advance(6)
    assert (runner.advance(7.9), runner.wake_at(7.9)) == ([], 8.0)
    (kill,) = runner.advance(8)
    runner.done(8, hanging, "failed", "it was cancelled")
    assert runner.advance(8.1) == []
    runner.killed(kill)
    assert complete(runner, 8.2, "stopped", "stopped") == ["verify server", "stop address"]
    status = settle(runner, 8.3)
    assert (status.phase, status.killed) == ("stopped", "the stop could not finish before the lease expires")


def test_a_planned_stop_is_not_killed_while_the_lease_is_renewed():
    runner = running()
    runner.obey(replace(RUN, mode="stop"))
    runner.advance(1)
    for now in range(2, 200):
        runner.obey(Order("stop", deadline=now + 6.0, expires=now + 10.0))
        assert runner.advance(now) == []


def test_a_service_that_has_failed_its_check_is_killed_after_half_a_minute_of_stopping():
    runner = running(Definition((SERVER,)), FOREVER)
    assert complete(runner, 2, "stopped") == ["monitor server"]
    runner.advance(2)
    assert "it is being stopped after monitor of B server" in runner.status(2).stalled
    assert (runner.advance(31), runner.wake_at(31)) == ([], 32)
    assert complete(runner, 32, "", "stopped") == ["kill", "verify server"]


def test_a_long_stop_timeout_is_mostly_left_to_the_stop():
    runner = running(order=Order("run", deadline=60.0, expires=120.0))
    runner.advance(60)
    assert (runner.advance(113.9), runner.wake_at(113.9)) == ([], 114.0)


def test_a_stop_that_has_no_effect_is_killed_after_the_stop_timeout():
    runner = running(order=FOREVER)
    runner.obey(STOP)
    assert complete(runner, 1, "stopped", "running") == ["stop server", "verify server"]
    assert runner.advance(1.1) == []
    assert complete(runner, 5, "running", "", "stopped") == ["verify server", "kill", "verify server"]


@pytest.mark.parametrize("probed", ["running", "unknown", "missing"])
def test_a_failed_stop_blocks_unless_a_probe_or_a_second_stop_confirms_the_kill(probed):
    runner = running(order=FOREVER)
    runner.obey(STOP)
    effects = complete(runner, 1, "failed", "", probed, "failed")
    assert effects == ["stop server", "kill", "verify server", "stop server"]
    assert settle(runner, 1).phase == "blocked"


def test_processes_that_survive_the_last_kill_block_the_service():
    runner = running()
    complete(runner, 6, "stopped", "stopped", "stopped", "stopped", "process 7 remains")
    status = settle(runner, 6)
    assert (status.phase, status.problem) == ("blocked", "process 7 remains")


def test_without_kill_a_hanging_stop_does_not_keep_the_address_beyond_the_lease():
    runner = running(replace(WEB, kill=False))
    (hanging,) = runner.advance(6)
    assert runner.advance(8.9) == []
    assert complete(runner, 9, "stopped", "stopped") == ["stop address", "verify address"]
    runner.done(30, hanging, "failed", "timed out")
    assert runner.advance(30) == []
    assert (runner.phase, runner.status(30).problem) == ("blocked", "stop of B server: timed out")
    assert runner.expires == 10.0, "the watchdog must not be fed any more"


@pytest.mark.parametrize("order", [Order("leave"), replace(STOP, paused=True)])
def test_a_service_that_is_paused_during_its_stop_is_not_killed(order):
    runner = running(order=FOREVER)
    runner.obey(STOP)
    (stop,) = runner.advance(1)
    runner.obey(order)
    runner.done(2, stop, "failed")
    assert complete(runner, 2, "stopped", "stopped") == ["stop address", "verify address"]
    assert (runner.advance(2), runner.phase) == ([], "blocked")


def test_a_start_is_cancelled_at_the_deadline_and_then_undone():
    runner = Runner(WEB, RUN)
    complete(runner, 0, "stopped", "stopped")
    (start,) = runner.advance(0)
    assert isinstance(start, Step) and runner.advance(6) == [Cancel(start)]
    runner.done(6, start, "running")
    assert complete(runner, 6, "stopped") == ["stop address"]
    status = settle(runner, 6)
    assert (status.phase, status.failures) == ("stopped", 0)


@pytest.mark.parametrize(
    ("failures", "key", "outcome", "restarted_at"),
    [
        (None, "server", "stopped", 2),
        (None, "server", "failed", 12),
        (None, "query", "stopped", 12),
        (3, "server", "stopped", 6),
        (1, "server", "failed", 2),
    ],
)
def test_failed_checks_show_at_once_and_restart_the_service_as_configured(failures, key, outcome, restarted_at):
    runner = running(replace(WEB, failures=failures, checks=(QUERY,)), FOREVER)
    for now in range(2, restarted_at, 2):
        status = settle(runner, now, **{key: outcome})
        assert (status.failures, key in status.failing) == (0, True)
    for effect in runner.advance(restarted_at):
        runner.done(
            restarted_at, effect, outcome if (effect.operation, effect.ref.key) == ("monitor", key) else "running"
        )
    assert complete(runner, restarted_at, "stopped") == ["stop server"]


def test_a_successful_check_resets_the_count():
    runner = running(replace(WEB, failures=2), FOREVER)
    for now, outcome in zip(range(2, 20, 2), ["failed", "running"] * 5, strict=False):
        status = settle(runner, now, server=outcome)
        assert (status.failures, bool(status.failing)) == (0, outcome == "failed")


def test_an_overdue_check_is_not_evidence_of_health():
    runner = running(order=FOREVER)
    runner.advance(2)
    assert (runner.status(11.9).failing, runner.wake_at(3)) == ("", 12)
    assert "has been running for more than 10 s" in runner.status(12).failing


def test_restarts_are_delayed_and_a_node_that_has_used_them_up_tries_again_later():
    runner, failed_at = Runner(WEB, FOREVER), []
    for now in range(120):
        failed_at += [now] * (settle(runner, now, server="failed").failures - len(failed_at))
    assert failed_at == [0, 0, 2, 6, 36, 96]
    assert (runner.status(215).retry, runner.status(216).retry) == (False, True)
    status = settle(runner, 216)
    assert (status.phase, status.failed) == ("running", "")


def test_a_service_starts_only_where_its_requirements_hold_and_reports_their_loss():
    runner = Runner(replace(WEB, requires=(LINK,)), FOREVER)
    status = settle(runner, 0, eth0="failed")
    assert (status.phase, "Adapter eth0" in status.unmet) == ("stopped", True)
    assert settle(runner, 2).phase == "running"
    assert not settle(runner, 4, eth0="failed").unmet, "one error is tolerated"
    assert settle(runner, 6, eth0="stopped").unmet


def test_an_appended_resource_starts_alone_and_stops_first():
    runner = running(order=FOREVER)
    runner.upcoming = Definition((ADDRESS, SERVER, QUERY))
    assert complete(runner, 1, "stopped", "running") == ["probe query", "start query"]
    runner.obey(STOP)
    assert complete(runner, 1, "stopped", "stopped", "stopped") == ["stop query", "verify query", "stop server"]


def test_a_partial_stop_kills_only_its_own_leftovers_unless_it_is_widened():
    runner = running(order=FOREVER)
    for check in runner.advance(2):
        runner.done(2, check, "stopped" if check.ref == SERVER else "running")
    assert complete(runner, 2, "failed", "stopped") == ["stop server", "verify server"]
    (sweep,) = runner.advance(2)
    assert (sweep.interrupt, sweep.first) == (False, SERVER)
    runner.obey(STOP)
    assert runner.advance(2) == []
    runner.killed(sweep)
    assert complete(runner, 2, "stopped", "stopped") == ["stop address", "verify address"]
    assert runner.advance(2)[0].first is None


def test_a_kill_during_a_partial_stop_stops_the_whole_service():
    runner = running(order=FOREVER)
    for check in runner.advance(2):
        runner.done(2, check, "stopped" if check.ref == SERVER else "running")
    effects = complete(runner, 2, "failed", "running", "", "stopped", "stopped")
    assert effects == ["stop server", "verify server", "kill", "verify server", "stop address"]


def test_an_added_check_restarts_nothing_until_it_has_passed_once():
    runner = running(replace(WEB, failures=1), replace(FOREVER, proven=(str(ADDRESS), str(SERVER))))
    runner.definition = replace(runner.definition, checks=(QUERY,))
    settle(runner, 1)
    for check in runner.advance(3):
        runner.done(3, check, "stopped" if (check.operation, check.ref) == ("monitor", QUERY) else "running")
    status = settle(runner, 3)
    assert (status.failures, "query" in status.failing, str(QUERY) in status.proven) == (0, True, False)
    assert str(QUERY) in settle(runner, 5).proven


def test_an_unreadable_probe_leads_to_a_stop_only_if_the_resource_was_never_seen_stopped():
    runner = Runner(Definition((SERVER,)), Order("keep", deadline=100.0))
    assert complete(runner, 0, "unreadable", "stopped") == ["probe server", "stop server"]
    assert runner.inventory.unreadable == {SERVER}
    settle(runner, 0)
    runner = runner.replacement(runner.definition)
    complete(runner, 1, "unreadable")
    assert (runner.advance(1), runner.phase, bool(runner.status(1).missing)) == ([], "stopped", True)


def test_crashes_that_systemd_hides_count_and_stop_the_service_once_its_restarts_are_used_up():
    runner = running(order=FOREVER)
    runner.crashed(1, SERVER, 3)
    status = settle(runner, 1)
    assert (status.phase, status.failures) == ("running", 3)
    runner.crashed(2, SERVER, 12)
    status = settle(runner, 2)
    assert (status.phase, status.failures, "has crashed" in status.failed) == ("stopped", 4, True)


def test_a_new_guard_keeps_a_service_whose_addition_was_never_found():
    runner = Runner(WEB, replace(FOREVER, proven=(str(ADDRESS),)), inherited=True, stopped=[SERVER])
    assert complete(runner, 0, "running", "missing", "missing") == ["probe address", "probe server", "probe server"]
    status = settle(runner, 0)
    assert (status.phase, status.missing, "server" in status.unstarted) == ("running", "", True)


def test_a_resource_that_cannot_be_stopped_does_not_keep_the_others_active():
    runner = running(order=FOREVER)
    runner.obey(STOP)
    complete(runner, 1, "failed", "", "running", "failed")
    assert complete(runner, 1, "stopped", "stopped") == ["stop address", "verify address"]
    assert (settle(runner, 1).phase, runner.active) == ("blocked", [SERVER])


@pytest.mark.parametrize(("probed", "then"), [("stopped", Step), ("running", Kill)])
def test_newer_settings_are_tried_once_before_a_kill_and_do_not_verify_the_stop(probed, then):
    runner = running(order=FOREVER)
    runner.correctable = {SERVER}
    runner.obey(STOP)
    steps = []
    for now, outcome in ((1, "failed"), (1, "stopped"), (6, probed)):
        (step,) = runner.advance(now)
        runner.done(now, step, outcome)
        steps.append((step.operation, step.corrected))
    assert steps == [("stop", False), ("stop", True), ("verify", False)]
    assert [type(effect) for effect in runner.advance(6)] == [then]


def test_the_restart_of_another_resource_is_no_new_failure_of_an_addition():
    runner = Runner(Definition((ADDRESS, SERVER, QUERY)), replace(FOREVER, proven=(str(ADDRESS), str(SERVER))))
    before = settle(runner, 0, query="failed")
    for check in runner.advance(2):
        runner.done(2, check, "stopped" if check.ref == SERVER else "running")
    (stop,) = runner.advance(2)
    during = runner.status(2)
    runner.done(2, stop, "stopped")
    assert "query" in before.unstarted and during.phase == "stopping"
    assert list(describe_change(during, settle(runner, 2))) == [("started", "")]


def test_a_node_is_no_candidate_while_a_required_unit_starts():
    runner = Runner(replace(WEB, requires=(LINK,)), FOREVER)
    status = settle(runner, 0, eth0="unknown")
    assert (status.phase, "Adapter eth0" in status.unmet) == ("stopped", True)
    assert settle(runner, 2).phase == "running"


@pytest.mark.parametrize(("start_timeout", "failing_at", "lost_at"), [(None, 32, 62), (10, 12, 12), (100, 32, 102)])
def test_the_owner_waits_for_the_restart_of_a_required_unit_but_not_for_ever(start_timeout, failing_at, lost_at):
    runner = running(replace(WEB, requires=(LINK,), start_timeout=start_timeout), FOREVER)
    for now in range(2, 110, 2):
        status = settle(runner, now, eth0="unknown")
        assert (bool(status.failing), bool(status.unmet)) == (now >= failing_at, now >= lost_at)
    status = settle(runner, 110)
    assert (status.failing, status.unmet) == ("", "")


def test_the_hold_down_doubles_with_each_loss_and_is_forgotten_after_the_failure_window():
    runner, now = running(replace(WEB, requires=(LINK,)), FOREVER), 0
    for pause, seconds in [(2, 10), (2, 20), (2, 40), (2, 80), (2, 160), (2, 300), (2, 300), (602, 10)]:
        now += pause
        assert settle(runner, now, eth0="stopped").unmet
        runner.obey(STOP)
        assert settle(runner, now + 2).hold_down == seconds
        assert settle(runner, now + 4, eth0="stopped").unmet
        assert settle(runner, now + 6).hold_down == seconds, "a loss on a spare begins it again"
        assert settle(runner, now + 5 + seconds).hold_down == seconds
        now += 8 + seconds
        runner.obey(FOREVER)
        status = settle(runner, now)
        assert (status.phase, status.hold_down) == ("running", 0)


def test_a_start_that_hangs_counts_as_an_outage_and_goes_on():
    runner = Runner(WEB, FOREVER)
    complete(runner, 0, "stopped", "stopped", "running")
    runner.advance(0)
    assert (runner.status(29).stalled, runner.status(30).stalled) == ("", "it has not served for more than 30 s")
    assert (runner.advance(5000), runner.phase) == ([], "starting")


def test_start_timeout_covers_all_resources_and_uses_up_the_restarts():
    runner = Runner(replace(WEB, start_timeout=20), FOREVER)
    complete(runner, 0, "stopped", "stopped")
    (first,) = runner.advance(0)
    runner.done(15, first, "running")
    (second,) = runner.advance(15)
    assert runner.wake_at(15) == 20
    assert runner.advance(20) == [Cancel(second)]
    runner.done(20, second, "failed", "it was cancelled")
    status = settle(runner, 20)
    assert (status.phase, status.failed) == ("stopped", "start of B server: it has exceeded the start_timeout of 20 s")


def test_an_addition_that_hangs_is_reported_and_its_timeout_stops_nothing_else():
    runner = running(replace(WEB, start_timeout=40), replace(FOREVER, proven=(str(ADDRESS), str(SERVER))))
    runner.upcoming = replace(runner.definition, resources=(ADDRESS, SERVER, QUERY))
    complete(runner, 1, "stopped")
    (start,) = runner.advance(1)
    assert "an addition has been starting" in settle(runner, 31).stalled
    assert Cancel(start) in runner.advance(41)
    runner.done(41, start, "failed", "it was cancelled")
    status = settle(runner, 41)
    assert (status.phase, status.failures, "start_timeout" in status.unstarted) == ("running", 0, True)


def follow(runner, key, outcomes):
    """Give a resource one outcome every 2 s. Return the times at which a requirement is lost, and the recoveries."""
    lost, recoveries = [], []
    for index, outcome in enumerate(outcomes, 1):
        if settle(runner, 2 * index, **{key: outcome}).unmet:
            lost.append(2 * index)
        recoveries += runner.take_recoveries()
    return lost, recoveries


def test_the_gaps_of_a_flapping_requirement_add_up():
    runner = running(replace(WEB, requires=(LINK,)), FOREVER)
    lost, recoveries = follow(runner, "eth0", ["failed"] * 3 + ["running"] + ["failed"] * 3)
    assert lost == [14] and len(recoveries) == 1 and "has failed for 6 s (Adapter eth0" in recoveries[0]


def test_short_gaps_that_are_far_apart_neither_add_up_nor_are_reported():
    runner = running(replace(WEB, requires=(LINK,)), FOREVER)
    assert follow(runner, "eth0", (["failed"] * 2 + ["running"] * 5) * 10) == ([], [])


def test_repeated_slow_restarts_add_up_and_a_single_one_is_not_reported():
    runner = running(replace(WEB, requires=(LINK,), start_timeout=20), FOREVER)
    restart = ["unknown"] * 7 + ["running"]
    assert follow(runner, "eth0", ["failed", *restart, *restart[:4]]) == ([26], [])


def test_a_flapping_check_is_reported_and_restarts_nothing():
    runner = running(replace(WEB, checks=(QUERY,), monitor=2), FOREVER)
    _, recoveries = follow(runner, "query", (["failed"] * 3 + ["running"]) * 3)
    assert (len(recoveries), runner.status(24).failures) == (3, 0)


def test_each_crash_of_a_required_unit_is_reported_until_they_add_up():
    runner = running(replace(WEB, requires=(LINK,)), FOREVER)
    for now in (4, 8, 12, 16, 20):
        settle(runner, now)
        runner.requirement_crashed(now, LINK)
        assert runner.take_recoveries() == ["Adapter eth0 has crashed, and systemd has restarted it"]
        assert bool(runner.status(now).unmet) == (now == 20)


@pytest.mark.parametrize("failures", [None, 1])
def test_a_check_that_fails_across_a_standstill_is_repeated_and_the_next_one_counts(failures):
    runner = running(Definition((SERVER,), failures=failures), FOREVER)
    (check,) = runner.advance(2)
    runner.discount_standstill(20)
    assert not runner.status(22).failing
    runner.done(22, check, "failed", "it has timed out")
    assert (runner.advance(22), runner.phase) == ([], "running")
    complete(runner, 24, "stopped")
    assert complete(runner, 24, "stopped") == ["stop server"]


def test_a_standstill_is_no_part_of_the_time_for_which_checks_have_failed():
    runner = running(Definition((SERVER,)), FOREVER)
    complete(runner, 2, "failed")
    runner.discount_standstill(20)
    assert settle(runner, 23, server="failed").failures == 0


def fail_across_standstill(runner, now):
    """Let the next step fail after a standstill of 40 s."""
    (step,) = runner.advance(now)
    runner.discount_standstill(40)
    runner.done(now + 40, step, "failed", "it has timed out")
    return step.operation


def test_a_start_that_fails_across_a_standstill_is_undone_and_counts_only_the_second_time():
    runner = Runner(replace(WEB, monitor=1000), FOREVER)
    complete(runner, 0, "stopped", "stopped", "running")
    for now, failures in ((0, 0), (40, 1)):
        assert fail_across_standstill(runner, now) == "start"
        assert complete(runner, now + 40, "stopped", "stopped", "") == ["stop server", "verify server", "sweep"]
        assert runner.status(now + 40).failures == failures


def test_a_probe_that_fails_across_a_standstill_is_repeated():
    runner = Runner(WEB, FOREVER, inherited=True)
    fail_across_standstill(runner, 0)
    assert complete(runner, 40, "running", "running") == ["probe address", "probe server"]


def test_a_stop_that_fails_across_a_standstill_is_repeated_once_before_the_kill():
    runner = running()
    runner.obey(STOP)
    assert [fail_across_standstill(runner, now) for now in (1, 41)] == ["stop", "stop"]
    assert complete(runner, 81, "") == ["kill"]


def test_a_standstill_is_no_part_of_the_time_in_which_a_resource_must_stop():
    runner = running(Definition((SERVER,)), FOREVER)
    assert complete(runner, 2, "stopped", "stopped") == ["monitor server", "stop server"]
    runner.discount_standstill(200)
    assert complete(runner, 202, "running") == ["verify server"]
    assert complete(runner, 203, "stopped", "") == ["verify server", "sweep"]


def test_a_standstill_does_not_delay_the_kill_at_the_end_of_the_lease():
    runner = running()
    assert fail_across_standstill(runner, 6) == "stop"
    assert isinstance(runner.advance(46)[0], Kill)


def test_a_standstill_does_not_move_the_deadline():
    runner = running()
    runner.discount_standstill(6)
    assert complete(runner, 6, "stopped") == ["stop server"]

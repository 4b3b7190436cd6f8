"""Which time a node trusts. A right clock has the offset 0."""

from itertools import permutations

import pytest
from covey.components.interfaces.liveness import ClockVerdict
from covey.components.liveness.clock_check import (
    PATIENCE_SECONDS,
    RECHECK_SECONDS,
    ClockCheck,
    Situation,
    choose_peers,
)

DAY = 86_400
WRONG = pytest.mark.parametrize("wrong", [-3 * DAY, -61, 61, 30 * DAY])
RIGHT = ClockVerdict(0)
ALONE = ClockVerdict(None)


def situation(own: float = 0, peers: tuple[int, ...] = (2, 3), is_primary: bool = False) -> Situation:
    return Situation(own, frozenset(peers), is_primary)


def compare(check: ClockCheck, own: float, *readings: float, silent: int = 0, now: float = 0) -> ClockVerdict | None:
    check.compare(now, situation(own), readings, silent)
    return check.verdict


def with_trusted_time() -> ClockCheck:
    check = ClockCheck(0)
    assert compare(check, 0, 0, 0) == RIGHT
    return check


@WRONG
def test_a_wrong_clock_is_outvoted_until_it_is_set(wrong: int) -> None:
    for check in (ClockCheck(0), with_trusted_time()):
        assert compare(check, wrong, 0, 0) == ClockVerdict(0, wrong, is_outvoted=True)
        assert compare(check, 0, 0, 0) == RIGHT


@WRONG
def test_a_wrong_peer_changes_nothing(wrong: int) -> None:
    for readings in permutations((0, wrong)):
        assert compare(ClockCheck(0), 0, *readings) == RIGHT


def test_a_clock_within_a_minute_of_the_others_is_trusted() -> None:
    assert compare(with_trusted_time(), 60, 0, 0) == ClockVerdict(60)


def test_the_jitter_of_a_reading_gives_no_new_verdict() -> None:
    assert compare(with_trusted_time(), 0.001, 0, 0) == RIGHT


def test_an_outvoted_node_continues_from_its_own_time_and_not_from_a_peers() -> None:
    assert compare(with_trusted_time(), DAY, 20, 20) == ClockVerdict(0, DAY - 20, is_outvoted=True)


def test_a_step_counts_once_most_clocks_have_made_it() -> None:
    check = with_trusted_time()
    compare(check, DAY, 0, 0)
    assert compare(check, DAY, DAY, 0) == ClockVerdict(DAY)


def test_a_time_that_was_trusted_without_a_majority_can_be_outvoted() -> None:
    check = ClockCheck(0)
    assert compare(check, DAY, 0) == ClockVerdict(DAY, DAY)
    assert compare(check, DAY, 0, 0) == ClockVerdict(0, DAY, is_outvoted=True)


@WRONG
def test_of_two_clocks_that_disagree_none_is_outvoted_and_no_step_is_followed(wrong: int) -> None:
    assert compare(with_trusted_time(), wrong, 0) == ClockVerdict(0, wrong)
    assert compare(with_trusted_time(), 0, wrong) == ClockVerdict(0, -wrong)


def test_three_different_clocks_do_not_pass_the_leadership_around() -> None:
    for own, *readings in permutations((0, DAY, 2 * DAY)):
        verdict = compare(ClockCheck(0), own, *readings)
        assert verdict and verdict.skew and not verdict.is_outvoted and verdict.offset == own


def test_a_single_node_trusts_its_clock() -> None:
    assert compare(ClockCheck(0), DAY) == compare(with_trusted_time(), DAY) == ALONE


def test_a_rejected_clock_stays_rejected_when_the_peers_leave() -> None:
    check = with_trusted_time()
    rejected = compare(check, DAY, 0)
    assert compare(check, DAY) == rejected
    assert compare(check, 0) == ALONE


def test_the_node_whose_clock_was_right_stops_disputing_when_its_peer_leaves() -> None:
    check = with_trusted_time()
    compare(check, 0, DAY)
    assert compare(check, 0) == ALONE


@pytest.mark.parametrize(("own", "readings", "silent"), [(DAY, (), 2), (DAY, (0,), 1), (0, (DAY,), 1)])
def test_the_last_verdict_stands_while_a_silent_member_could_decide(
    own: int, readings: tuple[int, ...], silent: int
) -> None:
    check = with_trusted_time()
    assert compare(check, own, *readings, silent=silent, now=3600) == RIGHT
    assert check.observe(3600 + RECHECK_SECONDS, situation(own))


def test_a_majority_needs_no_silent_member() -> None:
    assert compare(ClockCheck(0), 0, 0, silent=1) == RIGHT


@pytest.mark.parametrize(("readings", "skew"), [((), 0), ((0,), DAY)])
def test_a_node_without_a_trusted_time_waits_for_silent_members_but_not_forever(
    readings: tuple[int, ...], skew: int
) -> None:
    check, silent = ClockCheck(0), 2 - len(readings)
    assert compare(check, DAY, *readings, silent=silent, now=PATIENCE_SECONDS - 1) is None
    assert check.observe(PATIENCE_SECONDS, situation(DAY))
    assert compare(check, DAY, *readings, silent=silent, now=PATIENCE_SECONDS) == ClockVerdict(DAY, skew)


def test_clocks_that_agree_are_compared_again_only_after_a_change() -> None:
    check = with_trusted_time()
    assert not check.observe(DAY, situation(0.5))
    assert check.observe(DAY, situation(-2))
    assert check.observe(DAY, situation(peers=(2,)))
    roles = (True, True, False, True)
    assert [check.observe(DAY, situation(is_primary=role)) for role in roles] == [True, False, False, True]


def test_clocks_that_disagree_are_compared_again_and_again() -> None:
    check = with_trusted_time()
    compare(check, 0, DAY)
    assert not check.observe(RECHECK_SECONDS - 1, situation())
    assert check.observe(RECHECK_SECONDS, situation())


def test_the_peers_are_the_servers_and_enough_other_members() -> None:
    assert choose_peers(1, servers=[1], members=[1]) == []
    assert choose_peers(1, servers=[1, 2, 3], members=[1]) == [2, 3]
    assert choose_peers(2, servers=[9], members=range(1, 100)) == [9, 1, 3]
    assert choose_peers(9, servers=range(1, 6), members=range(1, 100)) == [1, 2, 3, 4, 5]

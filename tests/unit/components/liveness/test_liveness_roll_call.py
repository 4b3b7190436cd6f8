"""The leader's roll call: responses, timeouts, and pauses of the leader."""

from covey.components.liveness.roll_call import RollCall
from covey.components.liveness.settings import Settings


def start_roll_call(*numbers: int) -> RollCall:
    roll = RollCall(Settings())
    roll.start(numbers, 100.0)
    return roll


def advance(roll: RollCall, until: float) -> list[float]:
    """Tick at each deadline up to `until`, and return the times at which probes were sent."""
    probe_times = []
    while (due := roll.deadline) is not None and due <= until:
        if roll.tick(due):
            probe_times.append(due)
    return probe_times


def test_an_unresponsive_node_is_probed_repeatedly_and_silent_after_four_seconds() -> None:
    roll = start_roll_call(2, 3)
    assert roll.tick(100.0) == [2, 3] and roll.tick(100.1) == []
    roll.record_response(2)
    assert roll.tick(100.5) == [3]
    assert len(advance(roll, 103.9)) == 6 and roll.silent == set()
    advance(roll, 104.1)
    assert roll.silent == {3} and not roll.awaited and roll.deadline is None


def test_a_late_response_still_counts() -> None:
    roll = start_roll_call(2, 3)
    advance(roll, 110.0)
    roll.record_response(2)
    assert roll.silent == {3}


def test_a_pause_of_the_leader_restarts_the_timeout() -> None:
    roll = start_roll_call(2)
    advance(roll, 101.0)
    assert roll.tick(160.0) == [2] and roll.silent == set()
    advance(roll, 170.0)
    assert roll.silent == {2}


def test_no_roll_call_starts_during_another_or_repeats_a_node_within_ten_seconds() -> None:
    roll = start_roll_call(2)
    roll.start([3], 101.0)
    assert roll.awaited == {2}
    roll.record_response(2)
    roll.start([2, 3], 102.0)
    assert roll.awaited == {3}
    roll.record_response(3)
    roll.start([2, 3], 111.0)
    assert roll.awaited == {2}

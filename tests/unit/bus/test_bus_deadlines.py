"""Many deadlines share one timer. The tests use a fake clock."""

from collections.abc import Callable
from typing import Any

import pytest
from covey.bus.rpc.timing.deadlines import GRACE_SECONDS, MAX_TIMEOUT_SECONDS, MIN_SWEEP_SIZE, Deadlines


class Timer:
    def __init__(self, when: float, callback: Callable[[], None]) -> None:
        self.when, self.callback, self.cancelled = when, callback, False

    def cancel(self) -> None:
        self.cancelled = True


class Clock:
    """A loop that is only a clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.timers: list[Timer] = []
        self.armed = 0

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer:
        self.armed += 1
        self.timers.append(Timer(when, callback))
        return self.timers[-1]

    def advance(self, to: float) -> None:
        while due := sorted(
            (timer for timer in self.timers if not timer.cancelled and timer.when <= to), key=lambda timer: timer.when
        ):
            self.now = due[0].when
            self.timers.remove(due[0])
            due[0].callback()
        self.now = to

    def stall(self, until: float) -> None:
        """Run nothing before `until`, and then the overdue timers."""
        self.now = until
        for timer in [candidate for candidate in self.timers if not candidate.cancelled and candidate.when <= until]:
            self.timers.remove(timer)
            timer.callback()


def make_deadlines() -> tuple[Clock, dict[int, Any], list[tuple[float, int]], Deadlines]:
    clock = Clock()
    pending: dict[int, Any] = {}
    expired: list[tuple[float, int]] = []

    def on_expired(number: int) -> None:
        expired.append((clock.now, number))
        del pending[number]

    return clock, pending, expired, Deadlines(clock, pending, on_expired)  # type: ignore[arg-type]


def test_each_deadline_fires_at_its_time_and_not_before() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    for number, seconds in ((1, 5.0), (2, 1.0), (3, 3.0), (4, 0.0), (5, -1.0)):
        pending[number] = None
        deadlines.add(number, seconds)
    clock.advance(0.5)
    assert [number for _, number in expired] == [5, 4]
    clock.advance(10.0)
    assert expired[2:] == [(1.0, 2), (3.0, 3), (5.0, 1)]
    assert all(timer.cancelled for timer in clock.timers)


def test_a_completed_call_does_not_expire() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    for number in (1, 2):
        pending[number] = None
        deadlines.add(number, float(number))
    del pending[1]
    clock.advance(5.0)
    assert expired == [(2.0, 2)]


@pytest.mark.slow
def test_a_steady_stream_of_calls_needs_few_timers_and_little_memory() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    for number in range(100_000):
        clock.advance(number / 10_000)
        pending[number] = None
        deadlines.add(number, 10.0)
        pending.pop(number - 200, None)
    assert len(deadlines._heap) <= MIN_SWEEP_SIZE + 3 * 201
    assert clock.armed < 10
    clock.advance(100.0)
    assert sorted(number for _, number in expired) == list(range(100_000 - 200, 100_000))


def test_a_very_long_timeout_sets_no_timer() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    for number, seconds in ((1, float("inf")), (2, 1e300), (3, MAX_TIMEOUT_SECONDS * 2)):
        pending[number] = None
        deadlines.add(number, seconds)
    assert not clock.timers and not expired


def test_after_a_stall_input_is_read_before_any_deadline_fires() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    for number in (1, 2):
        pending[number] = None
        deadlines.add(number, 1.0)
    clock.stall(until=9.0)
    assert not expired
    del pending[1]  # Its response was waiting in the socket.
    clock.advance(9.0 + GRACE_SECONDS + 0.01)
    assert [number for _, number in expired] == [2]


def test_deadlines_still_fire_on_a_loop_that_always_lags() -> None:
    clock, pending, expired, deadlines = make_deadlines()
    pending[1] = None
    deadlines.add(1, 1.0)
    for second in (3.0, 5.0):
        clock.stall(until=second)
    assert expired == [(5.0, 1)]

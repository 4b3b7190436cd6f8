"""The polling loop."""

import asyncio
from types import SimpleNamespace

import pytest
from covey.bus import polling
from covey.bus.polling import Poll
from covey.bus.virtual_clock import VirtualClockLoop

CASES = [(1, 2.5, [0, 1, 2, 2.5]), (1, 2, [0, 1, 2]), (5, 1, [0, 1]), (1, 0, [0]), (1, -1, [0])]


@pytest.fixture
def clock(monkeypatch):
    fake = SimpleNamespace(now=0.0, monotonic=lambda: fake.now)
    fake.sleep = lambda seconds: setattr(fake, "now", fake.now + seconds)
    monkeypatch.setattr(polling, "time", fake)
    return fake


@pytest.mark.parametrize(("interval", "timeout", "times"), CASES)
def test_the_first_round_is_immediate_and_the_last_is_at_the_deadline(clock, interval, timeout, times):
    assert [clock.now for _ in Poll(interval, timeout=timeout)] == times


@pytest.mark.parametrize(("interval", "timeout", "times"), CASES)
def test_a_coroutine_polls_by_the_clock_of_its_loop(interval, timeout, times):
    async def list_times():
        now = asyncio.get_running_loop().time
        start = now()
        return [now() - start async for _ in Poll(interval, timeout=timeout)]

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        assert runner.run(list_times()) == pytest.approx(times, abs=0.01)


def test_no_time_is_left_in_the_last_round_only(clock):
    assert [poll.seconds_left for poll in Poll(1, timeout=2)] == [2, 1, 0]


def test_a_round_that_passes_the_deadline_is_the_last(clock):
    assert len([clock.sleep(3) for _ in Poll(1, timeout=2)]) == 1

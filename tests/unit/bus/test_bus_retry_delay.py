"""Back-off with jitter."""

import asyncio
import logging

import pytest
from covey.bus.backoff import backoff
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.virtual_clock import VirtualClockLoop
from covey.errors import Malformed, NoQuorum


def test_delays_double_up_to_the_limit_differ_and_start_over() -> None:
    async def waited(retry: RetryDelay) -> float:
        began = asyncio.get_running_loop().time()
        await retry.wait()
        return asyncio.get_running_loop().time() - began

    retry = RetryDelay(1.0, 8.0)
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        delays = [runner.run(waited(retry)) for _ in range(20)]
        retry.reset()
        delays.append(runner.run(waited(retry)))
    for delay, limit in zip(delays, [1, 2, 4, *[8] * 17, 1], strict=True):
        assert limit / 2 - 0.01 <= delay <= limit + 0.01
    assert len({round(delay, 2) for delay in delays[3:20]}) > 5


def test_backoff_stays_at_the_maximum_after_any_number_of_failures() -> None:
    assert [backoff(0.5, 3.0, failures) for failures in (0, 1, 2, 3, 100_000)] == [0.5, 1.0, 2.0, 3.0, 3.0]


def test_a_lasting_error_gives_one_warning_unless_it_is_an_outage(caplog) -> None:
    retry, log = RetryDelay(1.0, 8.0), logging.getLogger("test")
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        for error in [NoQuorum("no quorum")] * 10 + [Malformed("it is damaged"), NoQuorum("no quorum")] * 10:
            runner.run(retry.wait_after(error, log, "read it"))
    warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
    caplog.clear()
    assert ["cannot read it: it is damaged" in record.getMessage() for record in warnings] == [True]


def test_the_last_error_is_raised_once_no_time_is_left() -> None:
    """An async `report` is awaited, and the last delay is shortened."""
    reported_at = []

    async def fail() -> None:
        raise NoQuorum("no quorum")

    async def report(error: object) -> None:
        reported_at.append(asyncio.get_running_loop().time())

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner, pytest.raises(NoQuorum):
        now = runner.get_loop().time
        end = now() + 3
        runner.run(RetryDelay(60, 60).until_success(fail, report, seconds_left=lambda: round(end - now(), 1)))
    assert reported_at == pytest.approx([end - 3, end], abs=0.05)

"""The virtual clock waits for ZeroMQ's threads."""

import asyncio
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest
from covey.bus import virtual_clock
from covey.bus.threads import thread_policy
from support.waiting import block_until


def test_the_clock_stands_still_while_zeromq_is_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    checked_at: list[float] = []
    with asyncio.Runner(loop_factory=virtual_clock.VirtualClockLoop) as runner:
        loop = runner.get_loop()
        loop.fastest = 1000.0
        monkeypatch.setattr(
            virtual_clock, "_is_zeromq_busy", lambda: checked_at.append(loop.now) or len(checked_at) < 3
        )
        runner.run(asyncio.sleep(1))
        assert (checked_at, loop.now) == ([0.0] * 3, 1.0)


def test_a_running_thread_counts_if_it_is_named_like_those_of_libzmq() -> None:
    seen: list[bool] = []

    def check_as_libzmq() -> None:
        Path("/proc/thread-self/comm").write_text("ZMQbg/IO/0")
        seen.append(virtual_clock._is_zeromq_busy())

    block_until(lambda: not virtual_clock._is_zeromq_busy())
    thread = threading.Thread(target=check_as_libzmq)
    thread.start()
    thread.join()
    assert seen == [True]


def test_a_remainder_too_small_for_the_clock_does_not_spin_forever() -> None:
    async def wait_two_seconds() -> float:
        now = asyncio.get_running_loop().time
        await asyncio.sleep(14.729657895259772)  # Adding 2 to this rounds down.
        started_at = now()
        for _ in range(100_000):
            if (waited := now() - started_at) >= 2:
                break
            with suppress(TimeoutError):
                async with asyncio.timeout(2 - waited):
                    await asyncio.Event().wait()
        return waited

    with asyncio.Runner(loop_factory=virtual_clock.VirtualClockLoop) as runner:
        assert 2 <= runner.run(wait_two_seconds()) < 2.001


def test_the_clock_waits_for_the_threads_of_a_task_that_a_thread_has_started() -> None:
    loop = virtual_clock.VirtualClockLoop()
    counts = loop.create_future()

    async def count_awaited_threads() -> None:
        with thread_policy.get().waiting():
            counts.set_result(loop.awaited_threads)

    thread = threading.Thread(target=asyncio.run_coroutine_threadsafe, args=(count_awaited_threads(), loop))
    thread.start()
    thread.join()
    with closing(loop):
        assert loop.run_until_complete(counts) == 1

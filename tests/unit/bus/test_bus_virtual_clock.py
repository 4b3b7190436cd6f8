"""The virtual clock waits for ZeroMQ's threads."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest
from covey.bus import virtual_clock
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

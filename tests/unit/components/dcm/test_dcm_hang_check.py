"""A component that lacks CPU time is not treated as hung, but one that really hangs is."""

import asyncio
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.dcm.lifecycle.hang_check import is_hung
from covey.components.dcm.node import scheduling
from covey.components.dcm.node.scheduling import Usage, read_usage
from covey.errors import Timeout
from support.bus.samples import broker_status, party

NEVER = float("inf")


class Bus:
    """A broker and a component that respond from given times on."""

    def __init__(self, component_at: float, broker_at: float) -> None:
        self._at = {"groups": component_at, "bus": broker_at}

    async def call(self, service: str, method: str, *, timeout: float) -> Any:
        if method == "ping" and asyncio.get_running_loop().time() < self._at[service]:
            await asyncio.sleep(timeout)
            raise Timeout("no response")
        return broker_status(parties=[party("groups", os.getpid() + 1)])


def check_hang(
    patch: pytest.MonkeyPatch, usages: Iterator[Usage], responds_at: float = NEVER, broker_at: float = 0.0
) -> tuple[bool, float]:
    """Return whether the component counts as hung, and the virtual seconds that the check took."""
    patch.setattr(scheduling, "read_usage", lambda _pid: next(usages))

    async def timed() -> tuple[bool, float]:
        began = asyncio.get_running_loop().time()
        bus: Any = Bus(began + responds_at, began + broker_at)
        return await is_hung(bus, "groups"), round(asyncio.get_running_loop().time() - began)

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        return runner.run(timed())


def test_a_blocked_process_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    assert check_hang(monkeypatch, itertools.repeat(Usage(5.0, 7.0))) == (True, 9)


@pytest.mark.parametrize("runnable, waits", [(True, 0.0), (False, 2.9)])
def test_a_starved_process_is_waited_for(monkeypatch: pytest.MonkeyPatch, runnable: bool, waits: float) -> None:
    usages = (Usage(0.01 * n, waits * n, runnable) for n in itertools.count())
    assert check_hang(monkeypatch, usages, responds_at=119) == (False, 120)


@pytest.mark.parametrize("share, seconds", [(3.0, 9), (0.5, 24)])
def test_a_busy_loop_is_hung_once_it_has_had_enough_cpu_time(
    monkeypatch: pytest.MonkeyPatch, share: float, seconds: int
) -> None:
    usages = (Usage(share * n, (3 - share) * n, True) for n in itertools.count())
    assert check_hang(monkeypatch, usages) == (True, seconds)


def test_silence_behind_a_slow_broker_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    assert check_hang(monkeypatch, itertools.repeat(Usage()), responds_at=32, broker_at=29) == (False, 33)


def test_the_kernel_shows_a_busy_loop_as_runnable() -> None:
    if not Path("/proc/self/schedstat").exists():
        pytest.skip("this kernel keeps no scheduler statistics")
    command = [sys.executable, "-c", "print(flush=True)\nwhile True: pass"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout and busy.stdout.readline()
            usage = read_usage(busy.pid)
        finally:
            busy.kill()
    assert usage.runnable
    assert read_usage(busy.pid) == Usage()

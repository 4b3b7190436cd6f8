"""The retries of a lease or lock while the registry is unavailable."""

import asyncio
from itertools import pairwise
from typing import Any
from unittest.mock import Mock

import pytest
from covey.bus.virtual_clock import VirtualClockLoop
from covey.components.client.locks import client
from covey.components.client.locks.lease_machine import LeaseMachine
from covey.errors import NoQuorum


@pytest.mark.parametrize(("granted", "min_delay", "max_delay"), [(False, 0.5, 1.0), (True, 0.1, 0.2)])
def test_retries_have_jitter_and_slow_down_unless_the_lease_is_held(
    granted: bool, min_delay: float, max_delay: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed: list[float] = []

    async def call(_service: str, method: str, *_: Any, **__: Any) -> Any:
        if granted and method == "lease_grant":
            return {"lease": "0000000000000001", "ttl": 20.0}
        failed.append(asyncio.get_running_loop().time())
        raise NoQuorum("no majority")

    async def hold() -> None:
        monkeypatch.setattr(client, "lease_clock", asyncio.get_running_loop().time)
        renewal = client.Renewal(Mock(call=call), LeaseMachine(20.0), None, set())
        renewal.step()
        await asyncio.sleep(15)
        renewal.stop()

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(hold())
    delays = [later - earlier for earlier, later in pairwise(failed)][3:]
    assert all(min_delay - 0.01 <= delay <= max_delay + 0.01 for delay in delays), delays
    assert len({round(delay, 3) for delay in delays}) > 3

"""A sender's flood waits in its own line."""

import asyncio

import covey
import pytest
from covey.bus.rpc.calls.byte_semaphore import ByteSemaphore
from support.queues.simulated import run_virtually


def send_all(semaphore, requests):
    """Send each `(sender, size, timeout)` at once for a second. Return when each has started, or its error."""

    async def send(sender, size, timeout=None):
        async with semaphore.hold(sender, size, timeout):
            started_at = asyncio.get_running_loop().time()
            await asyncio.sleep(1)
        return started_at

    async def main():
        zero = asyncio.get_running_loop().time()
        results = await asyncio.gather(*(send(*request) for request in requests), return_exceptions=True)
        return [round(result - zero) if isinstance(result, float) else result for result in results]

    return run_virtually(main())


def test_only_the_flooding_sender_waits_and_in_its_order():
    flood = [("flooder", size) for size in (6, 6, 100, 1, 6, 6, 1)]
    assert send_all(ByteSemaphore(10), [*flood, ("other", 1)]) == [0, 0, 1, 2, 2, 2, 3, 0]


@pytest.mark.parametrize(("max_waiting_bytes", "timeout"), [(10, None), (100, 1.5)])
def test_a_request_is_refused_if_too_much_waits_or_its_turn_comes_too_late(max_waiting_bytes, timeout):
    semaphore = ByteSemaphore(10, max_waiting_bytes)
    *started, error = send_all(semaphore, [("flooder", 10, timeout)] * 3)
    assert (started, type(error), error.may_have_run) == ([0, 1], covey.Overloaded, False)
    assert send_all(semaphore, [("flooder", 10)]) == [0]

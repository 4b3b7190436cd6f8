"""`Signal` wakes the current waiters, and `Timer` fires once at its latest deadline."""

import asyncio

from covey.bus.rpc.timing.wakeups import Signal, Timer
from covey.bus.virtual_clock import VirtualClockLoop


def test_a_signal_wakes_current_waiters_and_does_not_stay_set() -> None:
    async def scenario() -> None:
        signal, values = Signal(), []
        waiters = [asyncio.create_task(signal.until(lambda: len(values) == 2)) for _ in range(2)]
        for value in range(2):
            await asyncio.sleep(1)
            assert not any(waiter.done() for waiter in waiters)
            values.append(value)
            signal.notify()
        assert await asyncio.gather(*waiters) == [True, True]
        started_at = asyncio.get_running_loop().time()
        await signal.wait(5)
        assert not await signal.until(lambda: False, 5)
        assert round(asyncio.get_running_loop().time() - started_at) == 10

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())


def test_a_timer_fires_only_at_its_latest_deadline() -> None:
    async def scenario() -> None:
        now, fired = asyncio.get_running_loop().time, []
        started_at = now()
        timer = Timer(lambda: fired.append(round(now() - started_at)))
        for deadlines in ([1, 3], [8, 6], [12, None]):
            for deadline in deadlines:
                timer.set(deadline and started_at + deadline)
            await asyncio.sleep(5)
        assert fired == [3, 6]

    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        runner.run(scenario())

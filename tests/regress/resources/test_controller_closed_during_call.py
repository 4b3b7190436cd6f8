"""A call can be cancelled after its controller's event loop has closed, as happens when a node stops."""

import asyncio
import threading

import pytest
from covey.controllers.runtime.executor import Executor
from covey.errors import Cancelled
from covey.plugins.tracebacks import PluginRoot


async def test_a_call_is_cancelled_after_its_loop_was_closed() -> None:
    started = threading.Event()

    async def read() -> None:
        started.set()
        await asyncio.sleep(60)

    executor = Executor("gpu", PluginRoot("gpu"))
    reading = asyncio.ensure_future(executor.call(read, deadline=60.0))
    await asyncio.to_thread(started.wait, 10)
    thread = executor._thread
    executor.close()
    assert thread is not None
    thread.join(10)  # The controller's loop closes before this loop runs again.
    reading.cancel()
    (outcome,) = await asyncio.gather(reading, return_exceptions=True)
    assert isinstance(outcome, asyncio.CancelledError)


async def test_a_call_that_ends_with_its_loop_is_not_reported_as_a_bug() -> None:
    started = threading.Event()

    async def read() -> None:
        started.set()
        await asyncio.sleep(60)

    executor = Executor("gpu", PluginRoot("gpu"))
    reading = asyncio.ensure_future(executor.call(read, deadline=60.0))
    await asyncio.to_thread(started.wait, 10)
    executor.close()
    with pytest.raises(Cancelled, match="the controller was closed"):
        await reading

"""A controller was closed while somebody read from it, as when its node ends: that failed with a traceback of a bug,
for the loop on which it was to be cancelled was closed already."""

from __future__ import annotations

import asyncio
import threading

from covey.controllers.runtime.executor import Executor
from covey.plugins.tracebacks import PluginRoot


def test_a_call_is_cancelled_after_its_loop_was_closed() -> None:
    begun = threading.Event()

    async def read() -> None:
        begun.set()
        await asyncio.sleep(60)

    async def story() -> None:
        caller = Executor("gpu", PluginRoot("gpu"))
        reading = asyncio.ensure_future(caller.call(read, deadline=60.0))
        await asyncio.to_thread(begun.wait, 10)
        thread = caller._thread
        caller.close()
        assert thread is not None
        thread.join(10)  # its loop is closed, and this one has not heard of it yet
        reading.cancel()
        (found,) = await asyncio.gather(reading, return_exceptions=True)
        assert isinstance(found, asyncio.CancelledError)

    asyncio.run(story())

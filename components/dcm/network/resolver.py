"""Host name lookups that do not block the event loop.

A lookup cannot be cancelled, and takes many seconds while a name server is down. It therefore gets a daemon thread: in
the loop's executor it would delay disk writes and shutdown.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable
from typing import TypeVar

from ....config.host.host_addresses import resolve_host

Result = TypeVar("Result")


async def lookup_host(name: str) -> list[str]:
    """Return a host name's IP addresses; none if the lookup fails."""
    return await run_detached(lambda: resolve_host(name))


async def run_detached(work: Callable[[], Result]) -> Result:
    """Run blocking `work` in a thread that nothing waits for once the caller is cancelled."""
    future: concurrent.futures.Future[Result] = concurrent.futures.Future()
    # A running future cannot be cancelled, so the thread can still set its result after the caller left.
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="resolver", daemon=True).start()
    return await asyncio.wrap_future(future)

"""Runs an app as the lifespan of an ASGI server.

uvicorn only notes a signal until its lifespan has started, and it goes on serving after its lifespan has failed. ASGI
has no message that stops a server, so in both cases this module ends the process.
"""

import asyncio
import signal
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

import covey

from .process import STOP_SIGNALS, start_exit_timer


@asynccontextmanager
async def running_in_server(
    running: AbstractAsyncContextManager[covey.Connection],
) -> AsyncIterator[dict[str, covey.Connection]]:
    """Enter an app's context, and give the state that the server copies into each request."""
    if threading.current_thread() is not threading.main_thread():  # A test client does not own the process.
        async with running as bus:
            yield {"bus": bus}
        return
    try:
        async with AsyncExitStack() as stack:
            async with _exiting_on_signal():
                bus = await stack.enter_async_context(running)
            yield {"bus": bus}
    except Exception as error:
        _exit_soon(error.exit_code if isinstance(error, covey.CoveyError) else 1)
        raise


@asynccontextmanager
async def _exiting_on_signal() -> AsyncIterator[None]:
    """Let a signal cancel the block and then end the process. Afterwards, the server has its handlers again."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    is_signalled = False

    def on_signal(number: int, frame: object) -> None:
        nonlocal is_signalled
        is_signalled = True
        loop.call_soon_threadsafe(task.cancel)

    handlers = {number: signal.signal(number, on_signal) for number in STOP_SIGNALS}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if is_signalled:
            _exit_soon(0)
            await loop.create_future()  # Otherwise the server may still exit with the code of a failed start.


def _exit_soon(code: int) -> None:
    """Raise SystemExit from the event loop itself, because the server would catch it in the lifespan's task."""
    start_exit_timer()
    asyncio.get_running_loop().call_soon(sys.exit, code)

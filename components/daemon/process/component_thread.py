"""Runs a plugin component of an inline node on its own thread and event loop, so that it cannot block the node's."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from covey.bus import loop
from covey.bus.threads import run_on_daemon_thread
from covey.errors import PluginError


class ComponentThreads:
    """The threads of one node's components. A thread cannot be killed, so a blocked one prevents a restart."""

    def __init__(self) -> None:
        self._threads: dict[str, Future[None]] = {}

    async def run(self, name: str, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `main` on a new thread. Cancellation is passed on, and waits for it to end."""
        if name in self._threads and not self._threads[name].done():
            raise PluginError(
                "its previous run still blocks its thread, which cannot be killed with `isolation: inline`",
                "restart the node, or use `isolation: process`",
            )
        stop: Future[None] = Future()
        self._threads[name] = run_on_daemon_thread(lambda: loop.run(_run_until_stopped(stop, main)), name)
        ended = asyncio.wrap_future(self._threads[name])
        try:
            await asyncio.shield(ended)
        except asyncio.CancelledError:
            stop.cancel()
            await asyncio.gather(ended, return_exceptions=True)
            raise


async def _run_until_stopped(stop: Future[None], main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    work = asyncio.ensure_future(main())
    asyncio.wrap_future(stop).add_done_callback(lambda _: work.cancel())
    with suppress(asyncio.CancelledError):
        await work

"""A blocking client that serves while the test's own loop runs the broker."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import covey


@asynccontextmanager
async def serve_blocking(
    state: Path, name: str, make_handlers: Callable[[covey.SyncConnection], object], **options: Any
) -> AsyncIterator[None]:
    stack = ExitStack()

    def start() -> None:
        bus = stack.enter_context(covey.connect_sync(state))
        stack.enter_context(bus.serve(name, make_handlers(bus), **options))

    try:
        await asyncio.to_thread(start)
        yield
    finally:
        await asyncio.to_thread(stack.close)

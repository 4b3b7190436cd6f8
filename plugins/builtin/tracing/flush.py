"""Exports the buffered spans, without letting a collector that hangs hold up the program.

The SDK's `force_flush` blocks and ignores its timeout. So it runs on a daemon thread, for which the caller waits only
briefly. A flush that takes longer is *overdue*.
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future

from .export import current_provider

log = logging.getLogger(__name__)

FLUSH_TIMEOUT_SECONDS = 1.0

_overdue: threading.Thread | None = None
"""The thread of the last flush that was overdue."""


async def flush_spans() -> None:
    """Export the spans that have ended, and wait for that for at most `FLUSH_TIMEOUT_SECONDS`."""
    global _overdue
    force_flush = getattr(current_provider(), "force_flush", None)  # Only the SDK's providers have this method.
    if force_flush is None:
        return
    if _overdue is not None and _overdue.is_alive():  # Another flush would only wait behind that one.
        return
    flushed: Future[object] = Future()
    flushed.set_running_or_notify_cancel()  # The timeout must not cancel a future that the thread will complete.
    thread = threading.Thread(target=_complete, args=(flushed, force_flush), name="covey-tracing-flush", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Python refuses new threads during its exit. The provider's exit hook exports the spans.
        return
    try:
        await asyncio.wait_for(asyncio.wrap_future(flushed), FLUSH_TIMEOUT_SECONDS)
    except TimeoutError:
        _overdue = thread
        log.warning("the last spans were not exported within %g s, and may be lost at the exit", FLUSH_TIMEOUT_SECONDS)


def _complete(future: Future[object], work: Callable[[], object]) -> None:
    try:
        future.set_result(work())
    except Exception as error:
        future.set_exception(error)

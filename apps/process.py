"""Runs an app as a whole process: signals, systemd's notifications, and an exit that no handler can hold up."""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import covey

log = logging.getLogger(__name__)

HURRIED_STEP_SECONDS = 2.0
"""After a second signal, how long each remaining step of the stop may take."""

LEFTOVER_SECONDS = 5.0
"""How long the tasks and threads that handlers have left may take to end, once the app has stopped."""

MAX_BLOCKED_SECONDS = 120.0
"""How long the event loop of a ready app may be blocked. Long work that ends is slow, but no reason to exit."""

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

Running = Callable[[], AbstractAsyncContextManager[object]]


def enable_loggers() -> None:
    """Enable covey's loggers, which `dictConfig` disables by default, as under Django's `LOGGING`. Levels stay."""
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if name.partition(".")[0] == "covey" and isinstance(logger, logging.Logger):
            logger.disabled = False


def run_until_signal(running: Running) -> None:
    """Stay in an app's context until SIGTERM or SIGINT. A signal during the start or the stop cancels that."""
    runner = asyncio.Runner()
    try:
        runner.run(_run(running))
    finally:
        # Closing waits for all tasks and for the threads of `asyncio.to_thread`, even if they never end.
        timer = start_exit_timer()
        try:
            runner.close()
        finally:
            timer.cancel()


def start_exit_timer() -> threading.Timer:
    """End the process after `LEFTOVER_SECONDS`, unless it has ended by then or the timer is cancelled."""
    timer = threading.Timer(LEFTOVER_SECONDS, _exit_at_once)
    timer.daemon = True
    timer.start()
    return timer


def _exit_at_once() -> None:
    log.error("exiting without the tasks or threads that still run after the app has stopped")
    os._exit(1)


async def _run(running: Running) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    is_ready = False
    signals: list[int] = []

    async def serve() -> None:
        nonlocal is_ready
        while not stop.is_set():
            try:
                async with running():
                    is_ready = True
                    covey.notify_systemd("READY=1")
                    await stop.wait()
            except covey.Failed as error:
                # A new lifespan starts the task again. Hung threads, in contrast, end only with the process.
                if not error.details.get("dead_task"):
                    raise
                log.info("restarting the app")
                is_ready = False

    def hurry() -> None:
        if app.cancel():
            loop.call_later(HURRIED_STEP_SECONDS, hurry)

    def on_signal(number: signal.Signals) -> None:
        covey.notify_systemd("STOPPING=1")
        if is_ready and not stop.is_set():
            log.info("stopping on %s; another signal cancels the running handlers", number.name)
            stop.set()
        else:
            hurry()

    def exit_if_hung(seconds: float) -> None:
        is_hung = is_ready and seconds >= MAX_BLOCKED_SECONDS
        is_hurried = len(signals) > 1 and seconds >= LEFTOVER_SECONDS
        if is_hung or is_hurried:
            log.error("exiting, because the app's event loop has been blocked for %g s", seconds)
            os._exit(1)

    watching = asyncio.create_task(covey.CodeWatch("the app", ()).run(exit_if_hung))
    app = asyncio.create_task(serve())
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, on_signal, number)
        # This handler runs even while the loop is blocked. The loop still gets the signal, by its wakeup descriptor.
        signal.signal(number, lambda received, _: signals.append(received))
    await asyncio.wait([app])
    watching.cancel()
    if not (app.cancelled() and app.cancelling()):  # A CancelledError that no signal has caused is a failure.
        app.result()

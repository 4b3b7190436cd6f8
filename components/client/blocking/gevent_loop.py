"""The event loop of a blocking connection in a program that gevent has patched, where each thread is a greenlet.

asyncio records the running loop for the whole native thread. While an ordinary loop waited for events, all greenlets
would seem to run inside it: Django would refuse their queries, and no second loop could start. So this loop stops
whenever it would wait, waits outside `run_forever`, and starts again.

A native thread is no alternative, because gevent's locks and queues, which replace Python's, are not safe across those.
Import this module only after the patch, which also replaces `DefaultSelector`.
"""

import asyncio
import os
import selectors
import time
from collections.abc import Awaitable, Callable
from typing import NoReturn

OTHER_LOOP_POLL_SECONDS = 0.001


class _PausingSelector(selectors.DefaultSelector):
    """Gives the loop the events that `wait` has found. If there are none, it calls `pause` instead of waiting."""

    def __init__(self, pause: Callable[[], None]) -> None:
        super().__init__()
        self._pause = pause
        self._found: list[tuple[selectors.SelectorKey, int]] = []
        self._wait_seconds: float | None = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        found, self._found = self._found, []
        if not found:
            self._wait_seconds = timeout
            self._pause()
        return found

    def wait(self) -> None:
        """Wait as the loop has asked to, while other greenlets run."""
        self._found = super().select(self._wait_seconds)


class GeventLoop(asyncio.SelectorEventLoop):
    """A loop that is asyncio's running loop only while it runs callbacks."""

    def __init__(self) -> None:
        self._pausing_selector = _PausingSelector(super().stop)
        self._pid = os.getpid()
        self._is_paused = False
        self._is_stop_requested = False
        super().__init__(self._pausing_selector)

    def is_running(self) -> bool:
        return self._is_paused or super().is_running()

    def stop(self) -> None:
        self._is_stop_requested = True
        super().stop()

    def run_until_complete[T](self, future: Awaitable[T]) -> T:
        _wait_for_other_loop()
        return super().run_until_complete(future)

    def run_forever(self) -> None:
        self._is_stop_requested = False
        super().run_forever()
        while not self._is_stop_requested:
            self._is_paused = True
            try:
                self._pausing_selector.wait()
                _wait_for_other_loop()
            finally:
                self._is_paused = False
            if self._pid != os.getpid():
                self._stay_idle()
            super().run_forever()

    def _stay_idle(self) -> NoReturn:
        """Unlike a thread, a greenlet survives a fork. Even closing this loop would take the parent's messages."""
        self._pausing_selector.close()
        while True:
            time.sleep(3600)


def _wait_for_other_loop() -> None:
    """Wait while another greenlet is in a callback of its loop."""
    while True:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return
        time.sleep(OTHER_LOOP_POLL_SECONDS)

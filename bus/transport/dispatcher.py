"""In-process message queues that take turns on the loop. A handler is never called from within a send."""

import asyncio
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import Any

YIELD_AFTER_SECONDS = 0.005
"""Seconds after which the dispatcher yields to the loop."""

BROKER_SLICE_SECONDS = 0.0005
"""Seconds for which one of a broker's channels runs before the next."""


class Dispatcher:
    """Runs the channels that have messages in turn, each for `slice` seconds."""

    def __init__(self, slice: float = YIELD_AFTER_SECONDS) -> None:
        self.slice = slice
        self.loop = asyncio.get_running_loop()
        self._ready: deque[Channel] = deque()
        self._scheduled = False

    def add(self, channel: Channel) -> None:
        """Schedule a channel that has messages."""
        self._ready.append(channel)
        if not self._scheduled:
            self._scheduled = True
            self.loop.call_soon(self._run)

    def _run(self) -> None:
        deadline = monotonic() + YIELD_AFTER_SECONDS
        try:
            while self._ready:
                self._ready.popleft().run_turn()
                if monotonic() > deadline:
                    break
        finally:  # The other channels continue even if one has failed.
            self._scheduled = bool(self._ready)
            if self._ready:
                self.loop.call_soon(self._run)


class Channel:
    """A queue. `handle` receives each message, and `drained` is called after each run of them."""

    def __init__(self, dispatcher: Dispatcher, handle: Callable[..., None], on_drained: Callable[[], None]) -> None:
        self._dispatcher = dispatcher
        self._handle = handle
        self._on_drained = on_drained
        self._queue: deque[tuple[Any, ...]] = deque()
        self._scheduled = False
        self._closed = False
        self.draining = False
        """Whether messages are being handled, so that `on_drained` is about to be called."""

    def __len__(self) -> int:
        """Return the number of queued messages."""
        return len(self._queue)

    def put(self, *message: Any) -> None:
        """Queue a message, unless the channel is closed."""
        if not self._closed:
            self._queue.append(message)
            self._schedule()

    def close(self) -> None:
        """Close the channel and drop its messages."""
        self._closed = True
        self._queue.clear()

    def drain(self) -> None:
        """Handle the queued messages for one time slice."""
        if self.draining or self._closed:
            return
        self.draining = True
        queue = self._queue
        try:
            deadline = 0.0
            for _ in range(len(queue)):  # Messages that arrive meanwhile wait for the next turn.
                try:
                    self._handle(*queue.popleft())
                except Exception as error:
                    context = {"message": "failed to handle a message", "exception": error}
                    self._dispatcher.loop.call_exception_handler(context)
                if not queue:  # There is usually only one message. The handler may also have closed the channel.
                    break
                deadline = deadline or monotonic() + self._dispatcher.slice
                if monotonic() > deadline:
                    break
        finally:
            try:
                self._on_drained()
            finally:
                self.draining = False
                if queue:
                    self._schedule()

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._dispatcher.add(self)

    def run_turn(self) -> None:
        """Take this channel's turn."""
        self._scheduled = False
        if self._queue:
            self.drain()

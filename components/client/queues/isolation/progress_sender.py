"""Passes an isolated attempt's calls of `covey.progress` to the worker."""

import pickle
import socket
import threading
from collections import deque
from contextlib import suppress

from covey.components.interfaces.queue import JobProgress

SEND_SECONDS = 0.1
"""How long a call waits to be sent. A later one replaces it, so a tight loop neither floods the worker nor blocks."""


class ProgressSender:
    """Sends the latest progress through the leash."""

    def __init__(self, leash: socket.socket) -> None:
        self._leash = leash
        self._unsent: deque[JobProgress] = deque(maxlen=1)
        self._is_timer_set = False

    def report(self, message: str, fraction: float | None) -> None:
        """Replace the progress that is to be sent."""
        self._unsent.append(JobProgress(message, fraction))
        if not self._is_timer_set:
            self._is_timer_set = True
            timer = threading.Timer(SEND_SECONDS, self.flush)
            timer.daemon = True
            timer.start()

    def flush(self) -> None:
        """Send the progress now, if there is any and the worker still runs."""
        self._is_timer_set = False
        with suppress(IndexError, OSError):
            self._leash.send(pickle.dumps(self._unsent.pop()))

"""The sender's warning about one-way requests that may not have reached its broker.

A broker that stops or is killed cannot log what it has not read. So shortly after a `send`, the client asks the broker
to confirm what it has routed, and whatever is unconfirmed when the connection ends is logged as lost. A *position* is
the number of bytes that have been sent on the current connection.
"""

import asyncio
from collections import deque
from dataclasses import dataclass

from covey.bus.transport.ipc import IpcConnection

from .lost_sends import LostSends

CONFIRM_AFTER_SECONDS = 0.1
"""Seconds from a one-way request until the broker is asked to confirm it, together with those that have followed."""


@dataclass(slots=True)
class _Group:
    """The `count` requests for which one confirmation is requested. The last of them ends at `position`."""

    count: int = 0
    position: int = 0


class UnconfirmedSends:
    """Counts a client's unconfirmed one-way requests, from `watch` on."""

    def __init__(self) -> None:
        self._connection: IpcConnection | None = None
        self._groups: deque[_Group] = deque()
        self._timer: asyncio.TimerHandle | None = None  # While it runs, the last group takes further requests.
        self._last_topic = ""
        self._lost_sends = LostSends()

    def watch(self, connection: IpcConnection) -> None:
        """Start counting. The connection's broker must support confirmations."""
        self._connection = connection
        connection.on_confirmed = self._confirm

    def disown(self) -> None:
        """Stop counting in a forked child, because the parent reports its own losses."""
        self._connection = None

    def add(self, count: int, topic: str) -> None:
        """Record requests that have just been passed to the connection, or dropped because it has ended."""
        if self._connection is None:
            return
        if self._timer is None:
            self._groups.append(_Group())
            self._timer = asyncio.get_running_loop().call_later(CONFIRM_AFTER_SECONDS, self._ask, self._connection)
        group = self._groups[-1]
        group.count += count
        group.position = self._connection.sent_bytes
        self._last_topic = topic

    def report(self, reason: str) -> None:
        """Log the unconfirmed requests as lost, and forget them."""
        if count := sum(group.count for group in self._groups):
            self._lost_sends.add(count, self._last_topic, f"{reason} before they were confirmed; some may have arrived")
        self._groups.clear()
        self._cancel_timer()

    def close(self) -> None:
        """Log all that has not been logged, after the connection was closed."""
        self.report("the connection to the broker was closed")
        self._lost_sends.close()

    def _ask(self, connection: IpcConnection) -> None:
        self._timer = None
        connection.request_confirmation()

    def _confirm(self, position: int) -> None:
        while self._groups and self._groups[0].position <= position:
            self._groups.popleft()
        if not self._groups:
            self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
            self._timer = None

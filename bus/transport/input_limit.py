"""Bound the memory that libzmq holds for incoming messages.

libzmq limits the size of a frame and the number of complete messages, but buffers a multipart message without limit
until its last frame arrives. This module compares the bytes that arrived on each connection with the bytes that were
received as messages, and disconnects the sender when the difference is too large. Other connections are not affected.
"""

import asyncio
import mmap
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from covey.bus.timers import call_aligned

from .descriptor import Descriptor
from .sockets import LoopSocket

CHECK_DELAY_SECONDS = 0.02
"""Seconds from activity on a connection until it is checked, on average. All sockets check at the same time."""

BUSY_BYTES = 1024
"""A connection that has delivered this much between two checks is checked again, which costs less than watching it."""

IDLE_CHECK_SECONDS = 1.0
"""Seconds between checks of all connections, for input that libzmq read before the loop noticed it."""

MAX_BACKLOG_BYTES = 256 * 1024 * 1024
"""Bytes that all untrusted connections of a socket may have buffered, or one trusted connection."""

MAX_OVERHEAD_BYTES = 128 * 1024 * 1024
"""Bytes by which the process may grow during unfinished messages, beyond their size on the wire. An empty frame takes
two bytes on the wire and 64 in memory."""

NEGLIGIBLE_BYTES = 256 * 1024
"""Bytes of unfinished messages that cannot cause `MAX_OVERHEAD_BYTES`."""

FRAME_OVERHEAD_BYTES = 42
"""Upper bound of the bytes that ZMTP and CURVE add to a frame."""


class InputLimit:
    """Watches the connections of one socket, and calls `on_excess` with those that must be closed.

    `max_frame` is the socket's frame size limit. A message may be slightly larger, for its envelope and framing.
    """

    def __init__(self, socket: LoopSocket, max_frame: int, on_excess: Callable[[Descriptor], None]) -> None:
        self.trusted: set[Descriptor] = set()
        """Connections that are never closed for the memory use of others."""
        self._socket = socket
        self._max_message = max_frame + NEGLIGIBLE_BYTES
        self._on_excess = on_excess
        self._loop = asyncio.get_running_loop()
        self._delivered: dict[Descriptor, int] = {}  # For every connection, as of its last check.
        self._backlogs: dict[Descriptor, int] = {}
        # The backlogs of connections that delivered nothing even after a drain, and so are inside one message.
        self._unfinished: dict[Descriptor, int] = {}
        # The connections that the next delayed check measures.
        self._active: set[Descriptor] = set()
        self._baseline = 0
        self._timer: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    def add(self, descriptor: Descriptor) -> None:
        """Start watching a connection."""
        self._delivered[descriptor] = 0
        self._check_soon(descriptor)
        if self._idle_timer is None:
            self._idle_timer = call_aligned(IDLE_CHECK_SECONDS, self._check_all)

    def remove(self, descriptor: Descriptor) -> None:
        """Stop watching a connection, before its descriptor is closed."""
        if self._delivered.pop(descriptor, None) is None:
            return
        self._loop.remove_reader(descriptor.fileno())
        self._backlogs.pop(descriptor, None)
        self._unfinished.pop(descriptor, None)
        self._active.discard(descriptor)
        self.trusted.discard(descriptor)
        if not self._delivered:
            for timer in (self._timer, self._idle_timer):
                if timer:
                    timer.cancel()
            self._timer = self._idle_timer = None
            self._baseline = 0

    def _check_soon(self, descriptor: Descriptor) -> None:
        """Schedule a check of a connection.

        Its reader is removed until then, because nothing here reads the data, so it would fire again at once.
        """
        self._loop.remove_reader(descriptor.fileno())
        self._schedule_check(descriptor)

    def _schedule_check(self, descriptor: Descriptor) -> None:
        self._active.add(descriptor)
        if self._timer is None:
            self._timer = call_aligned(CHECK_DELAY_SECONDS, self._check_active)

    def _check_active(self) -> None:
        active, self._active, self._timer = self._active, set(), None
        for descriptor in active:
            if descriptor.delivered - self._delivered[descriptor] >= BUSY_BYTES:
                self._schedule_check(descriptor)
            else:
                self._loop.add_reader(descriptor.fileno(), self._check_soon, descriptor)
        self._check(active)

    def _check_all(self) -> None:
        self._idle_timer = call_aligned(IDLE_CHECK_SECONDS, self._check_all)
        self._check(list(self._delivered))

    def _check(self, descriptors: Collection[Descriptor]) -> None:
        """Measure the undelivered input of these connections, and reject those that are over their limit."""
        stalled = {descriptor for descriptor in descriptors if descriptor.delivered == self._delivered[descriptor]}
        measured = {descriptor: descriptor.backlog() for descriptor in descriptors}
        for descriptor, backlog in measured.items():
            # libzmq may read the data before the loop notices it, so a changing backlog is checked again anyway.
            if abs(backlog - self._backlogs.get(descriptor, 0)) > NEGLIGIBLE_BYTES:
                self._check_soon(descriptor)
            self._delivered[descriptor] = descriptor.delivered
        self._backlogs |= measured
        if sum(self._backlogs.values()) < NEGLIGIBLE_BYTES:
            self._unfinished.clear()
            self._baseline = 0
            return
        # Connections are read in turn: after one round, each that had a complete message has delivered it.
        self._socket.drain(at_least=2 * len(self._delivered))
        for descriptor, backlog in measured.items():
            if descriptor in self._delivered:
                is_unfinished = descriptor in stalled and descriptor.delivered == self._delivered[descriptor]
                self._unfinished[descriptor] = backlog if is_unfinished else 0
                if backlog > (self._max_message if is_unfinished else MAX_BACKLOG_BYTES):
                    self._reject(descriptor)
        self._check_totals()

    def _check_totals(self) -> None:
        """Close untrusted connections if together they hold too many bytes, or cause too much memory overhead."""
        backlogs, unfinished = (
            {descriptor: size for descriptor, size in sizes.items() if descriptor not in self.trusted}
            for sizes in (self._backlogs, self._unfinished)
        )
        total = sum(unfinished.values())
        if sum(backlogs.values()) > MAX_BACKLOG_BYTES:
            self._shed(backlogs, 0.5)
        elif total < NEGLIGIBLE_BYTES:
            self._baseline = 0
        else:
            # Tiny frames cost far more memory than their wire size. That shows only as growth of the process, measured
            # from its lowest point since the unfinished messages began.
            overhead = _resident_bytes() - total
            self._baseline = min(self._baseline or overhead, overhead)
            if overhead - self._baseline > MAX_OVERHEAD_BYTES:
                self._shed(unfinished, 0.9)

    def _shed(self, sizes: dict[Descriptor, int], share: float) -> None:
        """Free a share of what the heaviest user or host holds, starting with its largest connection."""
        owners: Counter[tuple[int, str]] = Counter()
        for descriptor, size in sizes.items():
            owners[descriptor.uid, descriptor.host] += size
        ((owner, held),) = owners.most_common(1)
        excess = held * share
        for descriptor in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if excess > 0 and (descriptor.uid, descriptor.host) == owner:
                excess -= sizes[descriptor]
                self._reject(descriptor)

    def _reject(self, descriptor: Descriptor) -> None:
        self.remove(descriptor)
        self._on_excess(descriptor)


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE

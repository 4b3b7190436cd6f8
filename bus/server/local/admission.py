"""Admission of local connections in batches, for a broker with a low limit on open files.

libzmq accepts connections on its own thread as fast as they arrive, and aborts the process if a Unix socket has one
waiting and no descriptor is free. It cannot be told to pause, so it never gets a socket that clients can still find.
Clients queue on a listening socket that libzmq does not know, and the kernel limits that queue to `BATCH_CONNECTIONS`.
When there are descriptors for a full queue, a new socket takes over the path and the old one is passed to libzmq
(`ZMQ_USE_FD`).
"""

import asyncio
import errno
import itertools
import logging
import select
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from covey.bus.transport.listener import BACKLOG, Listener
from covey.bus.transport.sockets import ipc_endpoint
from covey.errors import CoveyError

from .open_files import RESERVED_DESCRIPTORS, free_descriptors

log = logging.getLogger(__name__)

BATCH_CONNECTIONS = 8
"""Connections that can wait on one socket. A further `connect` blocks or fails with EAGAIN, and ZeroMQ retries it."""

MIN_FREE_DESCRIPTORS = 3 * BATCH_CONNECTIONS
"""Free descriptors that a batch requires: two for each connection, one for the next socket, and a margin."""

ACCEPTING_CHECK_SECONDS, SHORTAGE_CHECK_SECONDS, IDLE_CHECK_SECONDS = 0.002, 0.1, 1.0
"""Seconds between checks: while libzmq accepts a batch, while descriptors are short, and otherwise."""

_queue_numbers = itertools.count(1)


@dataclass
class _Entrance:
    """The socket on which the clients of `path` queue."""

    listener: Listener
    path: Path
    queue: socket.socket
    free_some_descriptors: Callable[[], None] | None


class _Batch(NamedTuple):
    """A listening socket that libzmq owns. Closing it would end its connections, so it lasts as long as they do."""

    listener: Listener
    endpoint: bytes
    fd: int

    def pending(self) -> bool:
        """Whether libzmq has connections left to accept."""
        poller = select.poll()
        poller.register(self.fd, select.POLLIN)
        return bool(poller.poll(0))


class Admission:
    """Lets listeners accept connections only while this process has descriptors for them, one batch at a time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._entrances: list[_Entrance] = []
        self._waiting: list[_Entrance] = []
        self._batches: list[_Batch] = []
        self._timer = self._loop.call_later(IDLE_CHECK_SECONDS, self._check)

    def listen(self, listener: Listener, path: Path, free_some_descriptors: Callable[[], None] | None = None) -> None:
        """Listen on a Unix socket, replacing a stale one; raises CoveyError.

        Only a listener with `free_some_descriptors`, which closes some connections, may use the reserve.
        """
        try:
            entrance = _Entrance(listener, path, _new_queue(path), free_some_descriptors)
        except OSError as error:
            raise CoveyError(f"cannot listen on {path}: {error.strerror}") from None
        self._entrances.append(entrance)
        self._loop.add_reader(entrance.queue.fileno(), self._on_connection, entrance)

    def close(self) -> None:
        """Stop listening. The listeners close the sockets that were passed to them."""
        self._timer.cancel()
        for entrance in self._entrances:
            self._loop.remove_reader(entrance.queue.fileno())
            entrance.queue.close()
        self._entrances.clear()

    def _on_connection(self, entrance: _Entrance) -> None:
        self._loop.remove_reader(entrance.queue.fileno())
        self._waiting.append(entrance)
        self._check()

    def _check(self) -> None:
        self._timer.cancel()
        delay = IDLE_CHECK_SECONDS
        try:
            delay = self._step()
        finally:
            self._timer = self._loop.call_later(delay, self._check)

    def _step(self) -> float:
        """Close unused sockets, admit the next batch, and return the seconds until the next check."""
        if any(batch.pending() for batch in self._batches):
            return ACCEPTING_CHECK_SECONDS
        self._batches = [batch for batch in self._batches if not batch.listener.unbind_unused(batch.endpoint)]
        for entrance in self._waiting:
            if self._admit(entrance):
                self._waiting.remove(entrance)
                return ACCEPTING_CHECK_SECONDS
        return SHORTAGE_CHECK_SECONDS if self._waiting else IDLE_CHECK_SECONDS

    def _admit(self, entrance: _Entrance) -> bool:
        """Pass an entrance's queue to libzmq if there are enough descriptors, and return whether there were."""
        if free_descriptors() < (MIN_FREE_DESCRIPTORS if entrance.free_some_descriptors else RESERVED_DESCRIPTORS):
            if entrance.free_some_descriptors:
                entrance.free_some_descriptors()
            return False
        queue = entrance.queue
        try:
            entrance.queue = _new_queue(entrance.path)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                return False
            # On a full or read-only disk, for example. Serving without protection is better than not serving.
            log.warning("cannot replace %s, so its connections are no longer limited: %s", entrance.path, error)
            self._entrances.remove(entrance)
            queue.listen(BACKLOG)
            entrance.listener.adopt(queue)
        else:
            self._loop.add_reader(entrance.queue.fileno(), self._on_connection, entrance)
            fd = queue.fileno()
            self._batches.append(_Batch(entrance.listener, entrance.listener.adopt(queue), fd))
        return True


def _new_queue(path: Path) -> socket.socket:
    """Atomically replace `path` with a new listening socket, whose own address is unique; raises OSError."""
    temporary = path.with_name(f".queue-{next(_queue_numbers)}")
    queue = socket.socket(socket.AF_UNIX)
    try:
        queue.setblocking(False)
        temporary.unlink(missing_ok=True)
        with ipc_endpoint(temporary) as endpoint:
            queue.bind(endpoint.removeprefix("ipc://"))
        temporary.chmod(0o666)  # Permissions come from each connection's uid.
        queue.listen(BATCH_CONNECTIONS - 1)  # Linux queues one more than the backlog.
        temporary.replace(path)
    except OSError:
        queue.close()
        raise
    return queue

"""The background task of `bus.registry.mirror`, which keeps a copy of the values under a prefix current."""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context

from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.registry import call_registry
from covey.errors import CoveyError

from .mirror import RegistryMirror
from .watch import RegistryBatch, RegistryWatch, read_listing

log = logging.getLogger(__name__)

FIRST_RETRY_SECONDS = 0.25
LONGEST_RETRY_SECONDS = 4.0

POLL_SECONDS = 10.0
"""With a watch's timeout of 10 s, a node that only stops responding is noticed within 20 s."""


class _RelistingWatch(RegistryWatch):
    """Continues after a listing, and lists again after each failure, so that a batch marks the end of an outage."""

    def __init__(self, bus: Client, prefix: str, revision: int | None, report: Callable[[CoveyError], None]) -> None:
        super().__init__(bus, prefix, poll=POLL_SECONDS, retry=RetryDelay(FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS))
        self._revision = revision
        self._report = report

    async def _recover(self, error: CoveyError) -> bool:
        self._report(error)
        self._revision = None
        return await super()._recover(error)


class Follower[T]:
    """Follows a prefix in one process, from `start` until `stop` or the end of the connection.

    Each batch replaces `values`, and no dictionary there is ever changed, so any thread can read it without a lock.
    """

    def __init__(self, prefix: str, value_type: type[T], values: dict[str, T]) -> None:
        """`values` are those to use until the first listing."""
        self.values = values
        self._prefix = prefix
        self._value_type = value_type
        self._mirror = RegistryMirror[T](prefix, value_type)
        self._mirror.values.update(values)
        self._pid = os.getpid()
        self._is_stopped = False
        self._has_failed = False
        self._bus: Client | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the one that follows."""
        return self._pid != os.getpid()

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` was called, here or before a fork."""
        return self._is_stopped

    @property
    def is_current(self) -> bool:
        """Whether the task is running, and its last request has succeeded."""
        if self._is_stopped or self._has_failed or self._bus is None or self._task is None:
            return False
        return not (self._bus.closed or self._task.done())

    def make_successor(self) -> Follower[T]:
        """Return a follower for a forked child, which begins with the present values."""
        return Follower(self._prefix, self._value_type, self.values)

    async def start(self, bus: Client, timeout: float) -> None:
        """Load the values and start the task; raises the errors of a listing."""
        listing = RegistryBatch.of_entries(*await read_listing(call_registry(bus, timeout=timeout), self._prefix))
        self._apply(listing)
        self._bus = bus
        # The task must not keep the headers or the deadline of a handler that has started it.
        self._task = asyncio.create_task(self._follow(bus, listing.revision), context=Context())

    def stop(self) -> None:
        """Make the task end, from any thread."""
        self._is_stopped = True
        if self._task is not None and not self.is_inherited:
            with suppress(RuntimeError):  # The loop has ended.
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def wait_stopped(self) -> None:
        """Wait until the task has ended."""
        if self._task is not None and not self.is_inherited:
            await asyncio.wait([self._task])

    async def _follow(self, bus: Client, revision: int | None) -> None:
        while not (self._is_stopped or bus.closed):
            try:
                async for batch in _RelistingWatch(bus, self._prefix, revision, self.report_failure).batches():
                    self._apply(batch)
            except CoveyError as error:  # A withdrawn grant may return, and so may a node that has left its cluster.
                self.report_failure(error)
                revision = None
                await asyncio.sleep(LONGEST_RETRY_SECONDS)

    def _apply(self, batch: RegistryBatch) -> None:
        self._mirror.apply(batch)
        self.values = dict(self._mirror.values)
        if self._has_failed:
            log.info("the mirror of '%s' is current again", self._prefix)
        self._has_failed = False

    def report_failure(self, error: CoveyError) -> None:
        """Record that the values may be outdated, and log the first failure of an outage."""
        is_closing = self._bus is not None and self._bus.closed
        if not (self._has_failed or is_closing):
            log.warning("the mirror of '%s' keeps its last values: %s", self._prefix, error)
        self._has_failed = True

"""Work on a whole mirror, done in slices so that the event loop serves other requests meanwhile."""

import asyncio
from collections.abc import Callable
from functools import partial
from mmap import mmap
from typing import Any

from covey.bus.rpc.driver import settle
from covey.components.interfaces.registry import Prefix
from covey.components.registry.messages import StoreQuery
from covey.components.registry.requests import queries
from covey.components.registry.requests.read_queue import ReadQueue
from covey.components.registry.settings import Settings
from covey.components.registry.state import records, snapshot_codec
from covey.components.registry.state.jobs import Computation, Steps

from . import layout
from .connection import Connection
from .mirror import Mirror


async def _run_in_slices[T](steps: Steps[T], settings: Settings) -> T:
    """Run all steps, with a pause between slices, and return the result."""
    job = Computation(steps)
    job.advance(settings.slice_bytes)
    while not job.is_done:
        await asyncio.sleep(settings.slice_pause_seconds)
        job.advance(settings.slice_bytes)
    return job.result


async def fill_mirror(etcd: Connection, mirror: Mirror, revision: int) -> None:
    """Load an empty mirror with the data as of an etcd revision.

    The records around the keys come first, because keys refer to leases. They must be sorted, but their number is
    bounded. The keys are added a page at a time.
    """
    ranges = (("", layout.KEYS_START), (layout.KEYS_END, ""))
    rows = [row for start, end in ranges async for page in etcd.list_pages(revision, start, end) for row in page]
    await _run_in_slices(mirror.load(rows, revision), mirror.settings)
    async for page in etcd.list_pages(revision, layout.KEYS_START, layout.KEYS_END):
        await _run_in_slices(mirror.load(page, revision), mirror.settings)


async def take_snapshot(mirror: Mirror) -> mmap:
    """Encode the mirror's current state."""
    return await _run_in_slices(snapshot_codec.encode(mirror.view(), records.INITIAL_DIGEST), mirror.settings)


class SlicedReads:
    """Drives a `ReadQueue` on the event loop."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._queue = ReadQueue(settings.read_slice_bytes)
        self._is_slice_scheduled = False

    async def query(self, mirror: Mirror, request: StoreQuery[Any], epoch: int) -> Any:
        """Execute a read request in its turn."""
        read = partial(queries.execute, mirror, request, epoch, self._settings.max_list_bytes)
        return await self.run(queries.prefix_of(request), read)

    async def run[T](self, prefix: Prefix, read: Callable[[queries.CountRow], T]) -> T:
        """Call `read` in its turn, and return its result."""
        loop = asyncio.get_running_loop()
        result: asyncio.Future[T] = loop.create_future()
        self._queue.submit(loop.time(), prefix, partial(read, self._queue.count_row), partial(settle, result))
        self._schedule_slice()
        return await result

    def _schedule_slice(self) -> None:
        if self._queue.needs_slice and not self._is_slice_scheduled:
            self._is_slice_scheduled = True
            asyncio.get_running_loop().call_later(self._settings.slice_pause_seconds, self._run_slice)

    def _run_slice(self) -> None:
        self._is_slice_scheduled = False
        self._queue.run_slice(asyncio.get_running_loop().time())
        self._schedule_slice()

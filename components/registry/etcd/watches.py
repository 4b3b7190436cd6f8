"""Watches on etcd: recent changes come from the mirror, older ones from etcd's history."""

import asyncio
import contextlib
import itertools
from functools import partial

from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.registry import WatchResult
from covey.components.records.registry_keys import check_prefixes
from covey.components.registry.messages import Watch
from covey.components.registry.requests import queries
from covey.components.registry.requests.watchers import PendingWatch, Watchers
from covey.components.registry.state.store import WatchBatch
from covey.components.registry.state.watch_history import EVENT_OVERHEAD_BYTES, Event
from covey.errors import Compacted, Overloaded, UsageError

from .connection import RETRY_DELAY_SECONDS, RevisionCompacted
from .fence import Fence
from .slices import SlicedReads

RETENTION_CACHE_SECONDS = 0.1
"""Seconds for which a revision that etcd retains is assumed to stay."""


class Watches:
    """The watches during one epoch."""

    def __init__(self, fence: Fence) -> None:
        self._fence, self._mirror, self._settings = fence, fence.mirror, fence.mirror.settings
        self._loop = asyncio.get_running_loop()
        self._watchers = Watchers(self._settings.max_watches)
        self._reads = SlicedReads(self._settings)
        self._numbers = itertools.count(1)
        self._futures: dict[int, asyncio.Future[WatchBatch]] = {}
        self._last_retained = (0, float("-inf"))  # A revision, and when etcd was last seen to retain it.

    @property
    def waiting_count(self) -> int:
        """The number of watches that wait for a change."""
        return len(self._watchers.waiting)

    async def watch(self, request: Watch) -> WatchResult:
        """Return the next batch of changes, waiting for one if necessary."""
        prefixes, mirror = check_prefixes(request.prefix), self._mirror
        await self._fence.wait_for_mirror()
        start = request.from_revision or mirror.revision + 1
        if start < 0:
            raise UsageError(f"invalid revision {start}", "use 0 to watch from the current revision")
        if start < mirror.history_start:
            batch = await self._read_etcd_history(prefixes, start)
            return await self._reads.run(prefixes, partial(queries.watch_result, batch, start))
        batch = mirror.changes(prefixes, start, self._settings.watch_batch_bytes)
        wait = clamp_wait(request.wait, self._settings.max_watch_seconds) if request.from_revision else 0.0
        if batch.events and batch.events[0][0] < mirror.revision and not await self._retains(batch.events[0][0]):
            batch = await self._read_etcd_history(prefixes, start)
        elif not batch.events and wait:
            batch = await self._wait(PendingWatch(next(self._numbers), prefixes, start, self._loop.time() + wait, ""))
        return await self._reads.run(prefixes, partial(queries.watch_result, batch, start))

    async def _wait(self, watch: PendingWatch) -> WatchBatch:
        if self._watchers.is_full:
            raise Overloaded(f"{len(self._watchers.waiting)} watches are already pending", "try again in a moment")
        self._watchers.add(watch)
        future: asyncio.Future[WatchBatch] = self._loop.create_future()
        self._futures[watch.request_number] = future
        timer = self._loop.call_at(watch.deadline, self._expire, watch.deadline)
        try:
            return await future
        finally:
            timer.cancel()
            self._watchers.remove(watch.request_number)
            self._futures.pop(watch.request_number, None)

    def _expire(self, now: float) -> None:
        for watch in self._watchers.pop_expired(now):
            self._respond(watch, self._mirror.revision + 1)

    def wake(self, first_revision: int) -> None:
        """Answer the watches that the changes from revision `first_revision` on concern."""
        if not self._watchers.waiting:
            return
        # One batch exceeded the history, so the watchers must read it from etcd.
        if first_revision < self._mirror.history_start:
            for watch in self._watchers.clear():
                self._resolve(watch, WatchBatch(watch.start, first_revision - 1, []))
        elif events := self._mirror.changes(
            self._watchers.prefixes, first_revision, self._settings.max_history_bytes
        ).events:
            for watch in self._watchers.pop_matching(events):
                self._respond(watch, max(first_revision, watch.start))

    def _respond(self, watch: PendingWatch, start: int) -> None:
        self._resolve(watch, self._mirror.changes(watch.prefixes, start, self._settings.watch_batch_bytes))

    def _resolve(self, watch: PendingWatch, batch: WatchBatch) -> None:
        if not (future := self._futures.pop(watch.request_number)).done():
            future.set_result(batch)

    async def _retains(self, revision: int) -> bool:
        retained_revision, checked_at = self._last_retained
        if revision < retained_revision or self._loop.time() > checked_at + RETENTION_CACHE_SECONDS:
            if not await self._fence.etcd.retains(revision - self._mirror.offset):
                return False
            self._last_retained = (revision, self._loop.time())
        return True

    async def _read_etcd_history(self, prefixes: tuple[str, ...], start: int) -> WatchBatch:
        """Read changes from etcd's history. The primary's own election is among them, so there is always one."""
        mirror = self._mirror
        if start - mirror.offset <= mirror.header_revision:
            raise self._compacted_error(start, mirror.header_revision + 1)
        events: list[tuple[int, Event]] = []
        size, last = 0, max(mirror.witness.modified, start - mirror.offset)
        position, delay = start - mirror.offset - 1, RetryDelay(*RETRY_DELAY_SECONDS)
        while True:
            try:
                async with contextlib.aclosing(self._fence.etcd.watch(position + 1)) as batches:
                    async for rows in batches:
                        for row in rows:
                            if row.modified > position and (
                                size >= self._settings.watch_batch_bytes or position >= last
                            ):
                                return WatchBatch(start, position + mirror.offset, events)
                            position = row.modified
                            for event in mirror.events_of([row]):
                                if event.key.startswith(prefixes):
                                    events.append((position + mirror.offset, event))
                                    size += len(event.key) + len(event.value or b"") + EVENT_OVERHEAD_BYTES
                        if position >= last:
                            return WatchBatch(start, position + mirror.offset, events)
            except RevisionCompacted as error:
                raise self._compacted_error(start, error.oldest) from None
            await delay.wait()
            await self._fence.confirm_epoch()

    def _compacted_error(self, start: int, oldest: int) -> Compacted:
        oldest, revision = oldest + self._mirror.offset, self._mirror.revision
        return Compacted(
            f"the changes from revision {start} were compacted; the oldest available is {oldest}",
            f"list the prefix (it is at revision {revision}), then watch from the list's revision + 1",
            compacted=oldest,
            revision=revision,
        )

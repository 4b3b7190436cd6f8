"""Learns of the jobs that puts create in the registry.

A *burst* is a quick series of changes. During one, the follower pauses between its polls, so that several jobs share a
poll, a worker's exchange and a commit. Whoever must see the latest put asks it to catch up.

The dispatcher's own writes change the same keys. The follower skips them if nobody else has written in between.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from .polls import wait_up_to
from .storage import JobEntry, Storage

BURST_JOBS = 3
BURST_SECONDS = 0.04
"""A burst has at least `BURST_JOBS` puts within this time, or as many changes in one poll."""
BURST_PAUSE_SECONDS = 0.02
CALM_SECONDS = 0.5
"""How long quick puts are no burst after a pause has gathered nothing. Each may be waiting for the previous job."""
JOB_PAUSE_SECONDS = 0.01
"""The longest pause after a single job. It ends with the next write, which for a quick job would only end the poll."""
POLL_SECONDS = 20.0


class Follower:
    """Passes each key that is created after the takeover to `on_jobs`, once and in order."""

    def __init__(self, storage: Storage, on_jobs: Callable[[list[JobEntry]], None]) -> None:
        self.is_pausing = False
        self._storage = storage
        self._on_jobs = on_jobs
        self._revision = storage.takeover_revision
        self._arrivals: deque[float] = deque(maxlen=BURST_JOBS)
        self._catching_up = asyncio.Lock()
        self._has_written = asyncio.Event()

    async def run(self) -> None:
        """Follow until cancelled. Raises CoveyError, also after a compaction or another takeover."""
        clock = asyncio.get_running_loop().time
        is_burst = False
        calm_until = 0.0
        while True:
            polled_at = clock()
            jobs, changes = await self._poll(POLL_SECONDS)
            if is_burst and changes < BURST_JOBS:
                calm_until = polled_at + CALM_SECONDS
            self._arrivals.extend([clock()] * min(jobs, BURST_JOBS))
            is_quick = jobs > 0 and len(self._arrivals) == BURST_JOBS and clock() - self._arrivals[0] < BURST_SECONDS
            is_burst = changes >= BURST_JOBS or (is_quick and clock() >= calm_until)
            if is_burst or jobs:
                self.is_pausing = True
                await (asyncio.sleep(BURST_PAUSE_SECONDS) if is_burst else self._wait_for_write())
                self.is_pausing = False

    async def _wait_for_write(self) -> None:
        self._has_written.clear()
        await wait_up_to(self._has_written, JOB_PAUSE_SECONDS)

    def note_write(self) -> None:
        """Take note of a commit that has changed jobs."""
        self._revision = self._storage.skip_own_revisions(self._revision)
        self._has_written.set()

    async def catch_up(self) -> None:
        """Wait until every put that has returned so far is known."""
        revision = await self._storage.read_revision()
        async with self._catching_up:
            while self._revision < revision:
                await self._poll(0.0)

    async def catch_up_with_commit(self) -> None:
        """Wait until every put before the last commit is known. That needs no request if nobody else has written."""
        if self._revision < self._storage.written_revision:
            await self.catch_up()

    async def _poll(self, seconds: float) -> tuple[int, int]:
        """Return the numbers of the next new jobs, and of all changes. A concurrent poll may have read some already."""
        entries, changes, revision = await self._storage.watch_jobs(self._revision + 1, seconds)
        entries = [entry for entry in entries if entry.revision > self._revision]
        self._revision = self._storage.skip_own_revisions(max(self._revision, revision))
        if entries:
            self._on_jobs(entries)
        return len(entries), changes

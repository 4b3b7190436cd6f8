"""Finds the body of a job. The dispatcher keeps only those that it will probably need soon."""

from collections import OrderedDict

from covey.components.interfaces.queue import JobKey

from .jobs import QueuedJob
from .storage import Storage

MAX_CACHED_BYTES = 32 * 2**20
ENTRY_BYTES = 256
"""The memory of a cached body besides its data."""
MAX_JOBS_AHEAD = 5000
"""A job behind more than this many ready ones is not needed soon."""


class Bodies:
    """A cache of packed bodies, each with its headers. The oldest makes way for a new one."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._cache: OrderedDict[tuple[JobKey, int], bytes] = OrderedDict()  # An id can be used again, a number not.
        self._bytes = 0

    def keep(self, key: JobKey, job: QueuedJob, jobs_ahead: int) -> None:
        """Keep the data of a job that will soon be handed out."""
        if job.state not in ("ready", "running") or not job.data or jobs_ahead > MAX_JOBS_AHEAD:
            return
        self._cache[key, job.spec.number] = job.data
        self._bytes += ENTRY_BYTES + len(job.data)
        while self._bytes > MAX_CACHED_BYTES:
            self._bytes -= ENTRY_BYTES + len(self._cache.popitem(last=False)[1])

    def take(self, key: JobKey, job: QueuedJob) -> bytes | None:
        """Return a job's data if it is in memory, and stop keeping it."""
        data = self._cache.pop((key, job.spec.number), None)
        if data:
            self._bytes -= ENTRY_BYTES + len(data)
        return job.data or data

    def peek(self, key: JobKey, job: QueuedJob) -> bytes | None:
        """Return a job's data if it is in memory."""
        return job.data or self._cache.get((key, job.spec.number))

    async def read(self, key: JobKey, job: QueuedJob) -> bytes | None:
        """Return the data of a stored job, or None if it has ended meanwhile."""
        return self.peek(key, job) or await self._storage.read_data(key, job)

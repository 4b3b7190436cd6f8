"""Finds the body of a job. The dispatcher keeps only those that it will probably need soon."""

from collections import OrderedDict

from covey.components.interfaces.queue import JobKey

from .records import Record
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

    def keep(self, key: JobKey, record: Record, jobs_ahead: int) -> None:
        """Keep the data of a record, if its job will soon be handed out."""
        if record.state not in ("ready", "running") or not record.data or jobs_ahead > MAX_JOBS_AHEAD:
            return
        self._cache[key, record.number] = record.data
        self._bytes += ENTRY_BYTES + len(record.data)
        while self._bytes > MAX_CACHED_BYTES:
            self._bytes -= ENTRY_BYTES + len(self._cache.popitem(last=False)[1])

    def take(self, key: JobKey, record: Record) -> bytes | None:
        """Return a job's data if it is in memory, and stop keeping it."""
        data = self._cache.pop((key, record.number), None)
        if data:
            self._bytes -= ENTRY_BYTES + len(data)
        return record.data or data

    def peek(self, key: JobKey, record: Record) -> bytes | None:
        """Return a job's data if it is in memory."""
        return record.data or self._cache.get((key, record.number))

    async def read(self, key: JobKey, record: Record) -> bytes | None:
        """Return the data of a job whose record is stored, or None if the job has ended meanwhile."""
        return self.peek(key, record) or await self._storage.read_data(key, record)

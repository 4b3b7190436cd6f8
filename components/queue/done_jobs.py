"""Brings done jobs back into the table for one operation. Otherwise they are only in the registry.

A job that is *recalled* stays in the table until the end of the next commit, which may come after any `await`.
"""

import heapq
from collections.abc import Awaitable, Iterable, Mapping, Sequence

from covey.components.interfaces.queue import MAX_JOBS_PER_CALL, Cutoff, JobKey, State

from .jobs import Done, Job
from .storage import Storage
from .table import JobTable


class DoneJobs:
    """Reads done jobs. What the dispatcher commits meanwhile is newer than what it reads."""

    def __init__(self, storage: Storage, table: JobTable) -> None:
        self._storage = storage
        self._table = table
        self._committing: Mapping[JobKey, Job | None] = {}
        self._changes_by_read: dict[object, list[Mapping[JobKey, Job | None]]] = {}
        """For each read in flight, the changes of the commits that it may have missed, oldest first."""

    def begin_commit(self, changes: Mapping[JobKey, Job | None]) -> None:
        """Note the changes that are about to be stored."""
        self._committing = changes
        for newer in self._changes_by_read.values():
            newer.append(changes)

    def end_commit(self) -> None:
        """Drop the done jobs that are stored from the table."""
        self._committing = {}
        self._table.forget_done()

    async def recall(self, read: Awaitable[dict[JobKey, Done]], keys: Sequence[JobKey] | None = None) -> bool:
        """Recall the jobs that `read` returns, and return whether there were any.

        Also recall the jobs that become done meanwhile, or only those among `keys`.
        """
        commits = self._changes_by_read[read] = [self._committing]
        try:
            found = await read
        finally:
            del self._changes_by_read[read]
        newest: dict[JobKey, Job | None] = dict(found)
        for changes in commits:
            newest |= changes if keys is None else {key: changes[key] for key in keys if key in changes}
        for key, job in newest.items():
            if isinstance(job, Done):
                self._table.recall(key, job)
        return bool(found)

    async def recall_keys(self, keys: Iterable[JobKey]) -> None:
        """Recall those of these jobs that are done."""
        keys = list(keys)
        if not all(key in self._table.jobs for key in keys):
            await self.recall(self._storage.read_done(keys), keys)

    async def recall_listed(self, queue: str, state: State | None, limit: int, newest_first: bool) -> None:
        """Recall the done jobs that a listing may show. That reads all of them, because their keys have no order."""

        async def read() -> dict[JobKey, Done]:
            select = heapq.nlargest if newest_first else heapq.nsmallest
            found: dict[JobKey, Done] = {}
            async for page in self._storage.read_done_pages(queue):
                found = dict(
                    select(limit, (found | page).items(), key=lambda item: (item[1].since, item[1].spec.number))
                )
            return found

        if limit and state in (None, "done"):
            await self.recall(read())

    async def recall_to_remove(self, queue: str, state: State | None, cutoff: Cutoff | None) -> None:
        """Recall as many done jobs as one call can remove."""

        async def read() -> dict[JobKey, Done]:
            found: dict[JobKey, Done] = {}
            async for page in self._storage.read_done_pages(queue):
                found |= {key: job for key, job in page.items() if job.precedes(cutoff, state)}
                if len(found) >= MAX_JOBS_PER_CALL:
                    break
            return found

        if state in (None, "done"):
            await self.recall(read())

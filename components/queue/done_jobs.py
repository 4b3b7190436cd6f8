"""Brings done jobs back into the table for one operation. Otherwise they are only in the registry.

A job that is *recalled* stays in the table until the end of the next commit, which may come after any `await`.

The keys of done jobs have no order in time. So the first listing of a queue reads them all, and from then on their ids
are kept in that order.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice

from covey.components.interfaces.queue import MAX_JOBS_PER_CALL, Cutoff, JobKey, State

from .jobs import Done, QueuedJob
from .storage import Storage
from .table import JobTable

JobChanges = Mapping[JobKey, QueuedJob | None]
"""The jobs that one commit stores. None stands for a deleted one."""


class DoneJobs:
    """Reads done jobs. What the dispatcher commits meanwhile is newer than what it reads."""

    def __init__(self, storage: Storage, table: JobTable) -> None:
        self._storage = storage
        self._table = table
        self._committing: JobChanges = {}
        self._commits_by_read: dict[object, list[JobChanges]] = {}
        self._ids_by_queue: dict[str, OrderedDict[str, None]] = {}
        """The done jobs of each queue that was listed and still has any, oldest first."""

    def begin_commit(self, changes: JobChanges) -> None:
        """Note the changes that are about to be stored."""
        self._committing = changes
        for commits in self._commits_by_read.values():
            commits.append(changes)
        if self._ids_by_queue:
            self._update_ids(changes)

    def _update_ids(self, changes: JobChanges) -> None:
        """Keep the ids of the listed queues' done jobs in step with a commit."""
        listed = {key: job for key, job in changes.items() if key[0] in self._ids_by_queue}
        for queue, job_id in listed:
            self._ids_by_queue[queue].pop(job_id, None)
        done = [(job.rank, key) for key, job in listed.items() if isinstance(job, Done)]
        for _, (queue, job_id) in sorted(done):
            self._ids_by_queue[queue][job_id] = None
        for queue in {queue for queue, _ in listed}:
            if not self._ids_by_queue[queue]:
                del self._ids_by_queue[queue]

    @contextmanager
    def _collecting_commits(self) -> Iterator[list[JobChanges]]:
        """Yield a list that gets the commits which a read within the context may miss, oldest first."""
        read = object()
        self._commits_by_read[read] = [self._committing]
        try:
            yield self._commits_by_read[read]
        finally:
            del self._commits_by_read[read]

    def end_commit(self) -> None:
        """Drop the done jobs that are stored from the table."""
        self._committing = {}
        self._table.forget_done()

    async def recall(self, read: Awaitable[dict[JobKey, Done]], keys: Sequence[JobKey] | None = None) -> bool:
        """Recall the jobs that `read` returns, and return whether there were any.

        Also recall the jobs that become done meanwhile, or only those among `keys`.
        """
        with self._collecting_commits() as commits:
            found = await read
        newest: dict[JobKey, QueuedJob | None] = dict(found)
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
        """Recall the done jobs that a listing may show."""
        if not limit or state not in (None, "done"):
            return
        ids = self._ids_by_queue.get(queue) or await self._read_ids(queue)
        keys = [(queue, job_id) for job_id in islice(reversed(ids) if newest_first else ids, limit)]
        await self.recall(self._storage.read_done(keys))

    async def _read_ids(self, queue: str) -> OrderedDict[str, None]:
        """Read the ids of all done jobs of a queue, and keep them if there are any. Return them oldest first."""
        ranks: dict[str, tuple[float, ...]] = {}
        with self._collecting_commits() as commits:
            async for page in self._storage.read_done_pages(queue):
                ranks |= {job_id: job.rank for (_, job_id), job in page.items()}
        for changes in commits:
            for (name, job_id), job in changes.items():
                if name == queue and isinstance(job, Done):
                    ranks[job_id] = job.rank
                elif name == queue:
                    ranks.pop(job_id, None)
        ids = OrderedDict.fromkeys(sorted(ranks, key=ranks.__getitem__))
        if ids:
            self._ids_by_queue[queue] = ids
        return ids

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

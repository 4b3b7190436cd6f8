"""Lets the jobs that share a key run one at a time, in the order of their puts. Pure: no I/O.

Of the ready, delayed and running jobs of a key, only the oldest may start, and only while none runs. The other ready
ones are *held up*. They stay ready, but rank behind all jobs that may start.

A waiting job is *replaced* if a later one of these was put with `replace`. It never starts, and is soon cancelled.

All this follows from the stored jobs, so a new dispatcher comes to the same result. The `key` of this module is the one
that a producer has given a job. Elsewhere, that name mostly stands for a `JobKey`.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from .jobs import Delayed, QueuedJob, Ready, Running
from .ranking import Ranking

MAX_STARTABLE_RANK = 0
"""The rank of a ready job begins with its negated priority. That of a held-up one begins with a higher number."""

Rank = tuple[float, ...]


@dataclass(slots=True)
class _Group:
    """The unfinished jobs of one key, by id."""

    waiting: Ranking = field(default_factory=Ranking)
    running: list[str] = field(default_factory=list)
    """It has several only after a commit that was stored in part, and after `Turns.hold`."""
    replacing: Ranking = field(default_factory=Ranking)
    """Those that were put with `replace`, the latest first."""
    startable: str | None = None


class Turns:
    """The keys of one queue. `ready` is that queue's ranking of ready jobs, in which this moves the held-up ones."""

    def __init__(self, ready: Ranking) -> None:
        self.held_up = 0
        """How many of the ready jobs are held up."""
        self._ready = ready
        self._groups: defaultdict[str, _Group] = defaultdict(_Group)
        self._arrivals: dict[str, Rank] = {}
        self._ready_ranks: dict[str, Rank] = {}  # The rank that each ready job has when it is not held up.
        self._keys_with_replaced: dict[str, None] = {}

    @property
    def is_empty(self) -> bool:
        """Whether no ready, delayed or running job has a key."""
        return not self._arrivals

    def add(self, job_id: str, job: QueuedJob) -> None:
        """Note a job with a key, after it was added to the ranking of its state."""
        if not isinstance(job, Ready | Delayed | Running):
            return
        group = self._groups[job.spec.key]
        self._arrivals[job_id] = job.spec.arrival
        if job.spec.replaces:
            group.replacing.add(job_id, (-job.spec.number, -job.spec.created))
        if isinstance(job, Running):
            group.running.append(job_id)
        else:
            group.waiting.add(job_id, job.spec.arrival)
        if isinstance(job, Ready):
            self._ready_ranks[job_id] = job.rank
            self._hold_up(job_id)
        self._pass_turn(job.spec.key)

    def remove(self, job_id: str, job: QueuedJob) -> None:
        """Forget a job that `add` was given."""
        if self._arrivals.pop(job_id, None) is None:
            return
        group = self._groups[job.spec.key]
        if job.spec.replaces:
            group.replacing.remove(job_id)
        if isinstance(job, Running):
            group.running.remove(job_id)
        else:
            group.waiting.remove(job_id)
        self._ready_ranks.pop(job_id, None)
        if group.startable == job_id:
            group.startable = None
        elif isinstance(job, Ready):
            self.held_up -= 1
        self._pass_turn(job.spec.key)

    def hold(self, key: str, job_id: str) -> None:
        """Let a running job keep its key's turn until `release`, even if it is removed meanwhile."""
        self._groups[key].running.append(job_id)

    def release(self, key: str, job_id: str) -> None:
        """Undo `hold`."""
        self._groups[key].running.remove(job_id)
        self._pass_turn(key)

    def find_job_ahead(self, job_id: str, job: QueuedJob) -> str | None:
        """Return the id of the job that has the turn of a waiting job's key, unless that is the job itself."""
        if not job.spec.key or not isinstance(job, Ready | Delayed):
            return None
        group = self._groups[job.spec.key]
        (first,) = group.running[:1] or group.waiting.first(1)
        return None if first == job_id else first

    def list_replaced(self, limit: int) -> list[str]:
        """Return the ids of up to `limit` replaced jobs."""
        found: list[str] = []
        for key in self._keys_with_replaced:
            group = self._groups[key]
            horizon = self._find_last_replacement(group)
            candidates = group.waiting.first(limit - len(found), max_rank=horizon[0])
            found += [job_id for job_id in candidates if self._arrivals[job_id] < horizon]
            if len(found) == limit:
                break
        return found

    def _find_last_replacement(self, group: _Group) -> Rank:
        """Return the arrival of the latest job that was put with `replace`, or else one that precedes all."""
        return self._arrivals[group.replacing.first(1)[0]] if group.replacing else ()

    def _pass_turn(self, key: str) -> None:
        """After a change of a key's jobs, let the one start whose turn it is, and note whether any are replaced."""
        group = self._groups[key]
        oldest = next(iter(group.waiting.first(1)), None)
        has_replaced = oldest is not None and self._arrivals[oldest] < self._find_last_replacement(group)
        if has_replaced:
            self._keys_with_replaced[key] = None
        else:
            self._keys_with_replaced.pop(key, None)
        may_start = oldest in self._ready_ranks and not has_replaced and not group.running
        self._set_startable(group, oldest if may_start else None)
        if oldest is None and not group.running:
            del self._groups[key]

    def _set_startable(self, group: _Group, job_id: str | None) -> None:
        if job_id == group.startable:
            return
        if group.startable is not None:
            self._hold_up(group.startable)
        if job_id is not None:
            self._ready.add(job_id, self._ready_ranks[job_id])
            self.held_up -= 1
        group.startable = job_id

    def _hold_up(self, job_id: str) -> None:
        self._ready.add(job_id, (MAX_STARTABLE_RANK + 1, *self._arrivals[job_id]))
        self.held_up += 1

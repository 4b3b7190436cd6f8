"""Turns the changes of a commit into transactions of the registry. Pure: no I/O."""

from collections.abc import Collection, Iterator, Mapping
from functools import reduce
from hashlib import blake2b
from itertools import groupby
from typing import NamedTuple
from urllib.parse import quote

import covey
import msgspec
from covey.components.interfaces.queue import PREFIX, JobKey

from .job_keys import BODIES_PREFIX, CANCELLED_PREFIX, DONE_PREFIX, JOBS_PREFIX, STATES_PREFIX, format_key
from .jobs import Cancelled, Done, QueuedJob, Runnable
from .records import Subscription, encode_shared, encode_state

Operation = dict[str, object]
"""One step of `Registry.txn`."""

SUBSCRIPTIONS_PREFIX = PREFIX + "subscriptions/"
MAX_TRANSACTION_BYTES = 512 * 1024
"""With the operation that reaches this size, a transaction is within etcd's default limit of 1.5 MiB."""
MAX_KEY_BYTES = 512
"""The registry's limit."""


class Changes(NamedTuple):
    """What a commit stores. None deletes a job or a note. The notes are by kind and name.

    A job that is cancelled is deleted in `jobs`, and stored in `cancelled`. Its later deletion is only in `cancelled`,
    because a put may have created the job's other keys again.
    """

    jobs: Mapping[JobKey, QueuedJob | None] = {}
    notes: Mapping[tuple[str, str], str | None] = {}
    subscriptions: Mapping[Subscription, bool] = {}
    unused_bodies: Collection[str] = ()
    cancelled: Mapping[JobKey, Cancelled | None] = {}

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to store."""
        return not any(self)


class _Step(msgspec.Struct, frozen=True):
    """Operations that must be atomic, and their size."""

    operations: list[Operation]
    size: int = 0


def _join(first: _Step, second: _Step) -> _Step:
    return _Step(first.operations + second.operations, first.size + second.size)


def put(key: str, value: object) -> Operation:
    """Return the operation that writes a key, or with the value None deletes it."""
    if value is None:
        return {"op": "delete", "key": key}
    return {"op": "put", "key": key, "value": msgspec.to_builtins(value)}


def format_subscription_key(queue: str, pattern: str) -> str:
    """Return a subscription's key. Raises TooLarge if the registry would refuse it, which would fail a whole commit."""
    key = f"{SUBSCRIPTIONS_PREFIX}{queue}/{quote(pattern, safe='*')}"
    if len(key) > MAX_KEY_BYTES:
        raise covey.TooLarge(f"the topic {pattern[:40]!r} is too long for a subscription", "shorten it")
    return key


def split_transactions(changes: Changes, max_operations: int) -> Iterator[list[Operation]]:
    """Split the changes into transactions of limited size, and yield the operations of each.

    The jobs of an event share a transaction unless they exceed one. Then a dispatcher that dies may leave only some of
    them, but the event is not acknowledged, and its repetition adds the rest. Other jobs are independent of each other,
    so it does no harm if only some of the transactions commit.
    """
    operations: list[Operation] = []
    size = 0
    for group in _group_steps(changes):
        for position, step in enumerate(group):
            needed = step if position else reduce(_join, group)
            fits = len(operations) + len(needed.operations) <= max_operations
            if operations and not (fits and size + needed.size <= MAX_TRANSACTION_BYTES):
                yield operations
                operations = []
                size = 0
            operations += step.operations
            size += step.size
    if operations:
        yield operations


def _group_steps(changes: Changes) -> Iterator[list[_Step]]:
    """Yield the steps that should share a transaction, in an order in which a commit may end after any.

    A shared body is there for as long as its jobs, and an offer until the claim that it has covered.
    """
    runnable = (job for job in changes.jobs.values() if isinstance(job, Runnable))
    bodies = {job.body.shared: job.data for job in runnable if job.body.shared and job.data}
    for name, data in bodies.items():
        yield [_Step([put(BODIES_PREFIX + name, encode_shared(data))], len(data) * 4 // 3)]
    # The jobs of an event are adjacent, and share its id.
    for _, keys in groupby(changes.jobs, key=lambda key: key[1]):
        yield [_store_with_cancelled(key, changes) for key in keys]
    for key, job in changes.cancelled.items():
        if key not in changes.jobs:
            yield [_store_cancelled(key, job)]
    for (kind, name), text in changes.notes.items():
        digest = blake2b(name.encode(), digest_size=16).hexdigest()  # A name may not fit into a key.
        yield [_Step([put(f"{PREFIX}{kind}/{digest}", None if text is None else [name, text])])]
    for subscription, exists in changes.subscriptions.items():
        yield [_Step([put(format_subscription_key(*subscription), {} if exists else None)])]
    for name in changes.unused_bodies:
        yield [_Step([put(BODIES_PREFIX + name, None)])]


def _store_with_cancelled(key: JobKey, changes: Changes) -> _Step:
    """Return the writes for a changed job, together with those for the cancelled one that it becomes or replaces."""
    step = _store_job(key, changes.jobs[key])
    if key not in changes.cancelled:
        return step
    return _join(step, _store_cancelled(key, changes.cancelled[key]))


def _store_cancelled(key: JobKey, job: Cancelled | None) -> _Step:
    """Return the write that stores a cancelled job, or that deletes it if it is None."""
    name = format_key(key, CANCELLED_PREFIX)
    if job is None:
        return _Step([put(name, None)])
    return _Step([put(name, encode_state(job))], job.count_bytes(key))


def _store_job(key: JobKey, job: QueuedJob | None) -> _Step:
    """Return the writes that store a job, or that delete it if it is None.

    Most changes write only the key of its state. A job has data in memory when it is done, or when the dispatcher has
    added it. Then one key gets the whole job, and the other two are deleted.
    """
    values: dict[str, object] = {JOBS_PREFIX: None, STATES_PREFIX: None, DONE_PREFIX: None}
    size = 0
    if job is not None:
        state = encode_state(job)
        size = job.count_bytes(key)
        if data := job.data:
            values[DONE_PREFIX if isinstance(job, Done) else JOBS_PREFIX] = state
            size -= (len(data) - len(state.data)) * 4 // 3  # A shared body is stored apart.
        else:
            values = {STATES_PREFIX: state}
    return _Step([put(format_key(key, prefix), value) for prefix, value in values.items()], size)

"""The queues' keys in the registry: one for each job, subscription or note, and the *fence*, which admits one writer.

Each transaction rewrites the fence, and commits only if the fence is unchanged since the same writer's last write.
A new dispatcher writes the fence before it reads the jobs. From then on, no transaction of an earlier dispatcher can
commit, not even one that is still in flight. So the new dispatcher reads the final state of the jobs.

The fence's value has the format of everything under the prefix. A new dispatcher raises it to the newest.

The *hold* is the time after a restore in which no job is handed out. `HOLD_KEY` exists while the hold lasts.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import groupby
from urllib.parse import quote, unquote

import covey
import msgspec
from covey.components.interfaces.queue import PREFIX

from .records import NEWEST_FORMAT, UNDECODABLE, JobKey, Record, Subscription, decode_record

log = logging.getLogger(__name__)

Operation = dict[str, object]
"""One step of `Registry.txn`."""

HOLD_KEY = covey.Registry.HOLD_KEY
JOBS_PREFIX = PREFIX + "jobs/"
SUBSCRIPTIONS_PREFIX = PREFIX + "subscriptions/"
FENCE_KEY = PREFIX + "dispatcher"
FENCE_VALUES = {number: {"format": number} for number in (1, NEWEST_FORMAT)}

MAX_TRANSACTION_JOBS = 500
# These two keep a transaction within etcd's default limits: 124 operations and 1.5 MiB.
MAX_ETCD_TRANSACTION_JOBS = 110
MAX_TRANSACTION_BYTES = 512 * 1024

MAX_KEY_BYTES = 512
"""The registry's limit."""

PAGE_SIZE = 2000
TIMEOUT_SECONDS = 30.0


async def enable_queues(bus: covey.Connection) -> int:
    """Create the fence key if it is missing, and return the key's revision.

    Once the key exists, every node starts the queue component. Raises Refused if the stored format is unknown.
    """
    try:
        fence = await bus.registry.get(FENCE_KEY)
    except covey.KeyNotFound:
        with suppress(covey.CompareFailed):  # Another node was first.
            await bus.registry.put(FENCE_KEY, FENCE_VALUES[NEWEST_FORMAT], if_revision=0)
        fence = await bus.registry.get(FENCE_KEY)
    if fence.value not in FENCE_VALUES.values():
        raise covey.Refused("the queues are stored in a format that this release cannot read", "upgrade this node")
    return fence.mod_revision


class Storage:
    """One dispatcher's access to the keys. After any error, it must not be used again."""

    def __init__(self, bus: covey.Connection, max_jobs: int) -> None:
        self._bus = bus
        self._max_jobs = max_jobs
        self._revisions: dict[str, int] = {}  # Those of the fence and the hold. A missing key has 0.

    @classmethod
    async def open(cls, bus: covey.Connection) -> Storage:
        """Return a storage whose transactions suit the registry's engine."""
        status = await bus.call("registry", "status")
        return cls(bus, MAX_TRANSACTION_JOBS if status.get("engine") == "embedded" else MAX_ETCD_TRANSACTION_JOBS)

    @property
    def is_held(self) -> bool:
        """Whether the cluster is held after a restore. Once that changes, `commit` fails."""
        return self._revisions[HOLD_KEY] != 0

    @property
    def number_bound(self) -> int:
        """An upper bound on the `Record.number` of all jobs so far, including removed jobs.

        Jobs are numbered in the order of their arrival, and a new dispatcher continues the numbering above this bound.
        Each transaction raises the fence's revision by at least 1, and adds at most `MAX_TRANSACTION_JOBS` jobs.
        """
        return self._revisions[FENCE_KEY] * MAX_TRANSACTION_JOBS

    async def take_over(self) -> None:
        """Become the only writer."""
        fence_revision = await enable_queues(self._bus)
        self._revisions = await self._read_revisions() | {FENCE_KEY: fence_revision}
        await self._transact([])

    async def read_jobs(self) -> AsyncIterator[tuple[JobKey, Record]]:
        """Yield all jobs."""
        async for entry in self._read_entries(JOBS_PREFIX):
            key = _parse_key(entry.key)
            is_well_formed = _format_key(key) == entry.key
            if not is_well_formed:
                log.warning("ignoring %s, which is not the key of a job", entry.key)
                continue
            record = decode_record(entry.value)
            if record is UNDECODABLE:
                log.warning("cannot decode %s", entry.key)
            yield key, record

    async def read_subscriptions(self) -> AsyncIterator[Subscription]:
        """Yield all subscriptions."""
        async for entry in self._read_entries(SUBSCRIPTIONS_PREFIX):
            queue, _, quoted = entry.key.removeprefix(SUBSCRIPTIONS_PREFIX).partition("/")
            pattern = unquote(quoted)
            if pattern and quote(pattern, safe="*") == quoted:
                yield queue, pattern
            else:
                log.warning("ignoring %s, which is not the key of a subscription", entry.key)

    async def read_notes(self, kind: str) -> dict[str, str]:
        """Return the texts of the notes of one kind, by name."""
        texts = {}
        async for entry in self._read_entries(f"{PREFIX}{kind}/"):
            try:
                name, text = msgspec.convert(entry.value, tuple[str, str])
            except msgspec.ValidationError:
                log.warning("cannot decode %s", entry.key)
            else:
                texts[name] = text
        return texts

    async def _read_entries(self, prefix: str) -> AsyncIterator[covey.RegistryEntry]:
        """Yield the entries under a prefix, reading a page at a time."""
        after = ""
        while True:
            page = await self._bus.registry.ls(prefix, after=after, limit=PAGE_SIZE, timeout=TIMEOUT_SECONDS)
            for entry in page:
                yield entry
            if not page.more:
                return
            after = page[-1].key

    async def commit(self, changes: Mapping[JobKey, Record | None]) -> None:
        """Store the changes. Even if there are none, raise CompareFailed unless this is still the only writer."""
        if not changes and await self._read_revisions() != self._revisions:
            raise _superseded()
        for operations in split_transactions(changes, self._max_jobs):
            await self._transact(operations)

    async def commit_subscriptions(self, changes: Mapping[Subscription, bool]) -> None:
        """Store whether each of these subscriptions exists. Its key says everything, so nothing can be undecodable."""
        operations: list[Operation] = []
        for subscription, exists in changes.items():
            key = format_subscription_key(*subscription)
            operations.append({"op": "put", "key": key, "value": {}} if exists else {"op": "delete", "key": key})
        await self._transact_all(operations)

    async def commit_notes(self, changes: Mapping[str, Mapping[str, str | None]]) -> None:
        """Store texts by kind and name. None deletes one. A name may not fit into a key, so that has its digest."""
        operations: list[Operation] = []
        for kind, texts in changes.items():
            for name, text in texts.items():
                key = f"{PREFIX}{kind}/{blake2b(name.encode(), digest_size=16).hexdigest()}"
                put: Operation = {"op": "put", "key": key, "value": [name, text]}
                operations.append({"op": "delete", "key": key} if text is None else put)
        await self._transact_all(operations)

    async def _transact_all(self, operations: list[Operation]) -> None:
        for start in range(0, len(operations), self._max_jobs):
            await self._transact(operations[start : start + self._max_jobs])

    async def _read_revisions(self) -> dict[str, int]:
        """Return the current revisions of the fence key and the hold key. A missing key has revision 0."""
        keys = (FENCE_KEY, HOLD_KEY)
        entries = await self._bus.registry.ls(keys, timeout=TIMEOUT_SECONDS)
        found = {entry.key: entry.mod_revision for entry in entries}
        return {key: found.get(key, 0) for key in keys}

    async def _transact(self, operations: list[Operation]) -> None:
        written = await self._bus.registry.txn(
            compare=[{"key": key, "mod_revision": revision} for key, revision in self._revisions.items()],
            then=[{"op": "put", "key": FENCE_KEY, "value": FENCE_VALUES[NEWEST_FORMAT]}, *operations],
            timeout=TIMEOUT_SECONDS,
        )
        if not written.succeeded:
            raise _superseded()
        self._revisions[FENCE_KEY] = written.revision


def split_transactions(changes: Mapping[JobKey, Record | None], max_jobs: int) -> Iterator[list[Operation]]:
    """Split the changes into transactions of limited size, and yield the operations of each. None deletes a job.

    The jobs of an event are adjacent and have the same id. They share a transaction unless they exceed one. Then a
    dispatcher that dies may leave only some of them, but the event is not acknowledged, and its repetition adds the
    rest. Other jobs are independent of each other, so it does no harm if only some of the transactions commit.
    """
    operations: list[Operation] = []
    size = 0
    for _, group in groupby(changes, key=lambda key: key[1]):
        sizes = {key: record.count_bytes(key) if (record := changes[key]) else 0 for key in group}
        fits = len(operations) + len(sizes) <= max_jobs and size + sum(sizes.values()) <= MAX_TRANSACTION_BYTES
        starts_transaction = not fits
        for key, job_bytes in sizes.items():
            is_full = len(operations) == max_jobs or size >= MAX_TRANSACTION_BYTES
            if operations and (starts_transaction or is_full):
                yield operations
                operations = []
                size = 0
            starts_transaction = False
            operations.append(_make_operation(key, changes[key]))
            size += job_bytes
    if operations:
        yield operations


def _make_operation(key: JobKey, record: Record | None) -> Operation:
    if record is None:
        return {"op": "delete", "key": _format_key(key)}
    return {"op": "put", "key": _format_key(key), "value": msgspec.to_builtins(record)}


def _superseded() -> covey.CompareFailed:
    """Return the error for a commit that finds the fence key or the hold key changed."""
    return covey.CompareFailed("another dispatcher has taken over, or the cluster's hold has changed")


def format_subscription_key(queue: str, pattern: str) -> str:
    """Return a subscription's key. Raises TooLarge if the registry would refuse it, which would fail a whole commit."""
    key = f"{SUBSCRIPTIONS_PREFIX}{queue}/{quote(pattern, safe='*')}"
    if len(key) > MAX_KEY_BYTES:
        raise covey.TooLarge(f"the topic {pattern[:40]!r} is too long for a subscription", "shorten it")
    return key


def _format_key(key: JobKey) -> str:
    queue, job_id = key
    return f"{JOBS_PREFIX}{queue}/{job_id.replace('%', '%25').replace('/', '%2F')}"


def _parse_key(registry_key: str) -> JobKey:
    queue, _, job_id = registry_key.removeprefix(JOBS_PREFIX).partition("/")
    return queue, job_id.replace("%2F", "/").replace("%25", "%")

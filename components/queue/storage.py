"""The queues' keys in the registry, and the *fence*, which admits one dispatcher.

Each transaction rewrites the fence, and commits only if the fence is unchanged since the same writer's last write.
A new dispatcher writes the fence before it reads the jobs. From then on, no transaction of an earlier dispatcher can
commit, not even one that is still in flight. So the new dispatcher reads the final state of the jobs.

The fence's value has the format of everything under the prefix. An upgrade or a restore can bring format 1 or 2, in
which a job's key has its whole state, also when it is done. The format is raised to 3 before anything is written,
and to 4 only when a job needs that.

The *hold* is the time after a restore in which no job is handed out. `HOLD_KEY` exists while the hold lasts.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote, unquote

import covey
import msgspec
from covey.components.interfaces.queue import FORMAT_4_FEATURE, PREFIX, SERVICE, JobKey
from covey.components.interfaces.registry import call_registry
from covey.components.records.registry_keys import APPLICATIONS_PREFIX

from .applications import Applications
from .job_keys import (
    BASE_FORMAT,
    BODIES_PREFIX,
    DONE_PREFIX,
    FENCE_KEY,
    FENCE_VALUES,
    JOBS_PREFIX,
    NEWEST_FORMAT,
    UPGRADE_KEY,
    JobUsage,
    format_key,
    parse_key,
    read_format,
)
from .jobs import Done, QueuedJob, Runnable
from .records import NUMBERS_PER_REVISION, Subscription, decode_done, decode_job
from .transactions import SUBSCRIPTIONS_PREFIX, Changes, Operation, put, split_transactions

log = logging.getLogger(__name__)

HOLD_KEY = covey.Registry.HOLD_KEY
TAKEOVER_KEY = PREFIX + "takeover"
"""A change of this key tells a dispatcher at once that it is replaced."""

MAX_ETCD_OPERATIONS = 110
"""This keeps a transaction within etcd's default limit."""
MAX_PREFIXES = 16
PAGE_SIZE = 1000
TIMEOUT_SECONDS = 30.0


class _JobUsageMethod(Protocol):
    async def job_usage(self) -> JobUsage: ...


call_job_usage = covey.Interface("registry", _JobUsageMethod)


class JobEntry(NamedTuple):
    """A job's key, its stored value, and the revision that has written it."""

    key: JobKey
    value: Any
    revision: int


class _Change(msgspec.Struct):
    key: str
    value: Any
    revision: int


class _Changes(msgspec.Struct):
    to: int
    events: list[_Change]


async def enable_queues(bus: covey.Connection) -> covey.RegistryEntry:
    """Create the fence key if it is missing, raise a format below `BASE_FORMAT`, and return its entry.

    Once the key exists, every node starts the queue component. Raises Refused if the stored format is unknown.
    """
    while True:
        fence = None
        with suppress(covey.KeyNotFound):
            fence = await bus.registry.get(FENCE_KEY)
        if fence and not read_format(fence.value):
            raise covey.Refused("the queues are stored in a format that this release cannot read", "upgrade this node")
        if fence and read_format(fence.value) >= BASE_FORMAT:
            return fence
        writes = [put(FENCE_KEY, FENCE_VALUES[BASE_FORMAT])]
        if fence:
            writes += [put(UPGRADE_KEY, {}), put(TAKEOVER_KEY, {})]
        await bus.registry.txn([{"key": FENCE_KEY, "mod_revision": fence.mod_revision if fence else 0}], writes)


async def require_upgraded_nodes(bus: covey.Connection, subject: str) -> None:
    """Raise Refused, with an error that names `subject`, while a node of 0.10.0 could not read the newest format."""
    await covey.require_feature(bus, FORMAT_4_FEATURE, subject, component=SERVICE)


class Storage:
    """One dispatcher's access to the keys. After an error of a write, it must not be used again."""

    def __init__(self, bus: covey.Connection, max_operations: int, *, shares_revisions: bool = False) -> None:
        """With `shares_revisions`, the registry may give the transactions of several writers one revision."""
        self.takeover_revision = 0
        self.confirmed_at = -math.inf
        """The time of the event loop until which this is known to have been the only writer."""
        self.applications = Applications()
        """The entries of `applications`, which `watch_jobs` keeps up to date."""
        self._bus = bus
        self._format = BASE_FORMAT  # The next commit stores it.
        self._stored_format = BASE_FORMAT
        self._max_operations = max_operations
        self._revisions: dict[str, int] = {}  # Those of the fence and the hold. A missing key has 0.
        self._shares_revisions = shares_revisions
        self._own_revisions = range(0)  # The latest revisions in a row that this dispatcher has written.

    @classmethod
    async def open(cls, bus: covey.Connection) -> Storage:
        """Return a storage whose transactions suit the registry's engine."""
        status = await call_registry(bus).status()
        if status.engine == "embedded":
            return cls(bus, NUMBERS_PER_REVISION)
        return cls(bus, MAX_ETCD_OPERATIONS, shares_revisions=True)

    @property
    def is_held(self) -> bool:
        """Whether the cluster is held after a restore. Once that changes, `commit` and `watch_jobs` fail."""
        return self._revisions[HOLD_KEY] != 0

    @property
    def written_revision(self) -> int:
        """The revision of this dispatcher's last write."""
        return self._revisions[FENCE_KEY]

    def skip_own_revisions(self, revision: int) -> int:
        """Return the last revision up to which only this dispatcher is known to have written since `revision`."""
        return self._own_revisions[-1] if revision + 1 in self._own_revisions else revision

    async def take_over(self) -> None:
        """Become the only writer."""
        fence = await enable_queues(self._bus)
        self._format = self._stored_format = read_format(fence.value)
        self._revisions = await self._read_revisions() | {FENCE_KEY: fence.mod_revision}
        await self._transact([put(TAKEOVER_KEY, {})])
        self.takeover_revision = self.written_revision

    @property
    def has_newest_format(self) -> bool:
        """Whether the fence names the newest format."""
        return self._stored_format == NEWEST_FORMAT

    async def raise_format(self, subject: str) -> None:
        """Have the next commit store the newest format. Raises like `require_upgraded_nodes`."""
        await require_upgraded_nodes(self._bus, subject)
        self._format = NEWEST_FORMAT

    # --- reading ---

    async def read_usage(self) -> JobUsage:
        """Return what the jobs take of the registry, and may take."""
        return await call_job_usage(self._bus, timeout=TIMEOUT_SECONDS).job_usage()

    async def refresh_applications(self) -> None:
        """Read the entries of `applications`."""
        entries = await self._bus.registry.ls(APPLICATIONS_PREFIX, timeout=TIMEOUT_SECONDS)
        self.applications.load({entry.key.removeprefix(APPLICATIONS_PREFIX): entry.value for entry in entries})

    async def read_revision(self) -> int:
        """Return the registry's revision."""
        return (await self._bus.registry.ls(FENCE_KEY, limit=1, timeout=TIMEOUT_SECONDS)).revision

    async def watch_jobs(self, start: int, seconds: float) -> tuple[list[JobEntry], int, int]:
        """Return the jobs that were written from a revision on, the number of all changes, and the last revision."""
        arguments = {
            "prefix": (JOBS_PREFIX, TAKEOVER_KEY, HOLD_KEY, APPLICATIONS_PREFIX),
            "from_revision": start,
            "wait": seconds,
        }
        changes = await self._bus.call_as(_Changes, "registry", "watch", arguments, timeout=seconds + TIMEOUT_SECONDS)
        if any(change.key in (TAKEOVER_KEY, HOLD_KEY) for change in changes.events):
            raise _superseded()
        job_changes = [change for change in changes.events if change.key.startswith(JOBS_PREFIX)]
        if len(job_changes) < len(changes.events):
            await self.refresh_applications()
        puts = (each for each in job_changes if each.value is not None and _is_job_key(each.key))
        return (
            [JobEntry(parse_key(each.key), each.value, each.revision) for each in puts],
            len(changes.events),
            changes.to,
        )

    async def read_pages(self, prefix: str, queue: str) -> AsyncIterator[list[JobEntry]]:
        """Yield a queue's keys of one kind. No page is empty, and each is read when it is asked for."""
        async for page in self._read_pages(f"{prefix}{queue}/"):
            entries = [each for each in page if _is_job_key(each.key, prefix)]
            if entries:
                yield [JobEntry(parse_key(each.key), each.value, each.mod_revision) for each in entries]

    async def read_done_pages(self, queue: str) -> AsyncIterator[dict[JobKey, Done]]:
        """Yield a queue's done jobs, like `read_pages`."""
        async for page in self.read_pages(DONE_PREFIX, queue):
            yield {entry.key: decode_done(entry.value) for entry in page}

    async def read_done(self, keys: Sequence[JobKey]) -> dict[JobKey, Done]:
        """Return those of these jobs that are done."""
        names = [format_key(key, DONE_PREFIX) for key in keys]
        found = {}

        async def read(group: tuple[str, ...]) -> None:
            async for page in self._read_pages(group):  # Large results exceed one response.
                for entry in page:
                    found[parse_key(entry.key)] = decode_done(entry.value)

        await asyncio.gather(*map(read, batched(names, MAX_PREFIXES)))
        return found

    async def read_data(self, key: JobKey, job: QueuedJob) -> bytes | None:
        """Return the packed body and headers of an unfinished job, or None if its key is gone."""
        name = BODIES_PREFIX + job.body.shared if isinstance(job, Runnable) and job.body.shared else format_key(key)
        try:
            entry = await self._bus.registry.get(name, timeout=TIMEOUT_SECONDS)
        except covey.KeyNotFound:
            return None
        return decode_job(entry.value, entry.mod_revision, 0.0).data

    async def read_body_names(self) -> list[str]:
        """Return the names of the shared bodies."""
        pages = self._read_pages(BODIES_PREFIX)
        return [entry.key.removeprefix(BODIES_PREFIX) async for page in pages for entry in page]

    async def read_subscriptions(self) -> AsyncIterator[Subscription]:
        """Yield all subscriptions."""
        for entry in await self._bus.registry.ls(SUBSCRIPTIONS_PREFIX, timeout=TIMEOUT_SECONDS):
            queue, _, quoted = entry.key.removeprefix(SUBSCRIPTIONS_PREFIX).partition("/")
            pattern = unquote(quoted)
            if pattern and quote(pattern, safe="*") == quoted:
                yield queue, pattern
            else:
                log.warning("ignoring %s, which is not the key of a subscription", entry.key)

    async def read_notes(self, kind: str) -> dict[str, str]:
        """Return the texts of the notes of one kind, by name."""
        texts = {}
        for entry in await self._bus.registry.ls(f"{PREFIX}{kind}/", timeout=TIMEOUT_SECONDS):
            try:
                name, text = msgspec.convert(entry.value, tuple[str, str])
            except msgspec.ValidationError:
                log.warning("cannot decode %s", entry.key)
            else:
                texts[name] = text
        return texts

    async def _read_pages(self, prefix: str | tuple[str, ...]) -> AsyncIterator[Iterable[covey.RegistryEntry]]:
        after = ""
        while True:
            page = await self._bus.registry.ls(prefix, after=after, limit=PAGE_SIZE, timeout=TIMEOUT_SECONDS)
            yield page
            if not page.more:
                return
            after = page[-1].key

    # --- writing ---

    async def commit(self, changes: Changes) -> None:
        """Store the changes. Even if there are none, raise CompareFailed unless this is still the only writer."""
        started_at = asyncio.get_running_loop().time()
        if self._stored_format != self._format:
            await self._transact([])
        if changes.is_empty and await self._read_revisions() != self._revisions:
            raise _superseded()
        for operations in split_transactions(changes, self._max_operations):
            await self._transact(operations)
        self.confirmed_at = started_at

    async def _read_revisions(self) -> dict[str, int]:
        """Return the current revisions of the fence key and the hold key. A missing key has revision 0."""
        keys = (FENCE_KEY, HOLD_KEY)
        entries = await self._bus.registry.ls(keys, timeout=TIMEOUT_SECONDS)
        found = {entry.key: entry.mod_revision for entry in entries}
        return {key: found.get(key, 0) for key in keys}

    async def _transact(self, operations: list[Operation]) -> None:
        new_format = self._format
        written = await self._bus.registry.txn(
            compare=[{"key": key, "mod_revision": revision} for key, revision in self._revisions.items()],
            then=[put(FENCE_KEY, FENCE_VALUES[new_format]), *operations],
            timeout=TIMEOUT_SECONDS,
        )
        if not written.succeeded:
            raise _superseded()
        self._revisions[FENCE_KEY] = written.revision
        if not self._shares_revisions:
            is_next = written.revision == self._own_revisions.stop
            first = self._own_revisions.start if is_next else written.revision
            self._own_revisions = range(first, written.revision + 1)
        self._stored_format = new_format


def _is_job_key(registry_key: str, prefix: str = JOBS_PREFIX) -> bool:
    is_valid = registry_key.startswith(prefix) and format_key(parse_key(registry_key), prefix) == registry_key
    if not is_valid:
        log.warning("ignoring %s, which is not the key of a job", registry_key)
    return is_valid


def _superseded() -> covey.CompareFailed:
    """Return the error for a dispatcher that finds the fence key or the hold key changed."""
    return covey.CompareFailed("another dispatcher has taken over, or the cluster's hold has changed")

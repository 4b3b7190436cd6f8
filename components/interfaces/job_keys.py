"""How jobs are stored in the registry, and how much of it they may take. Pure: no I/O.

A put creates a job's key, so the client, the registry and the dispatcher all know this much of the format.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

import lz4.block
import msgspec

from ...errors import BadArguments, TooLarge
from .queue import MAX_VALUE_BYTES, PREFIX, Attempts, JobKey, NewJob, Priority, Seconds, TimeoutSeconds

NEWEST_FORMAT = 3

FENCE_KEY = PREFIX + "dispatcher"
"""Its value names the format of everything under the prefix."""
UPGRADE_KEY = PREFIX + "upgraded"
"""Written when the format is raised to 3. A quota that was set before says nothing about jobs."""

JOBS_PREFIX = PREFIX + "jobs/"
STATES_PREFIX = PREFIX + "states/"
DONE_PREFIX = PREFIX + "done/"
BODIES_PREFIX = PREFIX + "bodies/"
_DONE_SUFFIX = "/result"  # No done job's key is then a prefix of another, so one listing can look up several.

PLAIN_EVENT_SUFFIX = "@plain-event"
"""Ends the id of a plain event's job."""

MAX_QUEUES = 1000
MAX_BODY_BYTES = 8 * 2**20
MAX_MARKED_BYTES = 7 * 2**20
"""A worker gets a body with marks in two forms, which must fit into one message."""
MAX_COMPRESSED_BYTES = 750 * 1024
"""In base64, and with the job's headers and options, this fits into a registry value."""
MAX_DEPTH = 64
"""A value that only just decodes in the dispatcher could make a whole response undecodable for a worker."""

FOLLOW_UP_ALLOWANCE = 1.25
"""A running job can add others up to this multiple of the share, so that accepted work can finish."""
RESERVE_ALLOWANCE = 1.5
PART_OF_RESERVE = 1 / 8
"""The *reserve* is the free space below `RESERVE_ALLOWANCE` times a share. Each queue may take this part of it.

That part shrinks as the reserve is used, so that some of it is left for the next queue.
"""
DONE_ALLOWANCE = 2.0
"""A done job keeps its id even without space for its result. Only this multiple of the results' share stops puts."""

_CONTAINERS = frozenset({dict, list, tuple})


def format_key(key: JobKey, prefix: str = JOBS_PREFIX) -> str:
    """Return the registry key of a job, of its state, or of the done job."""
    queue, job_id = key
    suffix = _DONE_SUFFIX if prefix == DONE_PREFIX else ""
    return f"{prefix}{queue}/{job_id.replace('%', '%25').replace('/', '%2F')}{suffix}"


def parse_key(registry_key: str) -> JobKey:
    """Return the job that a key from `format_key` belongs to."""
    _, _, _, queue, job_id, *_ = f"{registry_key}/".split("/")
    return queue, job_id.replace("%2F", "/").replace("%25", "%")


class StoredJob(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The value that a put creates. `body` is compressed, and `at` is the time on the caller's node."""

    body: bytes
    job_headers: dict[str, str] = {}
    at: float = 0.0
    delay: Seconds = 0.0
    attempts: Attempts | msgspec.UnsetType = msgspec.UNSET
    timeout: TimeoutSeconds | msgspec.UnsetType | None = msgspec.UNSET
    priority: Priority = 0


def compress(encoded: bytes | msgspec.Raw) -> bytes:
    """Return an encoded body as an LZ4 block, which follows its size in four little-endian bytes. Raises TooLarge."""
    _check_size("has", len(encoded), MAX_BODY_BYTES)
    compressed: bytes = lz4.block.compress(encoded)
    _check_size("compresses to", len(compressed), MAX_COMPRESSED_BYTES)
    return compressed


def decompress(compressed: bytes) -> bytes:
    """Reverse `compress`; raises TooLarge or BadArguments."""
    _check_size("has", int.from_bytes(compressed[:4], "little"), MAX_BODY_BYTES)
    try:
        encoded: bytes = lz4.block.decompress(compressed)
    except (lz4.block.LZ4BlockError, ValueError) as error:
        raise BadArguments(f"a job's body cannot be decompressed: {error}") from None
    return encoded


def _check_size(verb: str, size: int, limit: int) -> None:
    if size > limit:
        message = f"a job's body {verb} {size} bytes, at most {limit} are allowed"
        raise TooLarge(message, "store large data in a file, and pass its path")


def check_value(encoded: bytes | msgspec.Raw) -> None:
    """Raise BadArguments or TooLarge unless every worker can decode a body or a result."""
    too_deep = f"a job's body or result is nested more than {MAX_DEPTH} levels deep"
    try:
        level: list[Any] = [msgspec.msgpack.decode(encoded)]
    except RecursionError:
        raise TooLarge(too_deep) from None
    except (ValueError, TypeError, msgspec.DecodeError) as error:
        raise BadArguments(f"a job's body is invalid: {error}") from None
    if len(encoded) > MAX_MARKED_BYTES and msgspec.msgpack.encode(level[0]) != bytes(encoded):
        _check_size("has secrets or unset fields, and", len(encoded), MAX_MARKED_BYTES)
    for _ in range(MAX_DEPTH + 1):
        containers = [value for value in level if type(value) in _CONTAINERS]
        if not containers:
            return
        level = [*chain(*containers), *chain(*(each.values() for each in containers if type(each) is dict))]
    raise TooLarge(too_deep)


def name_new_ability(job: NewJob) -> str:
    """Return what a job has that needs the newest format, or ""."""
    if job.priority:
        return "a job's priority"
    size = len(job.body) + len(msgspec.msgpack.encode(job.job_headers)) + len(b"..body.headers")
    return "a job of over 256 KiB" if job.compressed_body or size > MAX_VALUE_BYTES else ""


class Share(msgspec.Struct):
    """The bytes that one kind of keys takes, and may take. `keys` counts each queue's jobs."""

    limit: int = 0
    total: int = 0
    by_queue: dict[str, int] = {}
    keys: dict[str, int] = {}

    def add(self, queue: str, size: int, keys: int = 0) -> None:
        """Count a change. The bodies that several queues share have the queue ""."""
        self.total += size
        self.by_queue[queue] = self.by_queue.get(queue, 0) + size
        self.keys[queue] = self.keys.get(queue, 0) + keys
        if not self.by_queue[queue]:
            del self.by_queue[queue], self.keys[queue]

    def admits(self, queue: str, growth: int, allowance: float = 1.0, uncounted: int = 0) -> bool:
        """Return whether the share has space, or else the reserve has. The queue has also `uncounted` shared bytes."""
        if self.total < self.limit * allowance:
            return True
        reserve = self.limit * RESERVE_ALLOWANCE - self.total - growth
        return self.by_queue.get(queue, 0) + uncounted + growth <= reserve * PART_OF_RESERVE


class JobUsage(msgspec.Struct):
    """The shares of unfinished jobs, of those among them that are plain events, and of done jobs."""

    jobs: Share = msgspec.field(default_factory=Share)
    plain_events: Share = msgspec.field(default_factory=Share)
    results: Share = msgspec.field(default_factory=Share)

    @property
    def queues(self) -> set[str]:
        """The queues that have any key."""
        return {*self.jobs.by_queue, *self.plain_events.by_queue, *self.results.by_queue} - {""}

    def set_limits(self, quota: int) -> None:
        """Derive the shares from the registry's quota."""
        self.jobs.limit = quota // 2
        self.results.limit = quota // 4
        self.plain_events.limit = quota // 16

    def share_of(self, key_or_id: str) -> Share:
        """Return the share of an unfinished job."""
        return self.plain_events if key_or_id.endswith(PLAIN_EVENT_SUFFIX) else self.jobs

    def count(self, registry_key: str, size: int) -> None:
        """Count a key that is added, or with a negative `size` one that is deleted."""
        keys = 1 if size > 0 else -1
        if registry_key.startswith((JOBS_PREFIX, STATES_PREFIX)):
            is_job = registry_key.startswith(JOBS_PREFIX)
            self.share_of(registry_key).add(registry_key.split("/")[3], size, keys if is_job else 0)
        elif registry_key.startswith(DONE_PREFIX):
            self.results.add(registry_key.split("/")[3], size, keys)
        elif registry_key.startswith(BODIES_PREFIX):
            self.jobs.add("", size)

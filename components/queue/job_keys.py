"""The keys of jobs in the registry, and how much of it they may take. Pure: no I/O.

A put creates a job's key, so the registry and the dispatcher both know this much of the format.
"""

import msgspec

QUEUES_PREFIX = "/queues/"
"""The shares of these keys come on top of the quota, so jobs cannot crowd out users' keys."""
BASE_FORMAT = 3
"""The oldest format that is written, and the newest that a node of 0.10.0 reads."""
NEWEST_FORMAT = 4
"""It adds jobs with a key, and cancelled jobs. The format is raised when the first of these is to be stored."""

FENCE_KEY = QUEUES_PREFIX + "dispatcher"
"""Its value names the format of everything under the prefix."""
FENCE_VALUES = {number: {"format": number} for number in range(1, NEWEST_FORMAT + 1)}
UPGRADE_KEY = QUEUES_PREFIX + "upgraded"
"""Written when the format is raised to 3. A quota that was set before says nothing about jobs."""

JOBS_PREFIX = QUEUES_PREFIX + "jobs/"
STATES_PREFIX = QUEUES_PREFIX + "states/"
DONE_PREFIX = QUEUES_PREFIX + "done/"
CANCELLED_PREFIX = QUEUES_PREFIX + "cancelled/"
BODIES_PREFIX = QUEUES_PREFIX + "bodies/"
_DONE_SUFFIX = "/result"  # No done job's key is then a prefix of another, so one listing can look up several.

PLAIN_EVENT_SUFFIX = "@plain-event"
"""Ends the id of a plain event's job. A put whose id is derived from such a job counts towards the same share."""

MAX_QUEUES = 1000

FOLLOW_UP_ALLOWANCE = 1.25
"""A running job can add others up to this multiple of the share, so that accepted work can finish."""
RESERVE_ALLOWANCE = 1.5
PART_OF_RESERVE = 1 / 8
"""The *reserve* is the free space below `RESERVE_ALLOWANCE` times a share. Each queue may take this part of it.

That part shrinks as the reserve is used, so that some of it is left for the next queue.
"""
DONE_ALLOWANCE = 2.0
"""A done job keeps its id even without space for its result. Only this multiple of the results' share stops puts."""


def read_format(fence_value: object) -> int:
    """Return the format that a value of the fence names, or 0 if this release does not know it."""
    return next((number for number, value in FENCE_VALUES.items() if value == fence_value), 0)


def format_key(key: tuple[str, str], prefix: str = JOBS_PREFIX) -> str:
    """Return the registry key of a job, of its state, or of the done or cancelled job."""
    queue, job_id = key
    suffix = _DONE_SUFFIX if prefix == DONE_PREFIX else ""
    return f"{prefix}{queue}/{job_id.replace('%', '%25').replace('/', '%2F')}{suffix}"


def parse_key(registry_key: str) -> tuple[str, str]:
    """Return the job that a key from `format_key` belongs to."""
    _, _, _, queue, job_id, *_ = f"{registry_key}/".split("/")
    return queue, job_id.replace("%2F", "/").replace("%25", "%")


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
    """The shares of unfinished jobs, of those among them that are plain events, and of done jobs.

    The bytes of cancelled jobs count among the `results`. Their keys count only in `cancelled`, which has no limit.
    """

    jobs: Share = msgspec.field(default_factory=Share)
    plain_events: Share = msgspec.field(default_factory=Share)
    results: Share = msgspec.field(default_factory=Share)
    cancelled: Share = msgspec.field(default_factory=Share)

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
        elif registry_key.startswith(CANCELLED_PREFIX):
            self.results.add(registry_key.split("/")[3], size)
            self.cancelled.add(registry_key.split("/")[3], size, keys)
        elif registry_key.startswith(BODIES_PREFIX):
            self.jobs.add("", size)

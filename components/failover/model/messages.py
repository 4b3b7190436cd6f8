"""The registry values of failover, and the messages between the component and its guard. Pure: no I/O.

The values that the core reads too, such as `Definition` and `State`, are in `interfaces/failover.py`.
Nodes are identified by name. Deadlines are seconds on `covey.lease_clock()`, and never leave their host.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Literal

import msgspec

from ...interfaces.failover import PREFIX, Definition, MemberSummary, ResourceRef, StatusSummary

RECOVERIES = PREFIX + "recoveries/"
"""For each service, the last `Event` of the kind `RECOVERED`."""
HISTORY = "/failover-history/"
"""A list of `Event` for each service. This prefix and the next are outside `PREFIX`, which every node watches."""
VERSIONS = "/failover-versions/"
"""The `VERSION` with which each node last took part in failover. Only release 0.3.0 reads it."""


ASYNCHRONOUS_STALL_SECONDS = 3.0
"""How far a replica may fall behind if commits do not wait for it. Such replicas may confirm only once a second."""


def common_prefix(left: Sequence[ResourceRef], right: Sequence[ResourceRef]) -> tuple[ResourceRef, ...]:
    """Return the leading resources that two lists share. They keep running when a service changes between the two."""
    pairs = takewhile(lambda pair: pair[0] == pair[1], zip(left, right, strict=False))
    return tuple(ref for ref, _ in pairs)


class Device(msgspec.Struct, frozen=True, omit_defaults=True):
    """A fence device as stored, with durations in seconds. See `device_section.DeviceEntry` for the fields."""

    nodes: tuple[str, ...] | dict[str, str]
    agent: str
    parameters: dict[str, str | dict[str, str]] = {}
    level: int = 1
    after: float | None = None
    timeout: float = 60.0
    monitor: float = 60.0


class Hazard(msgspec.Struct, frozen=True):
    """Something about a node that undermines a guarantee.

    *unprotected*: a failed stop cannot be enforced there. *takeover*: the node may be unable to take the service over.
    *unsafe*: a resource can be active without covey knowing. *invalid*: the same, and a new definition is refused.
    """

    kind: Literal["unprotected", "takeover", "unsafe", "invalid"]
    message: str
    hint: str = ""


class Digests(msgspec.Struct, frozen=True, omit_defaults=True):
    """A digest of each setting of a resource, by name. The `optional` ones may well differ between hosts."""

    essential: dict[str, str] = {}
    optional: dict[str, str] = {}


class SlowStart(msgspec.Struct, frozen=True):
    """A start action in progress. `since` is in seconds since the Unix epoch, and `timeout` is None if unknown."""

    resource: str
    since: float
    timeout: float | None = None


class Wait(msgspec.Struct, frozen=True):
    """What a node waits for, and when it gives up, in seconds since the Unix epoch."""

    subject: str
    until: float


class Recovery(msgspec.Struct, frozen=True):
    """A restart in place after an unplanned stop, or the stop of a second copy. `at` is a Unix time."""

    at: float
    detail: str


class Instance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One node's instance of a replicated resource. See `covey.InstanceStatus` for the first fields.

    The role is *absent* if the node does not have the resource. `activity` is a long call in progress. A `diverged`
    copy cannot follow the current primary. `settled` means that the position was read since the last primary has gone.
    A `kept` copy is left to an operator. `replay_lags` means that a replica has not applied what it stored seconds ago.

    Only a primary has the other fields, which name its replicas by data id. It obeys the roster whose term and serial
    are `applied`, and the `caught_up` replicas have all that it acknowledged before. The `current` ones keep up, and
    the `lagging` ones are members that do not. `lapsed` means that it was found not to wait for a member. `lags` are in
    bytes, and like `position` may be some seconds old. Commits really wait for the `awaited` replicas.
    """

    role: Literal["unknown", "absent", "stopped", "replica", "primary"] = "unknown"
    data_id: str = ""
    origin: str = ""
    term: int = 0
    position: tuple[int, int] | None = None
    synchronous: bool = False
    streaming: bool = False
    activity: str = ""
    problem: str = ""
    diverged: bool = False
    settled: bool = False
    applied: tuple[int, int] | None = None
    caught_up: tuple[str, ...] = ()
    current: tuple[str, ...] = ()
    lagging: tuple[str, ...] = ()
    lapsed: bool = False
    lags: dict[str, int] = {}
    awaited: tuple[str, ...] = ()
    replayed: int | None = None
    replay_lags: bool = False
    shutdown: tuple[int, int] | None = None
    promoted_by_hand: bool = False
    kept: bool = False
    refusing: str = ""
    unfit: str = ""
    alerts: tuple[str, ...] = ()


class Status(StatusSummary, frozen=True):
    """A service on one node, as of `fingerprint` and `epoch`.

    `problem` is the last failure, `failures` the number of recent ones, and `stop_seconds` the duration of the
    last stop. `failing` describes a check that has failed or is overdue, and `killed` why the last stop needed a
    kill. `adopted` resources were started by somebody else, and `outdated` ones with settings that have changed since.
    `digests` has an entry for each resource, to compare between nodes. `stop_cause` says why the last stop began.
    `waiting` says what keeps the node from probing.

    `proven` names the resources of a running service that have worked, and `unstarted` says why an addition has not.
    `stalled` says why a start or stop in progress counts as an outage. `misconfigured` means that a stop has failed for
    a reason that is no fault of the host, and `recovered` that it has succeeded with corrected settings. `prepared`
    means that a node that is expected to take the service over has loaded its controllers.
    `recovery` is the last one that this guard has made, and `interruption` the cause of a restart that is unfinished.

    During a *hold-down*, the node meets requirements that it has lost before, but not yet for `hold_down` seconds.
    """

    problem: str = ""
    failures: int = 0
    stop_seconds: float = 0.0
    failing: str = ""
    killed: str = ""
    adopted: tuple[str, ...] = ()
    outdated: tuple[str, ...] = ()
    digests: dict[str, Digests] = {}
    stop_cause: str = ""
    hazards: tuple[Hazard, ...] = ()
    slow_start: SlowStart | None = None
    waiting: Wait | None = None
    proven: tuple[str, ...] = ()
    unstarted: str = ""
    stalled: str = ""
    misconfigured: bool = False
    recovered: bool = False
    prepared: bool = False
    instance: Instance | None = None
    recovery: Recovery | None = None
    hold_down: float = 0.0
    interruption: str = ""

    @property
    def has_replica(self) -> bool:
        """Whether an instance is yet to stop. One that has failed to is only logged, since it accepts no writes."""
        instance = self.instance
        if instance is None or instance.problem:
            return False
        return instance.role == "replica" or bool(instance.activity)


class Member(MemberSummary, frozen=True):
    """What a node publishes while it takes part in failover. `uid` is the daemon's user.

    `generation` is that of the rosters when the report was made. A restore brings back reports of an earlier one.
    """

    services: dict[str, Status] = {}
    uid: int | None = None
    generation: int = 0
    has_watchdog: bool = False


class Event(msgspec.Struct, frozen=True):
    """An entry of a service's history. `at` is in seconds since the Unix epoch, by the clock of `node`."""

    at: float
    node: str
    event: str
    detail: str = ""


RECOVERED = "recovered"
"""The `event` that records a `Recovery`."""

ORDERED = "it was ordered to"
"""The `stop_cause` that a guard reports for a *stop* order. Its component knows the reason for that order."""

NO_RENEWAL = "its lease was not renewed in time"
"""The `stop_cause` once the deadline of the order has passed."""

FOUND_ACTIVE = "it was found active, but may not run here"
"""The `stop_cause` of resources that this guard has not started."""

Mode = Literal["run", "keep", "stop", "leave"]
"""*keep* tolerates resources that were found active until the deadline. *leave* suspends all management."""


class Assignment(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the guard needs to know of a `Roster`. Without an `origin`, it leaves the instance as it is.

    `data_id` is this node's entry, if it has one. `vacant` means that no node may run the primary. A replica follows
    the node `primary` at `address`. The node that `leads` gets the other fields: the data ids of all other members,
    those of the ones whose place depends on synchronous commits, and the rest of `covey.PrimarySettings`.

    The node that leads is promoted only if its copy reaches the offset `confirmed`. A node that is no member is not
    overwritten if it has writes before that offset that the primary lacks. `led_since` and `shutdown` are those of the
    roster.
    """

    origin: str = ""
    term: int = 0
    data_id: str = ""
    kept_before: int = 0
    vacant: bool = False
    primary: str = ""
    address: str = ""
    leads: bool = False
    serial: int = 0
    replicas: tuple[str, ...] = ()
    synced: tuple[str, ...] = ()
    wait_for: tuple[str, ...] = ()
    peers: dict[str, str] = {}
    max_lag: int | None = None
    confirmed: int = 0
    led_since: int = 0
    shutdown: tuple[int, int] | None = None


class Order(msgspec.Struct, frozen=True):
    """What the guard is to do with a service.

    It must begin to stop at `deadline`. Another node may start it at `expires`, which is set only under a lock.
    `fingerprint` identifies the resources that the state allows it to start. While `paused`, a failed stop is not
    followed by a kill. `proven` is that of the state. A `witness` neither owns the service nor is one of its `nodes`,
    or has yet to catch up with its labels.
    `expected` means that the service is about to be handed over to this node. Without an `assignment`, a replica is
    stopped. `has_spare` means that another node's copy could serve instead of this one.
    `has_other_owner` means that another node has claimed the service.
    """

    mode: Mode
    epoch: int = 0
    deadline: float | None = None
    expires: float | None = None
    fingerprint: str = ""
    paused: bool = False
    proven: tuple[str, ...] = ()
    witness: bool = False
    expected: bool = False
    assignment: Assignment | None = None
    has_spare: bool = False
    has_other_owner: bool = False

    def is_before_deadline(self, now: float) -> bool:
        return self.deadline is not None and now < self.deadline

    def allows_start(self, now: float) -> bool:
        return self.mode == "run" and self.is_before_deadline(now)

    def reason_to_stop(self, now: float) -> str:
        """Return why this order does not let a running service go on, or ""."""
        if self.mode == "leave":
            return ""
        if not self.is_before_deadline(now):
            return NO_RENEWAL
        return ORDERED if self.mode == "stop" else ""


Source = dict[str, Any]
"""The result of `covey.resource_source`."""


class Plan(msgspec.Struct, frozen=True):
    """A service with all that the guard needs to run it without the daemon.

    `sources` and `watched_sources` have an entry for each of the definition's `resources` and `watched` resources,
    which is None if no controller has the class. `removed` has the current sources of the resources that have left the
    definition, but may still be active on this node.
    """

    definition: Definition
    sources: tuple[Source | None, ...]
    watched_sources: tuple[Source | None, ...] = ()
    removed: tuple[tuple[ResourceRef, Source | None], ...] = ()

    @property
    def resource_sources(self) -> dict[ResourceRef, Source | None]:
        """The source of each resource that is started and stopped."""
        return dict(zip(self.definition.resources, self.sources, strict=True))

    def source(self, ref: ResourceRef) -> Source | None:
        """Return the source of any of the resources, or None."""
        watched = dict(zip(self.definition.watched, self.watched_sources, strict=True))
        return (dict(self.removed) | watched | self.resource_sources).get(ref)


class Command(msgspec.Struct, frozen=True):
    """A line to the guard, which acknowledges `number`. No `plan` keeps the last one; no `order` drops the service."""

    service: str
    number: int
    order: Order | None
    plan: Plan | None = None
    watchdog: str | None = None


class Report(msgspec.Struct, frozen=True):
    """A line from the guard: each service's status, with the number of the last command that it reflects.

    `watchdog_taken` means that another program uses the node's watchdog.
    """

    services: dict[str, tuple[int, Status]]
    version: int = 1
    watchdog_problem: str = ""
    watchdog_taken: bool = False

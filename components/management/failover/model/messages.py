"""The registry values of failover, and the messages between the component and its guard. Pure: no I/O.

The values that the core reads too, such as `Definition` and `State`, are in `records/failover.py`.
Nodes are identified by name. Deadlines are seconds on `covey.lease_clock()`, and never leave their host.
"""

from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Literal

import msgspec
from covey.components.records.failover import PREFIX, Definition, MemberSummary, ResourceRef, StatusSummary

RECOVERIES = PREFIX + "recoveries/"
"""For each service, the last `Event` of the kind `RECOVERED`."""
HISTORY = "/failover-history/"
"""A list of `Event` for each service. This prefix and the next are outside `PREFIX`, which every node watches."""
TAKERS = "/failover-takers/"
"""Before the id of a lock's lease, and under that lease: the node's definition and the host's boot that took it."""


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
    *unsafe*: a resource can be active without covey knowing, or a setting does not give the protection that it should.
    *invalid*: the same, and a new service or a change of its resources is refused.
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
    """One node's instance of a replicated resource. `covey.InstanceStatus` has more on the fields of the same name."""

    role: Literal["unknown", "absent", "stopped", "replica", "primary"] = "unknown"
    """*absent* if the node does not have the resource, and *unknown* if the instance cannot be read."""
    data_id: str = ""
    """Identifies this copy of the data, and changes whenever it may have lost a write. Empty without data."""
    origin: str = ""
    """Identifies the database. It is the same for all copies."""
    term: int = 0
    """The highest term in which this copy has followed or been the primary."""
    position: tuple[int, int] | None = None
    """The timeline and the offset of the end of its log, or None if unknown. It may be some seconds old."""
    synchronous: bool = False
    """Whether the resource's class makes commits wait for replicas."""
    streaming: bool = False
    """Whether a replica receives from a primary."""
    activity: str = ""
    """Describes a long call in progress."""
    problem: str = ""
    """Why the instance cannot be read, is left alone, has failed a call or admits no session yet."""
    diverged: bool = False
    """Whether the copy cannot follow the current primary."""
    settled: bool = False
    """Whether the position was read since the last primary has gone."""
    applied: tuple[int, int] | None = None
    """On a primary: the term and the serial of the roster that it obeys."""
    caught_up: tuple[str, ...] = ()
    """On a primary: the data ids of the replicas that have all that it acknowledged before it obeyed that roster."""
    current: tuple[str, ...] = ()
    """On a primary: the data ids of the replicas that keep up."""
    lagging: tuple[str, ...] = ()
    """On a primary: the data ids of the roster's members that do not keep up."""
    lapsed: bool = False
    """On a primary: whether it was found not to wait for a member."""
    lags: dict[str, int] = {}
    """On a primary: how many bytes each replica is behind, by data id. This may be some seconds old."""
    awaited: tuple[str, ...] = ()
    """On a primary: the data ids of the replicas for which commits really wait."""
    replayed: int | None = None
    """The offset up to which a replica has applied its log."""
    replay_lags: bool = False
    """Whether a replica has not applied what it stored seconds ago."""
    shutdown: tuple[int, int] | None = None
    """The position at which a stopped instance was shut down cleanly as a primary."""
    promoted_by_hand: bool = False
    """Whether the copy was promoted without failover, and so may have writes that no other copy has."""
    kept: bool = False
    """Whether the guard leaves the copy to an operator. `problem` says why."""
    refusing: str = ""
    """Why clients cannot commit on a primary, if a move would not help."""
    unfit: str = ""
    """Why the instance could not be restarted, reconfigured or used as the primary."""
    alerts: tuple[str, ...] = ()
    """Other faults that will stop writes or lose data unless somebody acts."""


class Status(StatusSummary, frozen=True):
    """A service on one node, as of `fingerprint` and `epoch`."""

    problem: str = ""
    """Describes the last failure."""
    failures: int = 0
    """The number of failures within the `failure_window`."""
    stop_seconds: float = 0.0
    """How long the last stop of the whole service took."""
    failing: str = ""
    """Describes a check that has failed or is overdue."""
    killed: str = ""
    """Why the last stop needed a kill."""
    adopted: tuple[str, ...] = ()
    """The active resources that somebody else has started."""
    outdated: tuple[str, ...] = ()
    """The resources whose settings have changed since they were started."""
    digests: dict[str, Digests] = {}
    """The digests of each resource's settings, to compare between nodes."""
    stop_cause: str = ""
    """Why the last stop began. The text completes "because"."""
    hazards: tuple[Hazard, ...] = ()
    """What undermines the service's guarantees on this node."""
    slow_start: SlowStart | None = None
    """A start action that has been in progress for some time."""
    waiting: Wait | None = None
    """What keeps the node from probing."""
    proven: tuple[str, ...] = ()
    """The resources of a running service that have worked."""
    unstarted: str = ""
    """Why an addition has not worked; see `Definition.additions`."""
    stalled: str = ""
    """Why the start or stop in progress counts as an outage."""
    misconfigured: bool = False
    """Whether a stop has failed for a reason that is no fault of the host."""
    recovered: bool = False
    """Whether a failed stop has succeeded with corrected settings."""
    prepared: bool = False
    """Whether a node that is expected to take the service over has loaded its controllers."""
    instance: Instance | None = None
    """The node's instance, if the service is replicated."""
    recovery: Recovery | None = None
    """The last recovery that this guard has made."""
    hold_down: float = 0.0
    """For how many seconds the node must meet requirements that it had lost before a failback, or 0 if it has."""
    interruption: str = ""
    """The cause of a restart in place that is unfinished."""
    disowns_lock: bool = False
    """Whether the lock has this node's name, although nothing shows that this host has taken it since it booted."""

    @property
    def is_active(self) -> bool:
        """Whether the node is known to have active resources of the service."""
        return self.phase not in ("probing", "stopped")

    @property
    def has_replica(self) -> bool:
        """Whether an instance is yet to stop. One that has failed to is only logged, since it accepts no writes."""
        instance = self.instance
        if instance is None or instance.problem:
            return False
        return instance.role == "replica" or bool(instance.activity)


class Member(MemberSummary, frozen=True):
    """What a node publishes while it takes part in failover."""

    services: dict[str, Status] = {}
    uid: int | None = None
    """The daemon's user."""
    generation: int = 0
    """That of the rosters when the report was made. A restore brings back reports of an earlier generation."""
    has_watchdog: bool = False
    definition_id: str = ""
    """See `State.owner_id`."""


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
    """What one node's guard needs to know of a `Roster`."""

    origin: str = ""
    """Identifies the database. Without it, the guard leaves the instance as it is."""
    term: int = 0
    """See `Roster.term`."""
    data_id: str = ""
    """This node's entry in the roster, if it has one."""
    kept_before: int = 0
    """See `Roster.kept_before`."""
    vacant: bool = False
    """Whether no node may run the primary at present."""
    primary: str = ""
    """For a replica: the node to follow."""
    address: str = ""
    """For a replica: the address of that node."""
    leads: bool = False
    """Whether this node's instance is to be the primary."""
    serial: int = 0
    """For the primary: see `Roster.serial`."""
    replicas: tuple[str, ...] = ()
    """For the primary: the data ids of all other members."""
    synced: tuple[str, ...] = ()
    """For the primary: the data ids of the members whose place in the roster depends on synchronous commits."""
    wait_for: tuple[str, ...] = ()
    """For the primary: the data ids of the replicas that must have a write before it is acknowledged."""
    peers: dict[str, str] = {}
    """For the primary: the address of each node that may have an instance."""
    max_lag: int | None = None
    """For an asynchronous primary: how many bytes a member may be behind."""
    confirmed: int = 0
    """An offset up to which writes must not be lost.

    The node that leads is promoted only if its copy reaches this offset. The copy of a node that is no member is not
    overwritten if it has writes before this offset that the primary lacks.
    """
    led_since: int = 0
    """For a replica: see `Roster.led_since`."""
    shutdown: tuple[int, int] | None = None
    """For the primary: see `Roster.shutdown`."""


class Order(msgspec.Struct, frozen=True):
    """What the guard is to do with a service."""

    mode: Mode
    epoch: int = 0
    """See `State.epoch`."""
    deadline: float | None = None
    """When the guard must begin to stop the service."""
    expires: float | None = None
    """When another node may start the service. It is set only under a lock."""
    fingerprint: str = ""
    """Identifies the resources that the state allows the guard to start."""
    paused: bool = False
    """Whether the service is paused. A failed stop is then not followed by a kill."""
    proven: tuple[str, ...] = ()
    """See `State.proven`."""
    witness: bool = False
    """Whether the node neither owns the service nor may take it: it is not in `nodes`, or has yet to catch up."""
    expected: bool = False
    """Whether the service is about to be handed over to this node."""
    assignment: Assignment | None = None
    """What to do with the instance of a replicated service. Without it, a replica is stopped."""
    has_spare: bool = False
    """Whether another node's copy could serve instead of this one."""
    has_other_owner: bool = False
    """Whether another node has claimed the service."""

    def is_before_deadline(self, now: float) -> bool:
        return self.deadline is not None and now < self.deadline

    def allows_start(self, now: float) -> bool:
        return self.mode == "run" and self.is_before_deadline(now)

    def reason_to_stop(self, now: float) -> str:
        """Return why a running service must stop under this order, or "" if it may go on."""
        if self.mode == "leave":  # The service is to be left as it is, even after the deadline.
            return ""
        if not self.is_before_deadline(now):  # Renewals of the lease would have postponed the deadline.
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


class GuardReport(msgspec.Struct, frozen=True):
    """A line from the guard: each service's status, with the number of the last command that it reflects.

    `watchdog_taken` means that another program uses the node's watchdog.
    """

    services: dict[str, tuple[int, Status]]
    version: int = 1
    watchdog_problem: str = ""
    watchdog_taken: bool = False

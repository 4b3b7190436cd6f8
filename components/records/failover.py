"""The registry keys and values of failover that the core reads, because it needs them while failover has no process.

Nodes are identified by name. Everything else is private to `management/failover/`, whose README has the protocol.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, Self

import msgspec
from covey.config.labels import format_labels, matches

from .label_states import LabelState

VERSION = 9
"""The version of the registry values and of the guard's protocol. Each only adds fields.

A node drops the fields that it does not know. It replaces a guard of a lower version, which has outlived an upgrade.
"""

PREFIX = "/failover/"
"""Every node watches this prefix, and starts the component once it has a key."""

SERVICES = PREFIX + "services/"
"""A `Definition` for each service."""

STATES = PREFIX + "state/"
"""A `State` for each service, changed only by compare-and-swap."""

MEMBERS = PREFIX + "members/"
"""A `MemberSummary` for each node, under a lease."""

STANDBY = PREFIX + "standby/"
"""An empty value for each node in standby."""

DEVICES = PREFIX + "devices/"
"""A `Device` for each entry of the section `fencing`."""

RESTORED_KEY = PREFIX + "restored"
"""An empty value, from a restore or a forced recovery until the leases that the registry has forgotten are over."""

DEVICE_PROBLEMS = "/failover-device-problems/"
"""For each node whose checks have failed, the errors by device and by the node to be fenced."""

FENCED = "/failover-fenced/"
"""A `Fenced` for each node that has not rejoined since. The node that evaluates the alerts deletes it."""

LOCKS = "failover."
"""Prefix of the services' lock names."""

FENCING = "fence:"
"""After `LOCKS` and before a node's name: the lock under which that node is fenced."""

CHECKING = "check:"
"""After `LOCKS` and before a device's name: the lock under which that device is checked."""

DRIFT_SHARE = 0.01
"""The share of a lease that is set aside for clock drift."""

REACTION_SECONDS = 0.2
"""Seconds set aside for the guard to notice a deadline."""

OTHER_UNIT_SUFFIXES = (".socket", ".mount", ".timer")
"""The types of systemd units besides services that can be resources."""


class ResourceRef(msgspec.Struct, frozen=True, omit_defaults=True):
    """A resource that a service runs or checks."""

    cls: str = msgspec.field(name="class")
    key: str
    start: str = "Start"
    """The action that starts it."""
    stop: str = "Stop"
    """The action that stops it."""
    running: str = ""
    """An expression that is true while it runs. Without one, its attributes decide."""
    replicated: bool = False
    """Whether it has an instance on each node. To start such a resource is to promote the instance."""
    check: tuple[str, ...] = ()
    """For a requirement: a command that must succeed too."""

    def __str__(self) -> str:
        return f"{self.cls} {self.key}"

    @property
    def identity(self) -> tuple[str, str]:
        """The class and the full key. The suffix of a systemd unit may be omitted in a definition."""
        short = self.cls == "Service" and not self.key.endswith((".service", *OTHER_UNIT_SUFFIXES))
        return self.cls, f"{self.key}.service" if short else self.key


class Definition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service as stored, with durations in seconds. Failover's `ServiceEntry` is the form that users write."""

    resources: tuple[ResourceRef, ...]
    """What covey starts in this order, and stops in reverse. Only the first resource can be replicated."""
    nodes: tuple[str, ...] = ()
    """The nodes that may run the service, by preference. Empty if all may.

    A service with a `selector` has only `NO_NODE` here, so use `ServiceRecords.allows`.
    """
    stop_timeout: float = 4.0
    """How long stopping all resources can take."""
    lease: float | None = None
    """The time after which another node takes over from a silent one. Use `ttl`, which has the default."""
    monitor: float = 2.0
    """The time between checks of the running resources."""
    restarts: int = 3
    """How often the service is restarted on a node before it moves."""
    failure_window: float = 600.0
    """How long a failure counts."""
    failback: bool = False
    """Whether the service moves back when a preferred node returns."""
    fence: tuple[str, ...] | None = None
    """A command that fences a node. It is empty for `fence: none`."""
    fence_timeout: float = 60.0
    """The time after which that command is killed."""
    checks: tuple[ResourceRef, ...] = ()
    """The `check_only` resources, which are monitored but never started or stopped."""
    requires: tuple[ResourceRef, ...] = ()
    """What a node needs to run the service. The condition of each entry is its `running` expression."""
    failures: int | None = None
    """How many checks in a row must fail before a restart. With None, that depends on the kind of failure."""
    kill: bool = True
    """Whether the processes are killed if a stop fails or would outlast the lease."""
    copies: int | None = None
    """How many instances must have a write. Use `min_copies`, which has the default."""
    max_lag: int = 1024 * 1024
    """How many bytes an asynchronous replica may be behind and still take over."""
    start_timeout: float | None = None
    """How long starting all resources, or the restart of a required unit, can take before the service moves."""
    selector: dict[str, str] | None = None
    """The labels that a node must have, in place of a list of `nodes`."""

    @property
    def replicated(self) -> ResourceRef | None:
        """The resource that has an instance on each node."""
        return self.resources[0] if self.resources and self.resources[0].replicated else None

    @property
    def waives_fencing(self) -> bool:
        """Whether the service may run on nodes that cannot be fenced."""
        return self.fence == ()

    @property
    def min_copies(self) -> int:
        """How many instances must have a write before it is acknowledged. With two nodes, one suffices."""
        return self.copies or (1 if len(self.nodes) in (1, 2) else 2)

    @property
    def watched(self) -> tuple[ResourceRef, ...]:
        """The resources that are only read."""
        return self.checks + self.requires

    def extends(self, resources: tuple[ResourceRef, ...]) -> bool:
        """Return whether the service consists of these resources, followed by others."""
        return 0 < len(resources) < len(self.resources) and self.resources[: len(resources)] == resources

    def additions(self, proven: tuple[str, ...]) -> tuple[ResourceRef, ...]:
        """Return the *additions*: the last resources, and any that are only checked, that have never worked anywhere.

        A new resource that is followed by a proven one is no addition, since that one may now depend on it. A
        replicated resource is never one, since the database existed before its service.
        """
        positions = [index for index, ref in enumerate(self.resources) if str(ref) in proven or ref.replicated]
        if not positions:
            return ()
        return self.resources[positions[-1] + 1 :] + tuple(ref for ref in self.checks if str(ref) not in proven)

    @property
    def ttl(self) -> float:
        """The lease. The default is long enough that an election in the registry does not make the service stop."""
        return self.lease or max(self.stop_timeout + 6.0, 2 * self.stop_timeout)

    @property
    def margin(self) -> float:
        """How long before the end of its lease the service begins to stop."""
        return self.stop_timeout + REACTION_SECONDS + DRIFT_SHARE * self.ttl

    @property
    def terms(self) -> tuple[float, float]:
        """The lease and the stop time, which cannot change while a lock is held."""
        return self.ttl, self.stop_timeout

    @property
    def fingerprint(self) -> str:
        """Identifies the list of resources."""
        return hashlib.sha256(msgspec.json.encode(self.resources)).hexdigest()[:16]


class Roster(msgspec.Struct, frozen=True, omit_defaults=True):
    """The copies of a replicated service for which commits wait. Failover's `replication.py` has the rules."""

    generation: int
    """The revision of `ROSTERS_KEY` when the roster was made. A restore changes that, and so voids the roster."""
    origin: str
    """Identifies the database."""
    synchronous: bool
    """Whether a write is acknowledged only after the replicas have it."""
    term: int
    """Rises with each claim of the service."""
    synced: dict[str, str]
    """The data ids, by node, of the copies that hold every acknowledged write.

    If writes are not `synchronous`, these are the copies that were within `max_lag`.
    """
    joining: dict[str, str] = {}
    """The data ids, by node, of the members that have yet to catch up."""
    serial: int = 0
    """Rises with each change of the roster."""
    kept_before: int = 0
    """A copy whose term is below this may have writes that an operator gave up, and is never overwritten."""
    confirmed: dict[str, int] = {}
    """By node, the last offset that all members were seen to have while that node was one of them."""
    led_since: int = 0
    """The term since which no other node than the owner has claimed the service, or 0 if that is unknown."""
    shutdown: tuple[int, int] | None = None
    """The position at which the owner has shut its primary down for a planned stop or restart of the service."""

    @property
    def members(self) -> dict[str, str]:
        return self.synced | self.joining


ONLY_A_STOP = "an operator asked only for a stop"


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the cluster must remember about a service.

    A lease expires without a trace, so it cannot tell whether the service has stopped. Therefore a node that has the
    lock *claims* the service here before it starts anything, and *confirms* the stop afterwards.
    """

    owner: str = ""
    """The node that has made the last claim. It stays here after the stop: see `is_owned_by`."""
    token: int = 0
    """The token of the lock under which the owner has made its claim."""
    fingerprint: str = ""
    """Identifies the list of resources that the owner may start."""
    active: bool = False
    """True from the claim until the owner confirms the stop, is fenced, or is declared down by an operator."""
    unguarded: bool = False
    """Whether a pause may have told the owner's guard not to stop the service, even when the lease expires."""
    blocked: dict[str, str] = {}
    """The error of each failed stop, by node. No node starts the service while there is one."""
    paused: bool = False
    """Whether the service is to be left as it is: not monitored, started, stopped or moved."""
    epoch: int = 0
    """Raising this makes all nodes probe again and forget their failures."""
    target: str = ""
    """The node to which the service is to move or return, or ""."""
    terms: tuple[float, float] | None = None
    """The lease and the stop time when the owner took the lock. They apply until it releases the lock."""
    resources: tuple[ResourceRef, ...] = ()
    """The resources that may be active. They stay known here when the definition is changed or removed."""
    stopped: bool = False
    """Whether an operator wants the service to run nowhere. It may not have stopped yet."""
    escalate: bool = False
    """Whether the failed stop in `blocked` may be resolved by fencing its node."""
    fenced: str = ""
    """The node that was fenced for a failed stop, or "".

    The stop might fail on every node. So no other is fenced for one until the service has shown that it can run or
    stop.
    """
    paused_for: str = ""
    """The node that has paused the service for its own restart, and is to resume it. Otherwise ""."""
    paused_at: float = 0.0
    """When the pause for a restart began, in seconds since the Unix epoch."""
    proven: tuple[str, ...] = ()
    """The names of the resources that have worked on some node; see `Definition.additions`."""
    restart: bool = False
    """True from an operator's `failover restart` until the owner has stopped the service."""
    roster: Roster | None = None
    """Which copies of the data are complete. Only a replicated service has one."""
    failure: str = ""
    """Why the owner's run has ended, unless that was planned."""
    moved: str = ""
    """Describes the last move that has followed a failure."""
    moved_at: float = 0.0
    """When that move happened, in seconds since the Unix epoch."""
    fence_waiver: str = ""
    """Why `escalate` is not set for a failed stop."""
    exempt: str = ""
    """The target of a move that does not wait for that node's declarations, or "".

    The command has checked the declarations, or was forced. The next claim clears this field, even where `failback`
    keeps the `target`.
    """
    owner_id: str = ""
    """The id of the owner's definition, or "" if that is unknown. It tells the owner from a later node of its name."""
    blocked_ids: dict[str, str] = {}
    """The same for the nodes in `blocked`, which need not be the owner."""

    def is_exempt(self, node: str) -> bool:
        """Return whether a move lets `node` take the service before the node has applied its declared resources.

        The node must still be the move's `target`, so the exemption ends if the move is cancelled.
        """
        return node == self.exempt == self.target

    def is_owned_by(self, node: str) -> bool:
        """Return whether a node has claimed the service, and has not confirmed its stop."""
        return self.active and self.owner == node

    def is_unguarded_on(self, node: str) -> bool:
        """Return whether the service may keep running on `node` after its lease expires.

        `unguarded` records that the service's management was paused, so the node that runs it (`owner`) may have been
        told not to stop it.
        """
        return self.unguarded and self.owner == node

    def awaits_stop_on(self, node: str) -> bool:
        """Return whether a node has yet to confirm a stop. After a failed stop, only the blocked nodes have."""
        return node in self.blocked if self.blocked else self.is_owned_by(node)

    def resumed(self) -> Self:
        """Return the state without a pause, after which all nodes probe again."""
        return msgspec.structs.replace(self, paused=False, paused_for="", paused_at=0.0, epoch=self.epoch + self.paused)

    def ended(self, failure: str = "") -> Self:
        """Return the state once the service is known to be stopped on its owner."""
        roster = self.roster and msgspec.structs.replace(self.roster, shutdown=None)  # The primary may have run since.
        state = msgspec.structs.replace(self, active=False, unguarded=False, restart=False, failure=failure)
        return msgspec.structs.replace(state, roster=roster, resources=self.resources if self.blocked else ())

    def following(self, before: Self, wall_time: float) -> Self:
        """Return a state that replaces `before`, with the last move after a failure, which this may be."""
        failure = f"{before.owner} was lost" if before.active else before.failure
        if self.owner == before.owner or not failure:
            return msgspec.structs.replace(self, moved=before.moved, moved_at=before.moved_at)
        moved = f"from {before.owner} to {self.owner}, because {failure}"
        return msgspec.structs.replace(self, moved=moved, moved_at=wall_time)

    def cause_of_restart(self, before: Self) -> str:
        """Return why the owner's last run has ended unplanned, if this state is its next claim. Otherwise return ""."""
        is_claimed_again = self.is_owned_by(before.owner) and not before.active
        return before.failure if is_claimed_again else ""

    def unblocked(self) -> Self:
        """Return the state without its failed stops."""
        resources = self.resources if self.active else ()
        state = msgspec.structs.replace(self, blocked={}, blocked_ids={}, resources=resources)
        return msgspec.structs.replace(state, escalate=False, fence_waiver="")

    def blocking(self, node: str, problem: str, resources: tuple[ResourceRef, ...], escalate: bool = False) -> Self:
        """Return the state after a stop of these resources has failed on a node."""
        resources = tuple(dict.fromkeys(self.resources + resources))
        blocked = self.blocked | {node: problem}
        return msgspec.structs.replace(self, blocked=blocked, resources=resources, escalate=escalate)

    def after_recovery(self, node: str) -> Self:
        """Return the state once a node whose stop had failed has verified it after all."""
        state = self.ended() if self.owner == node else self
        others = {other: problem for other, problem in self.blocked.items() if other != node}
        return msgspec.structs.replace(state, blocked=others) if others else state.unblocked()

    def after_fencing(self, node: str) -> Self:
        """Return the state once the node whose stop failed has been fenced. If it is still alive, it probes again."""
        state = self.ended(f"its stop failed, and {node} was fenced") if self.owner == node else self
        return msgspec.structs.replace(state.unblocked(), fenced=node, epoch=self.epoch + 1)

    def retired(self) -> Self | None:
        """Return what must outlast the definition: the knowledge that the service may still be running."""
        if not (self.active or self.blocked):
            return None
        state = msgspec.structs.replace(self.resumed(), stopped=False, escalate=False, target="", roster=None)
        return msgspec.structs.replace(state, fence_waiver=ONLY_A_STOP) if self.escalate else state


class Fenced(msgspec.Struct, frozen=True):
    """A fencing of a node, which was in the view as `boot_id` unless that is None."""

    definition_id: str
    boot_id: str | None
    detail: str


Phase = Literal["probing", "stopped", "found", "starting", "running", "stopping", "blocked"]
"""*found* means that resources are active but not supervised, and *blocked* that a stop failed."""


class StatusSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """A service on one node, as of `fingerprint` and `epoch`. Failover's `Status` has the other fields."""

    phase: Phase = "probing"
    fingerprint: str = ""
    epoch: int = 0
    missing: str = ""
    """Describes a resource that the node lacks."""
    failed: str = ""
    """Why the service has failed on the node."""
    unmet: str = ""
    """Describes a requirement that the node does not meet."""
    retry: bool = False
    """Whether a node on which the service has failed may try again, if no other node can run it."""
    fence_problem: str = ""
    """Why the node could not fence another. It is repeated in `failed`."""

    def failure(self, *, retrying: bool = False) -> str:
        """Return why the service has failed on the node, or "". With `retrying`, an old failure does not count."""
        return "" if retrying and self.retry else self.failed

    def unfit(self, *, retrying: bool = False) -> str:
        """Return why the node cannot run the service according to this report, or ""."""
        if self.missing:
            return f"a resource is not available there ({self.missing})"
        if self.unmet:
            return f"a requirement is not met there ({self.unmet})"
        if self.fence_problem:
            return f"it waits to try again, after {self.fence_problem}"
        failure = self.failure(retrying=retrying)
        return f"the service failed there ({failure})" if failure else ""


class MemberSummary(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node publishes while it takes part in failover. Failover's `Member` has the other fields."""

    services: Mapping[str, StatusSummary] = {}
    leaving: bool = False
    version: int = 1
    """The node's `VERSION`."""


@dataclass(frozen=True)
class ServiceRecords:
    """The stored values that tell whether a node is ready for a service. `labels` has each defined node."""

    name: str
    definition: Definition
    state: State = field(default_factory=State)
    members: Mapping[str, MemberSummary] = field(default_factory=dict)
    labels: dict[str, LabelState] = field(default_factory=dict, kw_only=True)
    standby: frozenset[str] = field(default=frozenset(), kw_only=True)
    """The nodes that an operator has excluded."""

    def allows(self, node: str) -> bool:
        """Return whether a node is one of the service's `nodes`, by its name or by its labels."""
        if self.definition.selector:
            return matches(self.definition.selector, self.labels.get(node, LabelState()).present)
        return not self.definition.nodes or node in self.definition.nodes

    def is_catching_up(self, node: str) -> bool:
        """Return whether a node that matches the selector must apply its declared resources before it may start.

        That is no reason to stop the service where it is active, as when a selector replaces a list of names.
        """
        if not self.definition.selector or not self.allows(node):
            return False
        if self.state.is_owned_by(node) or self._phase(node) == "found":
            return False
        if self.state.is_exempt(node):
            return False
        return not self.labels[node].is_ready_for(self.name, self.definition.selector)

    def exclusion(self, node: str) -> str:
        """Return the reason why `node` may not run the service, or "" if none is found.

        Problems that the node itself reports for the service, such as a failure or a missing resource, are not checked.
        """
        selector = self.definition.selector
        if not self.allows(node):
            return f"it does not match {format_labels(selector)}" if selector else "it is not listed in `nodes`"
        if node in self.standby:
            return "it is in standby"
        if node not in self.members:
            return "it is offline, unreachable or not running the failover component"
        if self.members[node].leaving:
            return "it is leaving"
        if self.is_catching_up(node):
            # Name a declaration that the node has yet to apply, preferably one that this service needs.
            awaited = self.labels[node].awaited.get(self.name) or self.labels[node].waiting_for
            detail = f" (it has yet to apply resources/{awaited}; see `covey cluster drift`)" if awaited else ""
            return f"it has not caught up with its labels{detail}"
        return ""

    def current_report(self, node: str) -> StatusSummary:
        """Return what a node reports. Without a report for the present definition and epoch, it counts as probing."""
        return StatusSummary() if self._is_outdated(node) else self._report(node)

    def has_probed(self, node: str) -> bool:
        """Return whether a node that is not leaving has a probe result, of the old resources if those are active."""
        if node not in self.members or self.members[node].leaving:
            return False
        status = self._report(node)
        has_leftovers = status.phase in ("found", "blocked") and status.epoch == self.state.epoch
        return has_leftovers or self._phase(node) != "probing"

    def is_edited_during_pause(self, node: str) -> bool:
        """Return whether a pause has left the service active on a node, with other resources than are defined now."""
        state = self.state
        status = self._report(node)
        is_found = (status.phase, status.fingerprint, status.epoch) == ("found", state.fingerprint, state.epoch)
        is_edited = state.fingerprint != self.definition.fingerprint
        return is_found and is_edited and state.is_unguarded_on(node)

    def _report(self, node: str) -> StatusSummary:
        return self.members.get(node, MemberSummary()).services.get(self.name, StatusSummary())

    def _is_outdated(self, node: str) -> bool:
        """Return whether a node's report predates the definition or the epoch, and therefore counts as probing."""
        status = self._report(node)
        if status.phase in ("starting", "running", "stopping") or self.is_edited_during_pause(node):
            return False
        return (status.fingerprint, status.epoch) != (self.definition.fingerprint, self.state.epoch)

    def _phase(self, node: str) -> str:
        return self.current_report(node).phase if node in self.members else ""

"""A local copy of failover's registry keys and lock holders, and the writes to a service's state."""

import logging
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

import covey
import msgspec
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import ClusterStatus, NodeStatus, main_address
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.management.failover.model.fencing import Target
from covey.components.management.failover.model.messages import RECOVERIES, Device, Event, Member
from covey.components.management.failover.model.placement import Restore, Situation
from covey.components.records.catch_up import DECLARATIONS_GUARD_KEY
from covey.components.records.failover import (
    DEVICES,
    FENCING,
    LOCKS,
    MEMBERS,
    PREFIX,
    RESTORED_KEY,
    SERVICES,
    STANDBY,
    STATES,
    Definition,
    ResourceRef,
    State,
)
from covey.components.records.hold import HOLD_KEY, ROSTERS_KEY
from covey.components.records.label_states import LABEL_PREFIXES, LabelState, read_label_states
from covey.components.records.shutdown import SHUTDOWN_KEY

log = logging.getLogger(__name__)


IDLE_POLL_SECONDS = 20.0
"""Seconds per long poll while no service is defined."""

BUSY_POLL_SECONDS = 1.0
"""Seconds per long poll otherwise. It is short, since a poll to a lost server delays a takeover until it times out."""

RETRY = (0.2, 1.0)
"""Back-off in seconds after a failed call. It is short, because it adds to a takeover that follows an election."""

RESTART_OVERDUE_SECONDS = 120.0
"""How long a service may be paused for a restart before it counts as down, if its node does not report."""

RECENT_SECONDS = 600.0
"""How long a recovery, or a move after a failure, is reported."""

MARKERS = (HOLD_KEY, ROSTERS_KEY, SHUTDOWN_KEY, DECLARATIONS_GUARD_KEY)
"""The keys outside `PREFIX` of which only the existence or the revision matters."""

UNDEFINED = Definition(resources=())
"""Stands in for the definition of a service that is still being stopped."""

WRITE_TIMEOUT_SECONDS = 3.0


class Mirror:
    """Definitions, states and members by name. An older change never replaces a newer one.

    `nodes`, `essential` and `absent_servers` date from `load_cluster`. The registry needs an *essential* node for a
    majority. `known_restore` is one that another mirror has seen already, so that its age carries over.
    `clock` dates incidents and tells their age. Without it, the host's clock does.
    """

    def __init__(
        self, bus: covey.Connection, known_restore: Restore | None = None, clock: covey.TrustedClock | None = None
    ) -> None:
        self.clock = clock or covey.TrustedClock(bus)
        self._definitions = covey.RegistryMirror[Definition](SERVICES, Definition)
        self._states = covey.RegistryMirror[State](STATES, State)
        self._devices = covey.RegistryMirror[Device](DEVICES, Device)
        self._members = covey.RegistryMirror[Member](MEMBERS, Member)
        self._standby = covey.RegistryMirror[dict[str, Any]](STANDBY, dict)
        self._recoveries = covey.RegistryMirror[Event](RECOVERIES, Event)
        self._markers = covey.RegistryMirror[Any]((*MARKERS, RESTORED_KEY))
        self._label_keys = covey.RegistryMirror[Any](LABEL_PREFIXES)
        self._labels: dict[str, LabelState] = {}
        self.definitions: dict[str, Definition] = {}
        self.states: dict[str, State] = {}
        self.devices: dict[str, Device] = {}
        self.fenceable: frozenset[str] = frozenset()
        self.members: dict[str, Member] = {}
        self.holders: dict[str, covey.LockHolder] = {}
        self.standby: dict[str, dict[str, Any]] = {}
        self.nodes: dict[str, NodeStatus] = {}
        self.essential: frozenset[str] | None = None
        self.absent_servers: tuple[str, ...] = ()
        self._addresses: dict[str, str] = {}
        self._other_clusters: dict[str, str] = {}
        self._definition_ids: dict[str, str] = {}
        self.generation = 0
        self._users: dict[tuple[str, str], list[str]] | None = None  # an index of `states`, built on demand
        revision, age = known_restore or (0, 0.0)
        self._restore_seen = (revision, covey.lease_clock() - age)
        """The revision of `RESTORED_KEY`, or 0, and since when this node has known it."""
        self._bus = bus

    async def load(self) -> Mirror:
        """Read everything, linearizably."""
        listed = await self._bus.registry.ls([PREFIX, *MARKERS, *LABEL_PREFIXES])
        is_used = any(not entry.key.startswith(LABEL_PREFIXES) for entry in listed)
        holders = await self._holders() if is_used else {}
        self._apply(covey.RegistryBatch.of_entries(listed))
        self.holders = holders
        return self

    async def load_cluster(self, lost: Collection[str] = ()) -> ClusterStatus:
        """Read the nodes and the registry servers, and return the cluster's status. `lost` nodes count as offline."""
        status = await call_dcm(self._bus).cluster_status()
        self.nodes = {node.name: node for node in status.nodes}
        self._addresses = {node.name: main_address(node.addresses) for node in status.nodes}
        self._other_clusters = {node.name: node.other_cluster for node in status.nodes if node.other_cluster}
        self._definition_ids = {node.name: node.definition_id for node in status.nodes}
        essential = frozenset(name for name in self.nodes if not status.has_quorum_without({name, *lost}))
        self.essential = essential if status.has_quorum_without(lost) else None
        self.absent_servers = tuple(name for name, works in status.voters().items() if not works or name in lost)
        return status

    @property
    def held(self) -> bool:
        """Whether the cluster waits for `covey cluster resume`."""
        return HOLD_KEY in self._markers.revisions

    @property
    def restore(self) -> Restore | None:
        """The last restore, until its marker is deleted."""
        revision, seen_at = self._restore_seen
        return Restore(revision, covey.lease_clock() - seen_at) if revision else None

    def guards(self, node: str) -> list[dict[str, Any]]:
        """Return comparisons that fail if this copy predates a restore, a hold, or a node's standby.

        None of those changes the revision of a service's state.
        """
        revisions = {key: self._markers.revisions.get(key, 0) for key in (HOLD_KEY, RESTORED_KEY)}
        revisions[STANDBY + node] = self._standby.revisions.get(node, 0)
        return [{"key": key, "mod_revision": revision} for key, revision in revisions.items()]

    @property
    def online(self) -> tuple[str, ...]:
        """The nodes that were online at the last `load_cluster`."""
        return tuple(name for name, node in self.nodes.items() if node.state == "online")

    async def follow(self, changed: Callable[[], None]) -> None:
        """Apply changes until cancelled."""
        prefixes = [PREFIX, *MARKERS, *LABEL_PREFIXES, covey.lock_prefix(LOCKS).rstrip("/")]
        watch = self._bus.registry.watch(prefixes, poll=IDLE_POLL_SECONDS, timeout=2.0, retry=covey.RetryDelay(*RETRY))
        async for batch in watch.batches():
            if any(not change.key.startswith((PREFIX, *LABEL_PREFIXES)) for change in batch.changes):
                report = partial(log.debug, "cannot read the locks: %s")
                self.holders = await covey.RetryDelay(*RETRY).until_success(self._holders, report)
            elif batch.is_listing:
                self.holders = {}
            self._apply(batch)
            is_used = any((self.definitions, self.states, self.members, self.standby, self.devices))
            watch.poll = BUSY_POLL_SECONDS if is_used else IDLE_POLL_SECONDS
            changed()

    def _holder(self, name: str) -> str:
        """Return the name of the node that has a service's lock, or "" if the lock is free.

        Failover stores that name as the lock's value. So a lock without a name was taken by "another program".
        """
        if name not in self.holders:
            return ""
        value = self.holders[name].value
        return value if isinstance(value, str) and value else "another program"

    def situation(self, name: str, awaited: tuple[str, ...] = ()) -> Situation:
        holder = self._holder(name)
        definition = self.definitions.get(name, UNDEFINED)
        state = self.states.get(name, State())
        formers = {other for ref in definition.resources for other in self.users(ref)} - {name}
        unfenceable = self._unfenceable(name) if state.blocked else {}
        standby = frozenset(self.standby)
        wall_time = self.clock.now().timestamp()
        is_overdue = bool(state.paused_at) and wall_time > state.paused_at + RESTART_OVERDUE_SECONDS
        recovery = self._recoveries.values.get(name)
        return Situation(
            name,
            definition,
            state,
            self.members,
            holder,
            awaited,
            tuple(sorted(formers)),
            standby=standby,
            unfenceable=unfenceable,
            fenceable=self.fenceable,
            restart_overdue=is_overdue,
            held=self.held,
            addresses=self._addresses,
            generation=self.generation,
            recent_move=state.moved if abs(wall_time - state.moved_at) < RECENT_SECONDS else "",
            recent_recovery=recovery if recovery and abs(wall_time - recovery.at) < RECENT_SECONDS else None,
            shutting_down=SHUTDOWN_KEY in self._markers.revisions,
            other_clusters=self._other_clusters,
            labels=self._labels,
            declarations_revision=self._markers.revisions.get(DECLARATIONS_GUARD_KEY, 0),
            restore=self.restore,
            definition_ids=self._definition_ids,
        )

    def target(self, node: str) -> Target:
        """Return what decides about the fencing of a node. Without a known majority, any online node is essential."""
        essential = self.online if self.essential is None else self.essential
        services = tuple(self.situation(name) for name in sorted(self.states))
        return Target(node, services, self.devices_of(node), node in essential)

    def devices_of(self, node: str) -> dict[str, Device]:
        return {name: device for name, device in self.devices.items() if node in device.nodes}

    def fencer_of(self, node: str) -> str:
        """Return the node that is fencing this one, or ""."""
        holder = self.holders.get(FENCING + node)
        return str(holder.value) if holder else ""

    def _unfenceable(self, name: str) -> dict[str, str] | None:
        """Return why fencing the nodes that block a service would harm the rest of the cluster."""
        if self.essential is None:
            return None
        reasons = {}
        for node in self.states[name].blocked:
            for other, state in self.states.items():
                troubled = {state.fenced, *(state.blocked if state.escalate else ())} - {"", node}
                if other != name and troubled:
                    reasons[node] = f"a stop of {other} has failed on {min(troubled)} too"
                if state.paused and state.is_owned_by(node):
                    reasons[node] = f"{node} runs the paused service {other}"
            if node in self.essential:
                reasons[node] = f"the registry would lose its majority without {node}"
            if node in self._other_clusters:
                reasons[node] = f"{node} is in the cluster {self._other_clusters[node]}"
        return reasons

    def users(self, ref: ResourceRef) -> list[str]:
        """Return the services, defined or not, under which a resource may be active."""
        if self._users is None:
            self._users = {}
            for name, state in self.states.items():
                for used in state.resources:
                    self._users.setdefault(used.identity, []).append(name)
        return self._users.get(ref.identity, [])

    def leftovers(self, node: str) -> dict[str, State]:
        """Return the undefined services whose stop a node has yet to confirm."""
        undefined = {name: state for name, state in self.states.items() if name not in self.definitions}
        return {name: state for name, state in undefined.items() if state.awaits_stop_on(node)}

    def unchanged(self, name: str) -> list[dict[str, Any]]:
        """Return the comparisons that hold while a service's definition and state are as they are here."""
        return [
            {"key": SERVICES + name, "mod_revision": self._definitions.revisions.get(name, 0)},
            {"key": STATES + name, "mod_revision": self._states.revisions.get(name, 0)},
        ]

    async def write(
        self, name: str, state: State, compare: Sequence[dict[str, Any]], timeout: float = WRITE_TIMEOUT_SECONDS
    ) -> bool:
        """Replace a service's state if the comparisons hold. That of an undefined one is deleted once it can be."""
        operation = Operation("put", STATES + name, msgspec.to_builtins(state))
        if name not in self.definitions and not (state.active or state.blocked):
            operation = Operation("delete", STATES + name)
        comparisons = tuple(Comparison(**comparison) for comparison in compare)
        return (await call_registry(self._bus, timeout=timeout).txn(compare=comparisons, then=(operation,))).succeeded

    async def begin_generation(self) -> None:
        """Create the key whose revision the rosters name, unless another node has."""
        absent = Comparison(key=ROSTERS_KEY, mod_revision=0)
        put = Operation("put", ROSTERS_KEY, {})
        await call_registry(self._bus, timeout=WRITE_TIMEOUT_SECONDS).txn(compare=(absent,), then=(put,))

    async def _holders(self) -> dict[str, covey.LockHolder]:
        return {holder.name.removeprefix(LOCKS): holder for holder in await self._bus.locks(LOCKS)}

    def _apply(self, batch: covey.RegistryBatch) -> None:
        """Raises Malformed, because acting on an outdated state could give a service a second owner."""
        for mirror in (self._definitions, self._states, self._devices, self._members, self._standby, self._markers):
            if mirror.apply(batch) and mirror is self._states:
                self._users = None
            mirror.require_decoded()
        self._recoveries.apply(batch)  # No decision depends on these.
        if self._label_keys.apply(batch):
            self._labels = read_label_states(self._label_keys.values)
        self.definitions = self._definitions.values
        self.states = self._states.values
        self.devices = self._devices.values
        restored = self._markers.revisions.get(RESTORED_KEY, 0)
        if restored != self._restore_seen[0]:
            self._restore_seen = (restored, covey.lease_clock())
        # A restore brings back the reports of the backup's time, until their leases expire.
        reports = self._members.values.items()
        self.members = {node: member for node, member in reports if self._members.revisions[node] > restored}
        # A node may be defined again, make a claim and vanish between two calls of `load_cluster`.
        self._definition_ids |= {node: each.definition_id for node, each in self.members.items() if each.definition_id}
        self.standby = self._standby.values
        self.fenceable = frozenset(node for device in self.devices.values() for node in device.nodes)
        self.generation = self._markers.revisions.get(ROSTERS_KEY, 0)

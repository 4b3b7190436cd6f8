"""This node's copy of the registry keys that say what it must enforce.

A node corrects a resource only after `catch_up` has shown that the copy is current. `state.py` defines the terms of a
rollout.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.client.registry.mirror import RegistryMirror
from covey.components.client.registry.watch import RegistryBatch, RegistryWatch
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, call_registry
from covey.components.management.declared.model.actors import ACTORS_PREFIX, assign_to_actors, read_actors
from covey.components.management.declared.model.assignment import Assignment
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, Declaration
from covey.components.management.declared.model.halts import read_verdicts
from covey.components.management.declared.model.linked_secrets import with_shared_rollouts
from covey.components.management.declared.model.references import Collected, Reading, Reference
from covey.components.management.declared.model.removals import Removal, Removals
from covey.components.management.declared.model.selectors import list_unmatched
from covey.components.management.declared.store.leftovers import LEFTOVERS_KEY
from covey.components.records import failover
from covey.components.records.catch_up import CAUGHT_UP_PREFIX, PREREQUISITES_PREFIX, CaughtUp, Prerequisites
from covey.components.records.hold import HOLD_KEY, REMOVALS_KEY, VERDICTS_KEY
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.messages import APPLIED_PREFIX
from covey.components.sections.owners import OWNERS_KEY, entry_path
from covey.components.sections.versions import HEAD_KEY, Head
from covey.errors import ChangedMeanwhile, Timeout
from msgspec.structs import replace

from .readings import collect, with_readings
from .services import values_under
from .state import Node, Progress, Rollout, TurnReport
from .stored import CHANGES_KEY, PROGRESS_KEY, Applied, decode_changes, decode_progress, read_nodes, read_owners

FENCING_PREFIXES = (GUARD_KEY, HOLD_KEY, PROGRESS_KEY, REMOVALS_KEY, ACTORS_PREFIX, failover.SERVICES, failover.STATES)
"""The keys whose revisions show whether the copy is current, besides the node's definition with its labels.

`GUARD_KEY` stands for all declarations, since each apply that changes one rewrites it. It is unrelated to guarded
changes. `REMOVALS_KEY` is also a prefix of `VERDICTS_KEY`.
"""

OTHER_PREFIXES = (CHANGES_KEY, OWNERS_KEY, LEFTOVERS_KEY, NODES_PREFIX, APPLIED_PREFIX)

MAX_MESSAGE_LENGTH = 1000
"""The characters of a failure that a rollout keeps."""

MAX_EXPLAINED = 20
"""The given-up declarations of a node whose reasons are stored."""

POLL_SECONDS = 30.0
"""Long poll duration in seconds."""


class DeclarationMirror:
    """The declarations, the failover services, and what this node has applied."""

    def __init__(self, bus: Client, node: int, definition_id: str, guards: tuple[Comparison, ...] = ()) -> None:
        self.guards = guards
        """What each write in this node's name requires. An actor's writes end with its lock, even if it is unaware."""
        self.declarations: dict[str, Declaration] = {}
        """Those of cluster-scoped classes concern only their actors."""
        self.actors: dict[str, str] = {}
        """The controller of each cluster-scoped class."""
        self.tombstones: dict[str, Declaration] = {}
        """The pending removals of this node."""
        self.applied = Applied()
        self.readings: dict[str, Reading] = {}
        """The newest ones of this node, which `applied` may still lack."""
        self.rollout = Rollout({}, {}, Progress())
        self.rollout_changed = asyncio.Event()
        """Wakes the `RolloutDriver`."""
        self._report: TurnReport | None = None
        self._definition_id = definition_id
        self._assigned = Node(definition_id, "")  # This node, with its name and labels at the last assignment.
        self._bus = bus
        self._node = node
        self._applied_key = f"{APPLIED_PREFIX}{node}/digests"
        self._declarations = RegistryMirror[Declaration](PREFIX, Declaration)
        self._definition_key = f"{NODES_PREFIX}{node}"
        self._fencing_prefixes = (*FENCING_PREFIXES, self._definition_key)
        self._fencing = RegistryMirror[Any](self._fencing_prefixes)
        self._caught_up_key = f"{CAUGHT_UP_PREFIX}{node}"
        self._caught_up = RegistryMirror[CaughtUp](self._caught_up_key, CaughtUp)
        self._prerequisites = RegistryMirror[Prerequisites](PREREQUISITES_PREFIX, Prerequisites)
        self._others = RegistryMirror[Any](OTHER_PREFIXES)
        self._collected: Mapping[Reference, Collected] = {}  # At the last assignment.
        self._history = RegistryMirror[Head](HEAD_KEY, Head)
        self._unmatched: tuple[Declaration, ...] = ()  # At the last assignment.
        self.removals: dict[str, Removal] = {}
        """One of the pending removals that each tombstone stands for, by its name."""
        self._applied = RegistryMirror[Applied](self._applied_key, Applied)
        self.settled = False
        """Whether the copy is loaded, and its follower has handled the last change."""
        self._updated = asyncio.Event()
        self._save_lock = asyncio.Lock()

    @property
    def held(self) -> bool:
        """Whether the cluster is held: after a restore, nothing may change until `covey cluster resume`.

        It is current after `catch_up`.
        """
        return HOLD_KEY in self._fencing.values

    @property
    def labels(self) -> dict[str, str]:
        """The labels in this node's definition. An actor has none."""
        return dict(self._fencing.values.get(self._definition_key, {}).get("labels", {}))

    @property
    def enforced_labels(self) -> dict[str, str] | None:
        """`labels`, and over them those of the present turn, whose templates may need them. None until it is loaded."""
        if self._definition_key not in self._fencing.values:
            return None
        node = Node(self._definition_id, "", labels=self.labels)
        return {**node.labels, **self.rollout.with_turn_labels(node).labels}

    @property
    def caught_up(self) -> CaughtUp:
        """What this node has stored about its labels. A former node with the same number may have left the key."""
        stored = self._caught_up.values.get("")  # The key is the whole prefix, which leaves "".
        if stored is None or stored.definition_id != self._definition_id:
            return CaughtUp(self._definition_id)
        return stored

    @property
    def prerequisites(self) -> list[Prerequisites]:
        """What this node must apply before it takes the failover services that are new to it."""
        return [each for each in self._prerequisites.values.values() if each.applies_to(self._definition_id)]

    @property
    def has_lost_removals(self) -> bool:
        """Whether the key of the pending removals is missing, so that a restore may have dropped some.

        Only a restore deletes that key. It is also missing before the cluster's first removal.
        """
        return REMOVALS_KEY not in self._fencing.values

    @property
    def failover_items(self) -> list[RegistryEntry]:
        """The definitions and states of the failover services."""
        keys = [key for key in self._fencing.values if key.startswith((failover.SERVICES, failover.STATES))]
        return [RegistryEntry(key, self._fencing.values[key], self.revision(key)) for key in keys]

    @property
    def service_owners(self) -> dict[str, str | None]:
        """For each failover service, the team that its cluster file names as `owner`, or None if there is none."""
        owners = self._others.values.get(OWNERS_KEY, {})
        names = values_under(failover.SERVICES, self._fencing.values)
        return {name: owners.get(entry_path("failover", name)) for name in names}

    @property
    def written(self) -> dict[str, Declaration]:
        """The declarations as they are stored: those of cluster-scoped classes still have their own `nodes`."""
        return self._declarations.values

    @property
    def undecodable(self) -> dict[str, str]:
        """Why this node cannot read some declarations, by name. It keeps enforcing their previous versions."""
        return self._declarations.problems

    @property
    def current_report(self) -> TurnReport | None:
        """The last outcome of the turn that this node is taking, or None if it has no turn or no outcome yet."""
        turn_id = self.rollout.progress.active_turn(self._definition_id)
        if self._report is None or self._report.turn != turn_id:
            return None
        if self.readings != self.applied.readings:
            return None  # The turns that follow need the new values.
        return self._report

    def assignment(self, node_name: str) -> Assignment:
        """Return what this node must enforce now."""
        self._assigned = Node(self._definition_id, node_name, labels=self.labels)
        owners = read_owners(self._others.values)
        removal_owners = {name: removal.owner for name, removal in self.removals.items()}
        assignment = self.rollout.assignment(self._assigned)
        assignment = with_readings(assignment, self.rollout, self._assigned, self._list_reporters())
        self._collected = assignment.collected
        token = self.revision(GUARD_KEY) if LEFTOVERS_KEY in self._others.values else None
        self._unmatched = self._list_unmatched()
        version = self._history.values.get("", Head()).newest or None
        return assignment._replace(
            owners=owners | removal_owners,
            finishing_token=token,
            unmatched=self._unmatched,
            settings_version=version,
            normal_forms=self.applied.normal_forms,
            verdicts=read_verdicts(self._fencing.values.get(VERDICTS_KEY)),
        )

    def _list_reporters(self) -> list[Node]:
        """Return all nodes and actors with their readings, or none if no reference needs those."""
        if not self.rollout.shared_references:
            return []
        return read_nodes(self._fencing.values | self._others.values, (), self.rollout.wanted)

    def _has_other_readings(self) -> bool:
        """Return whether a value that this node takes from others has changed since its last assignment."""
        if not self._collected:
            return False
        return collect(self._collected, self.rollout.wanted, self._list_reporters()) != self._collected

    def _list_unmatched(self) -> tuple[Declaration, ...]:
        """Return the declarations whose selectors match none of the defined nodes."""
        labels = [each.get("labels", {}) for each in values_under(NODES_PREFIX, self._others.values).values()]
        return list_unmatched(self.declarations.values(), labels)

    def withheld(self, node_name: str) -> list[str]:
        """Return the declarations of which this node does not enforce the newest version now."""
        names = self.rollout.withheld(Node(self._definition_id, node_name, labels=self.labels))
        # This leaves the tombstones out.
        return [name for name in names if name in self.declarations]

    def revision(self, key: str) -> int:
        """Return the revision of a key in `FENCING_PREFIXES`, or 0."""
        return self._fencing.revisions.get(key, 0)

    def report(self, report: TurnReport) -> None:
        """Note how this node's turn went, unless that turn is over. The `RolloutDriver` then stores the report."""
        if report.turn == self.rollout.progress.active_turn(self._definition_id):
            # `absent` names what the turn could not try here. That matters only for changes that still need proof.
            absent = tuple(sorted(self.rollout.unproved.intersection(report.absent)))
            self._report = replace(report, message=report.message[:MAX_MESSAGE_LENGTH], absent=absent)
            self.rollout_changed.set()

    async def follow(self, on_change: Callable[[bool], Awaitable[None]]) -> None:
        """Keep the copy current until cancelled.

        `on_change` is awaited after each batch that may concern this node. Its argument is true for the first one.
        """
        prefixes = (PREFIX, HEAD_KEY, PREREQUISITES_PREFIX, self._caught_up_key, *FENCING_PREFIXES, *OTHER_PREFIXES)
        is_first = True
        async for batch in RegistryWatch(self._bus, prefixes, poll=POLL_SECONDS).batches():
            self.settled = False
            self._declarations.apply(batch)
            self._fencing.apply(batch)
            has_other_keys = self._others.apply(batch)
            self._history.apply(batch)
            self._caught_up.apply(batch)
            self._prerequisites.apply(batch)
            written = self.applied
            if self._applied.apply(batch):
                self.applied = self._applied.values.get("", Applied())  # The key is the whole prefix, which leaves "".
            # A new assignment discards a running save, so a node's own notes for others must not cause one.
            has_other_applied = (
                replace(self.applied, is_copying=written.is_copying, readings=written.readings) != written
            )
            if self._update_rollout(batch) or has_other_applied or (has_other_keys and self._has_other_readings()):
                await on_change(is_first)
            is_first = False
            self.settled = True
            # This wakes those that wait in `catch_up`. Later ones wait for a new event.
            self._updated.set()
            self._updated = asyncio.Event()

    async def catch_up(self) -> None:
        """Wait until the copy is as new as a linearizable read. Raises CoveyError, such as NoQuorum."""
        while True:
            updated = self._updated  # It is taken before the read, so that no update during the read is missed.
            current = {item.key: item.mod_revision for item in await read_prefix(self._bus, self._fencing_prefixes)}
            if self.settled and current == self._fencing.revisions:
                return
            await updated.wait()

    async def catch_up_within(self, seconds: float, subject: str) -> None:
        """Like `catch_up`, but raise Timeout after some seconds. Its message names the `subject` that is needed."""
        try:
            async with asyncio.timeout(seconds):
                await self.catch_up()
        except TimeoutError:
            raise Timeout(f"this node has not received {subject} yet") from None

    async def save_applied(self, current: Callable[[], Applied]) -> None:
        """Store what this node has applied, if that has changed. Raises CoveyError.

        `current` is called under the lock, so that a write that had to wait stores the newest state.
        """
        async with self._save_lock:
            if (applied := current()) != self.applied:
                value = {"node": self._node, **msgspec.to_builtins(applied)}
                put = Operation("put", self._applied_key, value)
                if not (await call_registry(self._bus).txn(compare=self.guards, then=(put,))).succeeded:
                    raise ChangedMeanwhile("this node is no longer the actor")
                self.applied = applied

    async def save_caught_up(self, caught_up: CaughtUp) -> None:
        """Store the labels with which this node has caught up. Raises CoveyError."""
        await call_registry(self._bus).put(key=self._caught_up_key, value=msgspec.to_builtins(caught_up))

    def _update_rollout(self, batch: RegistryBatch) -> bool:
        """Bring `rollout` up to date. Return False if the batch is only a step that concerns other nodes' turns."""
        self.rollout_changed.set()
        progress = decode_progress(self._fencing.values.get(PROGRESS_KEY))
        reports = (APPLIED_PREFIX, self._caught_up_key)
        keys = {change.key for change in batch.changes if not change.key.startswith(reports)}
        has_new_declarations = any(key.startswith((PREFIX, ACTORS_PREFIX)) for key in keys)
        has_new_apply = GUARD_KEY in keys  # Each apply that changes a declaration rewrites this key.
        has_new_changes = CHANGES_KEY in keys or REMOVALS_KEY in keys
        # A listing is a batch that replaces the whole copy.
        if batch.is_listing or has_new_declarations or has_new_apply or has_new_changes:
            self._replace_rollout(progress)
            return True
        own_progress_before = self.rollout.progress_of(self._assigned)
        self.rollout.set_progress(progress)
        other_definitions = {key for key in keys if key.startswith(NODES_PREFIX)} - {self._definition_key}
        if other_definitions and self._list_unmatched() != self._unmatched:
            return True
        keys -= other_definitions
        return bool(keys - {PROGRESS_KEY, HEAD_KEY}) or self.rollout.progress_of(self._assigned) != own_progress_before

    def _replace_rollout(self, progress: Progress) -> None:
        """Build `rollout` and `tombstones` again, since the declarations, the changes or the removals are new."""
        self.actors = read_actors(self._fencing.values)
        self.declarations = assign_to_actors(self._declarations.values, self.actors)
        removals = msgspec.convert(self._fencing.values.get(REMOVALS_KEY, {}), Removals)
        self.removals = {item.tombstone_name: item for item in removals.items}
        tombstones = removals.tombstones()
        own_id = self._definition_id
        self.tombstones = {name: each.for_node(own_id) for name, each in tombstones.items() if own_id in each.nodes}
        changes = decode_changes(self._others.values.get(CHANGES_KEY))
        self.rollout = Rollout(with_shared_rollouts(self.declarations) | tombstones, changes, progress)

"""Starts rollouts, stores this node's outcomes, and advances the cluster's rollout.

There is no leader. The online node with the lowest number stores each step at once, and the others do if it has not.

`state.py` defines the terms. A *hold* follows a restore: nothing changes until `covey cluster resume`. A failover
service is *vacant* if it should run, but no node has begun to start it.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.client.registry.mirror import RegistryMirror
from covey.components.client.registry.watch import RegistryWatch
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import Finding
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.interfaces.rollouts import FAILED_STATES, RolloutStatus
from covey.components.management.declared.model.actors import Actors, actor_number, assign_to_actors, read_actors
from covey.components.management.declared.model.declaration import GUARD_KEY, Declaration, source_name
from covey.components.management.declared.model.halts import HaltedStep
from covey.components.management.declared.model.linked_secrets import with_shared_rollouts
from covey.components.management.declared.store.actors import list_writes, with_actors
from covey.components.management.declared.store.halts import read_halted
from covey.components.records.declarations import controller_of
from covey.components.records.hold import HELD
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.messages import SERVICE
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.rpc.change_router import audit
from covey.errors import Busy, CoveyError
from msgspec import UNSET
from msgspec.structs import replace

from .blame import has_held_up_changes, needs_continuation
from .mirror import DeclarationMirror
from .readings import can_dequeue
from .services import Service, read_services
from .state import Node, Progress, Rollout, RolloutState, TurnReport
from .status import as_continuing, describe_rollout
from .stored import CHANGES_KEY, CLUSTER_PREFIXES, PROGRESS_KEY, REPORTS_PREFIX, encode_rollout, read_nodes, read_owners
from .succession import Identify, needs_secret_rollout, successor
from .turns import advance

log = logging.getLogger(__name__)

TICK_SECONDS = 0.5
"""How often an open rollout is checked for nodes that have joined, left or stayed silent."""

TAKEOVER_SECONDS = 1.0
"""How long a node leaves a step to each online node with a lower number."""

GATHER_SECONDS = 1.0
"""How long a step that nobody waits for is put off. Each step wakes all nodes, so it should cover many reports."""

ABSENCE_SECONDS = 5.0
"""How long a node may be missing during its turn. New polling intervals restart its Resource Manager, for example."""

VACANCY_SECONDS = 120.0
"""How long a rollout waits for a node to start a failover service. After that, the service may need the change."""

CATCH_UP_SECONDS = 3.0
"""How long a query waits for this node's copy of the rollout to be current."""

RETRY_SECONDS = (0.2, 2.0)
"""The first and the longest pause after a failure to store a report or a step."""

MAX_RETRY_ATTEMPTS = 8
"""How often `rollout retry` tries to store its rollout while nodes advance the present one."""


class Cluster(NamedTuple):
    """The defined nodes, the failover services, and the owners of the declarations."""

    nodes: list[Node]
    services: list[Service]
    owners: dict[str, str | None]


class _Sighting(NamedTuple):
    """A revision of the progress, and since when something has been true of it."""

    revision: int
    since: float


class RolloutDriver:
    """This node's part in the cluster's rollouts."""

    def __init__(self, bus: Client, node: int, table: VersionTable, mirror: DeclarationMirror) -> None:
        self._bus = bus
        self._node = node
        self._table = table
        self._mirror = mirror
        self._actors = ActorDirectory(bus, table)
        self._clock = asyncio.get_running_loop().time
        self._entries: dict[str, Any] = {}
        """The nodes, their reports and the failover services, which are followed while a rollout is open."""
        self._first_seen: dict[str, float] = {}
        """When this node first saw each turn. The clocks of the nodes may differ, so no such time is stored."""
        self._missing_since: dict[str, float] = {}
        """Since when the node of each active turn has been offline."""
        self._vacant_since: dict[str, float] = {}
        """Since when each failover service has been vacant."""
        self._progress_seen = _Sighting(0, 0.0)
        """Since when this node has had the present progress, or when it last found that this needs no step."""
        self._step_due: _Sighting | None = None
        """Since when the progress has needed a step."""

    async def run(self) -> None:
        """Work on each rollout while it is open, until cancelled."""
        while True:
            await self._mirror.rollout_changed.wait()
            self._mirror.rollout_changed.clear()
            if self._mirror.rollout.progress.is_open:
                async with asyncio.TaskGroup() as tasks:
                    following = tasks.create_task(self._follow_entries())
                    await self._drive()
                    following.cancel()
                self._entries = {}
                self._vacant_since = {}

    @property
    def is_held(self) -> bool:
        """Whether the cluster is held after a restore."""
        return self._mirror.held

    async def status(self) -> RolloutStatus:
        """Describe the last rollout. Raises CoveyError unless that is known to be current."""
        nodes = (await self._fetch_cluster()).nodes
        status = self._describe(nodes)
        if not self.is_held and has_held_up_changes(self._mirror.rollout, nodes):
            status = as_continuing(status)
        for index, row in enumerate(status.nodes):
            if controller := controller_of(row.name):  # An actor gets the number of the node that plays it, or 0.
                status.nodes[index] = replace(row, number=await self._actors.find_holder(controller) or 0)
        if all(row.state != "offline" for row in status.nodes):
            return status
        # A node may be offline because it is in another cluster now, which its row then says.
        clusters = {node.number: node.other_cluster for node in await call_dcm(self._bus).node_ls()}
        rows = [replace(row, other_cluster=clusters.get(row.number, UNSET)) for row in status.nodes]
        return replace(status, nodes=rows)

    def _describe(self, nodes: list[Node]) -> RolloutStatus:
        """Return the status. During a hold, what would be running is waiting, since no node changes anything."""
        declarations_revision = self._mirror.revision(GUARD_KEY)  # Each change of a declaration rewrites that key.
        status = describe_rollout(self._mirror.rollout, nodes, declarations_revision)
        if not (self._mirror.held and status.is_open):
            return status
        rows = [replace(row, state="waiting") if row.state == "applying" else row for row in status.nodes]
        status = replace(status, nodes=rows, hint="see `covey cluster resume --plan`")
        if status.state in ("running", "waiting"):
            return replace(status, state="waiting", message=f"the rollout waits: {HELD}")
        return status

    async def plan_after_hold(self, names: Collection[str], nodes: Collection[str]) -> dict[str, Any]:
        """Return the registry values of a rollout of `names` and of all open changes. One of `nodes` goes first.

        This is for the end of a hold. The previous versions are as outdated as the restored backup. So the changes are
        rolled out as if they were new declarations, and a node leaves their resources alone until its turn.
        """
        cluster = await self._fetch_cluster()
        present = self._mirror.rollout
        changing = {*names, *present.changes}
        if not changing:
            return {}
        settled = {name: declaration for name, declaration in present.wanted.items() if name not in changing}
        cluster.nodes.sort(key=lambda node: node.name not in nodes)  # This moves `nodes` to the front.
        return encode_rollout(next_rollout(Rollout(settled, {}, Progress()), present.wanted, cluster))

    async def findings(self) -> list[Finding]:
        """Report a rollout that cannot continue, and the nodes that keep failing."""
        nodes = (await self._fetch_cluster()).nodes
        status = self._describe(nodes)
        findings = list(_find_failing_nodes(self._mirror.rollout, nodes))
        findings += _describe_halted(await read_halted(self._bus), nodes)
        findings += _find_standstill(self._mirror.rollout, nodes, status)
        return findings

    async def retry(self, *states: RolloutState, names: Collection[str] | None = None) -> bool:
        """Store a new rollout that retries the failed declarations `names`, or all. Return whether one was stored.

        Nothing is done unless the rollout is in one of `states`, or one of those declarations is parked. Raises Busy.
        """
        for _ in range(MAX_RETRY_ATTEMPTS):
            cluster = await self._fetch_cluster()
            present = self._mirror.rollout
            has_parked = any(names is None or source_name(name) in names for name in present.parked)
            if describe_rollout(present, cluster.nodes).state not in states and not has_parked:
                return False
            if await self._store_rollout(next_rollout(present, present.wanted, cluster, listed=names)):
                return True
        raise Busy("the rollout keeps changing; nothing was retried", "try again")

    async def reassign(self, actors: Actors) -> None:
        """Store which classes are cluster-scoped, with a rollout of the declarations that so get other nodes.

        Raises CoveyError, such as Busy.
        """
        for _attempt in range(MAX_RETRY_ATTEMPTS):
            cluster = await self._fetch_cluster(actors)
            present = self._mirror.rollout
            wanted = {**present.wanted, **with_shared_rollouts(assign_to_actors(self._mirror.written, actors))}
            values, obsolete = list_writes(self._mirror.actors, actors)
            values |= encode_rollout(next_rollout(present, wanted, cluster, listed=()))
            if await self._store(values, [*obsolete, CHANGES_KEY]):
                return
        raise Busy("the rollout keeps changing, so the declarations have not followed their classes' scopes")

    async def continue_rollout(self) -> None:
        """Store a successor if queued changes, those of owners that have not failed, or this node need turns.

        No failed declaration is retried. The caller asks again while the need lasts. Raises CoveyError.
        """
        cluster = await self._fetch_cluster()
        present = self._mirror.rollout
        if self._mirror.held:
            return  # The changes wait until the hold ends.
        needs_turn = any(needs_secret_rollout(present, node) for node in cluster.nodes if node.number == self._node)
        if needs_turn or needs_continuation(present, cluster.nodes) or can_dequeue(present, cluster.nodes):
            rollout = next_rollout(present, present.wanted, cluster, listed=())
            rollout.set_progress(replace(rollout.progress, arriving=present.progress.arriving))
            await self._store_rollout(rollout)

    async def _fetch_cluster(self, actors: Actors | None = None) -> Cluster:
        """Read the nodes and the failover services, and wait until the mirror is current too. Raises CoveyError.

        `actors` are to replace the stored ones.
        """
        catching_up = self._mirror.catch_up_within(CATCH_UP_SECONDS, "the current state of the rollout")
        entries, _ = await asyncio.gather(read_prefix(self._bus, CLUSTER_PREFIXES), catching_up)
        values = {entry.key: entry.value for entry in entries} if actors is None else with_actors(entries, actors)
        return read_cluster(values, self._table, self._mirror.rollout)

    async def _follow_entries(self) -> None:
        """Keep `_entries` current, until cancelled.

        Only the node that stores each step at once needs each report at once. The others pause between their reads, or
        each node's report would wake all nodes.
        """
        prefixes = (*CLUSTER_PREFIXES, REPORTS_PREFIX)
        entries = RegistryMirror[Any](prefixes)
        async for batch in RegistryWatch(self._bus, prefixes).batches():
            entries.apply(batch)
            self._entries = entries.values
            self._mirror.rollout_changed.set()
            if any(node < self._node for node in self._table.nodes):
                await asyncio.sleep(TICK_SECONDS)

    async def _drive(self) -> None:
        """Store this node's reports and the rollout's steps, until the rollout is complete."""
        retry = RetryDelay(*RETRY_SECONDS)
        while self._mirror.rollout.progress.is_open:
            self._mirror.rollout_changed.clear()
            try:
                await self._store_report()
                await self._advance()
            except CoveyError as error:
                await retry.wait_after(error, log, "advance the rollout")
                continue
            retry.reset()
            await wait_for_event(self._mirror.rollout_changed, TICK_SECONDS)

    async def _store_report(self) -> None:
        """Store the outcome of this node's turn, if the stored report differs from it.

        The two are compared each time, because a delayed earlier write may overwrite a newer report. The write requires
        an unchanged progress. It could otherwise arrive after the end of the rollout has deleted the reports.
        """
        key = f"{REPORTS_PREFIX}{self._node}"
        report = self._mirror.current_report
        if report is None:
            return
        if key in self._entries and msgspec.convert(self._entries[key], TurnReport) == report:
            return
        value = msgspec.to_builtins(report)
        if await self._store({key: value}):
            self._entries[key] = value

    async def _advance(self) -> None:
        """Store the next step, if there is one and the nodes with lower numbers have had their time to store it."""
        rollout = self._mirror.rollout
        revision = self._mirror.revision(PROGRESS_KEY)
        now = self._clock()
        if self._mirror.held:
            self._first_seen = {}  # No node changes anything until `covey cluster resume`, so no turn runs out.
            return
        numbers = list_online(self._table, self._mirror.actors, rollout.progress.arriving)
        nodes = read_nodes(self._entries, numbers, rollout.wanted)
        ages = self._measure_turns(rollout.progress, nodes, now)
        online = [node.number for node in nodes if node.is_online and not node.is_actor]
        if self._node not in online:
            return  # This node does not know yet who is online, or it is an actor, which only stores its reports.
        excused = self._excuse_short_absences(nodes, rollout.progress, now)
        services = self._end_long_vacancies(read_services(self._entries), now)

        # The delay applies twice: before this node computes a step, and again before it stores one.
        delay = online.index(self._node) * TAKEOVER_SECONDS
        if self._progress_seen.revision != revision:
            self._progress_seen = _Sighting(revision, now)
        if now < self._progress_seen.since + delay:
            return  # Computing a step is costly, and another node is still making them.
        reports = {key: value for key, value in self._entries.items() if key.startswith(REPORTS_PREFIX)}
        progress = advance(rollout, excused, msgspec.convert(list(reports.values()), list[TurnReport]), ages, services)
        if progress == rollout.progress:
            self._step_due = None
            self._progress_seen = _Sighting(revision, now)
            if needs_continuation(rollout, excused) or can_dequeue(rollout, excused):
                await self.continue_rollout()
            return
        if self._step_due is None or self._step_due.revision != revision:
            self._step_due = _Sighting(revision, now)
        if _only_notes_successes(rollout.progress, progress):
            delay += GATHER_SECONDS
        if now < self._step_due.since + delay:
            return

        previous_state = rollout.progress.state
        # A complete rollout keeps only its progress.
        obsolete = [] if progress.is_open else [CHANGES_KEY, *reports]
        is_stored = await self._store({PROGRESS_KEY: msgspec.to_builtins(progress)}, obsolete)
        # This node or another has replaced that revision, so no further step is due for it.
        self._step_due = _Sighting(revision, math.inf)
        # Only the node that has stored the step logs it, and only if the rollout has stopped running.
        if is_stored and progress.state not in (previous_state, "running"):
            await self._log_new_state(rollout, progress, nodes)

    def _measure_turns(self, progress: Progress, nodes: list[Node], now: float) -> dict[str, float]:
        """Return the seconds since this node first saw each turn, by the turn's id. Former turns are forgotten.

        Copying data may take longer than a turn's limit, so a turn without a failure starts to age only after that.
        """
        self._first_seen = {each.id: self._first_seen.get(each.id, now) for each in progress.turns.values()}
        for node in nodes:
            turn = progress.turns.get(node.id)
            if node.is_copying and turn and turn.state == "applying":
                self._first_seen[turn.id] = now
        return {turn: now - seen for turn, seen in self._first_seen.items()}

    def _excuse_short_absences(self, nodes: list[Node], progress: Progress, now: float) -> list[Node]:
        """Count a node as online until it has been missing from its turn for `ABSENCE_SECONDS`."""
        missing = [turn for node in nodes if not node.is_online and (turn := progress.active_turn(node.id))]
        self._missing_since = {turn: self._missing_since.get(turn, now) for turn in missing}
        excused = {turn for turn, since in self._missing_since.items() if now < since + ABSENCE_SECONDS}
        return [node._replace(is_online=True) if progress.active_turn(node.id) in excused else node for node in nodes]

    def _end_long_vacancies(self, services: list[Service], now: float) -> list[Service]:
        """Count a service as stopped once it has been vacant for `VACANCY_SECONDS`."""
        vacant = [service.name for service in services if service.state == "vacant"]
        self._vacant_since = {name: self._vacant_since.get(name, now) for name in vacant}
        overdue = {name for name, since in self._vacant_since.items() if now > since + VACANCY_SECONDS}
        return [each._replace(state="stopped", owner="") if each.name in overdue else each for each in services]

    async def _store_rollout(self, rollout: Rollout) -> bool:
        """Put a rollout in place of the mirror's, unless that is outdated. Return whether it was stored."""
        # A rollout in which no node needs a turn is complete at once, and has no changes to overwrite the old ones.
        return await self._store(encode_rollout(rollout), obsolete=[CHANGES_KEY])

    async def _store(self, values: Mapping[str, Any], obsolete: Iterable[str] = ()) -> bool:
        """Write `values` and delete the other `obsolete` keys. Return False if the mirror's progress is outdated.

        The caller must have awaited nothing since it has read that progress.
        """
        puts = [Operation("put", key, value) for key, value in values.items()]
        deletions = [Operation("delete", key) for key in obsolete if key not in values]
        compare = (Comparison(PROGRESS_KEY, self._mirror.revision(PROGRESS_KEY)), *self._mirror.guards)
        result = await call_registry(self._bus).txn(compare=compare, then=(*puts, *deletions))
        return result.succeeded

    async def _log_new_state(self, rollout: Rollout, progress: Progress, nodes: list[Node]) -> None:
        """Write a new state of the rollout to the log and the audit trail."""
        message = describe_rollout(Rollout(rollout.wanted, rollout.changes, progress), nodes).message
        log.log(logging.WARNING if progress.is_open else logging.INFO, "%s", message)
        details = {"rollout": progress.id, "message": message}
        no_user = -1  # The step is covey's own, so there is no uid to record.
        await audit(self._bus, SERVICE, no_user, "rollout", progress.state, details)


def _only_notes_successes(before: Progress, after: Progress) -> bool:
    """Return whether a step does nothing but end some successful turns, while others are still running."""
    if after.state != "running" or replace(after, turns=before.turns) != before:
        return False
    changed = [record for node, record in after.turns.items() if record != before.turns.get(node)]
    return all(record.state == "done" for record in changed) and any(map(after.active_turn, after.turns))


def _find_failing_nodes(rollout: Rollout, nodes: Iterable[Node]) -> Iterator[Finding]:
    """Yield an error for each online node that keeps retrying a declaration outside a turn."""
    for node in nodes:
        names = node.failing.keys() & rollout.wanted.keys()
        if node.is_online and names:
            name = min(names)  # One is enough, and it should be the same each time.
            message = f"resources/{source_name(name)} keeps failing on {node.name}: {node.failing[name]}"
            number = None if node.is_actor else node.number
            yield Finding("doctor.rollout", "error", number, message, "see `covey cluster drift`")


def _describe_halted(halted: Iterable[tuple[int, HaltedStep]], nodes: Iterable[Node]) -> Iterator[Finding]:
    """Yield an error for each halted step, given with the number of its node."""
    names = {node.number: node.name for node in nodes}
    for number, step in halted:
        if number in names:
            message = f"on {names[number]}, {step.describe()}"
            yield Finding("doctor.rollout", "error", number if number > 0 else None, message, step.hint)


def _find_standstill(rollout: Rollout, nodes: list[Node], status: RolloutStatus) -> Iterator[Finding]:
    """Yield a finding if the rollout cannot go on by itself, or has left a failed change behind."""
    if status.state in FAILED_STATES:
        yield Finding("doctor.rollout", "error", None, status.message, status.hint)
    elif rollout.parked:  # The alert lasts while other changes are rolled out.
        # Without the present turns, the description is only about the failure of the parked changes.
        without_turns = Rollout(rollout.wanted, rollout.changes, Progress(state="halted"))
        halted = describe_rollout(without_turns, nodes)
        yield Finding("doctor.rollout", "error", None, halted.message, halted.hint)
    elif status.state == "waiting":
        yield Finding("doctor.rollout", "warning", None, status.message, status.hint)


def list_online(table: VersionTable, actors: Actors, arriving: Collection[str]) -> list[int]:
    """Return the numbers of the nodes that have a Resource Manager, and of the actors that some node can play.

    An actor counts as online while an online node has one of its classes, and so also during a takeover. It counts
    already if one of its classes is `arriving`: the controller settings of the same apply are about to add it.
    """
    available = {*table.cluster_classes, *arriving}
    return [*{actor_number(controller) for cls, controller in actors.items() if cls in available}, *table.nodes]


def read_cluster(
    values: Mapping[str, Any], table: VersionTable, present: Rollout, arriving: Collection[str] = ()
) -> Cluster:
    """Interpret the values under `CLUSTER_PREFIXES`. An apply may bring further classes, which are `arriving`."""
    online = list_online(table, read_actors(values), {*arriving, *present.progress.arriving})
    return Cluster(read_nodes(values, online, present.wanted), read_services(values), read_owners(values))


def next_rollout(
    present: Rollout,
    wanted: Mapping[str, Declaration],
    cluster: Cluster,
    identify: Identify = lambda declaration: None,
    listed: Collection[str] | None = None,
) -> Rollout:
    """Return the rollout that replaces the `present` one and leads to `wanted`, with a new id.

    Of the failed changes, only the `listed` ones are retried, or all for None. `identify` tells the resource of a
    declaration, so that a renamed one is recognised. By default, none is.
    """
    start = Progress(id=secrets.token_hex(6), started=current_timestamp())
    return successor(present, wanted, cluster.nodes, start, identify, cluster.services, listed, cluster.owners)

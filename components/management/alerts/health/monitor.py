"""Keep the health classes current while a condition or a watcher needs them, and read them on demand otherwise."""

import asyncio
import logging
import math
import secrets
from collections.abc import Sequence
from pathlib import Path

import msgspec
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.client.registry.listing import read_prefix
from covey.components.client.registry.watch import RegistryWatch
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import LocalChanges
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.liveness.departures import DEPARTURES_PREFIX
from covey.components.liveness.messages import VIEW_TOPIC
from covey.components.management.alerts.conditions.abandoned_alerts import (
    MOVED_REASON,
    UNDEFINED_REASON,
    end_alerts_of_departed_nodes,
    end_own_alerts,
)
from covey.components.management.alerts.conditions.local_alerts import LocalAlerts
from covey.components.management.alerts.conditions.responses import Responder
from covey.components.management.alerts.conditions.sent_alerts import SentAlerts
from covey.components.management.alerts.messages import ConditionsChanged, Undecided
from covey.components.records.failover import DEVICE_PROBLEMS, FENCED, PREFIX
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.classes.version_exchange import Member
from covey.components.resources.effects import EffectRunner
from covey.components.resources.host import ResourcesHost
from covey.components.resources.messages import ROLLOUT_KEY, WatchLocal
from covey.components.resources.model.health_classes import (
    CLUSTER_CLASSES,
    CLUSTER_NODE,
    CLUSTER_REGISTRY,
    FAILOVER_SERVICE,
    FINDING,
    HEALTH_CLASSES,
    NODE_HEALTH,
)
from covey.controllers.api.base import Node
from covey.errors import CoveyError

from .classes import HealthClasses
from .cluster_alerts import needs_all_findings
from .lost_senders import LostSenders
from .machine import Assigned, HealthMachine, Listed
from .own_alerts import OwnAlerts
from .sources import HealthSources
from .table import HealthTable

log = logging.getLogger(__name__)

MIN_INTERVAL_SECONDS = 1.0
"""The shortest pause between two background reads of a class, and the first delay after a failure."""

CLASS_BY_PREFIX = {
    PREFIX: FAILOVER_SERVICE,
    FENCED: CLUSTER_NODE,
    DEVICE_PROBLEMS: FINDING,
    DEPARTURES_PREFIX: CLUSTER_NODE,
}
"""The class that a change of these keys outdates."""

NODE_STATE_TOPIC = "dcm.state"


class HealthMonitor:
    """Drives the `HealthMachine`, and evaluates the conditions on this node's own health."""

    def __init__(self, host: ResourcesHost, node: Node, classes: HealthClasses) -> None:
        context, settings, background = host.context, host.settings, host.background
        clock, format_time = host.clock, host.machine.format_time
        self.classes = classes
        self.clock = clock
        self.sent_alerts = SentAlerts(
            context.bus, node.number, Path(context.local.state_dir), context.local.cluster_id, context.local.nodes
        )
        note = self.sent_alerts.note
        self.local_alerts = LocalAlerts(
            context.bus,
            background,
            node,
            Path(context.local.folder),
            format_time,
            classes.descriptions,
            note,
            clock.now,
        )
        self._own_alerts = OwnAlerts(self.local_alerts, classes.descriptions[NODE_HEALTH])
        self._bus = context.bus
        self._settings = settings
        self._clock = asyncio.get_running_loop().time
        self._sources = HealthSources(context, clock)
        self._node = node.number
        self._is_first_member = False
        self._lost_senders = LostSenders(context.bus)
        self._machine = HealthMachine(node.number, secrets.token_hex(8), settings, classes.descriptions, format_time)
        self._runner = EffectRunner(context.bus, self._machine, background)
        self._responder = Responder(
            context.bus, background, node, self._runner.feed, note, clock.now, classes.descriptions
        )
        self._runner.on("respond", self._responder.respond)
        self._runner.on("log_transition", self._responder.log_transition)
        self._runner.on("bad_condition", lambda body: log.warning("cannot evaluate %(name)s: %(reason)s", body))
        self._definitions: ConditionsChanged | None = None
        self._evaluates_all_findings = False
        self._assignment_outdated = asyncio.Event()
        self._is_evaluating = asyncio.Event()
        self._nodes_changed = asyncio.Event()
        # A renamed node uses its former name for its own alerts until it restarts, so all names are kept.
        self._node_names = {(number, node["name"]) for number, node in context.local.nodes.items()}
        self._moved_nodes: frozenset[int] = frozenset()  # Those whose alerts this node has ended.
        self._is_moving = False
        self._outdated = {cls: asyncio.Event() for cls in HEALTH_CLASSES}
        self._read_locks = {cls: asyncio.Lock() for cls in HEALTH_CLASSES}
        self._read_at = dict.fromkeys(HEALTH_CLASSES, -math.inf)
        self._watched_until = dict.fromkeys(HEALTH_CLASSES, -math.inf)

    async def run(self) -> None:
        """Work until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._runner.driver.failed())
                tasks.create_task(self.clock.follow(on_change=self._outdated[NODE_HEALTH].set))
                tasks.create_task(self.local_alerts.run())
                tasks.create_task(self.sent_alerts.keep_saved())
                tasks.create_task(self.sent_alerts.end_lost_alerts(self._responder, self.local_alerts.records_by_path))
                tasks.create_task(self._follow_node_state())
                tasks.create_task(self._follow_views())
                tasks.create_task(self._follow_assignment())
                tasks.create_task(self._follow_registry())
                tasks.create_task(self._follow_departed_nodes())
                for cls in HEALTH_CLASSES:
                    tasks.create_task(self._keep_current(cls))
        finally:
            self._runner.driver.stop()

    def set_definitions(self, definitions: ConditionsChanged) -> None:
        """Update the conditions and responses."""
        self._definitions = self.sent_alerts.definitions = definitions
        self._lost_senders.set_recovery(definitions.recovered_at)
        self.local_alerts.set_definitions(definitions)
        self._assignment_outdated.set()

    def set_members(self, members: Sequence[Member]) -> None:
        """Update the members of `sys.resources`, in the order in which they joined."""
        self._is_first_member = bool(members) and members[0][0] == self._node
        self.sent_alerts.note_senders(member[0] for member in members)
        self._assignment_outdated.set()

    def undecided(self) -> list[Undecided]:
        """Count the resources that a cluster-wide condition lacks values for, if this node evaluates them."""
        return self._machine.alerts.undecided() if self._machine.alerts else []

    async def read(self, cls: str, fresh: bool) -> HealthTable:
        """Return a class with current values. `Finding` is costly, so its last listing is reused unless `fresh`."""
        max_age = self.classes.descriptions[cls].poll_every if cls == FINDING and not fresh else 0.0
        return await self._read(cls, self._clock() - max_age)

    async def watch(self, query: WatchLocal) -> LocalChanges:
        """Wait for changes to a class."""
        was_watched = self._watched_until[query.cls] > self._clock()
        until = self._clock() + query.wait + self._settings.watch_retention
        self._watched_until[query.cls] = max(until, self._watched_until[query.cls])
        if not was_watched:
            await self.read(query.cls, fresh=False)  # Changes from before the watch must not be reported to it.
            self._outdated[query.cls].set()
        result: LocalChanges = await self._runner.long_poll(query)
        return result

    async def _read(self, cls: str, since: float, in_background: bool = False) -> HealthTable:
        """Read a class, unless a successful read began after `since`. Concurrent callers share a read.

        A whole `covey doctor` makes every node probe its neighbours, so it runs only for someone who needs its result.
        """
        table = self._machine.tables[cls]
        async with self._read_locks[cls]:
            is_watched = self._watched_until[cls] > self._clock()
            brief = in_background and not is_watched and not self._evaluates_all_findings
            is_insufficient = table.listing.is_brief and not brief
            is_retry_due = table.listing.failure and self._read_at[cls] < self._clock() - 1.0
            if self._read_at[cls] <= since or is_insufficient or is_retry_due:
                started_at = self._clock()
                self._runner.feed(Listed(cls, started_at, await self._sources.read(cls, brief)))
                self._read_at[cls] = started_at
        return table

    async def _keep_current(self, cls: str) -> None:
        outdated, interval, failures = self._outdated[cls], self.classes.descriptions[cls].poll_every, 0
        while True:
            outdated.clear()
            is_evaluated = cls == NODE_HEALTH or cls in self._machine.evaluated_since
            if not is_evaluated and self._watched_until[cls] <= self._clock():
                await outdated.wait()
                continue
            recovered_at = self._definitions.recovered_at if self._definitions else 0
            table = await self._read(cls, self._clock(), in_background=True)
            if cls in self._machine.evaluated_since and table.has_listed(cls):
                await self._find_doubted_rows(table, recovered_at)
            if self._is_evaluating.is_set() and self._sources.moved_nodes != self._moved_nodes:
                self._nodes_changed.set()
            if cls == NODE_HEALTH and cls in self.classes.available() and not self._is_moving:
                (row,) = table.rows(self._clock())
                self._own_alerts.evaluate(self._clock(), row, self.clock.now())
            failures = failures + 1 if table.listing.failure else 0
            delay = min(self._settings.backoff(failures), interval) if failures else interval
            read_at = self._clock()
            await wait_for_event(outdated, delay)
            await asyncio.sleep(read_at + MIN_INTERVAL_SECONDS - self._clock())

    async def _find_doubted_rows(self, table: HealthTable, recovered_at: int) -> None:
        ids = [row.id for row in table.rows(self._clock())] if recovered_at else []
        try:
            if await self._lost_senders.decide(table.description.name, ids, recovered_at):
                self._assignment_outdated.set()
        except CoveyError as error:  # The next listing tries again.
            log.debug("cannot tell which alerts the recovery may have lost: %s", error)

    async def _follow_views(self) -> None:
        async with self._bus.subscribe(VIEW_TOPIC) as events:
            async for event in events:
                self._sources.note_view(event.body["members"], event.body["quorate"])
                self._assignment_outdated.set()
                for cls in (CLUSTER_NODE, CLUSTER_REGISTRY, FAILOVER_SERVICE, NODE_HEALTH):
                    self._outdated[cls].set()

    async def _follow_node_state(self) -> None:
        async with self._bus.subscribe(NODE_STATE_TOPIC) as events:
            async for event in events:
                self._sources.is_leaving = event.body["state"] == "leaving"
                self._is_moving = bool(event.body.get("moving")) and not event.welcome
                if self._is_moving:
                    self._own_alerts.end_all(MOVED_REASON)

    async def _follow_registry(self) -> None:
        """Notice changes to the services, the fencing, the rollout and the nodes. Only the evaluating node needs to."""
        had_failed = False
        while await self._is_evaluating.wait():
            async for batch in RegistryWatch(self._bus, (*CLASS_BY_PREFIX, ROLLOUT_KEY, NODES_PREFIX)).batches():
                if any(change.key.startswith(NODES_PREFIX) for change in batch.changes):
                    self._nodes_changed.set()
                for prefix, cls in CLASS_BY_PREFIX.items():
                    if any(change.key.startswith(prefix) for change in batch.changes):
                        self._outdated[cls].set()
                if batch.is_listing:
                    self._outdated[FAILOVER_SERVICE].set()
                steps = [change.value or {} for change in batch.changes if change.key == ROLLOUT_KEY]
                if steps and had_failed != (has_failed := steps[-1].get("state") in FAILED_STATES):
                    had_failed = has_failed
                    self._outdated[FINDING].set()
                if not self._is_evaluating.is_set():
                    break
            else:
                return  # The connection has been closed.

    async def _follow_departed_nodes(self) -> None:
        retry = RetryDelay(MIN_INTERVAL_SECONDS, MIN_INTERVAL_SECONDS)
        while await self._nodes_changed.wait():
            self._nodes_changed.clear()
            assert self._definitions is not None
            try:
                moved = await self._confirm_moved_nodes()
                await end_alerts_of_departed_nodes(self._bus, moved)
                nodes = await read_prefix(self._bus, NODES_PREFIX)
                names = {node.value["number"]: node.value["name"] for node in nodes}
                undefined = {(number, name) for number, name in self._node_names if number not in names}
                await end_own_alerts(self._bus, sorted(undefined), self._definitions, UNDEFINED_REASON)
                newly_moved = [(number, name) for number, name in names.items() if number in moved - self._moved_nodes]
                await end_own_alerts(self._bus, newly_moved, self._definitions, MOVED_REASON)
                self._moved_nodes = moved
                self._node_names = (self._node_names - undefined) | set(names.items())
                retry.reset()
            except CoveyError as error:
                await retry.wait_after(error, log, "end the alerts of departed nodes")
                self._nodes_changed.set()

    async def _confirm_moved_nodes(self) -> frozenset[int]:
        """Return the nodes that are in another cluster now. One of the last listing may have returned since."""
        if not self._sources.moved_nodes:
            return frozenset()
        return frozenset(node.number for node in await call_dcm(self._bus).node_ls() if node.other_cluster)

    async def _follow_assignment(self) -> None:
        """Evaluate the cluster-wide conditions while this node is the first member of `sys.resources` and has quorum.

        All members see the same order, and a node that returns does not take the task back. Revision checks on the
        records keep a brief overlap harmless.
        """
        while await self._assignment_outdated.wait():
            self._assignment_outdated.clear()
            if self._definitions is None:
                continue
            is_chosen = self._sources.quorate and self._is_first_member
            self._assign([cls for cls in CLUSTER_CLASSES if is_chosen and await self.classes.includes(cls)])

    def _assign(self, classes: Sequence[str]) -> None:
        assert self._definitions is not None
        before = set(self._machine.evaluated_since)
        doubted_ids = {cls: self._lost_senders.doubted_ids.get(cls, frozenset()) for cls in classes}
        self._runner.feed(Assigned(tuple(classes), msgspec.structs.replace(self._definitions, doubted_ids=doubted_ids)))
        for cls in self._machine.evaluated_since.keys() - before:
            self._outdated[cls].set()
        conditions = [condition for condition, _ in self._definitions.conditions.values()]
        evaluates_all_findings = any(map(needs_all_findings, conditions))
        if evaluates_all_findings and not self._evaluates_all_findings:
            self._outdated[FINDING].set()
        self._evaluates_all_findings = evaluates_all_findings
        if bool(classes) != self._is_evaluating.is_set():
            log.info("this node %s the cluster-wide conditions", "evaluates" if classes else "no longer evaluates")
        self._sources.maintains_departures = bool(classes)
        (self._is_evaluating.set if classes else self._is_evaluating.clear)()

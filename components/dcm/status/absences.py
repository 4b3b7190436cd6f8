"""Distinguishes the nodes that are down from those that left the view on purpose or have yet to join.

Finding out takes a request to each missing node. `cluster_status` does not wait for that, so the monitor does it when a
node leaves the view, and keeps the result. That a node is in another cluster takes only a read of the registry.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.values import models
from covey.components.dcm.node.state import LocalNode
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.health import ClusterStatus, NodeAssessment, NodeStatus
from covey.components.liveness.departures import Departure, delete_departure, read_departures, record_departure
from covey.components.liveness.messages import VIEW_TOPIC, ViewChanged
from covey.errors import CoveyError, Malformed
from msgspec import UNSET
from msgspec.structs import replace

log = logging.getLogger(__name__)

JOIN_GRACE_SECONDS = 60.0
"""How long a node may take to join: after this node's join, after its definition, or while it says that it joins."""

RESTART_GRACE_SECONDS = 300.0
"""How long a node whose daemon was stopped gracefully counts as offline. A reboot or an upgrade fits into it."""

PROBE_TIMEOUT_SECONDS = 1.0
"""Seconds for a node outside the view to say what it is doing."""

REPORT_TIMEOUT_SECONDS = 5.0
"""Seconds for the health report of a node that has responded."""

MAX_AGE_SECONDS = 10.0
"""The age at which a result is renewed, if it is in use or depends on a grace period."""

MIN_INTERVAL_SECONDS = 1.0
"""The shortest pause between two assessments in the background."""

MAX_PROBING_MEMBERS = 16
"""All members notice an absence at once, and a request opens a link to a node that may be missing because it is
overloaded. So in a larger view, an assessment in the background relies on the departures alone."""

MAX_LOCATED_NODES = 16
"""If more nodes are missing, none is asked whether it is in another cluster. Each question takes links of its own."""

TRANSITIONAL_PHASES = ("new", "undefined", "checking", "starting", "configuring", "leaving")


def assess_absence(
    node: NodeStatus, departure: Departure | None, is_expected: bool, wall_time: float
) -> NodeAssessment:
    """Assess a node that is not in the view. `is_expected` means that it is too early to miss the node."""
    state: str | None
    if departure is not None and departure.other_cluster:
        reason = f"it is in the cluster {departure.other_cluster}"
        return NodeAssessment(node.number, node.name, "offline", reason, departure.other_cluster)
    if departure is not None and departure.kind == "offline":
        state, reason = "offline", "an operator took it offline"
    elif departure is not None and abs(wall_time - departure.at) < RESTART_GRACE_SECONDS:
        state, reason = "offline", "its daemon was stopped"
    elif is_expected:
        state, reason = None, "it has not joined yet"
    elif departure is not None:
        state, reason = "down", f"its daemon was stopped, and did not return within {RESTART_GRACE_SECONDS:g} s"
    else:
        state, reason = "down", "it has failed or cannot reach the cluster"
    return NodeAssessment(node.number, node.name, state, reason)


@dataclass
class _Absence:
    """One uninterrupted absence from the view. It `is_final` if time alone does not change its assessment."""

    since: float
    assessed_at: float = -math.inf
    is_down: bool = False
    is_final: bool = False
    other_cluster: str = ""


class AbsenceMonitor:
    """Assesses the nodes that are not in the view. `read_status` returns the cluster status without that result.

    `renew_departure` is that of `OtherClusters`.
    """

    def __init__(
        self,
        local_node: LocalNode,
        read_status: Callable[[], Awaitable[ClusterStatus]],
        renew_departure: Callable[[int, float], Awaitable[Departure | None]],
    ) -> None:
        self._renew_departure = renew_departure
        self._local_node = local_node
        self._bus = local_node.bus
        self._read_status = read_status
        self._clock = asyncio.get_running_loop().time
        self._outdated = asyncio.Event()
        self._boot_id = ""
        self._members: set[int] = set()
        # The next two identify nodes by definition id, because a new node may get the number of an undefined one.
        self._former_members: set[str] = set()
        self._absences: dict[str, _Absence] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_views())
            tasks.create_task(self._keep_current())

    async def mark_other_clusters(self, status: ClusterStatus) -> ClusterStatus:
        """Mark the nodes that the registry has in another cluster. If it does not respond, its last answer is used."""
        absent = [node for node in status.nodes if node.state == "offline"]
        if not status.quorate or not absent:
            return status
        absences = {node.number: self._absence_of(node) for node in absent}
        with suppress(CoveyError, TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
                departures = await self._read_departures(absent, maintain=False)
            for number, absence in absences.items():
                absence.other_cluster = departures[number].other_cluster if number in departures else ""
        nodes = []
        for node in status.nodes:
            other_cluster = absences[node.number].other_cluster if node.number in absences else ""
            nodes.append(replace(node, other_cluster=other_cluster, health=UNSET) if other_cluster else node)
        return replace(status, nodes=nodes)

    def mark_down(self, status: ClusterStatus) -> ClusterStatus:
        """Mark the nodes that were last found to be down. Old assessments are renewed in the background."""
        if not status.quorate:
            return status
        nodes = []
        for node in status.nodes:
            absence = self._absence_of(node) if node.state == "offline" else None
            if absence and self._clock() - absence.assessed_at >= MAX_AGE_SECONDS:
                self._outdated.set()
            nodes.append(replace(node, health="down") if absence and absence.is_down else node)
        return replace(status, nodes=nodes)

    async def assess(self, status: ClusterStatus, maintain: bool = False, probe: bool = True) -> list[NodeAssessment]:
        """Assess all nodes of a status with quorum.

        With `maintain`, also update the departures in the registry. With `probe`, also ask the nodes that seem down.
        """
        absences = {node.number: self._absence_of(node) for node in status.nodes if node.state == "offline"}
        # A node records its departure before it leaves the view, so the departures must be read after the view.
        departures = await self._read_departures(status.nodes, maintain) if absences or maintain else {}

        async def assess_node(node: NodeStatus) -> NodeAssessment:
            if node.number not in absences:
                return NodeAssessment(node.number, node.name, "online", "")
            return await self._assess_absent(node, absences[node.number], departures.get(node.number), maintain, probe)

        return await asyncio.gather(*map(assess_node, status.nodes))

    def note_view(self, view: ViewChanged) -> None:
        """Take note of a view, or of a change of quorum."""
        replica = self._local_node.replica
        # A retained event may date from an earlier boot.
        if replica is None or not any(member.boot_id == self._local_node.boot_id for member in view.members):
            return
        self._forget_earlier_boot()
        defined = {number: node.definition_id for number, node in replica.nodes.nodes.items()}
        previous, self._members = self._members, {member.number for member in view.members}
        # The definition of a previous member may have arrived only after its view.
        self._former_members.update(defined[number] for number in defined.keys() & (previous | self._members))
        self._former_members.intersection_update(defined.values())
        self._absences = {
            definition_id: self._absences.get(definition_id) or _Absence(self._clock())
            for number, definition_id in defined.items()
            if number not in self._members
        }
        if view.quorate and not all(absence.is_final for absence in self._absences.values()):
            self._outdated.set()

    async def _follow_views(self) -> None:
        async with self._bus.subscribe(VIEW_TOPIC) as events:
            async for event in events:
                try:
                    self.note_view(models.convert(event.body, ViewChanged, "a view"))
                except Malformed as error:
                    log.warning("ignoring a change of the view: %s", error)

    async def _keep_current(self) -> None:
        while await self._outdated.wait():
            self._outdated.clear()
            started_at = self._clock()
            if await self._refresh():
                await wait_for_event(self._outdated, MAX_AGE_SECONDS)
                self._outdated.set()
            await asyncio.sleep(started_at + MIN_INTERVAL_SECONDS - self._clock())

    async def _refresh(self) -> bool:
        """Renew the results, and return whether this must be repeated even if nothing happens."""
        self._forget_earlier_boot()
        if all(self._is_in_join_grace(definition_id, absence) for definition_id, absence in self._absences.items()):
            return bool(self._absences)
        status = await self._read_status()
        absent = [node for node in status.nodes if node.state == "offline"]
        if status.quorate:
            due = [node for node in absent if self._needs_assessment(node)]
            try:
                await self.assess(replace(status, nodes=due), probe=len(self._members) <= MAX_PROBING_MEMBERS)
            except CoveyError as error:
                log.debug("cannot tell which nodes are down: %s", error)
        return status.node_state == "online" and not all(self._absence_of(node).is_final for node in absent)

    def _needs_assessment(self, node: NodeStatus) -> bool:
        """Nodes that may still join are skipped, because a starting cluster has many of them, and many views."""
        absence = self._absence_of(node)
        is_old = self._clock() - absence.assessed_at >= MAX_AGE_SECONDS
        return is_old and not self._is_in_join_grace(node.definition_id, absence)

    def _forget_earlier_boot(self) -> None:
        if self._boot_id != self._local_node.boot_id:
            self._boot_id = self._local_node.boot_id
            self._members, self._former_members, self._absences = set(), set(), {}

    def _absence_of(self, node: NodeStatus) -> _Absence:
        self._forget_earlier_boot()
        absence = _Absence(self._clock())
        # The last view event lists this node, so the status is older or newer than that event. The absence is not
        # stored, because its assessment would be taken for that of a later one.
        if node.number in self._members:
            self._former_members.add(node.definition_id)
            return absence
        return self._absences.setdefault(node.definition_id, absence)

    def _is_in_join_grace(self, definition_id: str, absence: _Absence) -> bool:
        """Return whether a node is still within the time for its first join."""
        return definition_id not in self._former_members and self._clock() - absence.since < JOIN_GRACE_SECONDS

    async def _read_departures(self, nodes: list[NodeStatus], maintain: bool) -> dict[int, Departure]:
        """Return the departures after which their nodes have not joined again."""
        by_number = {node.number: node for node in nodes}
        departures = {}
        for number, (departure, revision) in (await read_departures(self._bus)).items():
            node = by_number.get(number)
            if node and departure.applies_to(node.definition_id, node.boot_id):
                departures[number] = departure
            elif maintain:
                with suppress(CoveyError):
                    await delete_departure(self._bus, number, revision)
        return departures

    async def _assess_absent(
        self, node: NodeStatus, absence: _Absence, departure: Departure | None, maintain: bool, probe: bool
    ) -> NodeAssessment:
        started_at, wall_time = self._clock(), self._local_node.clock.now().timestamp()
        is_expected = self._is_in_join_grace(node.definition_id, absence)
        seems_down = assess_absence(node, departure, False, wall_time).state == "down"
        may_be_elsewhere = probe and (seems_down or maintain) and len(self._absences) <= MAX_LOCATED_NODES
        if probe and seems_down:
            # Its daemon may still run. A node without a quorum records no departure.
            with suppress(CoveyError):
                details = await call_dcm(self._bus, node=node.number, timeout=PROBE_TIMEOUT_SECONDS).node_show()
                may_be_elsewhere = False
                is_expected |= details.phase in TRANSITIONAL_PHASES and started_at - absence.since < JOIN_GRACE_SECONDS
                if details.phase == "offline":
                    departure = await self._query_departure(node, wall_time, maintain) or departure
        if may_be_elsewhere:
            with suppress(CoveyError):
                departure = await self._renew_departure(node.number, PROBE_TIMEOUT_SECONDS)
        assessment = assess_absence(node, departure, is_expected, wall_time)
        if started_at >= absence.assessed_at:  # A later assessment may have finished first.
            absence.assessed_at = started_at
            absence.is_down = assessment.state == "down"
            absence.is_final = absence.is_down or (departure is not None and departure.kind != "stopped")
        return assessment

    async def _query_departure(self, node: NodeStatus, wall_time: float, maintain: bool) -> Departure | None:
        """Return the departure of an offline node if an operator caused it, and keep it for when the host is off."""
        health = await call_dcm(self._bus, node=node.number, timeout=REPORT_TIMEOUT_SECONDS).health()
        if not health.operator:
            return None
        departure = Departure("offline", node.definition_id, "", wall_time)
        if maintain:
            with suppress(CoveyError):
                await record_departure(self._bus, node.number, departure)
        return departure

"""Read the health classes from the components that know the facts."""

import asyncio
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any

from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.typed.interface import ping
from covey.components.client.registry.listing import read_prefix
from covey.components.client.trusted_clock import TrustedClock
from covey.components.interfaces.cluster_file import Contributions
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.failover import Service, query_failover
from covey.components.interfaces.health import ClusterStatus, NodeAssessment, NodeStatus
from covey.components.interfaces.registry import call_registry
from covey.components.policy.quorum_loss import describe_way_out
from covey.components.records.failover import FENCED, Fenced
from covey.components.resources.messages import SERVICE
from covey.components.resources.model.health_classes import (
    CLUSTER_NODE,
    CLUSTER_REGISTRY,
    FAILOVER_SERVICE,
    NODE_HEALTH,
)
from covey.errors import CoveyError

from .listings import (
    MAX_TEXT_LENGTH,
    Listing,
    Row,
    finding_listing,
    has_silent_holder,
    node_listing,
    registry_listing,
    service_listing,
)

JOIN_GRACE_SECONDS = 60.0
"""How long this node may take to find a quorum after its start."""

PROBE_TIMEOUT_SECONDS = 1.0
"""Seconds for another node to show that it can be reached."""

QUERY_TIMEOUT_SECONDS = 5.0
ASSESS_TIMEOUT_SECONDS = 20.0
DOCTOR_TIMEOUT_SECONDS = 60.0

MAX_FAILOVER_NODES = 3
"""How many nodes are asked for the services, since failover may be blocked or failed on some."""


class HealthSources:
    """Lists each class. `quorate` is None until this node has a view."""

    def __init__(self, context: ComponentContext, trusted_clock: TrustedClock) -> None:
        self.quorate: bool | None = None
        self.is_leaving = False
        self.maintains_departures = False
        self.moved_nodes: frozenset[int] = frozenset()
        """The nodes that were in another cluster when `ClusterNode` was last read."""
        self._context = context
        self._trusted_clock = trusted_clock
        self._bus = context.bus
        self._dcm = call_dcm(context.bus, timeout=QUERY_TIMEOUT_SECONDS)
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()

    def note_view(self, members: Collection[Mapping[str, Any]], quorate: bool) -> None:
        """Take note of a view, or of a change of quorum. A retained event may date from an earlier boot."""
        if self.quorate is not None or any(member["boot_id"] == self._context.local.boot_id for member in members):
            self.quorate = quorate

    async def read(self, cls: str, brief: bool) -> Listing:
        """List a class. A failure is part of the result. `brief` allows a brief listing of `Finding`."""
        if cls == NODE_HEALTH:
            return await self._read_own_health()
        try:
            status = await self._dcm.cluster_status()
            if not status.quorate:
                nodes = status.nodes if cls == CLUSTER_NODE else ()
                return Listing.failed("this node has no quorum", [Row(node.name, node.number, None) for node in nodes])
            if cls == CLUSTER_NODE:
                dcm = call_dcm(self._bus, timeout=ASSESS_TIMEOUT_SECONDS)
                nodes_now = await dcm.node_assess(maintain=self.maintains_departures)
                self.moved_nodes = frozenset(node.number for node in nodes_now if node.other_cluster)
                return node_listing(nodes_now, await self._read_fenced())
            if cls == CLUSTER_REGISTRY:
                return registry_listing(status.registry, status.node_names())
            if cls == FAILOVER_SERVICE:
                return await self._read_services(status.nodes)
            return await self._read_findings(status, brief)
        except CoveyError as error:
            return Listing.failed(error.message)

    async def _read_own_health(self) -> Listing:
        local, quorate = self._context.local, self.quorate
        if quorate is None and self._clock() - self._started_at >= JOIN_GRACE_SECONDS:
            quorate = False
        explanation = ("", "")
        if quorate is False and not self.is_leaving:
            explanation = await self._explain_lost_quorum()
        # A node gives up quorum when it leaves, which is not a loss. One that has just woken from a pause may have
        # begun to leave during the explanation's probes.
        if self.is_leaving and not quorate:
            quorate = None
        values: dict[str, Any] = {"Quorate": quorate, "StateFree": None, "StatePercentUsed": None}
        values["Reason"], values["Hint"] = explanation if quorate is False else ("", "")
        values["EtcdFull"] = await self._is_etcd_full()
        values["ClockSkew"] = self._trusted_clock.skew
        with suppress(OSError):
            _, used, free = await self._context.run_blocking(shutil.disk_usage, local.state_dir)
            if used + free:  # Some file systems report no size.
                values |= {"StateFree": free, "StatePercentUsed": round(100 * used / (used + free), 1)}
        return Listing([Row(local.node_name, local.node, values)])

    async def _is_etcd_full(self) -> bool | None:
        """A full etcd cannot store an alert, so each node has to report that by itself."""
        if "registry" not in self._context.local.settings:  # The embedded engine has no such section.
            return False
        with suppress(CoveyError):
            etcd = (await call_registry(self._bus, timeout=2 * PROBE_TIMEOUT_SECONDS).status()).etcd
            if not etcd or etcd.problem is None:
                return False
            if etcd.problem.kind == "no_space":
                return True
        return None

    async def _read_fenced(self) -> dict[str, str]:
        """Return how each node was fenced that has not rejoined. The evaluating node deletes the other records."""
        entries, fenced = await read_prefix(self._bus, FENCED), {}
        # The nodes are read last, or one that has just rejoined could be missed.
        nodes = {node.definition_id: node for node in (await self._dcm.cluster_status()).nodes} if entries else {}
        for entry in entries:
            record = entry.value_as(Fenced)
            if (node := nodes.get(record.definition_id)) and node.boot_id in (None, record.boot_id):
                fenced[node.name] = record.detail
            elif self.maintains_departures:
                with suppress(CoveyError):
                    await call_registry(self._bus).delete(key=entry.key, if_revision=entry.mod_revision)
        return fenced

    async def _explain_lost_quorum(self) -> tuple[str, str]:
        """Name the registry servers that are silent or lack space, and the services that stop. Also return the way out.

        Other nodes do not affect the quorum. All nodes lose it together, so asking them would link every pair of nodes.
        """
        local = self._context.local
        names = {n: node["name"] for n, node in sorted(local.nodes.items()) if n in local.registry_servers}

        async def is_silent(number: int) -> bool:
            if number == local.node:
                return False
            try:
                await ping(self._bus, "bus", node=number, timeout=PROBE_TIMEOUT_SECONDS)
            except CoveyError:
                return True
            return False

        async def full_disks() -> list[str]:
            with suppress(CoveyError):
                status = await call_registry(self._bus, timeout=2 * PROBE_TIMEOUT_SECONDS).status()
                full = [server.number for server in status.servers if server.disk_full]
                return [f"the disk of {names.get(number, number)} is full" for number in full]
            return []

        reasons, silent = await asyncio.gather(full_disks(), asyncio.gather(*map(is_silent, names)))
        if unreachable := list(compress(names.values(), silent)):
            reasons.append(f"it cannot reach {', '.join(unreachable)}")
        services = []
        with suppress(CoveyError):  # The component has no process while no service is defined.
            services = await query_failover(self._bus, timeout=PROBE_TIMEOUT_SECONDS).last_known()
        texts = [" and ".join(reasons)]
        if stopped := [service.name for service in services if service.enabled and not service.paused]:
            texts.append(f"on nodes without a quorum, these services stop when their leases end: {', '.join(stopped)}")
        state_dir = local.state_dir if local.node in local.registry_servers else ""
        hint = describe_way_out(services, state_dir, is_on_etcd="registry" in local.settings)
        return "; ".join(filter(None, texts))[:MAX_TEXT_LENGTH], hint

    async def _is_in_use(self, component: Contributions) -> bool:
        """Return whether the registry shows that a component has something to report."""
        for prefix in component.in_use:
            if (await call_registry(self._bus, timeout=QUERY_TIMEOUT_SECONDS).ls(prefix=prefix, limit=1)).items:
                return True
        return False

    def _other_online_nodes(self, nodes: list[NodeStatus]) -> list[int]:
        return [node.number for node in nodes if node.state == "online" and node.number != self._context.local.node]

    async def _read_services(self, nodes: list[NodeStatus]) -> Listing:
        components = {component.name: component for component in await self._dcm.contributions()}
        if not await self._is_in_use(components[query_failover.service]):
            return Listing([])
        errors = []
        for number in [self._context.local.node, *self._other_online_nodes(nodes)][:MAX_FAILOVER_NODES]:
            try:
                services = await query_failover(self._bus, node=number, timeout=QUERY_TIMEOUT_SECONDS).ls()
            except CoveyError as error:
                errors.append(error)
            else:
                numbers = {node.name: node.number for node in nodes}
                return service_listing(services, numbers, await self._assess_nodes_for(services))
        return Listing.failed(f"failover does not respond: {errors[0].message}")

    async def _assess_nodes_for(self, services: list[Service]) -> list[NodeAssessment]:
        """Fetch whether each node is online, offline or down, if that is needed to judge one of the `services`.

        It is needed if a service's node sends no report: the service may still run if that node is online or joining.
        Return [] if there is no such service. Also return [] if the call fails; the service is then reported as down.
        """
        if any(map(has_silent_holder, services)):
            with suppress(CoveyError):
                return await call_dcm(self._bus, timeout=ASSESS_TIMEOUT_SECONDS).node_assess()
        return []

    async def _read_findings(self, status: ClusterStatus, brief: bool) -> Listing:
        node = None
        if status.node_state == "leaving":  # This node evaluates until it has left, but its own checks have ended.
            node = next(iter(self._other_online_nodes(status.nodes)), None)
        if status.node_state != "online" and node is None:
            return Listing.failed("this node is not online")
        report = await call_dcm(self._bus, node=node, timeout=DOCTOR_TIMEOUT_SECONDS).doctor_report(brief=brief)
        components = await self._dcm.contributions()
        in_use = [component.name for component in components if await self._is_in_use(component)]
        checked = dict.fromkeys((SERVICE, *in_use), False) | report.checked
        codes = {component.name: component.findings for component in components}
        unchecked = {name: codes.get(name, ()) for name, is_checked in checked.items() if not is_checked}
        return finding_listing(report.findings, unchecked, report.unchecked_declarations)._replace(is_brief=brief)

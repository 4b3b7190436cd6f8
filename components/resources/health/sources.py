"""Read the health classes from the components that know the facts."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any

from ....bus import wall_clock
from ....bus.rpc.component_context import ComponentContext
from ....errors import CoveyError
from ...liveness.departures import Departure, delete_departure, read_departures, record_departure
from ..messages import SERVICE
from ..model.health_classes import CLUSTER_NODE, CLUSTER_REGISTRY, FAILOVER_SERVICE, NODE_HEALTH
from .listings import MAX_TEXT_LENGTH, Listing, Row, finding_listing, node_row, registry_listing, service_listing

JOIN_GRACE_SECONDS = 60.0
"""How long a node may take to join: after this node's start, after its definition, or while it says that it joins."""

PROBE_TIMEOUT_SECONDS = 1.0
"""Seconds for a node outside the view to say what it is doing."""

QUERY_TIMEOUT_SECONDS = 5.0
DOCTOR_TIMEOUT_SECONDS = 60.0

MAX_FAILOVER_NODES = 3
"""How many nodes are asked for the services, since failover may be blocked or failed on some."""

ON_DEMAND_PREFIXES = {"failover": ("/failover/services/", "/failover/state/"), "backups": ("/backups/",)}
"""The plugins that start on first use. Without keys under its prefixes, one has nothing to report."""

JOINING_PHASES = ("new", "undefined", "checking", "starting", "configuring")


class HealthSources:
    """Lists each class. `quorate` is None until this node has a view."""

    def __init__(self, context: ComponentContext) -> None:
        self.quorate: bool | None = None
        self.is_leaving = False
        self.maintains_departures = False
        self._context = context
        self._bus = context.bus
        self._clock = asyncio.get_running_loop().time
        self._started_at = self._clock()
        self._former_members: set[int] = set()
        self._absent_since: dict[int, float] = {}
        self._definitions = {
            number: (node["definition_id"], self._started_at) for number, node in context.local.nodes.items()
        }
        """Each node's definition id, and since when it is known here."""

    def note_view(self, members: Collection[Mapping[str, Any]], quorate: bool) -> None:
        """Take note of a view, or of a change of quorum. A retained event may date from an earlier boot."""
        if self.quorate is not None or any(member["boot_id"] == self._context.local.boot_id for member in members):
            self.quorate = quorate
            self._former_members.update(member["number"] for member in members)

    async def read(self, cls: str) -> Listing:
        """List a class. A failure is part of the result."""
        if cls == NODE_HEALTH:
            return await self._read_own_health()
        try:
            status = await self._bus.call("dcm", "cluster_status", timeout=QUERY_TIMEOUT_SECONDS)
            if not status["quorate"]:
                nodes = status["nodes"] if cls == CLUSTER_NODE else ()
                return Listing.failed("this node has no quorum", [Row(n["name"], n["number"], None) for n in nodes])
            if cls == CLUSTER_NODE:
                return await self._read_nodes(status["nodes"])
            if cls == CLUSTER_REGISTRY:
                return registry_listing(status["registry"], {node["number"]: node["name"] for node in status["nodes"]})
            if cls == FAILOVER_SERVICE:
                return await self._read_services(status["nodes"])
            return await self._read_findings(status)
        except CoveyError as error:
            return Listing.failed(error.message)

    async def _read_own_health(self) -> Listing:
        local, quorate = self._context.local, self.quorate
        if quorate is None and self._clock() - self._started_at >= JOIN_GRACE_SECONDS:
            quorate = False
        if self.is_leaving and not quorate:  # A node gives up quorum when it leaves, which is not a loss.
            quorate = None
        values: dict[str, Any] = {"Quorate": quorate, "StateFree": None, "StatePercentUsed": None}
        values["Reason"] = await self._explain_lost_quorum() if quorate is False else ""
        with suppress(OSError):
            _, used, free = await self._context.run_blocking(shutil.disk_usage, local.state_dir)
            if used + free:  # Some file systems report no size.
                values |= {"StateFree": free, "StatePercentUsed": round(100 * used / (used + free), 1)}
        return Listing([Row(local.node_name, local.node, values)])

    async def _explain_lost_quorum(self) -> str:
        """Name the nodes that do not respond, and the registry servers that cannot vote for lack of space."""
        names = {number: node["name"] for number, node in sorted(self._context.local.nodes.items())}

        async def is_silent(number: int) -> bool:
            try:
                await self._bus.call("bus", "ping", node=number, timeout=PROBE_TIMEOUT_SECONDS)
            except CoveyError:
                return True
            return False

        async def full_disks() -> list[str]:
            with suppress(CoveyError):
                status = await self._bus.call("registry", "status", timeout=2 * PROBE_TIMEOUT_SECONDS)
                full = [server["number"] for server in status["servers"] if "disk_full" in server]
                return [f"the disk of {names.get(number, number)} is full" for number in full]
            return []

        reasons, silent = await asyncio.gather(full_disks(), asyncio.gather(*map(is_silent, names)))
        if unreachable := list(compress(names.values(), silent)):
            reasons.append(f"it cannot reach {', '.join(unreachable)}")
        return " and ".join(reasons)[:MAX_TEXT_LENGTH]

    async def _read_nodes(self, nodes: list[dict[str, Any]]) -> Listing:
        # A node records its departure before it leaves the view, so the departures must be read after the view.
        stored = await read_departures(self._bus)
        by_number = {node["number"]: node for node in nodes}
        departures = {}
        for number, (departure, revision) in stored.items():
            node = by_number.get(number)
            if (
                node
                and node["definition_id"] == departure.definition_id
                and node["boot_id"] in (None, departure.boot_id)
            ):
                departures[number] = departure
            elif self.maintains_departures:
                with suppress(CoveyError):
                    await delete_departure(self._bus, number, revision)
        for number, node in by_number.items():
            known_id, _ = self._definitions.get(number, (None, 0.0))
            if known_id != node["definition_id"]:
                self._definitions[number] = (node["definition_id"], self._clock())
                if known_id is not None and node["state"] == "offline":  # Another node had this number.
                    self._former_members.discard(number)
        absent = [node["number"] for node in nodes if node["state"] == "offline"]
        self._absent_since = {number: self._absent_since.get(number, self._clock()) for number in absent}
        return Listing(await asyncio.gather(*(self._read_node(node, departures.get(node["number"])) for node in nodes)))

    async def _read_node(self, node: Mapping[str, Any], departure: Departure | None) -> Row:
        number, wall_time = node["number"], wall_clock.now().timestamp()
        row = node_row(node, departure, False, wall_time)
        if row.values is None or row.values["State"] != "down":
            return row
        absent_for = self._clock() - self._absent_since[number]
        known_for = self._clock() - self._definitions[number][1]
        is_expected = number not in self._former_members and known_for < JOIN_GRACE_SECONDS
        # Its daemon may still run. An older release records no departure, and neither does a node without quorum.
        with suppress(CoveyError):
            shown = await self._bus.call("dcm", "node_show", node=number, timeout=PROBE_TIMEOUT_SECONDS)
            phase = shown.get("phase")
            is_expected |= phase in (*JOINING_PHASES, "leaving") and absent_for < JOIN_GRACE_SECONDS
            if phase == "offline":
                departure = await self._ask_for_departure(node, wall_time) or departure
        return node_row(node, departure, is_expected, wall_time)

    async def _ask_for_departure(self, node: Mapping[str, Any], wall_time: float) -> Departure | None:
        """Return the departure of an offline node if an operator caused it, and keep it for when the host is off."""
        health = await self._bus.call("dcm", "health", node=node["number"], timeout=QUERY_TIMEOUT_SECONDS)
        if not health.get("operator"):
            return None
        departure = Departure("offline", node["definition_id"], "", wall_time)
        if self.maintains_departures:
            with suppress(CoveyError):
                await record_departure(self._bus, node["number"], departure)
        return departure

    async def _is_in_use(self, plugin: str) -> bool:
        for prefix in ON_DEMAND_PREFIXES[plugin]:
            if (await self._bus.call("registry", "ls", prefix=prefix, limit=1, timeout=QUERY_TIMEOUT_SECONDS))["items"]:
                return True
        return False

    async def _read_services(self, nodes: list[dict[str, Any]]) -> Listing:
        if not await self._is_in_use("failover"):
            return Listing([])
        own = self._context.local.node
        others = [node["number"] for node in nodes if node["state"] == "online" and node["number"] != own]
        errors = []
        for number in [own, *others][:MAX_FAILOVER_NODES]:
            try:
                services = await self._bus.call("failover", "ls", node=number, timeout=QUERY_TIMEOUT_SECONDS)
            except CoveyError as error:
                errors.append(error)
            else:
                return service_listing(services, {node["name"]: node["number"] for node in nodes})
        return Listing.failed(f"failover does not respond: {errors[0].message}")

    async def _read_findings(self, status: Mapping[str, Any]) -> Listing:
        if status["node_state"] != "online":
            return Listing.failed("this node is not online")
        report = await self._bus.call("dcm", "doctor_report", timeout=DOCTOR_TIMEOUT_SECONDS)
        expected = {SERVICE: False} | {name: False for name in ON_DEMAND_PREFIXES if await self._is_in_use(name)}
        unchecked = [service for service, is_checked in (expected | report["checked"]).items() if not is_checked]
        return finding_listing(
            report["findings"], {node["number"]: node["name"] for node in status["nodes"]}, unchecked
        )

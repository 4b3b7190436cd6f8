"""The collectors of a scrape. Each has its own timeout and can fail alone."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from ...bus.rpc.large_results import fetch_complete
from ...components.backups import SCHEDULES_PREFIX
from ...components.failover.messages import SERVICES
from ...components.resources.health.listings import registry_listing
from ...components.resources.model.health_classes import CLUSTER_NODE, CLUSTER_SCOPE
from ...controllers.schema.classes import from_wire
from ...errors import CoveyError, NoService
from ..core.options import Settings
from ..core.session import Session, open_session
from ..tap.latency import latency_rows
from .naming import derive_metrics
from .resource_samples import add_resources
from .series import Samples

DAEMON_TIMEOUT_SECONDS = 5.0
"""Time for the daemon to report its status, after which it counts as down."""

COLLECTOR_TIMEOUT_SECONDS = 3.0
"""Time for the collectors, which then run concurrently. The sum stays below Prometheus's default timeout of 10 s."""

PLUGIN_STATES = ("found", "running", "blocked", "failed", "incompatible")
SERVICE_STATES = ("running", "failing", "starting", "stopping", "waiting", "stopped", "paused", "blocked", "unknown")


class Selection(NamedTuple):
    """What to export. Without `classes`, all classes that are not `excluded`."""

    classes: frozenset[str]
    excluded: frozenset[str]
    max_series: int
    cluster: bool

    def includes(self, cls: str) -> bool:
        """Whether a class is exported."""
        return cls not in self.excluded and (not self.classes or cls in self.classes)


async def scrape(settings: Settings, selection: Selection) -> Samples:
    """Return the metrics of the node, or only `covey_up 0`."""
    samples = Samples()
    try:
        async with (
            asyncio.timeout(settings.timeout_or(DAEMON_TIMEOUT_SECONDS)) as timer,
            open_session(settings, DAEMON_TIMEOUT_SECONDS) as session,
        ):
            status = await session.call_with_timeout("dcm", "cluster_status", None)
            timer.reschedule(None)
            results = await _Scrape(session, status, selection).run()
    except (CoveyError, TimeoutError):
        samples.add("covey_up", 0)
        return samples
    samples.add("covey_up", 1)
    _add_node_status(samples, status)
    for name, result in results.items():
        samples.add("covey_collector_success", result is not None, name)
        samples.extend(result or Samples())
    return samples


def _add_node_status(samples: Samples, status: dict[str, Any]) -> None:
    samples.add("covey_online", status["node_state"] == "online")
    samples.add("covey_quorate", status["quorate"])
    samples.add("covey_registry_writable", status["registry"]["writable"])
    states = Counter(node["state"] for node in status["nodes"])
    if not status["quorate"]:  # Without a quorum the view cannot change, so it still lists failed nodes.
        states["unknown"] = states.pop("online", 0)
    for state in sorted({*states, "online", "offline", "unknown"}):
        samples.add("covey_nodes", states[state], state)


class _Scrape:
    """One scrape of a node whose `cluster status` is known."""

    def __init__(self, session: Session, status: dict[str, Any], selection: Selection) -> None:
        self._session = session
        self._status = status
        self._selection = selection

    async def run(self) -> dict[str, Samples | None]:
        """Return the samples of each collector, or None for one that failed."""
        collectors = {
            "bus": self._collect_bus,
            "network": self._collect_network,
            "disk": self._collect_disk,
            "plugins": self._collect_plugins,
            "resources": self._collect_resources,
        }
        cluster_collectors = {
            "membership": self._collect_membership,
            "node_health": self._collect_node_health,
            "registry": self._collect_registry,
            "failover": self._collect_failover,
            "backups": self._collect_backups,
            "alerts": self._collect_alerts,
        }
        # Without a quorum, the node's knowledge of the cluster is outdated, and its requests would only wait.
        skipped: dict[str, Samples | None] = {}
        if self._selection.cluster and self._status["quorate"]:
            collectors |= cluster_collectors
        elif self._selection.cluster:
            skipped = dict.fromkeys(cluster_collectors)
        results = await asyncio.gather(*map(self._run_collector, collectors.values()))
        return dict(zip(collectors, results, strict=True)) | skipped

    async def _run_collector(self, collect: Callable[[Samples], Awaitable[None]]) -> Samples | None:
        samples = Samples()
        with suppress(CoveyError, TimeoutError, OSError):
            async with asyncio.timeout(self._session.settings.timeout_or(COLLECTOR_TIMEOUT_SECONDS)):
                await collect(samples)
            return samples
        return None

    async def _call(self, service: str, method: str, /, **arguments: Any) -> Any:
        timeout = self._session.settings.timeout_or(COLLECTOR_TIMEOUT_SECONDS)

        def call(method: str, **arguments: Any) -> Awaitable[Any]:
            return self._session.call_with_timeout(service, method, timeout, **arguments)

        return await fetch_complete(call(method, **arguments), call)

    # --- this node ------------------------------------------------------------------------------------------------

    async def _collect_bus(self, samples: Samples) -> None:
        for row in latency_rows([await self._call("bus", "latencies")]):
            samples.add("covey_requests", row["count"], row["topic"])
            samples.add("covey_request_errors", row["errors"], row["topic"])
            samples.add("covey_requests_unanswered", row["unanswered"], row["topic"])
            for field, quantile in (("p50_ms", "0.5"), ("p99_ms", "0.99")):
                samples.add("covey_request_seconds", row[field] and row[field] / 1000, row["topic"], quantile)
            samples.add_count("covey_request_seconds", row["count"], row["topic"])
        for kind, count in (await self._call("bus", "status"))["losses"].items():
            samples.add("covey_bus_lost", count, kind)

    async def _collect_network(self, samples: Samples) -> None:
        for row in await self._call("dcm", "network_traffic"):
            for unit in ("messages", "bytes"):
                for direction in ("out", "in"):
                    value = row[f"{unit}_{direction}"]
                    samples.add(f"covey_network_{unit}", value, row["network"], row["service"], direction)

    async def _collect_disk(self, samples: Samples) -> None:
        samples.add("covey_node_info", 1, self._session.bus.node.name)
        usage = shutil.disk_usage(self._session.settings.state_directory)
        samples.add("covey_state_directory_available_bytes", usage.free)
        samples.add("covey_state_directory_capacity_bytes", usage.total)

    async def _collect_plugins(self, samples: Samples) -> None:
        # Several packages can offer a plugin of the same name, and a series must be unique.
        rows = await self._call("dcm", "plugins")
        states = {(row["group"], row["name"]): row["state"] for row in rows if row["state"] != "shadowed"}
        for (group, name), state in states.items():
            samples.add_states("covey_plugin_state", PLUGIN_STATES, state, group, name)

    async def _collect_resources(self, samples: Samples) -> None:
        """Export the values in the Resource Manager's memory, which needs neither the registry nor a controller."""
        local = {cls for controller in await self._call("resources", "controllers") for cls in controller["classes"]}
        selected = sorted(filter(self._selection.includes, local))
        # All classes are named, so that a selection does not change which of two colliding metrics keeps its name.
        describe = partial(self._call, "resources", "class", here=True)
        descriptions = await asyncio.gather(*(describe(cls=cls) for cls in local))
        select = partial(self._call, "resources", "select_local", select="true")
        listings = await asyncio.gather(*(select(cls=cls) for cls in selected))
        rows = {
            cls: each["items"] for cls, each in zip(selected, listings, strict=True) if not each.get("undiscovered")
        }
        for cls in sorted({*selected, *self._selection.classes} - self._selection.excluded):
            samples.add("covey_class_listed", cls in rows, cls)
        by_name = {each.description.name: each for each in derive_metrics(map(from_wire, descriptions))}
        add_resources(samples, [(by_name[cls], rows[cls]) for cls in rows], self._selection.max_series)

    # --- the cluster ----------------------------------------------------------------------------------------------

    async def _collect_membership(self, samples: Samples) -> None:
        for node in self._status["nodes"]:
            samples.add("covey_node_online", node["state"] == "online", node["name"])

    async def _collect_node_health(self, samples: Samples) -> None:
        for row in (await self._call("resources", "ls", cls=CLUSTER_NODE))["items"]:
            is_built_in = row["id"].startswith(f"{CLUSTER_SCOPE}-")  # A plugin's class of that name takes precedence.
            if is_built_in and (state := row["attributes"].get("State")) is not None:
                samples.add("covey_node_down", state == "down", row["key"]["Name"])

    async def _collect_registry(self, samples: Samples) -> None:
        registry, names = self._status["registry"], {node["number"]: node["name"] for node in self._status["nodes"]}
        for server in registry["servers"]:
            name = names.get(server["number"], str(server["number"]))
            samples.add("covey_registry_primary", server["number"] == registry["primary"], name)
            samples.add("covey_registry_replica_lag_entries", server["lag"], name)
        tolerance = registry_listing(registry).rows[0].values or {}
        samples.add("covey_registry_voters", tolerance["Servers"])
        samples.add("covey_registry_failures_tolerated", tolerance["FailuresTolerated"])
        samples.add("covey_registry_size_bytes", registry.get("size_bytes"))
        samples.add("covey_registry_quota_bytes", registry.get("quota_bytes"))

    async def _list_on_demand(self, component: str, prefix: str) -> Any:
        """Call `ls` on a component that has no process until a key exists under `prefix`."""
        try:
            return await self._call(component, "ls")
        except NoService:
            if (await self._call("registry", "ls", prefix=prefix, limit=1))["items"]:
                raise
            return []

    async def _collect_backups(self, samples: Samples) -> None:
        for schedule in await self._list_on_demand("backups", SCHEDULES_PREFIX):
            for field in ("age_seconds", "overdue", "copies"):
                samples.add(f"covey_backup_{field}", schedule[field], schedule["name"])
            for node in schedule["nodes"]:
                if node["responded"]:
                    samples.add("covey_backup_failing", bool(node["error"]), schedule["name"], node["name"])

    async def _collect_failover(self, samples: Samples) -> None:
        for service in await self._list_on_demand("failover", SERVICES):
            samples.add_states("covey_failover_service_state", SERVICE_STATES, service["state"], service["name"])
            samples.add("covey_failover_service_enabled", service.get("enabled", True), service["name"])
            if service["node"]:
                samples.add("covey_failover_service_node", 1, service["name"], service["node"])

    async def _collect_alerts(self, samples: Samples) -> None:
        for row in await self._call("resources", "condition_ls", built_in=True):
            for state in ("fired", "gone"):
                samples.add("covey_alerts", len(row[state]), row["name"], row.get("severity", "warning"), state)
            samples.add("covey_condition_evaluable", row["evaluable"], row["name"])
            samples.add("covey_notifications_pending", row.get("pending"), row["name"])
            failing = Counter(dict.fromkeys(row.get("responses", ()), 0) if "failing" in row else {})
            for entry in row.get("failing", ()):
                failing[entry["response"]] += entry["alerts"]
            for response, count in failing.items():
                samples.add("covey_notifications_failing", count, row["name"], response)

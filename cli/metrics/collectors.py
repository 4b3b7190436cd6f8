"""The collectors of a scrape. Each has its own timeout and can fail alone."""

import asyncio
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from covey.bus.counters import FORGOTTEN_SERVICES, LinkLoad
from covey.cli.core.options import Settings
from covey.cli.core.session import Session, open_session
from covey.components.client.link_loads import fetch_own_loads
from covey.components.client.queue_start import are_queues_unused
from covey.components.interfaces.failover import ROLES, SERVICE_STATES, query_failover
from covey.components.interfaces.health import ClusterStatus
from covey.components.interfaces.queue import call_queue
from covey.components.interfaces.rollouts import ROLLOUT_STATES
from covey.components.policy.registry_health import failures_tolerated_now
from covey.components.records.failover import SERVICES
from covey.errors import CoveyError, NoService
from covey.plugins import management

from .naming import derive_metrics
from .queue_samples import add_queues
from .request_samples import add_requests
from .resource_samples import add_resources
from .series import Samples

DAEMON_TIMEOUT_SECONDS = 5.0
"""Time for the daemon to report its status, after which it counts as down."""

COLLECTOR_TIMEOUT_SECONDS = 3.0
"""Time for the collectors, which then run concurrently. The sum stays below Prometheus's default timeout of 10 s."""

BUSY_LINK_BYTES_PER_SECOND = 10_000
"""Topics are exported only above this throughput. Those of an idle link change with every scrape."""

PLUGIN_STATES = ("found", "running", "blocked", "failed", "incompatible")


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
            status = await session.dcm(timeout=None).cluster_status()
            timer.reschedule(None)
            results = await _Scrape(session, status, selection).run()
    except CoveyError, TimeoutError:
        samples.add("covey_up", 0)
        return samples
    samples.add("covey_up", 1)
    _add_node_status(samples, status)
    for name, result in results.items():
        samples.add("covey_collector_success", result is not None, name)
        samples.extend(result or Samples())
    return samples


def _add_node_status(samples: Samples, status: ClusterStatus) -> None:
    samples.add("covey_online", status.node_state == "online")
    samples.add("covey_quorate", status.quorate)
    samples.add("covey_registry_writable", status.registry.writable)
    names = status.node_names()
    for server in status.registry.servers:  # A slow disk can be the reason why there is no quorum.
        name = names.get(server.number, str(server.number))
        samples.add("covey_registry_write_seconds", server.write_seconds or None, name)
    states = Counter(node.state for node in status.nodes)
    if not status.quorate:  # Without a quorum the view cannot change, so it still lists failed nodes.
        states["unknown"] = states.pop("online", 0)
    for state in sorted({*states, "online", "offline", "unknown"}):
        samples.add("covey_nodes", states[state], state)
    samples.add("covey_nodes_down", sum(node.health == "down" for node in status.nodes))


def _add_link_load(samples: Samples, load: LinkLoad, names: dict[int, str]) -> None:
    peer = load.to_node if load.direction == "out" else load.from_node
    labels = (names.get(peer, str(peer)), load.owner)
    samples.add("covey_link_throughput_bytes_per_second", load.bytes_per_second, *labels, load.direction)
    if load.bytes_per_second > BUSY_LINK_BYTES_PER_SECOND:
        # Events and calls can have the same topic, and a series must be unique.
        for topic in sorted({each.topic for each in load.topics}):
            share = sum(each.share for each in load.topics if each.topic == topic)
            samples.add("covey_link_topic_ratio", share, *labels, load.direction, topic)
    if load.direction == "out":
        samples.add("covey_link_round_trip_seconds", load.rtt_seconds, *labels)
        samples.add("covey_link_loss_ratio", load.loss, *labels)
        samples.add("covey_link_queue_seconds", load.queue_seconds, *labels)
        samples.add("covey_link_queue_bytes", load.queue_bytes, *labels)


class _Scrape:
    """One scrape of a node whose `cluster status` is known."""

    def __init__(self, session: Session, status: ClusterStatus, selection: Selection) -> None:
        self._session = session
        self._status = status
        self._selection = selection
        self._timeout = session.settings.timeout_or(COLLECTOR_TIMEOUT_SECONDS)
        self._dcm = session.dcm(timeout=self._timeout)
        self._resources = session.resources(timeout=self._timeout)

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
            "queues": self._collect_queues,
            "rollout": self._collect_rollout,
            "alerts": self._collect_alerts,
        }
        if not management.is_installed():
            del cluster_collectors["backups"], cluster_collectors["rollout"], cluster_collectors["alerts"]
        # Without a quorum, the node's knowledge of the cluster is outdated, and its requests would only wait.
        skipped: dict[str, Samples | None] = {}
        if self._selection.cluster and self._status.quorate:
            collectors |= cluster_collectors
        elif self._selection.cluster:
            skipped = dict.fromkeys(cluster_collectors)
        results = await asyncio.gather(*map(self._run_collector, collectors.values()))
        return dict(zip(collectors, results, strict=True)) | skipped

    async def _run_collector(self, collect: Callable[[Samples], Awaitable[None]]) -> Samples | None:
        samples = Samples()
        with suppress(CoveyError, TimeoutError, OSError):
            async with asyncio.timeout(self._timeout):
                await collect(samples)
            return samples
        return None

    # --- this node ------------------------------------------------------------------------------------------------

    async def _collect_bus(self, samples: Samples) -> None:
        broker = self._session.broker(timeout=self._timeout)
        add_requests(samples, await broker.latencies())
        for kind, count in (await broker.status()).losses.items():
            samples.add("covey_bus_lost", count, kind)
        names = self._status.node_names()
        for load in await fetch_own_loads(self._session) or ():
            _add_link_load(samples, load, names)

    async def _collect_network(self, samples: Samples) -> None:
        for row in await self._dcm.network_traffic():
            if row.service == FORGOTTEN_SERVICES:  # A sum of rates would count their traffic a second time.
                continue
            samples.add("covey_network_messages", row.messages_out, row.network, row.service, "out")
            samples.add("covey_network_messages", row.messages_in, row.network, row.service, "in")
            samples.add("covey_network_bytes", row.bytes_out, row.network, row.service, "out")
            samples.add("covey_network_bytes", row.bytes_in, row.network, row.service, "in")

    async def _collect_disk(self, samples: Samples) -> None:
        samples.add("covey_node_info", 1, self._session.bus.node.name)
        usage = shutil.disk_usage(self._session.settings.state_directory)
        samples.add("covey_state_directory_available_bytes", usage.free)
        samples.add("covey_state_directory_capacity_bytes", usage.total)

    async def _collect_plugins(self, samples: Samples) -> None:
        # Several packages can offer a plugin of the same name, and a series must be unique.
        rows = await self._dcm.plugins()
        states = {(row.group, row.name): row.state for row in rows if row.state != "shadowed"}
        for (group, name), state in states.items():
            samples.add_states("covey_plugin_state", PLUGIN_STATES, state, group, name)

    async def _collect_resources(self, samples: Samples) -> None:
        """Export the values in the Resource Manager's memory, which needs neither the registry nor a controller."""
        local = {cls for controller in await self._resources.controllers() for cls in controller.classes}
        selected = sorted(filter(self._selection.includes, local))
        # All classes are named, so that a selection does not change which of two colliding metrics keeps its name.
        classes = await asyncio.gather(*(self._resources.class_(cls=cls, here=True) for cls in local))
        listings = await asyncio.gather(*(self._resources.select_local(cls=cls, select="true") for cls in selected))
        rows = {cls: each.items for cls, each in zip(selected, listings, strict=True) if not each.undiscovered}
        left_to_actor = {cls for cls, each in zip(selected, listings, strict=True) if each.standby}
        for cls in sorted({*selected, *self._selection.classes} - self._selection.excluded - left_to_actor):
            samples.add("covey_class_listed", cls in rows, cls)
        by_name = {each.description.name: each for each in derive_metrics(cls.to_description() for cls in classes)}
        add_resources(samples, [(by_name[cls], rows[cls]) for cls in rows], self._selection.max_series)

    # --- the cluster ----------------------------------------------------------------------------------------------

    async def _collect_membership(self, samples: Samples) -> None:
        for node in self._status.nodes:
            samples.add("covey_node_online", node.state == "online", node.name)
            if node.other_cluster:
                samples.add("covey_node_in_other_cluster", 1, node.name, node.other_cluster)

    async def _collect_node_health(self, samples: Samples) -> None:
        for node in await self._dcm.node_assess():
            if node.state is not None:
                samples.add("covey_node_down", node.state == "down", node.name)

    async def _collect_registry(self, samples: Samples) -> None:
        registry, names = self._status.registry, self._status.node_names()
        for server in registry.servers:
            name = names.get(server.number, str(server.number))
            samples.add("covey_registry_primary", server.number == registry.primary, name)
            samples.add("covey_registry_replica_lag_entries", server.lag, name)
        samples.add("covey_registry_voters", sum(server.voter for server in registry.servers))
        samples.add("covey_registry_failures_tolerated", failures_tolerated_now(registry))
        samples.add("covey_registry_size_bytes", registry.size_bytes)
        samples.add("covey_registry_quota_bytes", registry.quota_bytes)

    async def _list_on_demand[T](self, listing: Awaitable[list[T]], prefix: str) -> list[T]:
        """Await a call to a component that has no process until a key exists under `prefix`."""
        try:
            return await listing
        except NoService:
            if (await self._session.registry(timeout=self._timeout).ls(prefix=prefix, limit=1)).items:
                raise
            return []

    async def _collect_backups(self, samples: Samples) -> None:
        from covey.components.management.backups import SCHEDULES_PREFIX
        from covey.components.management.backups.interface import call_backups

        backups = call_backups(self._session, timeout=self._timeout)
        for schedule in await self._list_on_demand(backups.ls(), SCHEDULES_PREFIX):
            samples.add("covey_backup_age_seconds", schedule.age_seconds, schedule.name)
            samples.add("covey_backup_overdue", schedule.overdue, schedule.name)
            samples.add("covey_backup_copies", schedule.copies, schedule.name)
            for node in schedule.nodes:
                if node.responded:
                    samples.add("covey_backup_failing", bool(node.error), schedule.name, node.name)

    async def _collect_failover(self, samples: Samples) -> None:
        failover = query_failover(self._session, timeout=self._timeout)
        for service in await self._list_on_demand(failover.ls(), SERVICES):
            samples.add_states("covey_failover_service_state", SERVICE_STATES, service.state, service.name)
            samples.add("covey_failover_service_enabled", service.enabled is not False, service.name)
            if service.node:
                samples.add("covey_failover_service_node", 1, service.name, service.node)
            if service.replication:
                samples.add("covey_failover_service_degraded", service.replication.degraded, service.name)
                samples.add("covey_failover_service_commits_wait", service.replication.commits_wait, service.name)
            for instance in service.instances or ():
                labels = service.name, instance.node
                samples.add_states("covey_failover_instance_role", ROLES, instance.role, *labels)
                samples.add("covey_failover_instance_in_sync", instance.in_sync, *labels)
                samples.add("covey_failover_instance_can_take_over", instance.can_take_over, *labels)
                samples.add("covey_failover_instance_lag_bytes", instance.lag_bytes, *labels)

    async def _collect_queues(self, samples: Samples) -> None:
        """Add the samples of the job queues. A missing queue component is an error only if the cluster uses queues."""
        try:
            add_queues(samples, await call_queue(self._session, timeout=self._timeout).stats())
        except NoService:
            if not await are_queues_unused(self._session.bus):
                raise

    async def _collect_rollout(self, samples: Samples) -> None:
        samples.add_states("covey_rollout_state", ROLLOUT_STATES, (await self._resources.rollout_status()).state)

    async def _collect_alerts(self, samples: Samples) -> None:
        for row in await self._resources.condition_ls(built_in=True):
            for state, alerts in (("fired", row.fired), ("gone", row.gone or [])):
                samples.add("covey_alerts", len(alerts), row.name, row.severity or "warning", state)
            samples.add("covey_condition_evaluable", row.evaluable, row.name)
            samples.add("covey_notifications_pending", row.pending, row.name)
            failing = Counter(dict.fromkeys(row.responses or (), 0))
            for entry in row.failing or ():
                failing[entry.response] += entry.alerts
            for response, count in failing.items():
                samples.add("covey_notifications_failing", count, row.name, response)

"""The fixed metrics, from which the manual's list is generated, and the text format of all metrics."""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, NamedTuple

from covey.bus.rpc.typed.results import Maybe
from msgspec import UNSET

Kind = Literal["gauge", "counter", "summary", "histogram"]


class Metric(NamedTuple):
    """A metric family. The name of a counter lacks `_total`."""

    name: str
    help: str
    labels: tuple[str, ...] = ()
    kind: Kind = "gauge"

    @property
    def exposed_name(self) -> str:
        """The name in the output."""
        return f"{self.name}_total" if self.kind == "counter" else self.name


def _metric(name: str, labels: str, text: str, kind: Kind = "gauge") -> Metric:
    return Metric(f"covey_{name}", text, tuple(labels.split()), kind)


NODE_METRICS = (
    _metric("up", "", "Whether the node's daemon is responding."),
    _metric("collector_success", "collector", "Whether a collector got its data. If not, its series are absent."),
    _metric("node_info", "name", "Always 1. The label is the name of this node."),
    _metric("online", "", "Whether this node is online."),
    _metric("quorate", "", "Whether this node is in contact with a quorum."),
    _metric("registry_writable", "", "Whether the registry accepts writes."),
    _metric("registry_write_seconds", "name", "Recent disk write latency of a registry server, if known."),
    _metric("nodes", "state", "Defined nodes, by state. Without a quorum, the last known members are unknown."),
    _metric("nodes_down", "", "Offline nodes that have failed, as opposed to those that were stopped."),
    _metric("state_directory_available_bytes", "", "Free space on the file system of the state directory."),
    _metric("state_directory_capacity_bytes", "", "Size of the file system of the state directory."),
    _metric("plugin_state", "group plugin state", "1 for the current state of each plugin, and 0 for the others."),
    _metric("requests", "verb", "Completed requests, by RPC method.", "counter"),
    _metric("request_errors", "verb", "Requests that returned an error.", "counter"),
    _metric("requests_unanswered", "verb", "Requests that received no response.", "counter"),
    _metric("request_seconds", "verb quantile", "Request latency in seconds, since the broker started.", "summary"),
    _metric("request_duration_seconds", "verb le", "Histogram of request latency, accurate to about 6%.", "histogram"),
    _metric("bus_lost", "kind", "Messages dropped or rejected by the broker.", "counter"),
    _metric("network_messages", "network service direction", "Messages exchanged with other nodes.", "counter"),
    _metric("network_bytes", "network service direction", "Bytes exchanged with other nodes.", "counter"),
    _metric("link_throughput_bytes_per_second", "peer owner direction", "Throughput of a link in the last seconds."),
    _metric("link_topic_ratio", "peer owner direction topic", "Share of a topic in a link above 10 kB/s."),
    _metric("link_round_trip_seconds", "peer owner", "Round trip of a link, as TCP measures it."),
    _metric("link_loss_ratio", "peer owner", "Share of the packets to a node that were lost in the last minute."),
    _metric("link_queue_seconds", "peer owner", "How long the oldest message for a node has waited, if known."),
    _metric("link_queue_bytes", "peer owner", "Bytes that wait for the link to a node, if known."),
    _metric("class_listed", "class", "Whether the resources of a class could be listed."),
    _metric("class_resources", "class", "Resources of a class on this node."),
    _metric("class_resources_unreadable", "class", "Resources whose last read failed, or whose controller is down."),
    _metric("class_resources_omitted", "class", "Resources that are not exported because of --max-series."),
    _metric("class_oldest_value_age_seconds", "class", "Age of the oldest values among the readable resources."),
)
"""What a node reports about itself."""

CLUSTER_METRICS = (
    _metric("node_online", "name", "Whether a node is online."),
    _metric("node_in_other_cluster", "name other_cluster", "1 for a node that is in another of its clusters."),
    _metric("node_down", "name", "Whether a node is down, as opposed to online or taken offline on purpose."),
    _metric("registry_primary", "name", "Whether a registry server is the primary."),
    _metric("registry_voters", "", "Registry servers that have a vote."),
    _metric("registry_failures_tolerated", "", "Further servers that can fail without a loss of quorum."),
    _metric("registry_replica_lag_entries", "name", "Log entries that a server is behind the primary, if known."),
    _metric("registry_size_bytes", "", "Estimated size of the registry's data, without jobs."),
    _metric("registry_quota_bytes", "", "Size at which the registry refuses to grow. Absent on etcd."),
    _metric(
        "failover_service_state", "service state", "1 for the current state of each service, and 0 for the others."
    ),
    _metric("failover_service_enabled", "service", "Whether a service should run. 0 after an operator stopped it."),
    _metric("failover_service_node", "service name", "1 for the node that a service is on."),
    _metric("failover_service_degraded", "service", "Whether a replicated service lacks a replica, if known."),
    _metric("failover_service_commits_wait", "service", "Whether commits wait for lack of copies, if known."),
    _metric(
        "failover_instance_role", "service name role", "1 for the role of a node's instance, and 0 for the others."
    ),
    _metric("failover_instance_in_sync", "service name", "Whether a node's copy is recorded as complete, if known."),
    _metric("failover_instance_can_take_over", "service name", "Whether a node's instance can take over, if known."),
    _metric("failover_instance_lag_bytes", "service name", "How far a replica is behind its primary, if known."),
    _metric("backup_age_seconds", "schedule", "Age of a schedule's newest verified backup. Absent if none is known."),
    _metric("backup_overdue", "schedule", "Whether no node that responds has a current, verified backup."),
    _metric("backup_copies", "schedule", "Nodes that have a current, verified backup."),
    _metric("backup_failing", "schedule name", "Whether a node's last attempt at a backup failed."),
    _metric(
        "queue_jobs",
        "queue state",
        "A queue's jobs by state, without the failed ones that expire. Absent if it has neither jobs nor workers.",
    ),
    _metric("queue_jobs_completed", "queue", "Jobs that a queue's workers have completed.", "counter"),
    _metric("queue_jobs_failed", "queue", "Jobs of a queue that have failed for good.", "counter"),
    _metric("queue_oldest_age_seconds", "queue", "How long a queue's next job has been ready, or 0 if none is."),
    _metric("queue_workers", "queue", "Workers of a queue."),
    _metric("queues_size_bytes", "", "Size of all unfinished and failed jobs."),
    _metric("queues_limit_bytes", "", "Size of all jobs at which the large queues refuse new jobs."),
    _metric("queues_omitted", "", "Queues without series: all but the 500 with the most ready and failed jobs."),
    _metric("rollout_state", "state", "1 for the state of the last rollout, and 0 for the others."),
    _metric("alerts", "condition severity state", "A condition's alerts that are fired, or whose resource is gone."),
    _metric("condition_evaluable", "condition", "Whether a condition is evaluated on all of its resources."),
    _metric("notifications_pending", "condition", "Responses of a condition that are not yet delivered."),
    _metric("notifications_failing", "condition response", "Alerts whose last delivery to a response failed."),
)
"""What every node with a quorum reports about the cluster."""

_FIXED_METRICS = {metric.name: metric for metric in (*NODE_METRICS, *CLUSTER_METRICS)}


def format_label(name: str, value: str) -> str:
    """Return a label in the text format."""
    escaped = _escape(value).replace('"', r"\"")
    return f'{name}="{escaped}"'


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _format_value(value: float) -> str:
    return repr(float(value)) if math.isfinite(value) else {math.inf: "+Inf", -math.inf: "-Inf"}.get(value, "NaN")


class Samples:
    """Samples in Prometheus's text format, grouped by metric.

    The client library would format the labels of a resource again for each sample, which takes most of a large scrape.
    """

    def __init__(self) -> None:
        self._lines: dict[Metric, list[str]] = {}

    def add(self, name: str, value: Maybe[float | None], *label_values: str) -> None:
        """Add a sample of a fixed metric, unless the value is unknown."""
        if value is not None and value is not UNSET:
            metric = _FIXED_METRICS[name]
            labels = sorted(zip(metric.labels, label_values, strict=True))
            self.add_formatted(metric, ",".join(format_label(*label) for label in labels), value)

    def add_states(self, name: str, states: Iterable[str], current: str, *label_values: str) -> None:
        """Add a state set to a fixed metric whose last label is the state."""
        for state in dict.fromkeys((*states, current)):
            self.add(name, state == current, *label_values, state)

    def add_count(self, name: str, count: int, label_value: str) -> None:
        """Add the number of observations to a summary that has one label besides the quantile."""
        metric = _FIXED_METRICS[name]
        self.add_formatted(metric, format_label(metric.labels[0], label_value), count, "_count")

    def add_histogram(self, name: str, counts: Mapping[float, int], total: float, label_value: str) -> None:
        """Add a histogram that has one label besides `le`. `counts` are cumulative, by upper bound."""
        metric = _FIXED_METRICS[name]
        label = format_label(metric.labels[0], label_value)
        for bound, count in counts.items():
            self.add_formatted(metric, f'le="{_format_value(bound)}",{label}', count, "_bucket")
        self.add_formatted(metric, label, total, "_sum")
        self.add_formatted(metric, label, counts[math.inf], "_count")

    def add_formatted(self, metric: Metric, labels: str, value: float, suffix: str = "") -> None:
        """Add a sample whose labels are already in the text format."""
        selector = f"{{{labels}}}" if labels else ""
        self._lines.setdefault(metric, []).append(f"{metric.exposed_name}{suffix}{selector} {_format_value(value)}\n")

    def extend(self, other: Samples) -> None:
        """Add all samples of `other`."""
        for metric, lines in other._lines.items():
            self._lines.setdefault(metric, []).extend(lines)

    def text(self) -> str:
        """Return the exposition."""
        return "".join(self._iter_lines())

    def _iter_lines(self) -> Iterator[str]:
        for metric, lines in self._lines.items():
            yield f"# HELP {metric.exposed_name} {_escape(metric.help)}\n# TYPE {metric.exposed_name} {metric.kind}\n"
            yield from lines

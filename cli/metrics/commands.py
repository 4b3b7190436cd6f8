"""`covey metrics`: a Prometheus exporter that queries the node on each scrape."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

import click

from ...errors import CoveyError, UsageError
from ..core.command_types import standalone_command
from ..core.options import Settings, settings
from ..core.output import print_note
from ..core.session import Session, open_session, print_local_result

SCRAPE_TIMEOUT_SECONDS = 5.0
"""Timeout in seconds for one scrape."""


@standalone_command("metrics", examples=["covey metrics --once", "covey metrics --listen 127.0.0.1:9464"])
@click.option("--listen", default="127.0.0.1:9464", show_default=True, metavar="ADDRESS:PORT", help="Listen address.")
@click.option("--once", is_flag=True, help="Print the metrics and exit, e.g. for a textfile collector.")
def command(listen: str, once: bool) -> int:
    """Serve this node's metrics to Prometheus until Ctrl-C.

    Exports node and cluster state, request counts and latency per RPC method, dropped messages and traffic per network.
    The exporter is a separate process and reports `covey_up 0` if the node is down.
    """
    from prometheus_client import CollectorRegistry, generate_latest, start_http_server

    registry = CollectorRegistry()
    registry.register(_NodeCollector(settings()))
    if once and settings().output in (None, "table"):
        sys.stdout.write(generate_latest(registry).decode())
        return 0
    if once:
        return print_local_result([_family_data(family) for family in registry.collect()], lambda _: [])
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"{listen!r} is not ADDRESS:PORT", "for example 127.0.0.1:9464")
    try:
        server, thread = start_http_server(int(port), host.strip("[]"), registry)
    except OSError as error:
        raise CoveyError(
            f"cannot listen on {listen}: {error.strerror or error}", "choose another address with --listen"
        ) from None
    print_note(f"serving metrics at http://{host}:{server.server_port}/metrics; press Ctrl-C to stop")
    thread.join()
    return 0


class _NodeCollector:
    """Prometheus collector for the local node."""

    def __init__(self, global_settings: Settings) -> None:
        self._settings = global_settings

    def collect(self) -> Iterator[Any]:
        import asyncio

        from prometheus_client.core import GaugeMetricFamily

        try:
            status, bus, histograms, traffic = asyncio.run(self._fetch())
        except (CoveyError, TimeoutError):
            yield GaugeMetricFamily("covey_up", "Whether the node's daemon is responding.", 0)
            return
        yield GaugeMetricFamily("covey_up", "Whether the node's daemon is responding.", 1)
        yield from _cluster_metrics(status)
        yield from _request_metrics(histograms)
        yield _counter("covey_bus_lost", "Messages dropped or rejected by the broker.", ("kind",), bus["losses"])
        for unit in ("messages", "bytes") if traffic is not None else ():
            rows = {
                (row["network"], row["service"], direction): row[f"{unit}_{direction}"]
                for row in traffic
                for direction in ("out", "in")
            }
            yield _counter(
                f"covey_network_{unit}", f"{unit.capitalize()} exchanged with other nodes.", _TRAFFIC_LABELS, rows
            )

    async def _fetch(self) -> tuple[Any, ...]:
        import asyncio

        async with (
            asyncio.timeout(SCRAPE_TIMEOUT_SECONDS),
            open_session(self._settings, SCRAPE_TIMEOUT_SECONDS) as session,
        ):
            calls = (("dcm", "cluster_status"), ("bus", "status"), ("bus", "latencies"))
            return tuple(await asyncio.gather(*(session.call(*call) for call in calls), _fetch_traffic(session)))


async def _fetch_traffic(session: Session) -> Any:
    """Return the traffic counters, or None if a component does not report its share."""
    try:
        return await session.call("dcm", "network_traffic")
    except CoveyError:
        return None


def _family_data(family: Any) -> dict[str, Any]:
    samples = [
        {"name": sample.name, "labels": sample.labels, "value": float(sample.value)} for sample in family.samples
    ]
    return {"name": family.name, "type": family.type, "help": family.documentation, "samples": samples}


_TRAFFIC_LABELS = ("network", "service", "direction")


def _cluster_metrics(status: dict[str, Any]) -> Iterator[Any]:
    from prometheus_client.core import GaugeMetricFamily

    registry, nodes = status["registry"], status["nodes"]
    yield GaugeMetricFamily("covey_online", "Whether this node is online.", status["node_state"] == "online")
    yield GaugeMetricFamily("covey_quorate", "Whether this node is in contact with a quorum.", status["quorate"])
    yield GaugeMetricFamily("covey_registry_writable", "Whether the registry accepts writes.", registry["writable"])
    counts = GaugeMetricFamily("covey_nodes", "Defined nodes, by state.", labels=("state",))
    states = Counter(node["state"] for node in nodes)
    if not status["quorate"]:  # Without a quorum the view cannot change, so it still lists failed nodes.
        states["unknown"] = states.pop("online", 0)
    for state in sorted({*states, "online", "offline", "unknown"}):
        counts.add_metric((state,), states[state])
    yield counts


def _request_metrics(histograms: dict[str, Any]) -> Iterator[Any]:
    from prometheus_client.core import Metric

    from ..tap.latency import latency_rows

    topics = latency_rows([histograms])
    for name, field, text in (
        ("covey_requests", "count", "Completed requests, by RPC method."),
        ("covey_request_errors", "errors", "Requests that returned an error."),
        ("covey_requests_unanswered", "unanswered", "Requests that received no response."),
    ):
        yield _counter(name, text, ("verb",), {row["topic"]: row[field] for row in topics})
    latency = Metric("covey_request_seconds", "Request latency in seconds.", "summary")
    for row in topics:
        for field, quantile in (("p50_ms", "0.5"), ("p99_ms", "0.99")):
            if row[field] is not None:
                latency.add_sample(latency.name, {"verb": row["topic"], "quantile": quantile}, row[field] / 1000)
        latency.add_sample(f"{latency.name}_count", {"verb": row["topic"]}, row["count"])
    yield latency


def _counter(name: str, text: str, labels: tuple[str, ...], values: dict[Any, float]) -> Any:
    """Return a counter with a value for each label, or tuple of labels."""
    from prometheus_client.core import CounterMetricFamily

    counter = CounterMetricFamily(name, text, labels=labels)
    for key, value in values.items():
        counter.add_metric(key if isinstance(key, tuple) else (key,), value)
    return counter

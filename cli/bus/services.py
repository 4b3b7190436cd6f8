"""The data of `covey bus services`: who provides each service, and how its requests fare."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

from covey.bus.text.control_characters import one_line
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session
from covey.cli.tap.latency import latency_rows
from covey.cli.tap.model.processes import is_built_in
from covey.cli.tap.sources.brokers import Brokers, Histograms, Measurement

if TYPE_CHECKING:
    from covey.bus.messages import NodeInfo
    from covey.bus.server.interface import ClientStatus, LatencyHistogram, PoolStatus

MAX_NAMED_NODES = 4
"""Nodes that the table names for one service."""


async def list_services(session: Session, node: str, seconds: float) -> list[dict[str, Any]]:
    """Return one row for each service, those of programs first. Rates are measured for `seconds`."""
    brokers = await Brokers.select(session, node)
    statuses = await brokers.statuses()
    services: dict[str, list[_Share]] = {}
    for number, measurement in (await brokers.measure("provider", seconds)).items():
        status = statuses[number]
        names = {name for client in status.parties for name in client.services}
        total, recent = _by_service(measurement.total, names), _by_service(measurement.recent, names)
        pools = {pool.service: pool for pool in status.pools}
        for name in names:
            clients = [client for client in status.parties if name in client.services]
            figures = Measurement(total[name], recent[name], measurement.seconds)
            services.setdefault(name, []).append(_Share(status.node, clients, pools.get(name), figures))
    rows = [_service_row(name, shares) for name, shares in services.items()]
    return sorted(rows, key=lambda row: (row["builtin"], row["service"]))


class _Share(NamedTuple):
    """One node's part in a service: its providers, their pool if they share it, and their requests."""

    node: NodeInfo
    clients: list[ClientStatus]
    pool: PoolStatus | None
    requests: Measurement


def _by_service(histograms: Histograms, names: Iterable[str]) -> dict[str, dict[str, LatencyHistogram]]:
    """Split histograms by service. Names of services and methods may contain dots, so the longest service wins."""
    split: dict[str, dict[str, LatencyHistogram]] = {name: {} for name in names}
    for topic, histogram in histograms.items():
        service = topic.rpartition(".")[0]
        while service and service not in split:
            service = service.rpartition(".")[0]
        if service:
            split[service][topic] = histogram
    return split


def _sharing_of(shares: list[_Share]) -> str | None:
    pools = [share.pool for share in shares if share.pool]
    if any(pool.balanced for pool in pools):
        return "cluster"
    return "node" if pools else None


def _service_row(name: str, shares: list[_Share]) -> dict[str, Any]:
    return {
        "service": name,
        "builtin": all(
            client.role == "component" and is_built_in(client.name) for share in shares for client in share.clients
        ),
        "shared": _sharing_of(shares),
        **_figures(shares),
        "nodes": [
            {
                "node": share.node.number,
                "name": share.node.name,
                "providers": [{"client": client.name, "pid": client.pid or None} for client in share.clients],
                **_figures([share]),
            }
            for share in shares
        ],
    }


def _figures(shares: list[_Share]) -> dict[str, Any]:
    total = _merge(histogram for share in shares for histogram in share.requests.total.values())
    recent = [(_merge(share.requests.recent.values()), share.requests.seconds) for share in shares]
    prompt = _merge(
        part for share in shares for topic, part in share.requests.total.items() if not part.is_long_poll(topic)
    )
    latest = _merge(part for share in shares for part in _recent_histograms(share.requests))
    return {
        "rate": round(sum((row["count"] + row["unanswered"]) / seconds for row, seconds in recent), 2),
        "error_rate": round(sum((row["errors"] + row["unanswered"]) / seconds for row, seconds in recent), 2),
        "requests": total["count"] + total["unanswered"],
        "errors": total["errors"],
        "unanswered": total["unanswered"],
        "queued": sum(share.pool.queued for share in shares if share.pool),
        "p50_ms": prompt["p50_ms"],
        "p99_ms": prompt["p99_ms"],
        "recent_p50_ms": latest["p50_ms"],
        "recent_p99_ms": latest["p99_ms"],
    }


def _recent_histograms(requests: Measurement) -> Iterator[LatencyHistogram]:
    """Yield the recent latencies of each method that is not a long poll."""
    from msgspec import structs

    for topic, histogram in requests.total.items():
        if not histogram.is_long_poll(topic):
            yield structs.replace(histogram, steps=histogram.recent_steps)


def _merge(histograms: Iterable[LatencyHistogram]) -> dict[str, Any]:
    """Return the counts and percentiles of several histograms together."""
    nothing = {"count": 0, "errors": 0, "unanswered": 0, "p50_ms": None, "p99_ms": None}
    return next(iter(latency_rows({"": histogram} for histogram in histograms)), nothing)


def render_services(rows: list[dict[str, Any]]) -> list[Block]:
    """Render one table for programs, and one for covey's own components."""
    figures = ("rate", "error_rate", "requests", "errors", "unanswered", "queued", "p50_ms", "p99_ms", "recent_p99_ms")
    headings = ("req/s", "errors/s", "requests", "errors", "unanswered", "queued", "p50 ms", "p99 ms", "recent p99")

    def table(title: str, builtin: bool) -> Table:
        lines = [
            [one_line(row["service"]), _providers_text(row["nodes"]), *(row[name] for name in figures)]
            for row in rows
            if row["builtin"] == builtin
        ]
        columns = (title, "providers", *headings)
        return Table(columns, lines, "no program provides a service", fit=(10, 9, 8, 3, 6, 7), more="use -o json")

    return [table("service", False), "", table("built-in service", True)]


def _providers_text(nodes: list[dict[str, Any]]) -> str:
    """Return a text such as `n1 (3), n2`, with the number of providers where there are several."""
    if len(nodes) > MAX_NAMED_NODES:
        return f"{sum(len(node['providers']) for node in nodes)} on {len(nodes)} nodes"
    counts = [(node["name"] or "this node", len(node["providers"])) for node in nodes]
    return one_line(", ".join(f"{name} ({count})" if count > 1 else name for name, count in counts))

"""Samples a running node for `covey top`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from ...errors import CoveyError
from ..cluster.overview import add_node_health
from ..core.output import timestamp
from ..core.session import Session
from ..tap.brokers import subtract_histograms
from ..tap.latency import latency_rows

REQUEST_TIMEOUT_SECONDS = 5.0
"""The timeout of each request, unless --timeout is given."""

NODE_FIELDS = ("number", "name", "state", "health")

Sample = dict[str, Any]
"""One sample, in the format of `top` in `core/schemas.yaml`."""

SampleSource = Callable[[], Awaitable[Sample | None]]
"""Returns the next sample, or None at the end."""


class LiveSampler:
    """Takes successive samples of a node."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._timeout = session.settings.timeout_or(REQUEST_TIMEOUT_SECONDS)
        self._histograms: Mapping[str, Any] = {}
        self._values: dict[str, Mapping[str, Any]] = {}
        self._sampled_at = 0.0

    async def sample(self) -> Sample:
        """Take a sample; raises CoveyError if the node is unreachable."""
        import asyncio

        now, status = asyncio.get_running_loop().time(), await self._call("dcm", "cluster_status")
        histograms = await self._call("bus", "latencies")
        nodes = await add_node_health(self._session, status, self._timeout)
        cluster = self._session.bus.node.cluster_name
        sample = {
            "at": timestamp(),
            "cluster": cluster or None,
            "state": status["node_state"],
            "registry": status["registry"]["phase"],
            "nodes": [{name: node[name] for name in NODE_FIELDS if name in node} for node in nodes],
            "services": request_rates(histograms, self._histograms, now - self._sampled_at) if self._sampled_at else [],
            "resources": await self._resources(),
        }
        self._histograms, self._sampled_at = histograms, now
        return sample

    async def _call(self, service: str, method: str, **arguments: Any) -> Any:
        return await self._session.call_with_timeout(service, method, self._timeout, **arguments)

    async def _resources(self) -> list[dict[str, Any]]:
        """Return this node's resources, changed ones first."""
        number, rows = self._session.bus.node.number, []
        with suppress(CoveyError):  # An offline node has no resources to show.
            for row in (await self._call("resources", "classes"))["items"]:
                if number in row["nodes"] and "scope" not in row:  # Listing `Finding` would run `doctor`.
                    rows += (await self._call("resources", "ls", cls=row["class"], of_node=number))["items"]
        before, self._values = self._values, {row["id"]: row["attributes"] for row in rows}
        return mark_changes(rows, before)


def request_rates(histograms: Mapping[str, Any], before: Mapping[str, Any], seconds: float) -> list[dict[str, Any]]:
    """Return request rates and latencies between two histogram snapshots taken `seconds` apart."""
    names = ("p50_ms", "p99_ms", "errors", "unanswered")
    return [
        {"topic": row["topic"], "rate": round(row["count"] / seconds, 1), **{name: row[name] for name in names}}
        for row in latency_rows([subtract_histograms(histograms, before)])
    ]


def mark_changes(rows: Iterable[Mapping[str, Any]], before: Mapping[str, Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Mark the attributes that differ from `before` (attributes by id), and sort changed resources first."""
    marked = [
        {
            "class": row["class"],
            "key": row["key"],
            "attributes": row["attributes"],
            "changed": _changed(before.get(row["id"], row["attributes"]), row["attributes"]),
        }
        for row in rows
    ]
    return sorted(marked, key=lambda row: (not row["changed"], row["class"]))


def _changed(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [name for name, value in now.items() if before.get(name) != value]

"""Samples a running node for `covey top`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from ...errors import CoveyError
from ..core.output import timestamp
from ..core.session import Session
from ..tap.latency import negative, rows

REQUEST_TIMEOUT = 5.0
"""Request timeout in seconds."""

Sample = dict[str, Any]
"""One sample, in the format of `top` in `core/schemas.yaml`."""

SampleSource = Callable[[], Awaitable[Sample | None]]
"""Returns the next sample, or None at the end."""


class LiveSampler:
    """Takes successive samples of a node."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._counted: Mapping[str, Any] = {}
        self._values: dict[str, Mapping[str, Any]] = {}
        self._at = 0.0

    async def look(self) -> Sample:
        """Take a sample; raises CoveyError if the node is unreachable."""
        import asyncio

        now, status = asyncio.get_running_loop().time(), await self._ask("dcm", "cluster_status")
        counted = await self._ask("bus", "latencies")
        cluster = self._session.bus.node.cluster_name
        found = {
            "at": timestamp(),
            "cluster": cluster or None,
            "state": status["node_state"],
            "registry": status["registry"]["phase"],
            "nodes": [{name: one[name] for name in ("number", "name", "state")} for one in status["nodes"]],
            "services": services(counted, self._counted, now - self._at) if self._at else [],
            "resources": await self._resources(),
        }
        self._counted, self._at = counted, now
        return found

    async def _ask(self, service: str, verb: str, **arguments: Any) -> Any:
        return await self._session.call_with_timeout(service, verb, REQUEST_TIMEOUT, **arguments)

    async def _resources(self) -> list[dict[str, Any]]:
        """Return this node's resources, changed ones first."""
        number, found = self._session.bus.node.number, []
        with suppress(CoveyError):  # not online: there are none to be had
            for one in (await self._ask("resources", "classes"))["items"]:
                if number in one["nodes"]:
                    found += (await self._ask("resources", "ls", cls=one["class"], of_node=number))["items"]
        before, self._values = self._values, {one["id"]: one["attributes"] for one in found}
        return resources(found, before)


def services(counted: Mapping[str, Any], before: Mapping[str, Any], seconds: float) -> list[dict[str, Any]]:
    """Return request rates and latencies between two histogram snapshots taken `seconds` apart."""
    names = ("p50_ms", "p99_ms", "errors", "unanswered")
    return [
        {"topic": row["topic"], "rate": round(row["count"] / seconds, 1), **{name: row[name] for name in names}}
        for row in rows([counted, negative(before)])
    ]


def resources(found: Iterable[Mapping[str, Any]], before: Mapping[str, Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Mark the attributes that differ from `before` (attributes by id), and sort changed resources first."""
    made = [
        {
            "class": one["class"],
            "key": one["key"],
            "attributes": one["attributes"],
            "changed": _changed(before.get(one["id"], one["attributes"]), one["attributes"]),
        }
        for one in found
    ]
    return sorted(made, key=lambda one: (not one["changed"], one["class"]))


def _changed(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [name for name, value in now.items() if before.get(name) != value]

"""The parts of `covey cluster status` that other components know: failover services, alerts and failed plugins.

The status is needed most when something is broken, so a part that cannot be read is reported as unknown and does not
fail the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from typing import Any

from ...bus.rpc.large_results import fetch_complete
from ...errors import CoveyError, NoService, NotOnline
from ..core.output import Block, Table, format_cell, one_line
from ..core.session import Session

Row = dict[str, Any]

TIMEOUT_SECONDS = 5.0
"""Seconds after which a part is unknown. Listing alerts waits 2 s for a node that has just stopped responding."""

NODE_HEALTH_TIMEOUT_SECONDS = 3.0

MAX_ROWS = 20
"""Alerts and plugins that the table format shows."""

SERVICES_PREFIX = "/failover/services/"
SERVICE_FIELDS = ("name", "state", "node", "reason")

FAILING_FIELDS = ("response", "condition", "node", "since", "reason")

SEVERITY_RANKS = {"critical": 0, "warning": 1, "info": 2}


async def add_node_health(session: Session, status: Row, timeout: float | None = None) -> list[Row]:
    """Return the nodes, with `health` where `state` would mislead: `unknown` without quorum, or `down`.

    A stream must give a `timeout`, because it outlives its session's.
    """
    nodes: list[Row] = status["nodes"]
    if not status["quorate"]:
        return [node if node["number"] == session.bus.node.number else node | {"health": "unknown"} for node in nodes]
    if all(node["state"] != "offline" for node in nodes):
        return nodes
    timeout = timeout or min(NODE_HEALTH_TIMEOUT_SECONDS, session.remaining_seconds * 0.4)
    try:
        async with asyncio.timeout(timeout):
            rows = (await session.call_with_timeout("resources", "ls", timeout, cls="ClusterNode"))["items"]
    except (TimeoutError, CoveyError):
        return nodes  # An older release cannot tell, and `offline` still holds.
    down = {row["key"].get("Name") for row in rows if row["attributes"].get("State") == "down"}
    return [
        node | {"health": "down"} if node["state"] == "offline" and node["name"] in down else node for node in nodes
    ]


async def fetch_overview(session: Session, status: Row) -> Row:
    """Return `services`, `alerts`, `failing_responses` and `failed_plugins`.

    `unchecked` says why a part is null or incomplete.
    """
    unchecked: dict[str, str] = {}
    failing: list[Row] = []
    timeout = min(TIMEOUT_SECONDS, session.remaining_seconds * 0.8)

    async def attempt(work: Awaitable[list[Row]], seconds: float = timeout) -> list[Row] | str:
        try:
            return await asyncio.wait_for(work, seconds)
        except TimeoutError:
            return f"no response within {seconds:.2g} s"
        except CoveyError as error:
            return error.message

    own = session.bus.node
    nodes: dict[str, int | None] = {own.name or "this node": None}
    others = [node for node in status["nodes"] if node["number"] != own.number]
    if status["quorate"]:
        nodes |= {node["name"]: node["number"] for node in others if node["state"] != "offline"}
    elif others:
        unchecked["failed_plugins"] = "only this node was checked"
    services, alerts, *plugins = await asyncio.gather(
        attempt(_services(session, status)),
        attempt(_alerts(session, status, unchecked, failing)),
        *(attempt(session.call("dcm", "plugins", node=number), timeout / 2) for number in nodes.values()),
    )
    overview: Row = {}
    for part, result in (("services", services), ("alerts", alerts)):
        overview[part] = None if isinstance(result, str) else result
        if isinstance(result, str):
            unchecked[part] = result
    overview["failing_responses"] = None if isinstance(alerts, str) else failing
    by_node = dict(zip(nodes, plugins, strict=True))
    overview["failed_plugins"] = [
        {"node": node, "name": row["name"], "reason": row["reason"]}
        for node, rows in by_node.items()
        if not isinstance(rows, str)
        for row in rows
        if row["state"] == "failed"
    ]
    if silent := [node for node, rows in by_node.items() if isinstance(rows, str)]:
        unchecked["failed_plugins"] = f"no response from {', '.join(silent)}"
    return overview | {"unchecked": unchecked}


def _require_quorum(status: Row) -> None:
    if not status["quorate"]:
        raise NotOnline("this node has no quorum")


async def _services(session: Session, status: Row) -> list[Row]:
    """List the failover services. The component has no process while none is defined, and is not started for this."""
    _require_quorum(status)
    try:
        services = await session.call("failover", "ls")
    except NoService:
        if (await session.call("registry", "ls", prefix=SERVICES_PREFIX, limit=1))["items"]:
            raise NotOnline("the failover component is not running on this node") from None
        return []
    return [{field: service[field] for field in SERVICE_FIELDS} for service in services]


async def _alerts(session: Session, status: Row, unchecked: dict[str, str], failing: list[Row]) -> list[Row]:
    """List the alerts that have fired, most severe first, and add the responses that fail to `failing`."""
    _require_quorum(status)
    call = partial(session.call, "resources")
    conditions = await fetch_complete(call("condition_ls"), call)
    if names := [condition["name"] for condition in conditions if not condition.get("evaluable", True)]:
        unchecked["alerts"] = f"not evaluated everywhere: {', '.join(names)}"
    node_names = {node["number"]: node["name"] for node in status["nodes"]}
    failing += [
        {"response": entry["response"], "condition": condition["name"]}
        | {
            "node": node_names.get(entry["node"], str(entry["node"])),
            "since": entry["since"],
            "reason": entry["reason"],
        }
        for condition in conditions
        for entry in condition.get("failing", ())
    ]
    alerts = [
        {
            "condition": condition["name"],
            "severity": condition.get("severity", "warning"),
            "node": node_names.get(alert["node"], str(alert["node"])),
            "key": alert["key"],
            "since": alert["since"],
            "stale": alert.get("stale", False),
        }
        for condition in conditions
        for alert in condition["fired"]
    ]
    return sorted(alerts, key=lambda alert: (SEVERITY_RANKS.get(alert["severity"], 1), alert["condition"]))


def render_overview(data: Row) -> list[Block]:
    """Render the parts. An empty one takes a single line."""
    parts = (
        ("services", "failover services", SERVICE_FIELDS, None, "failover ls"),
        ("alerts", "alerts", ("condition", "severity", "node", "key", "since"), MAX_ROWS, "condition ls"),
        ("failing_responses", "failing responses", FAILING_FIELDS, MAX_ROWS, "condition ls"),
        ("failed_plugins", "failed plugins", ("node", "name", "reason"), MAX_ROWS, "doctor"),
    )
    blocks: list[Block] = []
    for part, title, columns, limit, command in parts:
        rows, reason = data[part], one_line(data["unchecked"].get(part, ""))
        note = f" ({reason})" if reason else ""
        if not rows and part == "failing_responses":  # It is known exactly if the alerts are.
            continue
        if not rows:
            blocks += ["", f"{title}: {'unknown' if rows is None else 'none found' if reason else 'none'}{note}"]
            continue
        shown = rows[:limit]
        blocks += ["", title + note, Table(columns, [[_cell(row, column) for column in columns] for row in shown])]
        if len(shown) < len(rows):
            blocks.append(f"and {len(rows) - len(shown)} more; see `covey {command}`")
    return blocks


def _cell(row: Row, column: str) -> str:
    return one_line(format_cell(row[column])) + (" (stale)" if column == "since" and row.get("stale") else "")

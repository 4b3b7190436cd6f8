"""`covey bus`: inspect a node's broker."""

from __future__ import annotations

from typing import Any

import click

from ..core.command_types import CommandGroup
from ..core.node_names import NODE, node_number
from ..core.options import DURATION
from ..core.output import Block, Fields, Table
from ..core.session import Session, run_query
from .services import list_services, render_services

command = CommandGroup(
    "bus",
    help="Inspect a node's message broker.\n\n"
    "Each node runs one broker. It routes the requests, replies and events of local components and clients, "
    "and links to the brokers of other nodes.",
)


@command.subcommand("status", examples=["covey bus status", "covey bus status --node 2 -o json"])
@click.option("--node", type=NODE, metavar="NODE", help="Node number or name (default: the local node).")
def status(node: str | None) -> int:
    """Show a broker's clients, links, queues and counts of dropped or rejected messages."""

    async def request(session: Session) -> Any:
        target = await node_number(session, node) if node else None
        return await session.call("bus", "status", node=target)

    return run_query(request, _render_status)


@command.subcommand("services", examples=["covey bus services", "covey bus services --node n2 --for 10s -o json"])
@click.option(
    "--node", type=NODE, default="all", metavar="NODE|all", help="Node number or name (default: all members)."
)
@click.option(
    "--for", "duration", type=DURATION, default="1s", metavar="TIME", help="Measure rates for TIME (default: 1s)."
)
def services(node: str, duration: float) -> int:
    """List the services in the cluster, with their providers, request rates, errors and latency.

    Requests are counted on the provider's node, since its broker started. A request is unanswered if its provider died
    or its caller timed out; errors/s includes those. Latency leaves out covey's long polls. The JSON output has the
    figures of each node, and the process ids.
    """
    if duration <= 0:
        raise click.UsageError("--for must be longer than 0 s")
    return run_query(lambda session: list_services(session, node, duration), render_services, timeout=10.0 + duration)


_HEADINGS = {
    "waiting": "pending requests",
    "callers": "inbound peers",
    "last_events": "retained events",
    "last_events_bytes": "retained bytes",
    "links": "outbound links",
    "sessions": "inbound links",
    "losses": "dropped or rejected",
    "parties": "clients",
}

# The columns that fit a terminal; JSON output has all fields.
_LINK_COLUMNS = (
    "up",
    "waiting",
    "messages_out",
    "messages_in",
    "resent",
    "refused",
    "lost",
    "downs",
    "rtt",
    "last_reason",
)
_COLUMNS = {
    "links": ("peer", "address", *_LINK_COLUMNS),
    "sessions": ("peer", *_LINK_COLUMNS),
    "parties": (
        "name",
        "services",
        "role",
        "uid",
        "pid",
        "waiting",
        "queue",
        "queue_bytes",
        "subscriptions",
        "events_dropped",
    ),
}


def _render_status(data: dict[str, Any]) -> list[Block]:
    losses = data.get("losses", {})
    if "counters" in data:
        data = {**data, "counters": {name: count for name, count in data["counters"].items() if name not in losses}}
    blocks: list[Block] = []
    scalars = [
        (_HEADINGS.get(name, name), value) for name, value in data.items() if not isinstance(value, (dict, list))
    ]
    if scalars:
        blocks.append(Fields(scalars))
    for name, value in data.items():
        if name == "losses" and not value:
            blocks += ["", "no messages dropped or rejected"]
        elif isinstance(value, dict):
            blocks += ["", f"{_HEADINGS.get(name, name)}:", Fields([(f"  {key}", item) for key, item in value.items()])]
        elif isinstance(value, list):
            blocks += ["", *_render_list(name, value)]
    return blocks


def _render_list(name: str, items: list[Any]) -> list[Block]:
    if items and all(isinstance(item, dict) for item in items):
        columns = list(dict.fromkeys(key for item in items for key in item))
        if name in _COLUMNS:
            columns = [column for column in _COLUMNS[name] if column in columns]
        rows = [tuple(item.get(column) for column in columns) for item in items]
        if "rtt" in columns:  # The broker reports seconds.
            index = columns.index("rtt")
            rows = [(*row[:index], f"{(row[index] or 0) * 1000:.2f}", *row[index + 1 :]) for row in rows]
            columns[index] = "rtt ms"
        return [f"{_HEADINGS.get(name, name)}:", Table(columns, rows)]
    return [Fields([(_HEADINGS.get(name, name), items)])]

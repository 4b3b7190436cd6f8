"""`covey bus`: inspect a node's broker."""

from __future__ import annotations

from typing import Any

import click

from ..core.command_types import CommandGroup
from ..core.node_names import NODE, node_number
from ..core.output import Block, Fields, Table
from ..core.session import Session, run_query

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

    async def ask(session: Session) -> Any:
        target = await node_number(session, node) if node else None
        return await session.call("bus", "status", node=target)

    return run_query(ask, _text)


_WORDS = {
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
_LINK = ("up", "waiting", "messages_out", "messages_in", "resent", "refused", "lost", "downs", "rtt", "last_reason")
_COLUMNS = {
    "links": ("peer", "address", *_LINK),
    "sessions": ("peer", *_LINK),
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


def _text(data: dict[str, Any]) -> list[Block]:
    losses = data.get("losses", {})
    if "counters" in data:
        data = {**data, "counters": {name: count for name, count in data["counters"].items() if name not in losses}}
    blocks: list[Block] = []
    single = [(_WORDS.get(name, name), value) for name, value in data.items() if not isinstance(value, (dict, list))]
    if single:
        blocks.append(Fields(single))
    for name, value in data.items():
        if name == "losses" and not value:
            blocks += ["", "no messages dropped or rejected"]
        elif isinstance(value, dict):
            blocks += ["", f"{_WORDS.get(name, name)}:", Fields([(f"  {key}", found) for key, found in value.items()])]
        elif isinstance(value, list):
            blocks += ["", *_listed(name, value)]
    return blocks


def _listed(name: str, found: list[Any]) -> list[Block]:
    if found and all(isinstance(item, dict) for item in found):
        columns = list(dict.fromkeys(key for item in found for key in item))
        if name in _COLUMNS:
            columns = [column for column in _COLUMNS[name] if column in columns]
        rows = [tuple(item.get(column) for column in columns) for item in found]
        if "rtt" in columns:  # reported in seconds
            at = columns.index("rtt")
            rows = [(*row[:at], f"{(row[at] or 0) * 1000:.2f}", *row[at + 1 :]) for row in rows]
            columns[at] = "rtt ms"
        return [f"{_WORDS.get(name, name)}:", Table(columns, rows)]
    return [Fields([(_WORDS.get(name, name), found)])]

"""The data of `covey bus subscriptions`: who listens to which events, and who would miss those of a topic."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from covey.bus.text.control_characters import one_line
from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.output import Block, Table, fields_of
from covey.cli.core.session import Session
from covey.cli.tap.model.processes import is_built_in
from covey.cli.tap.sources.brokers import TIMEOUT_SHARE, Brokers, fetch_names
from covey.config.hints.suggestions import closest_match

if TYPE_CHECKING:
    from covey.bus.server.interface import LinkBacklog, SubscriptionStatus


async def list_subscriptions(session: Session, node: str, topic: str, built_in: bool) -> list[dict[str, Any]]:
    """Return one row for each client and pattern. With a topic, return those that match it, each with a verdict."""
    node_names = NodeFormatter(await fetch_names(session))
    brokers = await Brokers.select(session, "all" if topic else node)
    lists = await brokers.subscriptions(topic)
    brokers.warn_of_offline_nodes()
    origins = [number for number, each in lists.items() if each.is_published]
    if topic and not origins:
        origins = [session.bus.node.number]
        session.warnings.append(
            "no node remembers an event of this topic; the result is for one published on this node"
        )
    if plain := [node_names.node(number) for number, each in lists.items() if each.plain_subscribers]:
        session.warnings.append(f"plain SUB sockets on {', '.join(plain)} are not listed")
    rows = []
    for number, each in lists.items():
        for entry in each.subscriptions if node in ("all", str(number), node_names.node(number)) or not topic else ():
            name = "+".join(entry.services) if entry.client.startswith("client-") else ""
            row = {
                **fields_of(entry),
                "node": number,
                "node_name": node_names.node(number),
                "name": name or entry.client,
            }
            row["builtin"] = entry.builtin and is_built_in(entry.client)
            row["scope"] = "all nodes" if entry.all_nodes else _format_nodes(entry.nodes, node_names)
            if topic:
                reason = _explain_miss(entry, origins, node_names)
                row |= {"receives": not reason, "reason": reason, "published_on": origins}
                row["receives_from"] = [each for each in origins if not _explain_miss(entry, [each], node_names)]
            rows.append(row)
    if topic and not rows:
        everything = await brokers.subscriptions("")
        patterns = {entry.pattern for each in everything.values() for entry in each.subscriptions if not entry.builtin}
        if similar := closest_match(topic, sorted(patterns)):
            session.warnings.append(f"there is a subscription to the similar {similar!r}")
    rows.sort(key=lambda row: (row["builtin"], row["pattern"], row["node"], row["name"]))
    rows = [row for row in rows if built_in or topic or not row["builtin"]]
    await _add_link_backlogs(session, rows)
    return rows


async def _add_link_backlogs(session: Session, rows: list[dict[str, Any]]) -> None:
    """Add the events that still wait on the publishers' nodes."""
    from covey.bus.rpc.calls.fan_out import call_each, without_errors

    publishers = {number for row in rows for number in _remote_publishers(row)}
    timeout = session.remaining_seconds * TIMEOUT_SHARE
    outcomes = await call_each(publishers, lambda node: session.broker(node=node, timeout=timeout).link_backlogs())
    backlogs = without_errors(outcomes)  # The other nodes do not respond.
    for row in rows:
        counts = [_count_waiting(row, backlogs.get(number)) for number in _remote_publishers(row)]
        known = sum(count or 0 for count in counts)
        row["link_backlog"] = None if None in counts else known
        if row["backlog"] is not None:
            row["backlog"] += known


def _remote_publishers(row: dict[str, Any]) -> set[int]:
    return set(row["nodes"]) - {row["node"], *row["unreachable"]}


def _count_waiting(row: dict[str, Any], backlogs: list[LinkBacklog] | None) -> int | None:
    if backlogs is None:
        return None
    for backlog in backlogs:
        if backlog.node == row["node"] and backlog.pattern == row["pattern"]:
            return backlog.events
    return 0


def _explain_miss(entry: SubscriptionStatus, origins: Collection[int], node_names: NodeFormatter) -> str:
    if missed := [node for node in origins if node not in entry.nodes]:
        return f'it would miss the events published on {_format_nodes(missed, node_names)}; subscribe with node="all"'
    if missed := [node for node in origins if node in entry.unreachable]:
        return f"its broker cannot reach {_format_nodes(missed, node_names)}"
    return ""


def _format_nodes(nodes: Collection[int], node_names: NodeFormatter) -> str:
    return ", ".join(map(node_names.node, nodes))


def _format_verdict(row: dict[str, Any]) -> str:
    if row["receives"]:
        return "yes"
    return "partly" if row["receives_from"] else "no"


def _format_backlog(row: dict[str, Any]) -> int | str:
    if row["backlog"] is None:
        return "unknown"
    if row["link_backlog"] is None:
        return f"{row['backlog']} (unknown on links)"
    if row["link_backlog"]:
        return f"{row['backlog']} ({row['link_backlog']} on links)"
    return int(row["backlog"])


def _format_lost(row: dict[str, Any]) -> str:
    return f"about {row['lost']}" if row["lost"] and not row["lost_is_exact"] else str(row["lost"])


def render_subscriptions(rows: list[dict[str, Any]], topic: str) -> list[Block]:
    """Render the table, and below it the reason of each subscriber that would miss the topic."""
    columns = ["client", "node", "pid", "pattern", "events of", "backlog", "lost", *(["receives"] if topic else [])]
    lines = [
        [
            *(one_line(row["name"]), row["node_name"], row["pid"] or None, one_line(row["pattern"]), row["scope"]),
            *(_format_backlog(row), _format_lost(row)),
            *([_format_verdict(row)] if topic else []),
        ]
        for row in rows
    ]
    empty = "no subscription matches; omit the topic to see all" if topic else "no program has a subscription"
    reasons = [one_line(f"{row['name']}@{row['node_name']}: {row['reason']}") for row in rows if row.get("reason")]
    return [Table(columns, lines, empty), *reasons]

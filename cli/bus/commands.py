"""`covey bus`: inspect a node's broker."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import click
from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.node_names import NODE
from covey.cli.core.options import DURATION
from covey.cli.core.output import Block, Fields, Table, to_plain
from covey.cli.core.session import Session, run_query
from covey.cli.tap.sources.brokers import fetch_names
from covey.components.operations.node_numbers import node_number

from .links import fetch_named_loads, load_table
from .services import list_services, render_services
from .subscriptions import list_subscriptions, render_subscriptions

if TYPE_CHECKING:
    from covey.bus.counters import LinkStatus, SessionStatus
    from covey.bus.server.interface import BrokerStatus

command = CommandGroup(
    "bus",
    help="Inspect a node's message broker.\n\n"
    "Each node runs one broker. It routes the requests, replies and events of local components and clients, "
    "and links to the brokers of other nodes.",
)


@command.subcommand("status", examples=["covey bus status", "covey bus status --node n2 -o json"])
@click.option("--node", type=NODE, metavar="NODE", help="Node number or name (default: the local node).")
def status(node: str | None) -> int:
    """Show a broker's clients, links, queues and counts of dropped or rejected messages.

    The link load has the round trip, packet loss, throughput and queueing delay to and from each connected node, and
    the topics that fill the link. It includes the registry's direct links.

    A client's queue counts the messages that it has not acknowledged, which it does in batches. For the events that it
    has yet to read, see `covey bus subscriptions`. `no_target` counts calls of absent services, as during a start.
    """
    node_names = NodeFormatter()

    async def request(session: Session) -> BrokerStatus:
        from msgspec.structs import replace

        target = await node_number(session, node) if node else None
        node_names.update(await fetch_names(session))
        broker_status = await session.broker(node=target).status()
        return replace(broker_status, link_loads=await fetch_named_loads(session, target, node_names.names))

    return run_query(request, lambda data: _render_status(data, node_names))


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
    or its caller timed out; errors/s includes those. Latency leaves out covey's long polls. The recent p99 covers the
    last 10 to 20 s. The JSON output has the figures of each node, and the process ids.
    """
    if duration <= 0:
        raise click.UsageError("--for must be longer than 0 s")
    return run_query(lambda session: list_services(session, node, duration), render_services, timeout=10.0 + duration)


@command.subcommand("subscriptions", examples=["covey bus subscriptions", "covey bus subscriptions shop.ordered"])
@click.argument("topic", default="", required=False)
@click.option(
    "--node", type=NODE, default="all", metavar="NODE|all", help="The subscribers' node (default: all members)."
)
@click.option("--all", "built_in", is_flag=True, help="Also list the subscriptions of covey's own components.")
def subscriptions(topic: str, node: str, built_in: bool) -> int:
    """List the subscriptions in the cluster, or tell who would receive the events of TOPIC.

    A subscription covers the events that are published on its own node, unless it names another node or all. The
    backlog counts the events that a client has yet to read, including those that wait for a link on the publisher's
    node. It is unknown if the client does not answer within a second, as when its event loop is blocked, or does not
    use covey's Python library.
    """
    if "*" in topic:
        raise click.UsageError("TOPIC is the topic of an event, not a pattern")
    return run_query(
        lambda session: list_subscriptions(session, node, topic, built_in),
        lambda rows: render_subscriptions(rows, topic),
    )


# The columns that fit a terminal; JSON output has all fields.
_LINK_COLUMNS = ("up", "waiting", "messages_out", "messages_in", "resent", "refused", "lost", "downs")
_LINK_HEADINGS = (*_LINK_COLUMNS, "rtt ms", "last_reason")


def _render_status(status: BrokerStatus, node_names: NodeFormatter) -> list[Block]:
    from msgspec import UNSET

    totals = {
        "plain_subscribers": status.plain_subscribers,
        "pending requests": status.waiting,
        "retained events": status.last_events,
        "retained bytes": status.last_events_bytes,
    }
    links = [(_peer_label(link, node_names), link.address, *_link_cells(link)) for link in status.links]
    sessions = [(_peer_label(session, node_names), *_link_cells(session)) for session in status.sessions]
    other_counters = {name: count for name, count in status.counters.items() if name not in status.losses}
    return [
        Fields(list(totals.items())),
        *_fields("node", to_plain(status.node)),
        *_fields("security", to_plain(status.security)),
        *_records("clients", to_plain(status.parties)),
        *_records("pools", to_plain(status.pools)),
        *_table("outbound links", ("peer", "address", *_LINK_HEADINGS), links),
        "",
        Fields([("inbound peers", [node_names.node(number) for number in status.callers])]),
        *_table("inbound links", ("peer", *_LINK_HEADINGS), sessions),
        "",
        "link load:",
        load_table(None if status.link_loads is UNSET else status.link_loads),
        *_fields("counters", other_counters),
        *(_fields("dropped or rejected", status.losses) if status.losses else ["", "no messages dropped or rejected"]),
    ]


def _peer_label(link: LinkStatus | SessionStatus, node_names: NodeFormatter) -> str:
    """Return the name of a link's node, with the service if the link is for one. An address stays as it is."""
    number, slash, service = link.peer.partition("/")
    if not number.isdecimal():
        return link.peer
    return f"{link.node_name or node_names.node(int(number))}{slash}{service}"


def _link_cells(link: LinkStatus | SessionStatus) -> list[object]:
    return [*(getattr(link, name) for name in _LINK_COLUMNS), f"{link.rtt * 1000:.2f}", link.last_reason]


def _fields(heading: str, values: Mapping[str, object]) -> list[Block]:
    return ["", f"{heading}:", Fields([(f"  {name}", value) for name, value in values.items()])]


def _records(heading: str, records: Sequence[Mapping[str, object]]) -> list[Block]:
    """Render a table with a column for every field that any record has."""
    columns = list(dict.fromkeys(name for record in records for name in record))
    return _table(heading, columns, [[record.get(name) for name in columns] for record in records])


def _table(heading: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> list[Block]:
    if not rows:
        return ["", Fields([(heading, None)])]
    return ["", f"{heading}:", Table(columns, rows)]

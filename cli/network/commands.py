"""`covey network`: manage networks and per-service routing priorities."""

from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.node_names import NODE
from covey.cli.core.options import Converter, settings
from covey.cli.core.output import Block, Fields, Stream, Table
from covey.cli.core.session import Session, run_in_session, run_query
from covey.components.operations.node_numbers import node_number

from .changes import run_change

if TYPE_CHECKING:
    from covey.bus.counters import TrafficCounters
    from covey.components.interfaces.networks import AddressOrder, ChangedNetwork, Distance
    from covey.controllers.builtin.dcm_interface import NetworkRow

command = CommandGroup(
    "network",
    help="Manage networks and choose which services use them.\n\n"
    "A network is a set of subnets (see `covey subnet`). Unassigned subnets belong to the network `default`. "
    "Each service tries networks from highest to lowest priority, then those without a priority; it never "
    "uses one with priority 0. Ties go to the nearest address. Changes apply immediately on all nodes.",
)

WATCH_INTERVAL_SECONDS = 1.0

MEASURE_TIMEOUT_SECONDS = 30.0
"""Each subnet takes a second if its routers do not respond."""

_TRAFFIC_COLUMNS = ("network", "service", "messages_out", "messages_in", "bytes_out", "bytes_in")


class Priority(Converter):
    """Parses SERVICE=N into a pair; an empty N is None (unset)."""

    name = "service=n"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, tuple):
            return value
        service, equals, number = str(value).partition("=")
        if not service or not equals or not (number.isdecimal() or not number):
            self.fail(f"{value!r} is not SERVICE=N; use e.g. registry=3, or registry= to unset", param, ctx)
        return service, int(number) if number else None


PRIORITY = Priority()


@command.subcommand("ls", examples=["covey network ls", "covey network ls -o json"])
def ls() -> int:
    """List networks with their subnets and priorities."""

    def render(data: list[NetworkRow]) -> list[Block]:
        rows = [(entry.name, ", ".join(entry.subnets), _format_priorities(entry.priorities)) for entry in data]
        return [Table(("network", "subnets", "priorities"), rows)]

    return run_query(lambda session: session.dcm().network_ls(), render)


@command.subcommand("define", examples=["covey network define fast registry=3 bulk=0", "covey network define storage"])
@click.argument("name", metavar="NAME")
@click.argument("priorities", metavar="[SERVICE=N …]", nargs=-1, type=PRIORITY)
def define(name: str, priorities: tuple[tuple[str, int | None], ...]) -> int:
    """Define a network, optionally with service priorities.

    Add subnets to it with `covey subnet modify`.
    """
    by_service = dict(priorities) or None
    return run_change(lambda session: session.dcm().network_define(name=name, priorities=by_service), _render_network)


@command.subcommand("modify", examples=["covey network modify fast --name front"])
@click.argument("name", metavar="NAME")
@click.option("--name", "new_name", metavar="NEW", required=True, help="New network name.")
def modify(name: str, new_name: str) -> int:
    """Rename a network.

    It keeps its subnets. To change priorities, use `covey network priority`.
    """
    return run_change(lambda session: session.dcm().network_modify(name=name, new_name=new_name), _render_network)


@command.subcommand("undefine", examples=["covey network undefine fast"])
@click.argument("name", metavar="NAME")
def undefine(name: str) -> int:
    """Remove a network that has no subnets."""
    return run_change(
        lambda session: session.dcm().network_undefine(name=name), lambda data: [f"network {name} removed"]
    )


@command.subcommand(
    "priority", examples=["covey network priority fast registry=3 bulk=0", "covey network priority fast bulk="]
)
@click.argument("name", metavar="NET")
@click.argument("priorities", metavar="SERVICE=N …", nargs=-1, required=True, type=PRIORITY)
def priority(name: str, priorities: tuple[tuple[str, int | None], ...]) -> int:
    """Set a network's priority for one or more services.

    SERVICE is dcm, registry, liveness, groups, resources, bulk or a plugin's service. Higher priorities are tried
    first, and 0 means never. SERVICE= unsets the priority, so the network is tried last.

    Established links switch immediately without losing messages. Before a network gets priority 0, the nodes try
    the remaining ones, and the change is refused if it would make a node unreachable.
    """
    by_service = dict(priorities)
    return run_change(lambda session: session.dcm().network_priority(name=name, priorities=by_service), _render_network)


@command.subcommand(
    "explain", examples=["covey network explain registry", "covey network explain registry --from 2 -o json"]
)
@click.argument("service", metavar="SERVICE")
@click.option("--from", "from_", metavar="NODE", help="Source node number or name (default: the local node).")
def explain(service: str, from_: str | None) -> int:
    """Show the order in which a service tries addresses, and why any are excluded.

    Addresses are ordered by network priority, then local before remote, then by hop count. Ties are broken by node
    number to spread the load.
    """

    async def request(session: Session) -> AddressOrder:
        number = await node_number(session, from_) if from_ is not None else None
        return await session.dcm().network_explain(service=service, number=number)

    def render(data: AddressOrder) -> list[Block]:
        rows = [
            (
                position,
                entry.address,
                entry.node_name or entry.node,
                entry.subnet,
                entry.network,
                "not set" if entry.priority is None else entry.priority,
                "local" if entry.local else entry.hops,
            )
            for position, entry in enumerate(data.addresses, 1)
        ]
        columns = ("order", "address", "node", "subnet", "network", "priority", "hops")
        blocks: list[Block] = [
            f"{data.service} from node {data.from_name or data.from_}",
            Table(columns, rows, "no usable addresses"),
        ]
        if data.rejected:
            blocks += [
                "",
                Table(("excluded", "reason"), [(entry.address, entry.reason) for entry in data.rejected]),
            ]
        return blocks

    return run_query(request, render)


@command.subcommand("measure", examples=["covey network measure", "covey network measure --apply"])
@click.option("--apply", "apply_", is_flag=True, help="Save the measured hop counts (see `covey subnet ls`).")
def measure(apply_: bool) -> int:
    """Measure the hop count from this node's subnets to the others.

    Sends datagrams with increasing TTL, like traceroute. Needs no privileges, but routers must report expired packets.
    If they do not, the hop count remains as set by `covey subnet modify --hops` (default: 2).
    """

    async def request(session: Session) -> list[Distance]:
        distances = await session.dcm().network_measure()
        for entry in distances if apply_ else ():
            if entry.hops is not None:
                await session.dcm().subnet_modify(subnet=entry.from_, hops={entry.to: entry.hops})
        return distances

    def render(distances: list[Distance]) -> list[Block]:
        rows = [(entry.from_, entry.to, entry.address, entry.hops, entry.known) for entry in distances]
        return [Table(("from", "to", "address", "hops", "known"), rows, "no other subnets")]

    return run_query(request, render, timeout=MEASURE_TIMEOUT_SECONDS)


@command.subcommand(
    "traffic",
    examples=["covey network traffic", "covey network traffic --node 2 -o json", "covey network traffic --watch"],
)
@click.option("--node", type=NODE, metavar="NODE", help="Node number or name (default: the local node).")
@click.option("--watch", is_flag=True, help="Print the increase every second until Ctrl-C.")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="With --watch: stop after N seconds.")
def traffic(node: str | None, watch: bool, count: int | None) -> int:
    """Show a node's message and byte counts by network and service.

    Traffic is counted at the socket, under the network's name at that time. The service `bus` is broker overhead:
    handshakes, acknowledgements and heartbeats. Traffic from before the node joined has no network and is shown as `-`.
    `(forgotten)` is the sum of the services that are no longer in use.
    """

    async def fetch_counters(session: Session) -> list[TrafficCounters]:
        number = await node_number(session, node) if node is not None else None
        return await session.dcm(timeout=session.timeout).network_traffic(number=number)

    if count and not watch:
        raise click.UsageError("--count requires --watch", click.get_current_context())
    if not watch:
        return run_query(fetch_counters, _render_traffic)
    stream = Stream(settings())

    async def follow(session: Session) -> int:
        import asyncio

        from covey.bus.counters import FORGOTTEN_SERVICES

        before = _by_network_and_service(await fetch_counters(session))
        stream.print_status("traffic per second; press Ctrl-C to stop")
        remaining = count
        while remaining != 0:
            await asyncio.sleep(WATCH_INTERVAL_SECONDS)
            remaining = remaining - 1 if remaining else None
            current = _by_network_and_service(await fetch_counters(session))
            for key, counts in current.items():
                added = [now - then for now, then in zip(counts, before.get(key, (0, 0, 0, 0)), strict=True)]
                if min(added) < 0:  # The counters have started again.
                    added = list(counts)
                if any(added) and key[1] != FORGOTTEN_SERVICES:
                    line = dict(zip(_TRAFFIC_COLUMNS, (*key, *added), strict=True))
                    stream.line(line, "  ".join(f"{name} {value}" for name, value in line.items()))
            before = current
        return 0

    return run_in_session(follow, endless=True)


def _by_network_and_service(data: list[TrafficCounters]) -> dict[tuple[str, str], tuple[int, ...]]:
    """Return the counters in the order of `_TRAFFIC_COLUMNS`."""
    return {
        (row.network, row.service): (row.messages_out, row.messages_in, row.bytes_out, row.bytes_in) for row in data
    }


def _render_traffic(data: list[TrafficCounters]) -> list[Block]:
    return [Table(_TRAFFIC_COLUMNS, [(*key, *counts) for key, counts in _by_network_and_service(data).items()])]


def _render_network(network: ChangedNetwork) -> list[Block]:
    return [Fields([("network", network.name), ("priorities", _format_priorities(network.priorities))])]


def _format_priorities(priorities: dict[str, int]) -> str:
    return ", ".join(f"{service}={number}" for service, number in sorted(priorities.items())) or "none"

"""`covey network`: manage networks and per-service routing priorities."""

from __future__ import annotations

from typing import Any

import click

from ..core.command_types import CommandGroup
from ..core.node_names import NODE, node_number
from ..core.options import Converter, settings
from ..core.output import Block, Fields, Stream, Table
from ..core.session import Session, run_in_session, run_query

command = CommandGroup(
    "network",
    help="Manage networks and choose which services use them.\n\n"
    "A network is a set of subnets (see `covey subnet`). Unassigned subnets belong to the network `default`. "
    "Each service tries networks from highest to lowest priority, then those without a priority; it never "
    "uses one with priority 0. Ties go to the nearest address. Changes apply immediately on all nodes.",
)

LOOK_SECONDS = 1.0

MEASURE_SECONDS = 30.0
"""Each subnet takes a second if its routers do not respond."""

_TRAFFIC = ("network", "service", "messages_out", "messages_in", "bytes_out", "bytes_in")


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

    def text(data: list[dict[str, Any]]) -> list[Block]:
        rows = [(each["name"], ", ".join(each["subnets"]), _priorities(each)) for each in data]
        return [Table(("network", "subnets", "priorities"), rows)]

    return run_query(lambda session: session.call("dcm", "network_ls"), text)


@command.subcommand("define", examples=["covey network define fast registry=3 bulk=0", "covey network define storage"])
@click.argument("name", metavar="NAME")
@click.argument("priorities", metavar="[SERVICE=N …]", nargs=-1, type=PRIORITY)
def define(name: str, priorities: tuple[tuple[str, int | None], ...]) -> int:
    """Define a network, optionally with service priorities.

    Add subnets to it with `covey subnet modify`.
    """
    given = dict(priorities) or None
    return run_query(lambda session: session.call("dcm", "network_define", name=name, priorities=given), _network)


@command.subcommand("modify", examples=["covey network modify fast --name front"])
@click.argument("name", metavar="NAME")
@click.option("--name", "new_name", metavar="NEW", required=True, help="New network name.")
def modify(name: str, new_name: str) -> int:
    """Rename a network.

    It keeps its subnets. To change priorities, use `covey network priority`.
    """
    return run_query(lambda session: session.call("dcm", "network_modify", name=name, new_name=new_name), _network)


@command.subcommand("undefine", examples=["covey network undefine fast"])
@click.argument("name", metavar="NAME")
def undefine(name: str) -> int:
    """Remove a network that has no subnets."""
    return run_query(
        lambda session: session.call("dcm", "network_undefine", name=name), lambda data: [f"network {name} removed"]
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

    Established links switch immediately without losing messages. Priority 0 is rejected if it would make a node
    unreachable.
    """
    given = dict(priorities)
    return run_query(lambda session: session.call("dcm", "network_priority", name=name, priorities=given), _network)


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

    async def ask(session: Session) -> Any:
        number = await node_number(session, from_) if from_ is not None else None
        return await session.call("dcm", "network_explain", service=service, number=number)

    def text(data: dict[str, Any]) -> list[Block]:
        rows = [
            (
                position,
                each["address"],
                each["node"],
                each["subnet"],
                each["network"],
                "not set" if each["priority"] is None else each["priority"],
                "local" if each["local"] else each["hops"],
            )
            for position, each in enumerate(data["addresses"], 1)
        ]
        columns = ("order", "address", "node", "subnet", "network", "priority", "hops")
        blocks: list[Block] = [
            f"{data['service']} from node {data['from']}",
            Table(columns, rows, "no usable addresses"),
        ]
        if data["rejected"]:
            blocks += [
                "",
                Table(("excluded", "reason"), [(each["address"], each["reason"]) for each in data["rejected"]]),
            ]
        return blocks

    return run_query(ask, text)


@command.subcommand("measure", examples=["covey network measure", "covey network measure --apply"])
@click.option("--apply", "apply_", is_flag=True, help="Save the measured hop counts (see `covey subnet ls`).")
def measure(apply_: bool) -> int:
    """Measure the hop count from this node's subnets to the others.

    Sends datagrams with increasing TTL, like traceroute. Needs no privileges, but routers must report expired packets.
    If they do not, the hop count remains as set by `covey subnet modify --hops` (default: 2).
    """

    async def ask(session: Session) -> Any:
        found = await session.call("dcm", "network_measure")
        for each in found if apply_ else ():
            if each["hops"] is not None:
                await session.call("dcm", "subnet_modify", subnet=each["from"], hops={each["to"]: each["hops"]})
        return found

    columns = ("from", "to", "address", "hops", "known")
    return run_query(
        ask,
        lambda data: [Table(columns, [[each[name] for name in columns] for each in data], "no other subnets")],
        timeout=MEASURE_SECONDS,
    )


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
    """

    async def ask(session: Session) -> Any:
        number = await node_number(session, node) if node is not None else None
        return await session.call_with_timeout("dcm", "network_traffic", session.timeout, number=number)

    if count and not watch:
        raise click.UsageError("--count requires --watch", click.get_current_context())
    if not watch:
        return run_query(ask, lambda data: [Table(_TRAFFIC, [[each[name] for name in _TRAFFIC] for each in data])])
    stream = Stream(settings())

    async def follow(session: Session) -> int:
        import asyncio

        before = _by_key(await ask(session))
        stream.remark("traffic per second; press Ctrl-C to stop")
        left = count
        while left != 0:
            await asyncio.sleep(LOOK_SECONDS)
            left = left - 1 if left else None
            now = _by_key(await ask(session))
            for key, counts in now.items():
                known = before.get(key, {})
                added = {name: counts[name] - known.get(name, 0) for name in _TRAFFIC[2:]}
                if any(added.values()):
                    line = {"network": key[0], "service": key[1], **added}
                    stream.line(line, "  ".join(f"{name} {value}" for name, value in line.items()))
            before = now
        return 0

    return run_in_session(follow, endless=True)


def _by_key(data: list[dict[str, Any]]) -> dict[tuple[str, str], dict[str, Any]]:
    return {(each["network"], each["service"]): each for each in data}


def _network(data: dict[str, Any]) -> list[Block]:
    return [Fields([("network", data["name"]), ("priorities", _priorities(data))])]


def _priorities(network: dict[str, Any]) -> str:
    return ", ".join(f"{service}={number}" for service, number in sorted(network["priorities"].items())) or "none"

"""`covey liveness`: inspect membership and failure detection."""

from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.output import Block, Fields, Table
from covey.cli.core.session import Session, run_query

if TYPE_CHECKING:
    from covey.components.interfaces.liveness import LivenessStatus, PathStatus

command = CommandGroup(
    "liveness",
    help="Inspect membership and failure detection.\n\n"
    "Nodes probe each other to detect failures. Once a majority of the registry servers commits a membership "
    "change, all members see it as a new numbered view.",
)


@command.subcommand("status", examples=["covey liveness status", "covey liveness status -o json"])
def status() -> int:
    """Show the current membership view.

    The view id is EPOCH.NUMBER. A member is `pending online` until it is configured. `frozen` means that this node has
    lost quorum and its view is not being updated. A node that was removed while running waits before it rejoins: 5 s at
    first, doubling up to 60 s if it is removed again within a minute of its return.
    """

    async def request(session: Session) -> LivenessStatus:
        result = await session.liveness().status()
        if result.frozen:
            session.warnings.append("this node has no quorum: showing the last agreed view")
        return result

    return run_query(request, _render_status)


def _render_status(data: LivenessStatus) -> list[Block]:
    members = data.view.members if data.view else []
    names = {str(member.number): member.name or str(member.number) for member in members}
    view = f"{'.'.join(map(str, data.view.id))}, members {', '.join(names.values())}" if data.view else "none yet"
    networks = ", ".join(f"{name} ({count})" for name, count in data.networks.items())
    undecodable = ", ".join(f"node {names.get(node, node)}: {count}" for node, count in data.not_understood.items())
    pairs = [
        ("view", view),
        ("quorate", data.quorate),
        ("frozen", data.frozen),
        ("networks (members)", networks or None),
        ("rejoin delay (s)", data.waits_s or None),
        ("messages from another version", undecodable or None),
    ]
    rows = [(member.number, member.name, member.state, member.boot_id) for member in members]
    table = Table(("number", "name", "state", "boot id"), rows, "no members")
    return [Fields([pair for pair in pairs if pair[1] is not None]), "", table]


@command.subcommand("paths", examples=["covey liveness paths", "covey liveness paths --network 127.2.0.0/16 -o json"])
@click.option("--network", default="", metavar="NAME", help="Show only this network, by name or prefix.")
def paths(network: str) -> int:
    """Show the state of the network paths between node addresses.

    \b
    ok       traffic arrives in both directions
    one-way  traffic arrives in one direction
    down     no traffic arrives
    unknown  neither end has reported

    With up to 11 members, all pairs are probed. Larger clusters probe and show only neighbours on ten monitoring rings.
    A network is identified by its prefix if every member has an address in it.
    """
    return run_query(lambda session: session.liveness().paths(network=network), _render_paths)


def _format_path_state(path: PathStatus) -> str:
    if path.state != "one-way":
        return path.state
    return "one-way, arrives" if path.arrives else "one-way, lost"


def _render_paths(data: list[PathStatus]) -> list[Block]:
    rows = [
        (
            row.network,
            f"{row.from_node_name or row.from_node} ({row.from_})",
            f"{row.to_node_name or row.to_node} ({row.to})",
            _format_path_state(row),
            "" if row.rtt_ms is None else f"{row.rtt_ms:.2f}",
        )
        for row in data
    ]
    return [Table(("network", "from", "to", "state", "rtt ms"), rows, "no paths are known yet")]

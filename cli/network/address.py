"""`covey address`: manage node addresses."""

from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.node_names import NODE
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, run_query
from covey.components.operations.node_numbers import node_number

from .changes import run_change

if TYPE_CHECKING:
    from covey.components.interfaces.networks import ChangedAddress
    from covey.controllers.builtin.dcm_interface import AddressRow

command = CommandGroup(
    "address",
    help="Manage the addresses at which nodes reach each other.\n\n"
    "A node listens on the addresses in its configuration file (node.adapters), which the cluster records "
    "when the node is defined. A node whose addresses are replaced updates the cluster by itself; use these "
    "commands to add or remove one. Addresses must be unique in a cluster.",
)


@command.subcommand("ls", examples=["covey address ls", "covey address ls -o json"])
def ls() -> int:
    """List all node addresses with their subnet and network."""
    return run_query(lambda session: session.dcm().address_ls(), _render_table)


@command.subcommand("define", examples=["covey address define 10.1.0.7/16 --node n3"])
@click.argument("address", metavar="ADDRESS/BITS")
@click.option(
    "--node", type=NODE, metavar="NODE", required=True, help="Number or name of the node that has the address."
)
@click.option("--subnet", metavar="SUBNET", help="Fail unless the address is in this subnet.")
def define(address: str, node: str, subnet: str | None) -> int:
    """Add an address to a node."""

    async def request(session: Session) -> ChangedAddress:
        number = await node_number(session, node)
        return await session.dcm().address_define(address=address, number=number, subnet=subnet)

    return run_query(request, _render_one)


@command.subcommand("modify", examples=["covey address modify 10.1.0.7 --to 10.1.0.8/16"])
@click.argument("address", metavar="ADDRESS")
@click.option("--to", metavar="ADDRESS/BITS", required=True, help="New address and prefix length.")
def modify(address: str, to: str) -> int:
    """Change a node's address or its prefix length."""
    return run_change(lambda session: session.dcm().address_modify(address=address, to=to), _render_one)


@command.subcommand("undefine", examples=["covey address undefine 10.1.0.7"])
@click.argument("address", metavar="ADDRESS")
def undefine(address: str) -> int:
    """Remove an address from a node.

    A node must keep at least one address.
    """
    return run_change(
        lambda session: session.dcm().address_undefine(address=address), lambda data: [f"address {address} removed"]
    )


def _render_one(data: AddressRow) -> list[Block]:
    return _render_table([data])


def _render_table(data: list[AddressRow]) -> list[Block]:
    rows = [(f"{entry.address}/{entry.mask}", entry.node, entry.name, entry.subnet, entry.network) for entry in data]
    return [Table(("address", "node", "name", "subnet", "network"), rows, "no addresses")]

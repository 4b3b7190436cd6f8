"""`covey subnet`: manage subnets."""

from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.options import Converter
from covey.cli.core.output import Block, Table, print_warning
from covey.cli.core.session import run_query

from .changes import run_change

if TYPE_CHECKING:
    from covey.components.interfaces.networks import Subnet, SubnetRow

_COLUMNS = ("subnet", "prefix", "network", "hops")

command = CommandGroup(
    "subnet",
    help="Manage subnets and assign them to networks.\n\n"
    "An address belongs to the subnet whose prefix contains it. If there is none, it gets an implicit subnet "
    "in the network `default`. SUBNET is a name, id or prefix.",
)


class Hops(Converter):
    """Parses SUBNET=N into a pair."""

    name = "subnet=n"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, tuple):
            return value
        subnet, equals, number = str(value).rpartition("=")
        if not subnet or not equals or not number.isdecimal():
            self.fail(f"{value!r} is not SUBNET=N; use e.g. back=2", param, ctx)
        return subnet, int(number)


@command.subcommand("ls", examples=["covey subnet ls", "covey subnet ls -o json"])
def ls() -> int:
    """List subnets and the number of node addresses in each."""
    return run_query(lambda session: session.dcm().subnet_ls(), _render_table)


@command.subcommand("define", examples=["covey subnet define front 10.1.0.0/16 --network fast"])
@click.argument("name", metavar="NAME")
@click.argument("prefix", metavar="PREFIX/BITS")
@click.option("--network", default="default", show_default=True, help="Network to add the subnet to.")
def define(name: str, prefix: str, network: str) -> int:
    """Define a subnet.

    Its prefix must not overlap another subnet's.
    """
    return run_change(
        lambda session: session.dcm().subnet_define(name=name, prefix=prefix, network=network), _render_one
    )


@command.subcommand(
    "modify", examples=["covey subnet modify front --network slow", "covey subnet modify front --hops back=3"]
)
@click.argument("subnet", metavar="SUBNET")
@click.option("--name", help="New subnet name.")
@click.option("--prefix", metavar="PREFIX/BITS", help="New prefix; must contain the subnet's current addresses.")
@click.option("--network", help="Move the subnet and its addresses to this network.")
@click.option(
    "--hops",
    type=Hops(),
    multiple=True,
    metavar="SUBNET=N",
    help="Hop count to another subnet; 0 resets it to the default of 2. Repeatable.",
)
def modify(
    subnet: str, name: str | None, prefix: str | None, network: str | None, hops: tuple[tuple[str, int], ...]
) -> int:
    """Change a subnet or move it to another network.

    Modifying an implicit subnet defines it.
    """
    counts = dict(hops)
    for other, count in hops:
        if counts[other] != count:
            print_warning(f"--hops {other}={counts[other]} overrides the earlier --hops {other}={count}")
    if not any((name, prefix, network, counts)):
        raise click.UsageError("pass --name, --prefix, --network or --hops", click.get_current_context())
    return run_change(
        lambda session: session.dcm().subnet_modify(
            subnet=subnet, name=name, prefix=prefix, network=network, hops=counts or None
        ),
        _render_one,
    )


@command.subcommand("undefine", examples=["covey subnet undefine front"])
@click.argument("subnet", metavar="SUBNET")
def undefine(subnet: str) -> int:
    """Remove a subnet.

    A subnet that has addresses must first be moved to the network `default`, where the addresses remain.
    """
    return run_change(
        lambda session: session.dcm().subnet_undefine(subnet=subnet), lambda data: [f"subnet {subnet} removed"]
    )


def _render_one(subnet: Subnet) -> list[Block]:
    return [Table(_COLUMNS, [_cells(subnet)])]


def _render_table(subnets: list[SubnetRow]) -> list[Block]:
    rows = [(*_cells(subnet), subnet.addresses, subnet.defined) for subnet in subnets]
    return [Table((*_COLUMNS, "addresses", "defined"), rows)]


def _cells(subnet: Subnet) -> tuple[str, ...]:
    hops = ", ".join(f"{prefix}={count}" for prefix, count in sorted(subnet.hops.items()))
    return subnet.name, subnet.prefix, subnet.network, hops

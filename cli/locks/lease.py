"""`covey lease`: grant, renew, revoke and inspect leases."""

from typing import TYPE_CHECKING

import click
from covey.bus.text.display_units import format_duration
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.options import DURATION
from covey.cli.core.output import Block, Fields, Table
from covey.cli.core.session import run_query

if TYPE_CHECKING:
    from covey.components.interfaces.registry import LeaseDetails, LeaseResult, LeaseSummary, RevokeResult

command = CommandGroup(
    "lease",
    help="Manage leases, which delete their registry keys unless they are renewed in time.\n\n"
    "Attach a key with `covey registry put --lease`. Every lock is held under a lease; see `covey registry locks`.",
)


@command.subcommand("grant", examples=["covey lease grant 30s"])
@click.argument("ttl", type=DURATION)
def grant(ttl: float) -> int:
    """Create a lease with a time to live of TTL, and print its id."""

    def render(data: LeaseResult) -> list[Block]:
        return [data.lease]

    return run_query(lambda session: session.registry().lease_grant(ttl=ttl), render)


@command.subcommand("renew", examples=["covey lease renew 000000000000002a"])
@click.argument("lease")
def renew(lease: str) -> int:
    """Restart the time to live of a lease.

    Only the user who created it and administrators may renew it.
    """

    def render(data: LeaseResult) -> list[Block]:
        return [f"lease {data.lease} renewed for {format_duration(data.ttl)}"]

    return run_query(lambda session: session.registry().lease_renew(lease=lease), render)


@command.subcommand("revoke", examples=["covey lease revoke 000000000000002a"])
@click.argument("lease")
def revoke(lease: str) -> int:
    """End a lease now and delete its keys.

    Only the user who created it and administrators may revoke it. A lock under this lease passes to the next waiter at
    once, possibly before its holder has stopped.
    """

    def render(data: RevokeResult) -> list[Block]:
        return [f"lease {data.lease} revoked at revision {data.revision}"]

    return run_query(lambda session: session.registry().lease_revoke(lease=lease), render)


@command.subcommand("show", examples=["covey lease show 000000000000002a"])
@click.argument("lease")
def show(lease: str) -> int:
    """Show a lease's remaining time, owner and keys."""

    def render(data: LeaseDetails) -> list[Block]:
        fields = Fields(list(zip(_COLUMNS, _row(data), strict=True)))
        return [fields, "", Table(("key",), [(key,) for key in data.keys], "no keys are attached")]

    return run_query(lambda session: session.registry().lease_ttl(lease=lease), render)


@command.subcommand("ls", examples=["covey lease ls", "covey lease ls -o json"])
def ls() -> int:
    """List all leases, oldest first.

    UID and NODE tell who created each one.
    """

    def render(data: list[LeaseSummary]) -> list[Block]:
        return [Table((*_COLUMNS, "keys"), [(*_row(lease), lease.key_count) for lease in data], "no leases")]

    return run_query(lambda session: session.registry().leases(), render)


_COLUMNS = ("lease", "ttl", "remaining", "uid", "node")


def _row(lease: LeaseDetails | LeaseSummary) -> tuple[object, ...]:
    node = lease.node_name or lease.node
    return lease.lease, format_duration(lease.ttl), format_duration(lease.remaining), lease.uid, node

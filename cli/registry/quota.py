"""`covey registry quota`: show or change the limit on the registry's size."""

from typing import TYPE_CHECKING, TypedDict

import click
from covey.bus.text.display_units import format_quantity
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block
from covey.cli.core.session import Session, run_query
from covey.errors import UsageError

if TYPE_CHECKING:
    from covey.components.interfaces.registry import RegistrySummary


class Usage(TypedDict):
    """The registry's size and quota, each None if it is unknown."""

    size_bytes: int | None
    quota_bytes: int | None


@standalone_command("quota", examples=["covey registry quota", "covey registry quota 2GiB"])
@click.argument("size", required=False)
def quota(size: str | None) -> int:
    """Show the registry's size and quota, or set the quota to SIZE.

    The size estimates the memory that keys, values and leases take on each server. At the quota, writes that add data
    fail; deletes, leases, locks and covey's own writes continue. SIZE is 1MiB to 3GiB, and the default is 1GiB. A
    registry on etcd is limited by etcd's quota instead.
    """
    quota_bytes = None if size is None else _parse_size(size)

    async def request(session: Session) -> Usage:
        if quota_bytes is not None:
            await session.dcm().registry_quota(quota_bytes=quota_bytes)
        usage = usage_of(await session.registry().status())
        if usage["size_bytes"] and usage["quota_bytes"] and usage["size_bytes"] >= usage["quota_bytes"]:
            session.warnings.append("the registry is full: writes that add data fail")
        return usage

    def render(usage: Usage) -> list[Block]:
        return [format_size(usage) or "the size is unknown; see `covey registry status`"]

    return run_query(request, render)


def _parse_size(text: str) -> int:
    from covey.config.fields.quantity_text import parse_bytes

    size = parse_bytes(text)
    if size is None or size >= 2**63:
        raise UsageError(f"{text[:40]!r} is not a valid size", "write a number and a unit, such as 512MiB or 2GiB")
    return int(size)


def usage_of(status: RegistrySummary) -> Usage:
    """Return the size and the quota in a registry status. Both are absent if no server has responded."""
    size = status.size_bytes if isinstance(status.size_bytes, int) else None
    return Usage(size_bytes=size, quota_bytes=status.quota_bytes or None)


def format_size(usage: Usage) -> str | None:
    """Describe the size and the quota, or return None if the size is unknown."""
    size, limit = usage["size_bytes"], usage["quota_bytes"]
    if size is None:
        return None
    if not limit:
        return str(format_quantity(size, "By"))
    return f"{format_quantity(size, 'By')} of a quota of {format_quantity(limit, 'By')} ({size * 100 // limit}%)"

"""`covey plugin purge`: delete what an uninstalled plugin left in the registry."""

from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm_subject, yes_option

if TYPE_CHECKING:
    from covey.components.interfaces.resources import Purged

TIMEOUT_SECONDS = 120.0
"""Default timeout in seconds, enough to delete the resources of large controllers."""


@standalone_command("purge", examples=["covey plugin purge gpu --plan", "covey plugin purge gpu --yes"])
@click.argument("name")
@click.option("--plan", is_flag=True, help="Show what would be deleted, and change nothing.")
@click.option("--skip-offline", is_flag=True, help="Go ahead although nodes do not respond, and keep their resources.")
@yes_option
def purge(name: str, plan: bool, skip_offline: bool, yes: bool) -> int:
    """Delete the orphaned resources and alerts of an uninstalled plugin, on all nodes.

    NAME is a plugin, or a class that no plugin provides any more. Values that operators set are deleted too; conditions
    stay defined. The command refuses while any node has the plugin, or does not respond.
    """
    if not plan:
        confirm_subject(
            f"Delete the resources and alerts of {name} on all nodes?",
            yes,
            lambda session: session.resources().purge(name=name, skip_offline=skip_offline, plan=True),
            lambda planned: f"{_format_counts(planned)}.",
        )

    node_names: dict[int, str] = {}

    async def request(session: Session) -> Purged:
        if skip_offline:
            node_names.update({node.number: node.name for node in await session.dcm().node_ls()})
        return await session.resources().purge(name=name, skip_offline=skip_offline, plan=plan)

    def render(data: Purged) -> list[Block]:
        lines: list[Block] = [f"{'would delete' if plan else 'deleted'} {_format_counts(data)}"]
        if data.skipped:
            skipped = ", ".join(node_names.get(number, str(number)) for number in data.skipped)
            lines.append(f"kept the resources of unreachable nodes: {skipped}")
        if data.conditions:
            lines.append(f"still defined: {', '.join(data.conditions)}; see `covey condition undefine`")
        return lines

    return run_query(request, render, timeout=TIMEOUT_SECONDS)


def _format_counts(data: Purged) -> str:
    return f"{', '.join(data.classes)}: resources {data.resources}, alert records {data.alerts}"

"""`covey cluster history`, `diff` and `rollback`: the versions of the cluster's settings."""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import yes_option
from covey.components.operations.hazards import IfSafe

from .confirmation import create_change, if_reversible_option, if_version_option
from .node_changes import undefine_option
from .rollout import rollout_wait_option
from .settings_file import TIMEOUT_SECONDS, render_changes, run_change

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import (
        VersionDiff,
        VersionSummary,
    )


class VersionNumber(click.IntRange):
    """The number of a version, with an error that says where to find one."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            return super().convert(value, param, ctx)
        except click.BadParameter:
            self.fail(
                f"{value!r} is not a version; they start at 1, and `covey cluster history` lists them", param, ctx
            )


VERSION = VersionNumber(1, 2**63 - 1)

owner_option = click.option("--owner", metavar="NAME", help="Limit this to the entries of one owner.")


@standalone_command("history", examples=["covey cluster history", "covey cluster history -o json"])
@owner_option
def history(owner: str | None) -> int:
    """List the versions of the cluster's settings, oldest first.

    Each change, by `covey cluster apply` or by a single command, makes a version. The last 100 are kept. ROLLOUT shows
    how a change of declared resources has ended.
    """
    from covey.components.operations.questions import name_changes

    def render(data: list[VersionSummary]) -> list[Block]:
        columns = ["version", "at", "by", "command", "changes"]
        rows = [
            [row.version, row.at, row.by, row.command or None, name_changes(row.changes, row.count)] for row in data
        ]
        if any(summary.owners for summary in data):
            columns.insert(-1, "owners")
            for row, summary in zip(rows, data, strict=True):
                row.insert(-1, ", ".join(summary.owners or ()) or None)
        if any(summary.rollout for summary in data):
            columns.insert(-1, "rollout")
            for row, summary in zip(rows, data, strict=True):
                row.insert(-1, summary.rollout or None)
        empty = f"no retained version has a change of {owner}" if owner else "the settings have never been changed"
        return [Table(columns, rows, empty)]

    return run_query(lambda session: session.dcm().cluster_history(owner=owner), render, timeout=TIMEOUT_SECONDS)


@standalone_command("diff", examples=["covey cluster diff 3", "covey cluster diff 3 5"])
@click.argument("old", metavar="VERSION", type=VERSION)
@click.argument("new", metavar="[VERSION]", type=VERSION, required=False)
@owner_option
def diff(old: int, new: int | None, owner: str | None) -> int:
    """Show the changes from one version of the settings to another.

    With one VERSION, show what has changed since then.
    """
    from covey.components.operations.settings_change import take_warnings

    async def request(session: Session) -> VersionDiff:
        return take_warnings(session, await session.dcm().cluster_diff(old=old, new=new, owner=owner))

    def render(data: VersionDiff) -> Iterator[Block]:
        yield from render_changes(data.changes) if data.changes else ["no differences"]

    return run_query(request, render, timeout=TIMEOUT_SECONDS)


@standalone_command(
    "rollback",
    examples=[
        "covey cluster rollback 3 --plan",
        "covey cluster rollback 3 --yes",
        "covey cluster rollback --owner web",
    ],
)
@click.argument("version", type=VERSION, required=False)
@owner_option
@click.option("--plan", is_flag=True, help="Only show the changes.")
@undefine_option
@if_version_option
@rollout_wait_option
@if_safe_option
@if_reversible_option
@yes_option
def rollback(
    version: int | None,
    owner: str | None,
    plan: bool,
    undefine: bool,
    if_version: int | None,
    wait: bool,
    if_safe: IfSafe,
    if_reversible: bool | None,
    yes: bool,
) -> int:
    """Restore the settings of an earlier version.

    This applies that whole version, with the checks and roles of `covey cluster apply --prune`, and makes a new
    version. Settings that were added since are deleted, which stops such failover services. A resource whose
    declaration is deleted stays as it is, unless you pass --undefine. While the rollback is the latest version, you can
    repeat it with that flag.

    With --owner, only that owner's entries change. You can then leave out VERSION, to undo its last change.
    """
    from covey.components.operations.questions import rollback_question
    from covey.components.operations.settings_change import prepare_rollback

    if version is None and owner is None:
        raise click.UsageError("Missing argument 'VERSION'. Only --owner makes it optional.")

    format_question = partial(rollback_question, owner=owner)
    send = prepare_rollback(version, owner)
    change = create_change(send, ["change"], format_question, yes, if_version, if_safe, if_reversible, plan=plan)
    return run_change(change, plan, undefine, wait)

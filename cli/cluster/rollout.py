"""`covey cluster rollout`, and the output of the commands that wait for a rollout."""

from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING

import click
from covey.bus.text.control_characters import one_line
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.options import settings
from covey.cli.core.output import Block, Table, print_blocks, print_note, print_warning
from covey.cli.core.session import Session, run_query
from covey.config.hints.suggestions import format_some

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Applied
    from covey.components.interfaces.rollouts import RolloutStatus
    from covey.components.operations.operation import Operation


MAX_NAMED_DECLARATIONS = 10

rollout_wait_option = click.option(
    "--wait/--no-wait",
    default=True,
    help="Report the outcome on the nodes (default; --timeout: 1h), or return once the change is stored.",
)

command = CommandGroup("rollout", help="Show or retry the rollout of declared resources.")


@command.subcommand("status", examples=["covey cluster rollout status", "covey cluster rollout status -o json"])
def status() -> int:
    """Show how far the last change of declared resources has reached each node.

    A rollout is `stuck` while a node fails and retries, and has `halted` after a failure that was undone. It is
    `waiting` if only offline nodes could try a change, or while the failover service that would check it does not run.
    Until their turn, nodes keep the previous values.
    """
    return run_query(lambda session: session.resources().rollout_status(), render_rollout)


@command.subcommand("retry", examples=["covey cluster rollout retry", "covey cluster rollout retry --no-wait"])
@rollout_wait_option
def retry(wait: bool) -> int:
    """Continue a rollout that has halted or is stuck, beginning with the node that failed.

    All nodes also retry the declarations that failed outside a rollout.
    """
    from covey.components.operations.rollouts import WAIT_TIMEOUT_SECONDS, begin_wait, wait_after_retry

    async def request(session: Session) -> RolloutStatus:
        result = await session.resources().rollout_retry()
        if wait and await begin_wait(session):
            return await wait_after_retry(session)
        return result

    return run_query(request, render_rollout, timeout=WAIT_TIMEOUT_SECONDS if wait else 30.0)


def render_rollout(data: RolloutStatus) -> Iterator[Block]:
    """Render a rollout and its nodes."""
    from covey.components.operations.rollouts import describe_node

    if data.declarations:
        yield f"rollout of {format_some(data.declarations, MAX_NAMED_DECLARATIONS)}, started at {data.started}"
    if data.nodes:
        yield Table(("node", "state", "note"), [(row.name, row.state, describe_node(row)) for row in data.nodes])
    yield one_line(data.message)
    if data.hint and data.state != "running":
        yield f"    = {data.hint}"


def render_rollout_outcome(applied: Applied) -> Iterator[Block]:
    """Render what has become of the rollout that an apply has started."""
    from covey.components.operations.rollouts import list_own_declarations, list_unmatched

    rollout = applied.rollout
    names = list_own_declarations(applied)
    if not (rollout and names):
        return
    if rollout.state == "none" and not list_unmatched(applied):
        return
    if rollout.state == "running":
        yield "the rollout continues; watch it with `covey cluster rollout status`"
    elif _has_only_foreign_failures(applied, names, rollout) and not list_unmatched(applied):
        yield "these changes are rolled out; those of another owner have failed"
    else:
        yield one_line(rollout.message)


def _has_only_foreign_failures(applied: Applied, names: set[str], rollout: RolloutStatus) -> bool:
    if not rollout.failures or not names.isdisjoint(rollout.unfinished or ()):
        return False
    return all(each.owner != (applied.owner or None) for each in rollout.failures)


def run_with_rollout(
    commit: Callable[[Session], Awaitable[Applied]],
    render: Callable[[Applied], Iterator[Block]],
    wait: bool,
    timeout: float,
    wait_for_removals: Callable[[Operation], Awaitable[None]] | None = None,
) -> int:
    """Apply settings and print the result. As text, the changes come before the wait, which may be long or fail."""
    from covey.components.operations.rollouts import WAIT_TIMEOUT_SECONDS, follow_rollout

    prints_early = wait and settings().output not in ("json", "yaml")

    async def request(session: Session) -> Applied:
        applied = await commit(session)
        if prints_early:
            print_blocks(render(applied))
            while session.warnings:
                print_warning(session.warnings.pop(0))
        return await follow_rollout(session, applied, wait, wait_for_removals)

    def render_end(applied: Applied) -> Iterator[Block]:
        """Render the final output. With `prints_early`, the changes were printed before the wait, and are omitted."""
        yield from render_rollout_outcome(applied) if prints_early else render(applied)
        yield from _render_leftovers(applied)

    try:
        return run_query(request, render_end, timeout=WAIT_TIMEOUT_SECONDS if wait else timeout)
    except KeyboardInterrupt:
        print_note("the nodes go on with any change that was stored; see `covey cluster history`")
        raise


def _render_leftovers(applied: Applied) -> Iterator[Block]:
    """After a rollback, list the resources that are no longer declared but still exist, and how to remove them.

    The user may have expected the rollback to remove these resources.
    """
    from covey.components.interfaces.cluster_file import RolledBack
    from covey.components.interfaces.fates import Cause

    # The action "release" means that covey stops managing a resource, and leaves it in place.
    # A resource that its controller has never listed is not reported as left over.
    rows = [row for row in applied.node_changes if row.action == "release" and not row.has_cause(Cause.UNLISTED)]
    if not rows or not isinstance(applied, RolledBack):
        return
    resources = list(dict.fromkeys(f"{row.cls} {row.key}" for row in rows))
    yield one_line(f"these resources stay as they are: {format_some(resources, MAX_NAMED_DECLARATIONS)}")
    # Suggest --undefine only if it would delete or restore a resource. It skips those whose removal was cancelled.
    cancelled = {(each.cls, each.key) for each in applied.cancelled_removals or ()}
    if any(row.removal in ("delete", "restore") and (row.cls, row.key) not in cancelled for row in rows):
        owner = f" --owner {applied.owner}" if applied.owner else ""
        yield f"    = to finish the rollback, see `covey cluster rollback {applied.version}{owner} --undefine --plan`"

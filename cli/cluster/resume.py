"""`covey cluster resume`: end the hold after a restore."""

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
from covey.bus.text.control_characters import one_line
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import settings
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm, yes_option

from .confirmation import effects_table, if_reversible_option
from .node_changes import render_node_changes
from .rollout import rollout_wait_option
from .settings_file import TIMEOUT_SECONDS

if TYPE_CHECKING:
    from covey.components.interfaces.hold import Resumed


@standalone_command("resume", examples=["covey cluster resume --plan", "covey cluster resume"])
@click.option("--plan", is_flag=True, help="Only show what would happen.")
@rollout_wait_option
@if_reversible_option
@yes_option
def command(plan: bool, wait: bool, if_reversible: bool | None, yes: bool) -> int:
    """Let a cluster act again after a restore or a recovery.

    The nodes then roll the declared resources out, and start, adopt or stop the failover services. Before that, you can
    correct the settings with `covey cluster apply`, and keep a service down with `covey failover stop`.

    The plan lists the subscriptions of the queues. Durable events are accepted again, and reach only those.

    On a terminal, this shows the plan and asks. If the plan changes meanwhile, the cluster stays held. A script is not
    asked. Exits with code 1 if the rollout then fails, or a service starts on no node.
    """
    from covey.components.operations.rollouts import WAIT_TIMEOUT_SECONDS, wait_after_hold

    will_prompt = sys.stdin.isatty() and not yes and settings().output in (None, "table")
    if if_reversible is None:  # A person sees the plan, and the commit takes no step that was not shown.
        if_reversible = not (plan or will_prompt)
    timeout = WAIT_TIMEOUT_SECONDS if wait and not plan else TIMEOUT_SECONDS
    shown: list[Resumed] = []

    async def request(session: Session, plan: bool = plan) -> Resumed:
        from covey.cli.queue.calls import warn_of_restored_jobs
        from msgspec import UNSET
        from msgspec.structs import replace

        confirmed = shown[0].digest if shown else None
        result = await session.dcm().cluster_resume(plan=plan, confirmed=confirmed, if_reversible=if_reversible)
        if not shown:
            session.warnings += result.warnings or ()
        if plan and result.hold is not None:
            await warn_of_restored_jobs(session)
        if wait and not plan and result.hold is not None:
            await wait_after_hold(session, result)
        shown.append(result)
        return replace(result, warnings=UNSET)

    if plan or not will_prompt:
        return run_query(request, _render, timeout=timeout)
    exit_code = run_query(lambda session: request(session, plan=True), _render, timeout=TIMEOUT_SECONDS)
    if not shown or shown[0].hold is None:
        return exit_code
    confirm("Resume the cluster?", yes)
    return run_query(request, lambda data: [_summary_line(data)], timeout=timeout)


def _render(data: Resumed) -> Iterator[Block]:
    if data.hold is not None:
        yield from render_node_changes(data) if data.node_changes else ["no declared resource changes"]
        if data.effects:
            yield effects_table(data.effects)
        rows = [(step.name, step.action, step.node, step.note) for step in data.services]
        yield Table(("service", "action", "node", "note"), rows, "no failover services")
        if data.subscriptions:
            yield Table(
                ("queue", "topics"),
                [(queue, one_line(" ".join(topics))) for queue, topics in data.subscriptions.items()],
                "",
            )
            yield "a queue that is not listed misses durable events, so start any missing subscriber before you resume"
    yield _summary_line(data)


def _summary_line(data: Resumed) -> str:
    if data.hold is None:
        return "no changes: the cluster is not held"
    if data.plan:
        return f"plan: the cluster has been held since {data.hold.since}; nothing was written"
    return "the cluster has resumed; see `covey cluster rollout status` and `covey failover ls`"

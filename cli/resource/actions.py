"""`covey resource actions`, `wait` and `cancel`, and the progress display of `covey resource run`."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import click
from covey.bus.text.display_units import format_quantity
from covey.cli.core.command_types import standalone_command
from covey.cli.core.node_names import NODE, require_node
from covey.cli.core.output import Block, Fields, Table, format_cell, print_note, truncate
from covey.cli.core.session import Session, run_query
from covey.components.operations.node_numbers import node_number
from covey.errors import CoveyError, NotFound, from_wire

from .named_nodes import add_names

if TYPE_CHECKING:
    from covey.components.interfaces.resources import ActionOutcome, ActionRun, ProgressReport
    from covey.controllers.schema.queries import Progress

MAX_ACTION_SECONDS = 86400.0 + 60.0
"""Seconds: the longest deadline that a class can declare is a day."""

LONG_POLL_SECONDS = 20.0
"""Seconds per long poll for progress."""

RESPONSE_MARGIN_SECONDS = 10.0
"""Seconds allowed for a response, beyond the time that the node is asked to wait."""

RETRY_INTERVAL_SECONDS = 0.1
"""Seconds between attempts to follow an action that has not reached its node yet."""

CANCEL_TIMEOUT_SECONDS = 30.0
"""Default timeout of `cancel`."""

_run_id_argument = click.argument("run", metavar="ID")


class ProgressFollower:
    """Prints the progress of one run to standard error. `last` is its latest known item."""

    def __init__(self, session: Session, run: str) -> None:
        self.last: ActionRun | None = None
        self._session = session
        self._run = run
        self._last_report = 0

    async def update(self, wait: float) -> ActionRun:
        """Wait up to `wait` seconds for progress, print it, and return the run without its reports."""
        from msgspec import UNSET

        resources = self._session.resources(timeout=wait + RESPONSE_MARGIN_SECONDS)
        result = await resources.action_wait(run=self._run, after=self._last_report, wait=wait)
        if result.state == "queued" and not self.last:
            print_note(f"{self._run} is queued behind an earlier operation on this resource")
        for report in result.reports or ():
            self._last_report = report.number
            print_note(_format_progress(report))
        result.reports = UNSET
        self.last = result
        return result

    async def follow_to_end(self) -> ActionRun:
        """Follow the run until it ends and return its item."""
        run = self.last or await self.update(0.0)
        while not run.ended:
            run = await self.update(LONG_POLL_SECONDS)
        return run

    async def follow_submission(self) -> None:
        """Follow a run that is being submitted. Errors are ignored, since the submission reports the outcome."""
        import asyncio

        with suppress(CoveyError):
            while not self.last:
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
                with suppress(NotFound):
                    await self.update(0.0)
            await self.follow_to_end()


async def timeout_for(session: Session, cls: str, key: str, action: str, of_node: int | None) -> float:
    """Return --timeout or, by default, the deadline of an action on this resource plus a margin."""
    if session.settings.timeout is not None:
        return session.settings.timeout
    resources = session.resources(timeout=RESPONSE_MARGIN_SECONDS)
    return await resources.deadline(cls=cls, key=key, action=action, of_node=of_node) + RESPONSE_MARGIN_SECONDS


async def run_attached(session: Session, submit: Callable[[str], Awaitable[ActionOutcome]]) -> ActionOutcome:
    """Submit an action with a new run id, print its progress and return its outcome. The session gets its warnings."""
    import asyncio
    import secrets

    from msgspec import UNSET

    run = secrets.token_hex(6)
    follower = ProgressFollower(session, run)
    following = asyncio.ensure_future(follower.follow_submission())
    try:
        result = await submit(run)
    except asyncio.CancelledError:  # Ctrl-C or --timeout
        if follower.last and not follower.last.ended:
            print_note(
                f"if the action has started, it continues: `covey resource wait {run}`, `covey resource cancel {run}`"
            )
        raise
    finally:
        following.cancel()
    with suppress(CoveyError, TimeoutError):
        async with asyncio.timeout(min(RESPONSE_MARGIN_SECONDS, session.remaining_seconds / 2)):
            await follower.update(0.0)
    session.warnings += result.warnings or ()
    result.secret_fields = result.warnings = UNSET
    return result


async def complete_outcome(session: Session, run: ActionOutcome) -> ActionOutcome:
    """Name a run's node. Unless the output is raw, also format the sizes and durations in its result."""
    await add_names(session, [run])
    result = run.result or {}
    has_numbers = any(isinstance(value, int | float) for value in result.values())
    if session.settings.output in ("json", "yaml") or not has_numbers:
        return run
    with suppress(CoveyError):  # Without the class, the result is still shown, with raw numbers.
        declared = (await session.resources(timeout=2.0).class_(cls=run.cls, of_node=run.node)).action(run.action)
        for field in declared.result if declared else ():
            if field.name in result:
                result[field.name] = format_quantity(result[field.name], field.unit, field.type)
    return run


def render_outcome(data: ActionOutcome) -> list[Block]:
    """Render the state of a run and its result."""
    headline = f"{data.action} of {data.cls} {format_cell(data.key)} on node {data.node_name}: {data.state or 'done'}"
    if data.run:
        headline += f", id {data.run}"
    return [headline, *([Fields(list(data.result.items()))] if data.result else [])]


def _format_progress(report: Progress | ProgressReport) -> str:
    percent = "" if report.fraction is None else f"{report.fraction:.0%} "
    return f"{percent}{report.message}"


@standalone_command(
    "actions", examples=["covey resource actions", "covey resource actions Database --running --node n2 -o json"]
)
@click.argument("name", metavar="[CLASS]", default="")
@click.option("--node", type=NODE, metavar="NODE", help="Node number or name.")
@click.option("--running", is_flag=True, help="Show only unfinished actions.")
@click.option(
    "--limit", type=click.IntRange(1, 200), default=20, metavar="N", help="Finished actions to show (default: 20)."
)
def actions(name: str, node: str | None, running: bool, limit: int) -> int:
    """List queued, running and recent actions on all nodes, with their progress or result.

    Each node keeps its last 200 finished actions until it restarts or goes offline. Sensitive results are redacted.
    """

    async def request(session: Session) -> list[ActionRun]:
        number = await node_number(session, node) if node else None
        result = await session.resources().actions(cls=name, of_node=number, limit=0 if running else limit)
        session.warnings += result.warnings
        if not result.items and number is not None:
            await require_node(session, number)
        if not result.items and name:
            await session.resources().class_(cls=name)  # This raises if the name is misspelt.
        await add_names(session, result.items)
        return result.items

    def render(data: list[ActionRun]) -> list[Block]:
        columns = ("id", "node", "class", "key", "action", "state", "submitted", "detail")
        rows = [
            (
                item.run,
                item.node_name,
                item.cls,
                item.key,
                item.action,
                item.state,
                item.submitted[:19] + "Z",
                _format_detail(item),
            )
            for item in data
        ]
        empty = "no actions are running" if running else "no recent actions"
        return [Table(columns, rows, empty, fit=[6], cut=True, more="use -o json")]

    return run_query(request, render)


def _format_detail(item: ActionRun) -> str:
    if item.error:
        return truncate(item.error.message, 200)
    if item.ended:
        return truncate(format_cell(item.result or None), 200)
    return _format_progress(item.progress) if item.progress else ""


@standalone_command(
    "wait", examples=["covey resource wait 5f1c09e2b7a4", "covey resource wait 5f1c09e2b7a4 --timeout 10m -o json"]
)
@_run_id_argument
def wait(run: str) -> int:
    """Wait for an action to end, printing its progress, and show its result.

    ID is printed by `covey resource run --detach` and `covey resource actions`. If the action failed, this command
    fails with the same error. --timeout defaults to a day, and neither it nor Ctrl-C affects the action.
    """

    async def request(session: Session) -> ActionOutcome:
        result = await ProgressFollower(session, run).follow_to_end()
        if result.error:
            raise from_wire(result.error.code, result.error.message, result.error.hint)
        session.warnings += result.warnings
        return await complete_outcome(session, result)

    return run_query(request, render_outcome, timeout=MAX_ACTION_SECONDS)


@standalone_command("cancel", examples=["covey resource cancel 5f1c09e2b7a4"])
@_run_id_argument
def cancel(run: str) -> int:
    """Cancel a queued or running action and wait for it to stop.

    An async action is interrupted. A plain one stops only if it checks for cancellation, and may otherwise finish. The
    command prints the final state, or exits with code 7 if the action still runs after --timeout (default: 30 s).
    """

    async def request(session: Session) -> ActionRun:
        from msgspec import UNSET

        result = await session.resources().action_cancel(run=run)
        if result.ended and result.state != "cancelled":
            session.warnings.append("the action had already ended")
        elif not result.ended:
            print_note("cancellation requested; waiting for the action to stop")
            resources = session.resources(timeout=LONG_POLL_SECONDS + RESPONSE_MARGIN_SECONDS)
            while not result.ended:
                result = await resources.action_wait(run=run, wait=LONG_POLL_SECONDS)
            result.reports = UNSET
            if result.state != "cancelled":
                session.warnings.append("the action ended without noticing the cancellation")
        await add_names(session, [result])
        return result

    return run_query(request, render_outcome, timeout=CANCEL_TIMEOUT_SECONDS)


COMMANDS = (actions, wait, cancel)

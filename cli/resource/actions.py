"""`covey resource actions`, `wait` and `cancel`, and the progress display of `covey resource run`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import click

from ...config.display_units import format_quantity
from ...errors import CoveyError, NotFound, NoVerb, from_wire
from ..core.command_types import standalone_command
from ..core.node_names import NODE, node_number, require_node
from ..core.output import Block, Fields, Table, format_cell, print_note, truncate
from ..core.session import Session, run_query

MAX_ACTION_SECONDS = 86400.0 + 60.0
"""Seconds: the longest deadline that a class can declare is a day."""

DEFAULT_DEADLINE_SECONDS = 30.0
"""Default action deadline in seconds."""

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
        self.last: dict[str, Any] = {}
        self._session = session
        self._run = run
        self._last_report = 0

    async def update(self, wait: float) -> None:
        """Wait up to `wait` seconds for news and print it."""
        result = await self._session.call_with_timeout(
            "resources",
            "action_wait",
            wait + RESPONSE_MARGIN_SECONDS,
            run=self._run,
            after=self._last_report,
            wait=wait,
        )
        if result["state"] == "queued" and not self.last:
            print_note(f"{self._run} is queued behind an earlier operation on this resource")
        for report in result.pop("reports"):
            self._last_report = report["number"]
            print_note(_format_progress(report))
        self.last = result

    async def follow_to_end(self) -> dict[str, Any]:
        """Follow the run until it ends and return its item."""
        while not self.last.get("ended"):
            await self.update(LONG_POLL_SECONDS if self.last else 0.0)
        return self.last

    async def follow_submission(self) -> None:
        """Follow a run that is being submitted. Errors are ignored, since older nodes have no progress to give."""
        import asyncio

        with suppress(CoveyError):
            while not self.last:
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
                with suppress(NotFound):
                    await self.update(0.0)
            await self.follow_to_end()


async def timeout_for(session: Session, target: Mapping[str, Any]) -> float:
    """Return --timeout or, by default, the deadline of an action on this resource plus a margin."""
    if session.settings.timeout is not None:
        return session.settings.timeout
    try:
        deadline: float = await session.call_with_timeout("resources", "deadline", RESPONSE_MARGIN_SECONDS, **target)
    except NoVerb:  # The daemon runs release 0.1.0.
        description = await session.call_with_timeout("resources", "class", RESPONSE_MARGIN_SECONDS, cls=target["cls"])
        declared = {action["name"]: action for action in description.get("actions", ())}
        deadline = declared.get(target["action"], {}).get("deadline", DEFAULT_DEADLINE_SECONDS)
    return deadline + RESPONSE_MARGIN_SECONDS


async def run_attached(session: Session, timeout: float, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Run an action, printing its progress, and return the node's response."""
    import asyncio
    import secrets

    run = secrets.token_hex(6)
    follower = ProgressFollower(session, run)
    following = asyncio.ensure_future(follower.follow_submission())
    try:
        result: dict[str, Any] = await session.call_with_timeout(
            "resources", "run", timeout, request_id=run, **arguments
        )
    except asyncio.CancelledError:  # Ctrl-C or --timeout
        if follower.last and not follower.last["ended"]:
            print_note(
                f"if the action has started, it continues: `covey resource wait {run}`, `covey resource cancel {run}`"
            )
        raise
    finally:
        following.cancel()
    with suppress(CoveyError, TimeoutError):
        async with asyncio.timeout(min(RESPONSE_MARGIN_SECONDS, session.remaining_seconds / 2)):
            await follower.update(0.0)
    result.pop("secret_fields", None)
    return result


async def with_units(session: Session, run: dict[str, Any]) -> dict[str, Any]:
    """Format the sizes and durations in a run's result by its own node's class, unless the output is raw."""
    result = run["result"] or {}
    if session.settings.output in ("json", "yaml") or not any(
        isinstance(value, int | float) for value in result.values()
    ):
        return run
    try:
        description = await session.call_with_timeout("resources", "class", 2.0, cls=run["class"], of_node=run["node"])
    except CoveyError:  # The result matters more than its format.
        return run
    fields = {action["name"]: action.get("result", ()) for action in description.get("actions", ())}.get(
        run["action"], ()
    )
    formatted = {
        field["name"]: format_quantity(result[field["name"]], field.get("unit"), field["type"])
        for field in fields
        if field["name"] in result
    }
    return {**run, "result": result | formatted}


def render_outcome(data: dict[str, Any]) -> list[Block]:
    """Render the state of a run and its result."""
    headline = f"{data['action']} of {data['class']} {format_cell(data['key'])} on node {data['node']}: "
    headline += data.get("state", "done") + (f", id {data['run']}" if "run" in data else "")
    return [headline, *([Fields(list(data["result"].items()))] if data["result"] else [])]


def _format_progress(report: Mapping[str, Any]) -> str:
    percent = "" if report["fraction"] is None else f"{report['fraction']:.0%} "
    return f"{percent}{report['message']}"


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

    async def request(session: Session) -> Any:
        number = await node_number(session, node) if node else None
        result = await session.call("resources", "actions", cls=name, of_node=number, limit=0 if running else limit)
        session.warnings += result["warnings"]
        if not result["items"] and number is not None:
            await require_node(session, number)
        if not result["items"] and name:
            await session.call("resources", "class", cls=name)  # This raises if the name is misspelt.
        return result["items"]

    def render(data: list[dict[str, Any]]) -> list[Block]:
        columns = ("run", "node", "class", "key", "action", "state")
        rows = [
            (*(item[column] for column in columns), item["submitted"][:19] + "Z", _format_detail(item)) for item in data
        ]
        empty = "no actions are running" if running else "no recent actions"
        return [Table(("id", *columns[1:], "submitted", "detail"), rows, empty, fit=[6], cut=True, more="use -o json")]

    return run_query(request, render)


def _format_detail(item: Mapping[str, Any]) -> str:
    if item["error"]:
        return truncate(item["error"]["message"], 200)
    if item["ended"]:
        return truncate(format_cell(item["result"] or None), 200)
    return _format_progress(item["progress"]) if item["progress"] else ""


@standalone_command(
    "wait", examples=["covey resource wait 5f1c09e2b7a4", "covey resource wait 5f1c09e2b7a4 --timeout 10m -o json"]
)
@_run_id_argument
def wait(run: str) -> int:
    """Wait for an action to end, printing its progress, and show its result.

    ID is printed by `covey resource run --detach` and `covey resource actions`. If the action failed, this command
    fails with the same error. --timeout defaults to a day, and neither it nor Ctrl-C affects the action.
    """

    async def request(session: Session) -> Any:
        result = await ProgressFollower(session, run).follow_to_end()
        if result["error"]:
            raise from_wire(result["error"]["code"], result["error"]["message"], result["error"]["hint"])
        session.warnings += result["warnings"]
        return await with_units(session, result)

    return run_query(request, render_outcome, timeout=MAX_ACTION_SECONDS)


@standalone_command("cancel", examples=["covey resource cancel 5f1c09e2b7a4"])
@_run_id_argument
def cancel(run: str) -> int:
    """Cancel a queued or running action and wait for it to stop.

    An async action is interrupted. A plain one stops only if it checks for cancellation, and may otherwise finish. The
    command prints the final state, or exits with code 7 if the action still runs after --timeout (default: 30 s).
    """

    async def request(session: Session) -> Any:
        result = await session.call("resources", "action_cancel", run=run)
        if result["ended"] and result["state"] != "cancelled":
            session.warnings.append("the action had already ended")
        elif not result["ended"]:
            print_note("cancellation requested; waiting for the action to stop")
            while not result["ended"]:
                result = await session.call_with_timeout(
                    "resources",
                    "action_wait",
                    LONG_POLL_SECONDS + RESPONSE_MARGIN_SECONDS,
                    run=run,
                    wait=LONG_POLL_SECONDS,
                )
                del result["reports"]
            if result["state"] != "cancelled":
                session.warnings.append("the action ended without noticing the cancellation")
        return result

    return run_query(request, render_outcome, timeout=CANCEL_TIMEOUT_SECONDS)


COMMANDS = (actions, wait, cancel)

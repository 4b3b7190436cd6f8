"""`covey resource actions`, `wait` and `cancel`, and the progress display of `covey resource run`."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import click

from ...errors import CoveyError, NotFound, NoVerb, from_wire
from ..core.command_types import standalone_command
from ..core.node_names import NODE, node_number, require_node
from ..core.output import Block, Fields, Table, format_cell, print_note, truncate
from ..core.quantities import format_quantity
from ..core.session import Session, run_query

LONGEST_ACTION = 86400.0 + 60.0
"""Seconds: the longest deadline that a class can declare is a day."""

DEADLINE = 30.0
"""Default action deadline in seconds."""

POLL = 20.0
"""Seconds per long poll for progress."""

MARGIN = 10.0
"""Seconds allowed for a response, beyond the time that the node is asked to wait."""

RETRY = 0.1
"""Seconds between attempts to follow an action that has not reached its node yet."""

CANCEL_SECONDS = 30.0
"""Default timeout of `cancel`."""

_run_id = click.argument("run", metavar="ID")


class Follower:
    """Prints the progress of one run to standard error. `last` is its latest known item."""

    def __init__(self, session: Session, run: str) -> None:
        self.last: dict[str, Any] = {}
        self._session = session
        self._run = run
        self._seen = 0

    async def update(self, wait: float) -> None:
        """Wait up to `wait` seconds for news and print it."""
        found = await self._session.call_with_timeout(
            "resources", "action_wait", wait + MARGIN, run=self._run, after=self._seen, wait=wait
        )
        if found["state"] == "queued" and not self.last:
            print_note(f"{self._run} is queued behind an earlier operation on this resource")
        for report in found.pop("reports"):
            self._seen = report["number"]
            print_note(_progress(report))
        self.last = found

    async def to_end(self) -> dict[str, Any]:
        """Follow the run until it ends and return its item."""
        while not self.last.get("ended"):
            await self.update(POLL if self.last else 0.0)
        return self.last

    async def alongside(self) -> None:
        """Follow a run that is being submitted. Errors are ignored, since older nodes have no progress to give."""
        import asyncio

        with suppress(CoveyError):
            while not self.last:
                await asyncio.sleep(RETRY)
                with suppress(NotFound):
                    await self.update(0.0)
            await self.to_end()


async def timeout_for(session: Session, which: Mapping[str, Any]) -> float:
    """Return --timeout or, by default, the deadline of an action on this resource plus a margin."""
    if session.settings.timeout is not None:
        return session.settings.timeout
    try:
        deadline: float = await session.call_with_timeout("resources", "deadline", MARGIN, **which)
    except NoVerb:  # the daemon is of release 0.1.0
        about = await session.call_with_timeout("resources", "class", MARGIN, cls=which["cls"])
        declared = {found["name"]: found for found in about.get("actions", ())}
        deadline = declared.get(which["action"], {}).get("deadline", DEADLINE)
    return deadline + MARGIN


async def run_attached(session: Session, timeout: float, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Run an action, printing its progress, and return the node's response."""
    import asyncio
    import secrets

    run = secrets.token_hex(6)
    follower = Follower(session, run)
    following = asyncio.ensure_future(follower.alongside())
    try:
        found: dict[str, Any] = await session.call_with_timeout(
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
        async with asyncio.timeout(min(1.0, session.remaining_seconds / 2)):
            await follower.update(0.0)
    found.pop("secret_fields", None)
    return found


async def with_units(session: Session, run: dict[str, Any]) -> dict[str, Any]:
    """Format the sizes and durations in a run's result by its own node's class, unless the output is raw."""
    result = run["result"] or {}
    if session.settings.output in ("json", "yaml") or not any(isinstance(one, int | float) for one in result.values()):
        return run
    try:
        about = await session.call_with_timeout("resources", "class", 2.0, cls=run["class"], of_node=run["node"])
    except CoveyError:  # the result matters more than its format
        return run
    fields = {action["name"]: action.get("result", ()) for action in about.get("actions", ())}.get(run["action"], ())
    shown = {
        field["name"]: format_quantity(result[field["name"]], field.get("unit"), field["type"])
        for field in fields
        if field["name"] in result
    }
    return {**run, "result": result | shown}


def outcome(data: dict[str, Any]) -> list[Block]:
    """Render the state of a run and its result."""
    said = f"{data['action']} of {data['class']} {format_cell(data['key'])} on node {data['node']}: "
    said += data.get("state", "done") + (f", id {data['run']}" if "run" in data else "")
    return [said, *([Fields(list(data["result"].items()))] if data["result"] else [])]


def _progress(report: Mapping[str, Any]) -> str:
    share = "" if report["fraction"] is None else f"{report['fraction']:.0%} "
    return f"{share}{report['message']}"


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

    async def ask(session: Session) -> Any:
        number = await node_number(session, node) if node else None
        found = await session.call("resources", "actions", cls=name, of_node=number, limit=0 if running else limit)
        session.warnings += found["warnings"]
        if not found["items"] and number is not None:
            await require_node(session, number)
        if not found["items"] and name:
            await session.call("resources", "class", cls=name)  # raises if the name is misspelt
        return found["items"]

    def text(data: list[dict[str, Any]]) -> list[Block]:
        shown = ("run", "node", "class", "key", "action", "state")
        rows = [(*(one[column] for column in shown), one["submitted"][:19] + "Z", _detail(one)) for one in data]
        nothing = "no actions are running" if running else "no recent actions"
        return [Table(("id", *shown[1:], "submitted", "detail"), rows, nothing, fit=[6], cut=True, more="use -o json")]

    return run_query(ask, text)


def _detail(item: Mapping[str, Any]) -> str:
    if item["error"]:
        return truncate(item["error"]["message"], 200)
    if item["ended"]:
        return truncate(format_cell(item["result"] or None), 200)
    return _progress(item["progress"]) if item["progress"] else ""


@standalone_command(
    "wait", examples=["covey resource wait 5f1c09e2b7a4", "covey resource wait 5f1c09e2b7a4 --timeout 10m -o json"]
)
@_run_id
def wait(run: str) -> int:
    """Wait for an action to end, printing its progress, and show its result.

    ID is printed by `covey resource run --detach` and `covey resource actions`. If the action failed, this command
    fails with the same error. --timeout defaults to a day, and neither it nor Ctrl-C affects the action.
    """

    async def ask(session: Session) -> Any:
        found = await Follower(session, run).to_end()
        if found["error"]:
            raise from_wire(found["error"]["code"], found["error"]["message"], found["error"]["hint"])
        session.warnings += found["warnings"]
        return await with_units(session, found)

    return run_query(ask, outcome, timeout=LONGEST_ACTION)


@standalone_command("cancel", examples=["covey resource cancel 5f1c09e2b7a4"])
@_run_id
def cancel(run: str) -> int:
    """Cancel a queued or running action and wait for it to stop.

    An async action is interrupted. A plain one stops only if it checks for cancellation, and may otherwise finish. The
    command prints the final state, or exits with code 7 if the action still runs after --timeout (default: 30 s).
    """

    async def ask(session: Session) -> Any:
        found = await session.call("resources", "action_cancel", run=run)
        if found["ended"] and found["state"] != "cancelled":
            session.warnings.append("the action had already ended")
        elif not found["ended"]:
            print_note("cancellation requested; waiting for the action to stop")
            while not found["ended"]:
                found = await session.call_with_timeout("resources", "action_wait", POLL + MARGIN, run=run, wait=POLL)
                del found["reports"]
            if found["state"] != "cancelled":
                session.warnings.append("the action ended without noticing the cancellation")
        return found

    return run_query(ask, outcome, timeout=CANCEL_SECONDS)


COMMANDS = (actions, wait, cancel)

"""Polling for `--wait` and `covey cluster wait-for`, and confirmation prompts. Progress goes to standard error."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import Any

import click

from ...errors import ConnectionLost, CoveyError, NoDaemon, NoQuorum, NoService, NotOnline, ServiceDied, Timeout
from .output import print_note
from .session import Session

PAUSE_SECONDS = 0.2
"""Polling interval."""

TRANSIENT_ERRORS: tuple[type[CoveyError], ...] = (ConnectionLost, NoDaemon, NoQuorum, NoService, NotOnline, ServiceDied)
"""Transient errors during a startup, restart or election."""

GONE_SECONDS = 10.0
"""How long the local daemon may be unreachable before a wait fails."""


async def poll_until(
    session: Session,
    ask: Callable[[], Awaitable[Any]],
    state: Callable[[Any], str],
    wanted: Callable[[Any], bool],
    what: str,
    report: Callable[[str], None] | None = None,
) -> Any:
    """Poll `ask` until `wanted` accepts its result, and return that result. Raises Timeout or NoDaemon.

    `state` summarises a result. Each new summary goes to `report`, or to standard error if that is a terminal.
    """
    import asyncio

    last = ""
    here_at = session.remaining_seconds
    while True:
        try:
            data = await ask()
            seen = state(data)
            if wanted(data):
                return data
            here_at = session.remaining_seconds
        except TRANSIENT_ERRORS as problem:
            seen = problem.message
            if not isinstance(problem, ConnectionLost | NoDaemon):
                here_at = session.remaining_seconds
            elif session.remaining_seconds < here_at - GONE_SECONDS:
                raise NoDaemon(
                    f"lost the connection to the daemon while waiting for {what}: {problem.message}",
                    "the operation may still complete; start the daemon and check again",
                ) from None
        if seen != last:
            last = seen
            if report is not None:
                report(seen)
            elif sys.stderr.isatty():
                print_note(f"… {seen}")
        if session.remaining_seconds <= PAUSE_SECONDS:
            raise Timeout(
                f"timed out after {session.timeout:g} s waiting for {what}; last state: {seen}",
                "the operation may still complete; use --timeout to wait longer",
            )
        await asyncio.sleep(PAUSE_SECONDS)


ignored_wait_option = click.option(
    "--wait", is_flag=True, expose_value=False, help="No effect: this command always waits."
)
"""Lets scripts pass `--wait` to short operations too."""


def wait_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--wait/--no-wait`."""
    return click.option(
        "--wait/--no-wait",
        default=None,
        help="Wait for the operation to finish (default: only on a terminal).",
    )(function)


def should_wait(said: bool | None) -> bool:
    """Return whether to wait: as requested, or else only on a terminal."""
    return sys.stdout.isatty() if said is None else said


def confirm(question: str, yes: bool) -> None:
    """Confirm an irreversible operation. Without a terminal, `--yes` is required."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"{question} Not a terminal: pass --yes to confirm.", click.get_current_context())
    click.confirm(question, abort=True, err=True)


def yes_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--yes`."""
    return click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")(function)

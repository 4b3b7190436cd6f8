"""Polling for `--wait` and `covey cluster wait-for`, and confirmation prompts. Progress goes to standard error."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

import click

from ...errors import (
    ChangedMeanwhile,
    ConnectionLost,
    CoveyError,
    NoDaemon,
    NoQuorum,
    NoService,
    NotOnline,
    ServiceDied,
    Timeout,
)
from .output import print_note
from .polling import polling
from .session import Session, run_in_session

T = TypeVar("T")

POLL_INTERVAL_SECONDS = 0.2

SUBJECT_TIMEOUT_SECONDS = 60.0
"""Default timeout for reading what a prompt is about."""

TRANSIENT_ERRORS: tuple[type[CoveyError], ...] = (ConnectionLost, NoDaemon, NoQuorum, NoService, NotOnline, ServiceDied)
"""Transient errors during a startup, restart or election."""

MAX_DISCONNECTED_SECONDS = 10.0
"""How long the local daemon may be unreachable before a wait fails."""


async def poll_until(
    session: Session,
    fetch: Callable[[], Awaitable[T]],
    describe: Callable[[T], str],
    is_done: Callable[[T], bool],
    goal: str,
    report: Callable[[str], None] | None = None,
) -> T:
    """Poll `fetch` until `is_done` accepts its result, and return that result. Raises Timeout or NoDaemon.

    `describe` summarises a result. Each new summary goes to `report`, or to standard error if that is a terminal.
    """
    import asyncio

    last_summary = ""
    previous_message = session.timeout_message
    timed_out = f"timed out after {session.timeout:g} s waiting for {goal}"
    # The command's timer can expire during a fetch or a sleep, and must then give the same message as this loop.
    session.timeout_message = f"{timed_out}; the first check has not finished"
    remaining_at_last_contact = session.remaining_seconds
    while True:
        try:
            with polling(session.bus):
                data = await fetch()
            summary = describe(data)
            if is_done(data):
                session.timeout_message = previous_message
                return data
            remaining_at_last_contact = session.remaining_seconds
        except TRANSIENT_ERRORS as error:
            summary = error.message
            if not isinstance(error, ConnectionLost | NoDaemon):
                remaining_at_last_contact = session.remaining_seconds
            elif session.remaining_seconds < remaining_at_last_contact - MAX_DISCONNECTED_SECONDS:
                raise NoDaemon(
                    f"lost the connection to the daemon while waiting for {goal}: {error.message}",
                    "the operation may still complete; start the daemon and check again",
                ) from None
        if summary != last_summary:
            last_summary = summary
            session.timeout_message = f"{timed_out}; last state: {summary}"
            if report is not None:
                report(summary)
            elif sys.stderr.isatty():
                print_note(f"… {summary}")
        if session.remaining_seconds <= POLL_INTERVAL_SECONDS:
            raise Timeout(session.timeout_message, session.timeout_hint)
        await asyncio.sleep(POLL_INTERVAL_SECONDS)


ignored_wait_option = click.option(
    "--wait", is_flag=True, expose_value=False, help="No effect: this command always waits."
)
"""Lets scripts pass `--wait` to short operations too."""

wait_option = click.option(
    "--wait/--no-wait", default=None, help="Wait for the operation to finish (default: only on a terminal)."
)
yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def should_wait(requested: bool | None) -> bool:
    """Return whether to wait: as requested, or else only on a terminal."""
    return sys.stdout.isatty() if requested is None else requested


def confirm(prompt: str, yes: bool) -> None:
    """Confirm an irreversible operation. Without a terminal, `--yes` is required."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"{prompt} Not a terminal: pass --yes to confirm.", click.get_current_context())
    click.confirm(prompt, abort=True, err=True)


def confirm_subject(
    prompt: str, yes: bool, read: Callable[[Session], Awaitable[T]], describe: Callable[[T], str] = lambda _: ""
) -> None:
    """Confirm an operation on what `read` returns. Raises ChangedMeanwhile if that changes while the prompt waits.

    `describe` returns a sentence that precedes the prompt.
    """
    if yes or not sys.stdin.isatty():
        confirm(prompt, yes)
        return

    async def read_with_cluster(session: Session) -> tuple[T, str]:
        return await read(session), session.bus.node.cluster_id

    subject, cluster = run_in_session(read_with_cluster, timeout=SUBJECT_TIMEOUT_SECONDS)
    confirm(f"{describe(subject)} {prompt}".lstrip(), yes)
    if run_in_session(read_with_cluster, timeout=SUBJECT_TIMEOUT_SECONDS) != (subject, cluster):
        raise ChangedMeanwhile("what you confirmed has changed meanwhile; nothing was done", "run the command again")

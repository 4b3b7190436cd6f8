"""The options `--wait` and `--yes`, and confirmation prompts."""

import sys
from collections.abc import Awaitable, Callable

import click
from covey.errors import (
    ChangedMeanwhile,
)

from .session import Session, run_in_session

SUBJECT_TIMEOUT_SECONDS = 60.0
"""Default timeout for reading what a prompt is about."""


ignored_wait_option = click.option(
    "--wait", is_flag=True, expose_value=False, help="No effect: this command always waits."
)
"""Lets scripts pass `--wait` to short operations too."""

wait_option = click.option("--wait/--no-wait", default=True, help="Wait for the operation to finish (default: wait).")
yes_option = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")


def confirm(prompt: str, yes: bool) -> None:
    """Confirm an irreversible operation. Without a terminal, `--yes` is required."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"{prompt} Not a terminal: pass --yes to confirm.", click.get_current_context())
    click.confirm(prompt, abort=True, err=True)


def confirm_subject[T](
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

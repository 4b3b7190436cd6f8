"""The option `--if-safe`, and the countdown before a command causes a hazard."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from .output import print_note, print_warning

COUNTDOWN_SECONDS = 10.0

if_safe_option = click.option(
    "--if-safe/--allow-outage",
    default=None,
    help="Refuse (default; exit code 5) or accept a lost quorum, a service with nowhere to run, or commits that wait.",
)


async def count_down(hazards: Sequence[str]) -> None:
    """Warn of hazards, and on a terminal give the user time to cancel."""
    import asyncio

    for hazard in hazards:
        print_warning(hazard)
    if hazards and sys.stdin.isatty():
        print_note(f"going ahead in {COUNTDOWN_SECONDS:g} s; press Ctrl-C to cancel")
        await asyncio.sleep(COUNTDOWN_SECONDS)

"""Runs the `check` of a requirement, in the same way for the guard's workers and for an apply."""

import asyncio
from collections.abc import Sequence

import covey

CHECK_TIMEOUT_SECONDS = 5.0
"""How long a check may take."""


async def run_check(words: Sequence[str]) -> str:
    """Return why a check has failed, or "" if it has passed."""
    try:
        result = await asyncio.to_thread(covey.run_command, words, timeout=CHECK_TIMEOUT_SECONDS)
    except covey.CoveyError as error:
        return f"its check failed: {error.message}"
    return f"its check failed with {result.reason}" if result.code else ""

"""Decides when a worker reports the calls of `covey.progress`, and for which jobs.

A handler may call it in a tight loop, so a call only replaces the attempt's `progress`. Each exchange repeats the
progress of the running jobs, because a new dispatcher does not know it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import islice

from covey.components.interfaces.queue import Claim, JobProgress

from .handler import Attempt

PROGRESS_SECONDS = 0.5
"""How long new progress waits for its exchange. A worker makes at most one exchange for progress in this time."""

MAX_REPORTS = 100
"""An exchange has the progress of at most this many jobs. If there are more, they take turns."""


class ProgressReports:
    """The progress of one worker's jobs. `on_due` asks for an exchange."""

    def __init__(self, is_running: Callable[[Claim], bool], on_due: Callable[[], None]) -> None:
        self._is_running = is_running
        self._on_due = on_due
        self._loop = asyncio.get_running_loop()
        self._changed: dict[Claim, Attempt] = {}  # Handlers add to it on any thread.
        self._is_timer_set = False
        self._turns: dict[Claim, Attempt] = {}
        """The attempts to report, the next one first."""

    def note(self, claim: Claim, attempt: Attempt, message: str, fraction: float | None) -> None:
        """Record a handler's call of `covey.progress`, on any thread."""
        attempt.progress = JobProgress(message, fraction)
        self._changed[claim] = attempt
        if not self._is_timer_set:
            self._is_timer_set = True
            with suppress(RuntimeError):  # A thread can outlive the event loop.
                self._loop.call_soon_threadsafe(self._loop.call_later, PROGRESS_SECONDS, self._announce)

    def _announce(self) -> None:
        """Ask for an exchange, unless the jobs with new progress have ended meanwhile."""
        self._is_timer_set = False
        changed = {claim: self._changed.pop(claim) for claim in list(self._changed)}
        wanted = {claim: attempt for claim, attempt in changed.items() if self._is_wanted(claim, attempt)}
        if wanted:
            self._turns |= wanted
            self._on_due()

    def _is_wanted(self, claim: Claim, attempt: Attempt) -> bool:
        """Whether a claim may be listed. Listing one that the worker has given back would take its job again."""
        return self._is_running(claim) or attempt.is_job_cancelled

    def take(self) -> dict[Claim, JobProgress | None]:
        """Return the progress for the next exchange. That of a cancelled job is reported only once."""
        self._turns = {claim: attempt for claim, attempt in self._turns.items() if self._is_wanted(claim, attempt)}
        taken = {claim: self._turns.pop(claim) for claim in list(islice(self._turns, MAX_REPORTS))}
        self._turns |= {claim: attempt for claim, attempt in taken.items() if self._is_running(claim)}
        return {claim: attempt.progress for claim, attempt in taken.items()}

"""Runs slow work for a status in a thread, so that the status never waits for it."""

import threading
import time
from collections.abc import Callable

FIRST_DELAY_SECONDS = 1.0
"""The delay before the first job. A worker process that requests only one status would exit in the middle of it."""


class Background:
    """Repeats a job while somebody asks for its findings, with a pause of `interval` seconds between the runs."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._due_at: float | None = None
        self._findings: list[str] = []

    def poll(self, job: Callable[[], list[str]]) -> list[str]:
        """Start the job if it is due, and return what its last run has found."""
        if self._due_at is None:
            self._due_at = time.monotonic() + FIRST_DELAY_SECONDS
        elif time.monotonic() >= self._due_at:
            self._due_at = float("inf")
            try:
                threading.Thread(target=self._run, args=(job,), name="postgresql background", daemon=True).start()
            except RuntimeError:  # The kernel has refused a thread, so the next poll tries again.
                self._due_at = time.monotonic()
        return self._findings

    def _run(self, job: Callable[[], list[str]]) -> None:
        try:
            self._findings = job()
        finally:
            self._due_at = time.monotonic() + self._interval

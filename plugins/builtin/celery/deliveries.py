"""A message on its way through Celery. Its job lasts until the task has ended, even after an early acknowledgement."""

from __future__ import annotations

import asyncio
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Literal

import covey
from celery.worker import state

CHECK_SECONDS = 5.0
"""The time between the checks for an acknowledged task that has ended without a callback, as after a revocation."""


@dataclass(eq=False)
class Delivery:
    """A message as kombu represents it. A job's handler waits for `outcome`: None, or the error that it must raise.

    Any thread may call the methods, except `resolve`.
    """

    message: dict[str, Any]
    outcome: asyncio.Future[covey.CoveyError | None] | None = None
    context: Context = field(default_factory=Context)
    """That of the job's handler."""
    was_begun: bool = False
    """Whether another worker has acknowledged and begun the task, and was then lost."""
    request: object = None
    is_acknowledged: bool = False
    """Whether Celery has acknowledged the task while it was running."""
    failure: covey.Failed | None = None

    @property
    def is_running(self) -> bool:
        """Whether Celery runs the task."""
        return self.request is not None and self.request in state.active_requests

    @property
    def is_lost(self) -> bool:
        """Whether this worker no longer has the job."""
        return self.outcome is not None and self.outcome.done()

    def report(self, stage: Literal["running", "unrepeatable"]) -> None:
        """Tell the queue how far the task has got."""
        if self.outcome:
            self.context.copy().run(covey.report_stage, stage)

    def acknowledge(self) -> None:
        """End the job, or else mark it so that it never runs again, and end it with its task."""
        if not self.is_running:
            self._end(self.failure)
        elif self.outcome:
            self.is_acknowledged = True
            self.report("unrepeatable")
            self.outcome.get_loop().call_soon_threadsafe(self._check_later)

    def abandon(self) -> None:
        """End the job of an acknowledged task whose end will not be reported."""
        self._end(None)

    def fail(self, message: str, traceback: str = "") -> None:
        """Note that the task has failed. Celery keeps its result, so the job need not stay or page anybody."""
        self.failure = covey.Failed(message, expires=True)
        if traceback:
            self.failure.add_note(traceback)

    def give_back(self, *, is_to_blame: bool = False) -> None:
        """Return the job to the queue.

        If the task is to blame, the attempt fails: the queue delays the job, and reports it if it keeps failing.
        """
        rejected = covey.Refused("Celery has rejected the task: its process died, it timed out, or it raised Reject")
        self._end(rejected if is_to_blame else covey.Retry("Celery has returned the task", after=0))

    def resolve(self, error: covey.CoveyError | None) -> None:
        """End the handler's wait, unless the worker has lost the job."""
        if self.outcome and not self.outcome.done():
            self.outcome.set_result(error)

    def _end(self, error: covey.CoveyError | None) -> None:
        if self.outcome:
            self.outcome.get_loop().call_soon_threadsafe(self.resolve, error)

    def _check_later(self) -> None:
        if self.outcome and not self.outcome.done():
            timer = self.outcome.get_loop().call_later(CHECK_SECONDS, self.acknowledge)
            self.outcome.add_done_callback(lambda _: timer.cancel())

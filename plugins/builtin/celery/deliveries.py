"""A message on its way through Celery. Its job lasts until the task has ended, even after an early acknowledgement."""

import asyncio
import math
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Literal

import covey
from celery.worker import state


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
    put_back: Callable[[dict[str, Any]], None] | None = None
    """Returns the message to its inbox, if it came as an event and so has no job."""
    accepted_at: float = math.inf
    """When Celery took it, on the lease clock."""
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
            self.end(self.failure)
        else:
            self.is_acknowledged = True
            self.report("unrepeatable")

    def end_if_finished(self) -> None:
        """End the job if Celery has acknowledged its task, and no longer runs it."""
        if self.is_acknowledged and not self.is_running:
            self.end(self.failure)

    def fail(self, message: str, traceback: str = "") -> None:
        """Note that the task has failed. Celery keeps its result, so the job need not stay or page anybody."""
        self.failure = covey.Failed(message, expires=True)
        if traceback:
            self.failure.add_note(traceback)

    def give_back(self, *, is_to_blame: bool = False) -> None:
        """Return the job to the queue, or the event to its inbox.

        If the task is to blame, the attempt fails: the queue delays the job, and reports it if it keeps failing.
        """
        if self.put_back:
            self.put_back(self.message)
            return
        rejected = covey.Refused("Celery has rejected the task: its process died, it timed out, or it raised Reject")
        self.end(rejected if is_to_blame else covey.Retry("Celery has returned the task", after=0))

    def resolve(self, error: covey.CoveyError | None) -> None:
        """End the handler's wait, unless the worker has lost the job."""
        if self.outcome and not self.outcome.done():
            self.outcome.set_result(error)

    def end(self, error: covey.CoveyError | None) -> None:
        """Like `resolve`, from any thread."""
        if self.outcome:
            self.outcome.get_loop().call_soon_threadsafe(self.resolve, error)

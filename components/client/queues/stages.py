"""`covey.report_stage`, for a handler that only passes its job on to other code."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Literal, get_args

from covey.errors import UsageError

Stage = Literal["prefetched", "running", "unrepeatable"]

stage_listener: ContextVar[Callable[[Stage], object] | None] = ContextVar("stage_listener", default=None)


def report_stage(stage: Stage) -> None:
    """Tell the queue within moments how far this handler's job has got. Each job begins as "running".

    A job that is only "prefetched" is no suspect if its worker dies. Once it is "unrepeatable", its later attempts have
    `job.is_unrepeatable`, until somebody retries it. Raises UsageError outside a handler, or in an isolated one.
    """
    listener = stage_listener.get()
    if listener is None or stage not in get_args(Stage):
        raise UsageError(f"cannot report the stage {stage!r} here", "only a job's handler that is not isolated can")
    listener(stage)

"""What the current task or thread is handling, so that a job that it adds can name its origin."""

from contextvars import ContextVar

import msgspec


class Work(msgspec.Struct, frozen=True, gc=False):
    """A `caller`'s request for a `method`, or else a `job` as `QUEUE/ID`. `cause` is its trace id."""

    cause: str
    method: str = ""
    caller: str = ""
    job: str = ""


current_work: ContextVar[Work | None] = ContextVar("current_work", default=None)
"""A task can outlive the handler that has started it. So this counts only while its `cause` is the current one."""

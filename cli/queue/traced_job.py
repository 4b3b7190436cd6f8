"""The result of `covey queue show`."""

from covey.components.interfaces.queue import JobDetails


class TracedJob(JobDetails, frozen=True, kw_only=True):
    """A job with the trace id of its attempts. As in the tap, `cause` is the full id and `trace` the short one."""

    cause: str
    trace: str

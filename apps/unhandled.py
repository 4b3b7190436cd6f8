"""Jobs that a copy has no handler for, or whose bodies do not fit its handler.

During a deployment, a copy of another version may have the handler. So such a job is postponed without using an
attempt. If it keeps coming back, nobody handles it, and it fails, which raises an alert.

An isolated job chooses its handler in a process that remembers nothing. So the choice only raises an error, and
middleware, which runs in the app's own process, decides what becomes of the job.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import covey

log = logging.getLogger(__name__)

PATIENCE_SECONDS = 300.0
"""How long a job may keep coming back."""

MIN_DELAY_SECONDS = 0.1
DELAY_FRACTION = 0.05
"""The delay grows by this part of the time for which the job has come back, so that a backlog causes little load."""

_DETAIL = "unhandled_subject"


class UnfitBody(covey.Retry):
    """A job's body does not fit the annotation of this copy's handler."""


class MissingHandler(covey.Retry):
    """This copy has no handler for a job. By its class, a replay tells this from a delay that a handler asks for."""


def make_unhandled_error(subject: str) -> covey.Retry:
    """Return the error for a job without a handler. `subject` names its kind, such as its topic."""
    error = MissingHandler(f"the app has no handler for {subject}")
    error.details[_DETAIL] = subject
    return error


class _Sightings(NamedTuple):
    first: float
    last: float


class UnhandledJobs(covey.Middleware):
    """Postpones or fails the jobs that end with `make_unhandled_error` or `UnfitBody`."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, str]] = set()
        self._sightings: OrderedDict[tuple[str, str | None], _Sightings] = OrderedDict()
        """By queue and id. The job that was seen last is at the end."""

    @contextmanager
    def incoming(self, message: covey.Message) -> Iterator[None]:
        """Replace the error of a job without a handler."""
        try:
            yield
        except UnfitBody as error:
            raise self._decide(message, "such a body", error) from None
        except covey.Retry as error:
            if _DETAIL not in error.details:
                raise
            raise self._decide(message, str(error.details[_DETAIL]), error) from None

    def _decide(self, message: covey.Message, subject: str, error: covey.Retry) -> covey.CoveyError:
        queue = message.topic
        job_id = message.job_id
        if (queue, subject) not in self._warned:
            self._warned.add((queue, subject))
            log.warning("no handler for %s in the queue '%s': leaving such jobs to other copies", subject, queue)
        now = asyncio.get_running_loop().time()
        self._forget_before(now - PATIENCE_SECONDS)
        first = self._sightings.pop((queue, job_id), _Sightings(now, now)).first
        if now - first >= PATIENCE_SECONDS:
            text = f"no copy with a handler for {subject} has taken the job in {PATIENCE_SECONDS:g} s"
            return covey.Failed(f"{text}: {error.message}" if isinstance(error, UnfitBody) else text)
        self._sightings[queue, job_id] = _Sightings(first, now)
        delay = MIN_DELAY_SECONDS + (now - first) * DELAY_FRACTION
        return type(error)(error.message, after=delay, uses_attempt=False)

    def _forget_before(self, cutoff: float) -> None:
        """Forget the jobs that have not come back, since another copy has handled them."""
        while self._sightings and next(iter(self._sightings.values())).last < cutoff:
            self._sightings.popitem(last=False)

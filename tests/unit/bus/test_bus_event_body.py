"""`Event.body_as` validates an event's body."""

from dataclasses import dataclass
from datetime import date

import covey
import pytest


@dataclass
class Job:
    id: int
    due: date


def test_a_body_is_returned_as_the_requested_type() -> None:
    event = covey.Event("job.done", {"id": 7, "due": "2026-01-31"}, "shop@1", 1)
    assert event.body_as(Job) == Job(7, date(2026, 1, 31))


def test_a_body_of_another_type_is_malformed() -> None:
    with pytest.raises(covey.errors.Malformed, match=r"the body of 'job\.done'"):
        covey.Event("job.done", {"id": "seven"}, "shop@1", 1).body_as(Job)

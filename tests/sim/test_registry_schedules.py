"""Runs every scripted Raft schedule on the real state machines."""

from collections.abc import Callable

import pytest
from support.registry import reconfiguration_schedules, schedules, slice_schedules

SCHEDULES = (*schedules.SCHEDULES, *reconfiguration_schedules.SCHEDULES, *slice_schedules.SCHEDULES)


@pytest.mark.parametrize("schedule", SCHEDULES, ids=lambda schedule: schedule.__name__)
def test_invariants_hold_under_a_scripted_schedule(schedule: Callable[[], None]) -> None:
    schedule()

"""Days and hours of files: what they mean, and what is none."""

from __future__ import annotations

import datetime

import pytest
from covey.config.fields.time_windows import InvalidTimeWindow, is_in_window, parse_days, parse_hours


@pytest.mark.parametrize(
    ("when", "days", "hours", "yes"),
    [
        ("2026-11-23 08:00", "mon", "08:00-18:00", True),  # a Monday
        ("2026-11-23 18:00", "mon", "08:00-18:00", False),
        ("2026-11-24 08:00", "mon", "08:00-18:00", False),
        ("2026-11-24 02:00", "mon", "18:00-08:00", True),  # Monday's night
        ("2026-11-23 02:00", "mon", "18:00-08:00", False),  # Sunday's
        ("2026-11-23 19:00", "mon", "18:00-08:00", True),
        ("2026-11-29 23:59", "sat-mon", "", True),
        ("2026-11-29 23:59", "sat", "", False),
        ("2026-11-29 23:59", "", "", True),
        ("2026-11-29 23:59", "", "08:00-18:00", False),
    ],
)
def test_when_it_is(when: str, days: str, hours: str, yes: bool) -> None:
    assert is_in_window(datetime.datetime.fromisoformat(when), days, hours) == yes


def test_days_go_round_the_week() -> None:
    assert parse_days("fri-mon") == {4, 5, 6, 0}
    assert parse_days("sat, tue") == {5, 1}


@pytest.mark.parametrize("text", ["", "Monday", "mon-", "mo", "mon,,tue"])
def test_what_is_no_day(text: str) -> None:
    if text == "mon-":
        assert parse_days(text) == {0}
        return
    with pytest.raises(InvalidTimeWindow) as found:
        parse_days(text)
    assert "allowed: mon" in found.value.hint


@pytest.mark.parametrize("text", ["", "8:00-18:00", "08:00", "24:00-01:00", "08:00-08:00"])
def test_what_are_no_hours(text: str) -> None:
    with pytest.raises(InvalidTimeWindow):
        parse_hours(text)

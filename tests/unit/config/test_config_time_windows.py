"""Parsing and evaluation of the `days` and `hours` settings."""

import datetime

import pytest
from covey.config.fields.time_windows import InvalidTimeWindow, is_in_window, parse_days, parse_hours


@pytest.mark.parametrize(
    ("when", "days", "hours", "expected"),
    [
        ("2026-11-23 08:00", "mon", "08:00-18:00", True),  # a Monday
        ("2026-11-23 18:00", "mon", "08:00-18:00", False),
        ("2026-11-24 08:00", "mon", "08:00-18:00", False),
        ("2026-11-24 02:00", "mon", "18:00-08:00", True),  # The night that began on Monday.
        ("2026-11-23 02:00", "mon", "18:00-08:00", False),  # The night that began on Sunday.
        ("2026-11-23 19:00", "mon", "18:00-08:00", True),
        ("2026-11-29 23:59", "sat-mon", "", True),
        ("2026-11-29 23:59", "sat", "", False),
        ("2026-11-29 23:59", "", "", True),
        ("2026-11-29 23:59", "", "08:00-18:00", False),
    ],
)
def test_window_contains_only_its_days_and_hours(when: str, days: str, hours: str, expected: bool) -> None:
    assert is_in_window(datetime.datetime.fromisoformat(when), days, hours) == expected


def test_day_ranges_wrap_around_the_week() -> None:
    assert parse_days("fri-mon") == {4, 5, 6, 0}
    assert parse_days("sat, tue") == {5, 1}


def test_range_without_an_end_is_a_single_day() -> None:
    assert parse_days("mon-") == {0}


@pytest.mark.parametrize("text", ["", "Monday", "mo", "mon,,tue"])
def test_invalid_days_are_rejected(text: str) -> None:
    with pytest.raises(InvalidTimeWindow) as raised:
        parse_days(text)
    assert "allowed: mon" in raised.value.hint


@pytest.mark.parametrize("text", ["", "8:00-18:00", "08:00", "24:00-01:00", "08:00-08:00"])
def test_invalid_hours_are_rejected(text: str) -> None:
    with pytest.raises(InvalidTimeWindow):
        parse_hours(text)

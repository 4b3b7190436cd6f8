"""Time windows such as `mon-fri` and `08:00-18:00`. An overnight window belongs to the day it starts on."""

import datetime
import re
from typing import NamedTuple

from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import quoted

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_TIME = r"([01]\d|2[0-3]):([0-5]\d)"


class InvalidTimeWindow(ValueError):
    """Invalid days or hours. `hint` shows the expected format."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint


class Hours(NamedTuple):
    """A range in minutes since midnight. It spans midnight if `end` is before `begin`."""

    begin: int
    end: int


def parse_days(text: str) -> frozenset[int]:
    """Parse `mon-fri` or `sat,sun`, with Monday as 0. Raises InvalidTimeWindow."""
    days: set[int] = set()
    for part in text.split(","):
        first, _, last = part.strip().partition("-")
        for word in (first, last or first):
            if word not in DAYS:
                similar = closest_match(word.lower()[:3], DAYS)
                suggestion = f"did you mean '{similar}'?\n" if similar else ""
                raise InvalidTimeWindow(f"{quoted(word)} is not a valid day", f"{suggestion}allowed: {', '.join(DAYS)}")
        begin, end = DAYS.index(first), DAYS.index(last or first)
        days |= {(begin + step) % 7 for step in range((end - begin) % 7 + 1)}
    return frozenset(days)


def parse_hours(text: str) -> Hours:
    """Parse `08:00-18:00`. Raises InvalidTimeWindow."""
    match = re.fullmatch(f"{_TIME}-{_TIME}", text)
    if match is None:
        raise InvalidTimeWindow(
            f"{quoted(text)} is not a time range", "write 08:00-18:00, or 18:00-08:00 to span midnight"
        )
    hours = Hours(int(match[1]) * 60 + int(match[2]), int(match[3]) * 60 + int(match[4]))
    if hours.begin == hours.end:
        raise InvalidTimeWindow(f"'{text}' is an empty time range", "omit 'hours' for the whole day")
    return hours


def is_in_window(now: datetime.datetime, days: str, hours: str) -> bool:
    """Whether a local time is inside the window. Empty `days` or `hours` match any."""
    allowed_days = parse_days(days) if days else frozenset(range(7))
    today, minute = now.weekday(), now.hour * 60 + now.minute
    if not hours:
        return today in allowed_days
    begin, end = parse_hours(hours)
    if begin < end:
        return today in allowed_days and begin <= minute < end
    return (today in allowed_days and minute >= begin) or ((today - 1) % 7 in allowed_days and minute < end)

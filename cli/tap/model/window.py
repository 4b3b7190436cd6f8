"""The period that a tap shows, from --since, --until, --last and --for."""

import math
import re
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from datetime import time as TimeOfDay
from typing import Any

import click
from covey.cli.core.options import Converter
from covey.config.fields.quantity_text import parse_seconds

WHOLE_HISTORY_SECONDS = 365 * 86_400.0
"""A look-back that covers all that a flight recorder holds."""

SHOWN_PRECISION_SECONDS = 0.001
"""Lines show milliseconds, and `--until` includes the line whose time it is given."""

_TIME_OF_DAY = re.compile(r"\d\d?:\d\d(:\d\d(\.\d+)?)?")

Moment = float | TimeOfDay
"""A Unix time, or a local time of day whose date is still open."""


class MomentType(Converter):
    """Parses a time of day, an ISO time or an age."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Moment:
        text = str(value).strip()
        try:
            if _TIME_OF_DAY.fullmatch(text):
                return TimeOfDay.fromisoformat(text if text[2] == ":" else f"0{text}")
            if (age := parse_seconds(text)) is not None:
                return time.time() - age
            return datetime.fromisoformat(text).timestamp()
        except ValueError, OverflowError:
            self.fail(f"{value!r} is not a time; use e.g. 15:27, 2027-01-31T15:27:55Z or the age 10m", param, ctx)


@dataclass(frozen=True)
class Window:
    """A period, in Unix times."""

    since: float = -math.inf
    until: float = math.inf

    @property
    def is_unlimited(self) -> bool:
        return self.since == -math.inf and self.until == math.inf

    def __contains__(self, at: float) -> bool:
        return self.since <= at < self.until + SHOWN_PRECISION_SECONDS


def live_window(since: Moment | None, until: Moment | None, now: float) -> Window:
    """Return the window of a running node. A time of day means its last occurrence for `since`, or today's."""
    if isinstance(since, TimeOfDay):
        since = max(at for at in _occurrences(since, now) if at <= now)
    if isinstance(until, TimeOfDay) and since is None:
        until = datetime.combine(datetime.fromtimestamp(now).astimezone(), until).timestamp()
    return _window(since, until)


def recorded_window(since: Moment | None, until: Moment | None, recorded: Window) -> Window:
    """Return the window of a recording. A time of day means its first occurrence in it, or else the nearest."""

    def nearest(moment: TimeOfDay) -> float:
        return min(
            _occurrences(moment, recorded.since), key=lambda at: max(recorded.since - at, at - recorded.until, 0)
        )

    if isinstance(since, TimeOfDay):
        since = nearest(since)
    if isinstance(until, TimeOfDay) and since is None:
        until = nearest(until)
    return _window(since, until)


def _window(since: float | None, until: Moment | None) -> Window:
    """Return a window, in which a time of day for `until` is the next one after `since`; raises UsageError."""
    if isinstance(until, TimeOfDay):
        assert since is not None
        until = min(at for at in _occurrences(until, since) if at >= since)
    window = Window(-math.inf if since is None else since, math.inf if until is None else until)
    if window.until < window.since:
        raise click.UsageError("--until is earlier than the start of the period")
    return window


def _occurrences(moment: TimeOfDay, near: float) -> list[float]:
    """Return the Unix times of a time of day on the day of `near`, the day before and the day after."""
    try:
        day = datetime.fromtimestamp(near).astimezone().date()
        return [datetime.combine(day + timedelta(days), moment).timestamp() for days in (-1, 0, 1)]
    except ValueError, OverflowError, OSError:
        raise click.UsageError("the period is outside the calendar") from None

"""When a scheduled job is due. Each such moment is a *slot*, and is given as a Unix time."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import NamedTuple
from zoneinfo import ZoneInfo

import covey
from cronsim import CronSim, CronSimError

MIN_INTERVAL_SECONDS = 0.1


class Schedule(NamedTuple):
    """`text` identifies the schedule, and `slot_after` returns the first slot after a time."""

    text: str
    slot_after: Callable[[float], float]


def make_schedule(cron: str | None, timezone: str | None, every: float | timedelta | str | None) -> Schedule | None:
    """Return the schedule for the options of `App.job`, if they have one; raises UsageError."""
    if cron is not None and every is not None:
        raise covey.UsageError("a job takes either `cron` or `every`")
    if cron is not None:
        return _make_cron_schedule(cron, timezone)
    if timezone is not None:
        raise covey.UsageError("`timezone` needs `cron`")
    if every is not None:
        seconds = _read_interval(every)
        return Schedule(f"every {seconds!r}", partial(_multiple_after, seconds))
    return None


def _make_cron_schedule(cron: str, timezone: str | None) -> Schedule:
    """The default zone is UTC and not the host's, because copies on hosts with different zones must agree."""
    try:
        zone = UTC if timezone is None else ZoneInfo(timezone)
    except (KeyError, ValueError, OSError):
        raise covey.UsageError(f"unknown time zone {timezone!r}", "write it like Europe/Berlin") from None
    try:
        next(CronSim(cron, datetime.now(zone)))
    except (CronSimError, StopIteration) as error:
        message = f"invalid cron expression {cron!r}: {str(error) or 'it never matches'}"
        raise covey.UsageError(message, "the fields are minute, hour, day of the month, month and weekday") from None
    return Schedule(f"{' '.join(cron.split())} {zone}", partial(_match_after, cron, zone))


def _match_after(cron: str, zone: tzinfo, time: float) -> float:
    # In the hour that is repeated when summer time ends, the first match can be in its first pass, which is over.
    matches = (match.timestamp() for match in CronSim(cron, datetime.fromtimestamp(time, zone)))
    return next(match for match in matches if match > time)


def _multiple_after(seconds: float, time: float) -> float:
    """The slots are multiples of the interval, so that all copies agree on them, whenever they have started."""
    count = math.floor(time / seconds)
    while count * seconds <= time:  # Rounding can take a second step.
        count += 1
    return count * seconds


def _read_interval(every: float | timedelta | str) -> float:
    if isinstance(every, str):
        from pydantic import TypeAdapter, ValidationError  # Only a program that uses a text pays for this import.

        try:
            every = TypeAdapter[float](covey.Duration).validate_python(every)
        except ValidationError:
            raise covey.UsageError(f"{every!r} is not a duration", 'write it like "30s" or "5m"') from None
    seconds = every.total_seconds() if isinstance(every, timedelta) else every
    if not MIN_INTERVAL_SECONDS <= seconds < math.inf:
        raise covey.UsageError(f"`every` must be at least {MIN_INTERVAL_SECONDS:g} seconds, not {every!r}")
    return float(seconds)

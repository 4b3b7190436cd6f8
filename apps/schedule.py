"""When a scheduled job is due. Each such moment is a *slot*, and is given as a Unix time."""

import hashlib
import math
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import NamedTuple
from zoneinfo import ZoneInfo

import covey
from cronsim import CronSim, CronSimError

MIN_INTERVAL_SECONDS = 0.1

SLOT_ID_PREFIX = "covey-schedule:"

CRON_FIELD_COUNT = 5
CRON_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


class Schedule(NamedTuple):
    """`slot_after` returns the first slot after a time."""

    slot_after: Callable[[float], float]

    def latest_slot(self, first: float, now: float) -> float:
        """Return the last slot from `first` up to `now`, without visiting all of a long outage's slots."""
        seconds = 1.0
        while now - seconds > first and self.slot_after(now - seconds) > now:
            seconds *= 2
        latest = max(first, now - seconds)
        while (following := self.slot_after(latest)) <= now:
            latest = following
        return latest


def slot_id_prefix(app_name: str) -> str:
    """Return how the ids of an app's scheduled jobs begin. The slot follows. Not every name would fit into an id."""
    return f"{SLOT_ID_PREFIX}{hashlib.sha256(app_name.encode()).hexdigest()[:16]}:"


def make_schedule(
    cron: str | None, timezone: str | tzinfo | None, every: float | timedelta | str | None
) -> Schedule | None:
    """Return the schedule for the options of `App.job`, if they have one; raises UsageError."""
    if cron is not None and every is not None:
        raise covey.UsageError("a job takes either `cron` or `every`")
    if cron is not None:
        # The default zone is UTC and not the host's, because copies on hosts with different zones must agree.
        return _make_cron_schedule(cron, UTC if timezone is None else timezone)
    if timezone is not None:
        raise covey.UsageError("`timezone` needs `cron`")
    if every is not None:
        return Schedule(partial(_multiple_after, _read_interval(every)))
    return None


def _make_cron_schedule(cron: str, timezone: str | tzinfo) -> Schedule:
    # A pytz zone ignores `fold`, so a time in the repeated hour would match twice. Its `zone` is its name.
    timezone = getattr(timezone, "zone", None) or timezone
    try:
        zone = timezone if isinstance(timezone, tzinfo) else ZoneInfo(timezone)
    except KeyError, ValueError, TypeError, OSError:
        raise covey.UsageError(f"unknown time zone {timezone!r}", "write it like Europe/Berlin") from None
    hint = "the fields are minute, hour, day of the month, month and weekday; for seconds, use `every`"
    # The library would read a sixth field as seconds and put it first, whereas some others read it as the year.
    if not isinstance(cron, str) or len(CRON_ALIASES.get(cron, cron).split()) != CRON_FIELD_COUNT:
        raise covey.UsageError(f"invalid cron expression {cron!r}: expected five fields or a name like @daily", hint)
    cron = CRON_ALIASES.get(cron, cron)
    try:
        next(CronSim(cron, datetime.now(zone)))
    except (CronSimError, StopIteration) as error:
        raise covey.UsageError(f"invalid cron expression {cron!r}: {str(error) or 'it never matches'}", hint) from None
    return Schedule(partial(_match_after, cron, zone))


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
    seconds = covey.to_seconds(every)
    if not MIN_INTERVAL_SECONDS <= seconds < math.inf:
        raise covey.UsageError(f"`every` must be at least {MIN_INTERVAL_SECONDS:g} seconds, not {every!r}")
    return float(seconds)

"""The wall clock of controllers and conditions. A test harness injects its own.

The source is process-wide, so that threads which a controller starts see the same time.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime

from .text.timestamps import format_time

_sources: list[Callable[[], float]] = [time.time]


def now() -> datetime:
    """Return the current time in UTC. In tests, the `clock` fixture moves it."""
    return datetime.fromtimestamp(_sources[-1](), UTC)


def current_timestamp() -> str:
    """Return `now` in the format of `format_time`."""
    return format_time(now())


def inject(source: Callable[[], float]) -> Callable[[], None]:
    """Take Unix time from `source` until the returned function is called."""
    _sources.append(source)
    return lambda: _sources.remove(source)

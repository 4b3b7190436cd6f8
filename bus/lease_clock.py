"""The clock of lease deadlines. A test harness injects its own, for the whole process."""

import time
from collections.abc import Callable
from functools import partial

_sources: list[Callable[[], float]] = [partial(time.clock_gettime, time.CLOCK_BOOTTIME)]


def lease_clock() -> float:
    """Return the time in seconds on the clock of lease deadlines, `CLOCK_BOOTTIME`.

    It is monotonic, shared by all processes of a host, and includes the time that the host was suspended. In tests,
    the `clock` fixture moves it.
    """
    return _sources[-1]()


def inject_lease_clock(source: Callable[[], float]) -> Callable[[], None]:
    """Take the time from `source` until the returned function is called."""
    _sources.append(source)
    return lambda: _sources.remove(source)

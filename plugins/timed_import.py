"""Limits the time of a plugin's import or command without a thread, so that the daemon can still fork afterwards."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType

IMPORT_TIMEOUT_SECONDS = 10.0
"""How long the import of a hook plugin may take."""

_timed_out: set[str] = set()  # Forked children inherit this set, so they do not wait again.


class TimeIsUp(KeyboardInterrupt):
    """Interrupts a plugin as Ctrl-C does. Neither `except Exception` nor an event loop swallows it."""


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Raise TimeIsUp in the block after this time. Only the main thread can use it."""

    def interrupt(*_: object) -> None:
        raise TimeIsUp(f"did not finish within {seconds:g} s")

    previous_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, min(max(seconds, 1e-3), 1e9))  # Zero would mean never.
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)


def timed_import(module: str) -> ModuleType:
    """Import a module, or raise TimeoutError. There is no deadline off the main thread or while a timer is set."""
    if module in _timed_out:
        raise TimeoutError(f"it did not finish within {IMPORT_TIMEOUT_SECONDS:g} s")
    if threading.current_thread() is not threading.main_thread() or signal.getitimer(signal.ITIMER_REAL)[0]:
        return import_module(module)
    try:
        with time_limit(IMPORT_TIMEOUT_SECONDS):
            return import_module(module)
    except TimeIsUp as error:
        _timed_out.add(module)
        raise TimeoutError(f"it {error}") from error

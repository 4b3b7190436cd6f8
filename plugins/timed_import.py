"""Import a module with a deadline, without a thread, so that the daemon can still fork afterwards."""

from __future__ import annotations

import signal
import threading
from importlib import import_module
from types import ModuleType

IMPORT_TIMEOUT_SECONDS = 10.0
"""How long the import of a hook plugin may take."""

_timed_out: set[str] = set()  # Forked children inherit this set, so they do not wait again.


class _Expired(BaseException):
    """Interrupts an import. `except Exception` in the plugin does not catch it."""


def timed_import(module: str) -> ModuleType:
    """Import a module, or raise TimeoutError. There is no deadline off the main thread or while a timer is set."""
    if module in _timed_out:
        raise TimeoutError(f"it did not finish within {IMPORT_TIMEOUT_SECONDS:g} s")
    if threading.current_thread() is not threading.main_thread() or signal.getitimer(signal.ITIMER_REAL)[0]:
        return import_module(module)
    previous_handler = signal.signal(signal.SIGALRM, _raise_expired)
    try:
        signal.setitimer(signal.ITIMER_REAL, IMPORT_TIMEOUT_SECONDS)
        return import_module(module)
    except _Expired as error:
        _timed_out.add(module)
        raise TimeoutError(f"it did not finish within {IMPORT_TIMEOUT_SECONDS:g} s") from error
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)


def _raise_expired(*_: object) -> None:
    raise _Expired

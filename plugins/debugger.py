"""Lets an author stop a plugin in a debugger, on the node of `covey plugin dev --pdb`."""

import inspect
import logging
import os
import threading
from typing import Any

log = logging.getLogger(__name__)

BREAKPOINT_HOOK = f"{__name__}.set_trace"
"""The value of `PYTHONBREAKPOINT` with which a node is debugged. Its processes inherit that, and the terminal."""

SUSPENDED_DEADLINE_SECONDS = 86_400.0
"""What a suspended deadline becomes: the longest that a controller may declare."""


def is_enabled() -> bool:
    """Return whether this process belongs to a node that is being debugged."""
    return os.environ.get("PYTHONBREAKPOINT") == BREAKPOINT_HOOK


def min_deadline() -> float:
    """Return the seconds that a plugin's code gets at least, whatever its deadline."""
    return SUSPENDED_DEADLINE_SECONDS if is_enabled() else 0.0


class _Terminal:
    """Gives the terminal to one thread at a time, until that releases it or ends."""

    def __init__(self) -> None:
        self._released = threading.Condition()
        self._owner: threading.Thread | None = None

    def acquire(self) -> None:
        with self._released:
            while self._owner and self._owner is not threading.current_thread() and self._owner.is_alive():
                self._released.wait(0.1)
            self._owner = threading.current_thread()

    def release(self) -> None:
        with self._released:
            if self._owner is threading.current_thread():
                self._owner = None
                self._released.notify()


_terminal = _Terminal()


def set_trace(*_arguments: Any, **_keywords: Any) -> None:
    """Start pdb in the caller's frame. It uses the descriptors, because `sys.stdout` leads to the node's log."""
    import pdb

    class Debugger(pdb.Pdb):
        def set_continue(self) -> None:
            super().set_continue()
            _terminal.release()

        def set_quit(self) -> None:
            super().set_quit()
            _terminal.release()

    if not os.isatty(0):
        log.warning("breakpoint() is ignored, because this process has no terminal")
        return
    frame = inspect.currentframe()
    _terminal.acquire()
    streams = os.fdopen(0, closefd=False), os.fdopen(2, "w", buffering=1, closefd=False)
    Debugger(stdin=streams[0], stdout=streams[1], nosigint=True).set_trace(frame and frame.f_back)

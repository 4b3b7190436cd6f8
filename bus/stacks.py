"""Tells which lines of a program a thread runs or a coroutine waits at, leaving out covey and the standard library."""

import sys
import traceback
from collections.abc import Iterable
from itertools import dropwhile, takewhile
from pathlib import Path
from types import FrameType, TracebackType

Line = tuple[FrameType, int]

_BOUNDARIES = ("covey", "asyncio")
"""The packages that call a program's handlers and tasks, and that those call in turn."""

_SKIPPED = sys.stdlib_module_names.difference(_BOUNDARIES)


def package_of(frame: FrameType) -> str:
    """Return the top-level package or module of a frame's code."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def lines_of_thread(ident: int) -> list[Line]:
    """Return the stack of a thread, innermost first."""
    frame = sys._current_frames().get(ident)
    return list(traceback.walk_stack(frame)) if frame else []


def frame_of_awaitable(awaitable: object) -> FrameType | None:
    """Return the frame of a coroutine or a generator that has not ended."""
    frames = (getattr(awaitable, name, None) for name in ("cr_frame", "ag_frame", "gi_frame"))
    return next((frame for frame in frames if frame is not None), None)


def lines_of_awaitable(awaitable: object) -> list[Line]:
    """Follow what a suspended coroutine awaits, and return that stack, innermost first."""
    lines = []
    while awaitable is not None:
        if frame := frame_of_awaitable(awaitable):
            lines.append((frame, frame.f_lineno))
        links = (getattr(awaitable, name, None) for name in ("cr_await", "ag_await", "gi_yieldfrom"))
        awaitable = next((link for link in links if link is not None), None)
    return lines[::-1]


def lines_of_error(error: BaseException) -> list[Line]:
    """Return the traceback of an exception, innermost first."""
    return list(traceback.walk_tb(error.__traceback__))[::-1]


def skip_callers(entry: TracebackType | None) -> TracebackType | None:
    """Return a traceback from the program's first line on, or None if it has no such line."""
    while entry is not None and package_of(entry.tb_frame) in _SKIPPED.union(_BOUNDARIES):
        entry = entry.tb_next
    return entry


def format_location(lines: Iterable[Line]) -> str:
    """Return " (at shop/app.py:3 > shop/db.py:8)" for the innermost call of a program's code, or ""."""
    known = (line for line in lines if package_of(line[0]) not in _SKIPPED)
    inner = dropwhile(lambda line: package_of(line[0]) in _BOUNDARIES, known)
    own = takewhile(lambda line: package_of(line[0]) not in _BOUNDARIES, inner)
    places = [f"{_shorten_file(frame)}:{number}" for frame, number in own]
    return f" (at {' > '.join(reversed(places))})" if places else ""


def _shorten_file(frame: FrameType) -> Path:
    """Return a frame's file, beginning with its top-level package."""
    package = frame.f_globals.get("__package__")
    depth = len(package.split(".")) if package else 0
    return Path(*Path(frame.f_code.co_filename).parts[-depth - 1 :])

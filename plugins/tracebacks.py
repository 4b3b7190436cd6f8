"""Locate the line of plugin code responsible for an exception or a hung call.

This is the innermost frame in the plugin's top-level package or, for a built-in plugin, its entry point module.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, TracebackType

from ..config.known_secrets import scrub
from ..errors import CoveyError

_LONGEST = 300
_TAIL_LINES = 40


@dataclass(frozen=True)
class PluginRoot:
    """A plugin's source location. Files under `own` belong to it and are displayed relative to `bases`."""

    name: str
    bases: tuple[Path, ...] = ()
    own: tuple[Path, ...] = ()

    def place(self, filename: str, line: int) -> str:
        """Return `gpu/controller.py:3` for a line in the plugin, otherwise ""."""
        if filename.startswith("<"):  # made at run time, or the interpreter's own
            return ""
        path = Path(filename).resolve()
        if not any(path.is_relative_to(root) for root in self.own):
            return ""
        for base in self.bases:
            if path == base:
                return f"{path.name}:{line}"
            if path.is_relative_to(base):
                return f"{self.name}/{path.relative_to(base).as_posix()}:{line}"
        return ""


def find_plugin_root(module: str) -> PluginRoot:
    """Locate the plugin that contains `module`, without importing it."""
    top, *rest = module.split(".")
    try:
        spec = find_spec(top)
    except (ImportError, ValueError, AttributeError):
        spec = None
    if spec is None:
        return PluginRoot(top)
    if spec.submodule_search_locations is None:
        bases: tuple[Path, ...] = (Path(spec.origin).resolve(),) if spec.origin else ()
    else:
        bases = tuple(Path(folder).resolve() for folder in spec.submodule_search_locations)
    if top != __name__.partition(".")[0]:
        return PluginRoot(top, bases, bases)
    own = tuple(path for base in bases for path in (base.joinpath(*rest), base.joinpath(*rest).with_suffix(".py")))
    return PluginRoot(top, bases, own)


def place_of_exception(error: BaseException, home: PluginRoot) -> str:
    """Return the innermost plugin line in the traceback, or ""."""
    if isinstance(error, SyntaxError) and error.filename:
        inside = home.place(error.filename, error.lineno or 1)
        if inside:
            return inside
    for one in _chain(error):
        places = [home.place(tb.tb_frame.f_code.co_filename, tb.tb_lineno) for tb in _links(one.__traceback__)]
        inside = next((place for place in reversed(places) if place), "")
        if inside:
            return inside
    return ""


def place_of_frame(frame: FrameType | None, home: PluginRoot) -> str:
    """Return the innermost plugin line on a running stack, or ""."""
    while frame is not None:
        inside = home.place(frame.f_code.co_filename, frame.f_lineno)
        if inside:
            return inside
        frame = frame.f_back
    return ""


def format_error(error: BaseException) -> str:
    """Format an exception as one line, without known secrets."""
    kind = type(error).__name__
    try:
        text = next((line.strip() for line in scrub(str(error)).splitlines() if line.strip()), "")
    except Exception:
        text = "(message unavailable)"
    if isinstance(error, (ImportError, OSError, CoveyError)) and text:
        return text[:_LONGEST]
    return f"{kind}: {text}"[:_LONGEST] if text else kind


def format_failure(what: str, error: BaseException, home: PluginRoot) -> str:
    """Format a plugin failure as `what: message (file:line)`."""
    place = place_of_exception(error, home)
    return f"{what}: {format_error(error)}" + (f" ({place})" if place else "")


def format_traceback_tail(error: BaseException, home: PluginRoot) -> str:
    """Return the end of the traceback, omitting frames before the plugin's code."""
    first = next((tb for tb in _links(error.__traceback__) if _inside(tb, home)), None)
    if first is None:
        lines = traceback.format_exception_only(error)
    else:
        lines = traceback.format_exception(type(error), error, first)
    return "\n".join(scrub("".join(lines)).rstrip().splitlines()[-_TAIL_LINES:])


def _links(link: TracebackType | None) -> Iterator[TracebackType]:
    while link is not None:
        yield link
        link = link.tb_next


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """The exception and what it was raised from or while handling, newest first; chains may be circles."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _inside(link: TracebackType, home: PluginRoot) -> bool:
    return bool(home.place(link.tb_frame.f_code.co_filename, link.tb_lineno))

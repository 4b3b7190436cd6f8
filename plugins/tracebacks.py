"""Locate the line of plugin code responsible for an exception or a hung call.

This is the innermost frame in the plugin's top-level package or, for a built-in plugin, its entry point module.
"""

import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, TracebackType

from covey.config.secrets.known_secrets import scrub
from covey.errors import CoveyError, InvalidFile

_MAX_MESSAGE_LENGTH = 300
_MAX_TRACEBACK_LINES = 40


@dataclass(frozen=True)
class PluginRoot:
    """A plugin's source location. Files under `own` belong to it and are displayed relative to `bases`."""

    name: str
    bases: tuple[Path, ...] = ()
    own: tuple[Path, ...] = ()

    def locate(self, filename: str, line: int) -> str:
        """Return `gpu/controller.py:3` for a line in the plugin, otherwise ""."""
        if filename.startswith("<"):  # The code was generated at run time, or is frozen in the interpreter.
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
    except ImportError, ValueError, AttributeError:
        spec = None
    if spec is None:
        return PluginRoot(top)
    if spec.submodule_search_locations is None:
        bases: tuple[Path, ...] = (Path(spec.origin).resolve(),) if spec.origin else ()
    else:
        bases = tuple(Path(directory).resolve() for directory in spec.submodule_search_locations)
    if top != __name__.partition(".")[0]:
        return PluginRoot(top, bases, bases)
    own = tuple(path for base in bases for path in (base.joinpath(*rest), base.joinpath(*rest).with_suffix(".py")))
    return PluginRoot(top, bases, own)


def locate_exception(error: BaseException, root: PluginRoot) -> str:
    """Return the innermost plugin line in the traceback, or ""."""
    if isinstance(error, SyntaxError) and error.filename:
        location = root.locate(error.filename, error.lineno or 1)
        if location:
            return location
    for exception in _walk_exception_chain(error):
        locations = [
            root.locate(entry.tb_frame.f_code.co_filename, entry.tb_lineno)
            for entry in _walk_traceback(exception.__traceback__)
        ]
        location = next((candidate for candidate in reversed(locations) if candidate), "")
        if location:
            return location
    return ""


def locate_frame(frame: FrameType | None, root: PluginRoot) -> str:
    """Return the innermost plugin line on a running stack, or ""."""
    while frame is not None:
        location = root.locate(frame.f_code.co_filename, frame.f_lineno)
        if location:
            return location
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
        return text[:_MAX_MESSAGE_LENGTH]
    return f"{kind}: {text}"[:_MAX_MESSAGE_LENGTH] if text else kind


def format_failure(step: str, error: BaseException, root: PluginRoot) -> str:
    """Format a plugin failure as `step: message (file:line)`. An exception group is represented by its first error."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    location = locate_exception(error, root)
    return f"{step}: {format_error(error)}{_format_hint(error)}" + (f" ({location})" if location else "")


def _format_hint(error: BaseException) -> str:
    """Return the hint of an InvalidFile's first finding, in parentheses, or "" if there is no such hint.

    The first line of the error's message does not include this hint.
    """
    if isinstance(error, InvalidFile):
        match error.details.get("findings"):
            case [{"hint": str(hint)}, *_] if hint:
                return "".join(f" ({line[:_MAX_MESSAGE_LENGTH]})" for line in scrub(hint).splitlines())
    return ""


def format_traceback_tail(error: BaseException, root: PluginRoot) -> str:
    """Return the end of the traceback, omitting frames before the plugin's code."""
    first = next((entry for entry in _walk_traceback(error.__traceback__) if _is_in_plugin(entry, root)), None)
    if first is None:
        lines = traceback.format_exception_only(error)
    else:
        lines = traceback.format_exception(type(error), error, first)
    return "\n".join(scrub("".join(lines)).rstrip().splitlines()[-_MAX_TRACEBACK_LINES:])


def _walk_traceback(entry: TracebackType | None) -> Iterator[TracebackType]:
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _walk_exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and its causes or contexts, newest first. The chain may contain a cycle."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _is_in_plugin(entry: TracebackType, root: PluginRoot) -> bool:
    return bool(root.locate(entry.tb_frame.f_code.co_filename, entry.tb_lineno))

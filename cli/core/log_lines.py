"""Entries of the node log as text."""

from typing import TYPE_CHECKING

from covey.bus.text.control_characters import indented_lines, one_line
from covey.bus.text.trace_ids import short_trace_id

from .output import Block

if TYPE_CHECKING:
    from covey.components.interfaces.plugins import LogLine


def render_log(data: list[LogLine]) -> list[Block]:
    """Return a line for each entry, with its traceback indented below it."""
    return [text for entry in data for text in (format_entry(entry), *traceback_lines(entry))] or ["no entries"]


def format_entry(entry: LogLine) -> str:
    """Format an entry as one line, so that its text cannot pass for another entry."""
    where = f" {entry.node_name or entry.node}" if entry.node else ""
    trace = f" (trace {short_trace_id(entry.cause)})" if entry.cause else ""
    return one_line(f"{entry.at}{where} {entry.component} {entry.level}: {entry.message}{trace}")


def traceback_lines(entry: LogLine) -> list[str]:
    """Return the lines of an entry's traceback, indented."""
    return indented_lines(entry.trace or "")

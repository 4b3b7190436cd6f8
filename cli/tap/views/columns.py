"""Lays out the lines of the brief view. Pure: no I/O.

Lines are printed as they come, so the columns have fixed places. A long cell first takes the padding of the others.
Only if the line is still too wide does it lose its middle. A filter reads the `…` in its place as a wildcard.
"""

from typing import NamedTuple

from covey.bus.text.control_characters import one_line
from covey.bus.text.display_units import format_latency
from rich.cells import cell_len

GAP = "  "
USUAL_WIDTH = 80
MAX_WIDTH = 120
"""On a wider terminal, the columns stay as close together as on one of this width."""

MIN_WIDTH_FOR_MILLISECONDS = 70
MIN_CELL_WIDTH = 3
OUTCOME_CLAIM = 0.45
"""The share of the space that the outcome may keep in a line that is too wide."""

DURATION_WIDTH = 6
_SHARES = (0.48, 0.25, 0.27)
"""How the route, the subject and the outcome divide the space that the other columns leave."""


class Row(NamedTuple):
    """The cells of a line. `depth` indents it as a step of a trace."""

    clock: str
    sender: str
    recipient: str
    subject: str
    outcome: str
    seconds: float | None
    trace: str
    depth: int = 0


def format_row(row: Row, width: int | None) -> str:
    """Return a line of at most `width` columns, if that is at least 50. With None, nothing is cut."""
    layout_width = min(width or USUAL_WIDTH, MAX_WIDTH)
    clock = row.clock if layout_width >= MIN_WIDTH_FOR_MILLISECONDS else row.clock.partition(".")[0]
    duration = "" if row.seconds is None else format_latency(row.seconds)
    ending = f"{duration:>{DURATION_WIDTH}}{GAP}{row.trace:4}"
    fixed_width = len(clock) + len(ending) + 4 * len(GAP)
    indent = " " * min(2 * row.depth, layout_width // 8)
    arrow = " > " if row.recipient else ""
    cells = [one_line(cell) for cell in (row.sender, row.recipient, row.subject, row.outcome)]
    if width is not None:
        cells = _fit(cells, width - fixed_width - len(indent + arrow))
    sender, recipient, subject, outcome = cells
    middle = _pad([indent + sender + arrow + recipient, subject, outcome], layout_width - fixed_width)
    return GAP.join([clock, *middle, ending]).rstrip()


def _pad(cells: list[str], space: int) -> list[str]:
    """Pad cells so that each ends at its column's end, as far as the spare space allows."""
    spare = max(space - sum(map(cell_len, cells)), 0)
    padded: list[str] = []
    for index, cell in enumerate(cells):
        column_end = round(space * sum(_SHARES[: index + 1]))
        padding = min(max(column_end - cell_len("".join(padded) + cell), 0), spare)
        spare -= padding
        padded.append(cell + " " * padding)
    return padded


def _fit(cells: list[str], space: int) -> list[str]:
    """Fit cells into `space`. The last, the outcome, is cut least: a cut name still works in a filter."""
    *names, outcome = cells
    spare = space - sum(map(cell_len, names))
    outcome = _cut_middle(outcome, max(spare, round(space * OUTCOME_CLAIM), MIN_CELL_WIDTH))
    return [*_shorten(names, space - cell_len(outcome)), outcome]


def _shorten(cells: list[str], space: int) -> list[str]:
    """Cut the widest cells until all fit into `space`."""
    widths = [cell_len(cell) for cell in cells]
    limit = min(max(widths), space)
    while limit > MIN_CELL_WIDTH and sum(min(width, limit) for width in widths) > space:
        limit -= 1
    return [_cut_middle(cell, max(limit, MIN_CELL_WIDTH)) for cell in cells]


def _cut_middle(text: str, width: int) -> str:
    if cell_len(text) <= width:
        return text
    tail = text[-((width - 1) // 2) :]
    while cell_len(tail) > (width - 1) // 2:
        tail = tail[1:]
    head = text[: width - 1]
    while cell_len(head) > width - 1 - cell_len(tail):
        head = head[:-1]
    if "\\" in text:  # Half an escape would not match its character, so keep only what comes before the first.
        return head.partition("\\")[0] + "…"
    return f"{head}…{tail}"

"""Fits the tables of `covey top` into the columns and lines of a terminal."""

from collections.abc import Mapping, Sequence

from rich.cells import cell_len, set_cell_size

CELL_PADDING = 2
"""The space around a cell, on both sides together."""

MIN_COLUMN_WIDTH = 12
"""No column shrinks below this, so a figure is never shortened. A table that is still too wide scrolls sideways."""

MIN_TABLE_LINES = 2
"""A heading and one row."""

MINOR_TABLE_LINES = {"links": 3, "resources": 4}
"""The lines that these tables get before every other table is complete. Their first rows matter most."""


def fit_columns(headings: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> list[int]:
    """Return the width of each column. Long names shrink first, then the last column, and then any."""
    available = width - CELL_PADDING * len(headings)
    max_width = max(available, MIN_COLUMN_WIDTH)
    widths = [min(max(map(cell_len, column)), max_width) for column in zip(headings, *rows, strict=True)]

    def shrink(indexes: Sequence[int], least: int) -> None:
        while sum(widths) > available:
            shrinkable = [index for index in indexes if widths[index] > max(least, len(headings[index]))]
            if not shrinkable:
                return
            widths[max(shrinkable, key=widths.__getitem__)] -= 1

    columns = range(len(headings))
    shrink(columns[:-1], max(width // 4, MIN_COLUMN_WIDTH))
    shrink(columns[-1:], MIN_COLUMN_WIDTH)
    shrink(columns, MIN_COLUMN_WIDTH)
    return widths


def shorten(name: str, width: int) -> str:
    """Replace the middle of a long name by an ellipsis. Similar names mostly differ at one of their ends."""
    if cell_len(name) <= width:
        return name
    start = set_cell_size(name, width // 2)
    end = set_cell_size(name[::-1], (width - 1) // 2)[::-1]
    return f"{start}…{end}"


def share_lines(needed: Mapping[str, int], height: int) -> dict[str, int]:
    """Return the lines of each table, given those that it needs to show all of its rows."""
    lines = {name: min(count, MIN_TABLE_LINES) for name, count in needed.items()}

    def grow(wanted: Mapping[str, int]) -> None:
        while sum(lines.values()) < height:
            incomplete = [name for name in lines if lines[name] < wanted[name]]
            if not incomplete:
                return
            lines[min(incomplete, key=lines.__getitem__)] += 1

    grow({name: min(count, MINOR_TABLE_LINES.get(name, count)) for name, count in needed.items()})
    grow(needed)
    return lines

"""Command output: tables, JSON or YAML envelopes, NDJSON streams and errors.

Tables are drawn with rich on a terminal and as plain aligned text in a pipe. On a terminal, control characters are
escaped, so that stored values cannot inject escape sequences. In a pipe they are left alone, except in streams,
where a line break could pass for another record.
"""

import json
import math
import re
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from logging import ERROR, INFO, WARNING
from typing import TYPE_CHECKING, Any

from covey.bus.text.control_characters import escape_controls, one_line
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError
from covey.plugins import journal

from .options import Settings

if TYPE_CHECKING:
    from rich.table import Table as RichTable

COLUMN_GAP = 2
"""Spaces between two columns."""

MIN_COLUMN_WIDTH = 20
"""Minimum width of a truncated column."""

MAX_UNWRAPPED_SHARE = 0.6
"""The share of the terminal's width up to which a column is not wrapped to make room for optional ones."""

MAX_SHOWN_ARRAY_SIZE = 100
"""The elements of the largest numpy array that a terminal shows whole."""

STYLES = {
    "online": "green",
    "running": "green",
    "ok": "green",
    "primary": "green",
    "pending online": "yellow",
    "pending offline": "yellow",
    "blocked": "yellow",
    "offline": "red",
    "down": "red",
    "failed": "red",
    "damaged": "red",
    "killed": "red",
}


@dataclass(frozen=True)
class Table:
    """A table; `empty` is printed instead if there are no rows.

    Headings are upper-cased unless `literal` is set. A narrow terminal may omit the columns indexed by `fit` (most
    important first; `more` explains how to show them) or, with `cut`, truncate the last column. With `has_details`,
    it shows the whole last column below each row instead.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]
    empty: str = "none"
    literal: bool = False
    fit: Sequence[int] = ()
    more: str = ""
    cut: bool = False
    has_details: bool = False

    @property
    def headings(self) -> list[str]:
        """The column names as printed."""
        return [column if self.literal else column.upper() for column in self.columns]


@dataclass(frozen=True)
class Fields:
    """Name-value pairs, one per line."""

    pairs: Sequence[tuple[str, Any]]


Block = str | Table | Fields


@dataclass
class Envelope:
    """The metadata around a JSON or YAML result: schema, origin and warnings."""

    schema: str
    cluster: dict[str, Any] | None = None
    node: dict[str, Any] | None = None
    warnings: list[str] = field(default_factory=list)

    def wrap(self, data: Any) -> dict[str, Any]:
        """Return the object that `-o json` prints."""
        return {
            "schema": f"covey/{self.schema}/1",
            "generated_at": timestamp(),
            "cluster": self.cluster,
            "node": self.node,
            "data": to_plain(data),
            "warnings": self.warnings,
        }


def print_result(envelope: Envelope, data: Any, blocks: Iterable[Block], settings: Settings) -> None:
    """Print a command's result in the selected format."""
    if settings.output == "json":
        write(to_json(envelope.wrap(data), indent=2 if sys.stdout.isatty() else None))
    elif settings.output == "yaml":
        write(to_yaml(envelope.wrap(data)))
    else:
        print_blocks(blocks)
        for warning in envelope.warnings:
            print_warning(warning)


MAX_FITTED_ROWS = 5000
"""Rows above which a table is printed as plain text, because fitting it to the terminal takes too long."""


def print_blocks(blocks: Iterable[Block]) -> None:
    """Print blocks as human-readable text."""
    for block in blocks:
        if isinstance(block, str):
            write(block)
        elif isinstance(block, Fields):
            print_fields(block)
        elif not block.rows:
            write(block.empty)
        elif sys.stdout.isatty() and len(block.rows) <= MAX_FITTED_ROWS:
            print_table(block)
        else:
            write("\n".join(align_table(block)))


class Stream:
    """Prints one line at a time: text on a terminal, NDJSON in a pipe or with `-o json`, documents with `-o yaml`."""

    def __init__(self, settings: Settings, *, needs_reader: bool = True) -> None:
        """With `needs_reader`, the command ends when standard output is closed."""
        self.output_format = settings.output or ("table" if sys.stdout.isatty() else "json")
        settings.streaming = needs_reader

    def line(self, data: Mapping[str, Any], text: str | list[str]) -> None:
        """Print and flush one record. A string becomes exactly one line; pass a list for several."""
        if self.output_format == "json":
            write(to_json(to_plain(data)))
        elif self.output_format == "yaml":
            write("---\n" + to_yaml(to_plain(data)))
        else:
            write("\n".join(map(one_line, [text] if isinstance(text, str) else text)))
        sys.stdout.flush()

    def print_status(self, text: str) -> None:
        """Print a status message to standard error, in table format only."""
        if self.output_format == "table":
            print_note(text)


def describe_error(error: CoveyError) -> dict[str, Any]:
    """Return an error as JSON fields. A command can make several calls, so `may_have_run` comes with its `call`."""
    fields: dict[str, Any] = {"code": error.code, "message": error.message, "hint": error.hint}
    if error.failed_call:
        fields |= {"call": error.failed_call, "may_have_run": error.may_have_run}
    return fields


def print_error(error: CoveyError, *, as_json: bool) -> None:
    """Print an error: an object on standard output with `-o json`, text on standard error otherwise."""
    if as_json:
        write(to_json({"schema": "covey/error/1", "error": describe_error(error)}))
        return
    text = f"error[{error.code}]: {error.message}"
    if error.hint:
        text += "\n  hint: " + error.hint.replace("\n", "\n        ")
    print_note(text, ERROR)


def print_warning(text: str) -> None:
    """Print a warning to standard error."""
    print_note(f"warning: {text}", WARNING)


def print_note(text: str, level: int = INFO) -> None:
    """Print to standard error, where progress, warnings and errors go. `level` sets the priority in the journal."""
    sys.stdout.flush()
    text = escape_controls(text)
    if level != INFO and journal.is_connected():
        text = journal.with_priority(text, level)
    print(text + "\n", end="", file=sys.stderr, flush=True)  # One write keeps threads from interleaving.


def write(text: str) -> None:
    """Print to standard output."""
    print(escape(text).removesuffix("\n"))


def write_exactly(text: str) -> None:
    """Print without adding a line break. A pipe gets UTF-8, whatever the locale."""
    if sys.stdout.isatty() or not hasattr(sys.stdout, "buffer"):
        sys.stdout.write(escape(text))
    else:
        write_bytes(text.encode(errors="backslashreplace"))


def write_bytes(data: bytes) -> None:
    """Write to standard output. An unbuffered stream may take only a part at a time."""
    sys.stdout.flush()
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[sys.stdout.buffer.write(remaining) :]
    sys.stdout.flush()


def format_cell(value: Any) -> str:
    """Format a value for a table cell."""
    value = _unwrap_result(value)
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, Mapping):
        return escape(", ".join(f"{name}={format_cell(item)}" for name, item in value.items()) or "-")
    if isinstance(value, (list, tuple)):
        return ", ".join(format_cell(item) for item in value) or "-"
    return escape(str(to_plain(value)))


def escape(text: str) -> str:
    """If standard output is a terminal, show control characters other than line feed and tab as escapes."""
    return text if text.isprintable() or not sys.stdout.isatty() else escape_controls(text)


def align_table(table: Table) -> list[str]:
    """Return the lines of a table in plain text, columns two spaces apart."""
    sizes = column_widths(table)
    sizes[-1] = 0  # One long value must not pad every row.
    return [
        "  ".join(text.ljust(size) for text, size in zip(row, sizes, strict=True)).rstrip()
        for row in _cell_texts(table)
    ]


def column_widths(table: Table) -> list[int]:
    return [max(map(len, column)) for column in zip(*_cell_texts(table), strict=True)]


def _cell_texts(table: Table) -> list[list[str]]:
    return [table.headings, *([format_cell(value).replace("\n", "\\n") for value in row] for row in table.rows)]


def print_fields(block: Fields) -> None:
    """Print name-value pairs with the values aligned."""
    width = max((len(name) for name, _ in block.pairs), default=0)
    for name, value in block.pairs:
        write(f"{name.ljust(width)}  {format_cell(value)}")


def print_table(table: Table) -> None:
    """Print a table that fits the terminal width."""
    from rich.console import Console

    console = Console()
    fitted, hidden = fit_table(table, console.width)
    if table.cut:
        fitted = _truncate_last_column(fitted, console.width)
    needed_width = max(map(len, align_table(fitted)))
    if table.has_details and needed_width > console.width:
        _print_with_details(fitted, console.width)
    elif len(fitted.columns) > 4 and needed_width > 2 * console.width:
        _print_records(fitted)  # The table is too wide to wrap legibly.
    else:
        console.print(to_rich_table(fitted))
    if hidden:
        print_note(
            f"columns hidden to fit the terminal: {format_some(hidden)}" + (f" ({table.more})" if table.more else "")
        )


def to_rich_table(table: Table) -> RichTable:
    """Convert a table to a rich renderable."""
    from rich.table import Table as RichTable
    from rich.text import Text

    rich_table = RichTable(box=None, pad_edge=False, header_style="bold")
    for heading in table.headings:
        is_timestamp = heading == "AT"
        rich_table.add_column(Text(heading), overflow="fold", no_wrap=is_timestamp)
    for row in table.rows:
        rich_table.add_row(*(Text(format_cell(value), style=STYLES.get(str(value), "")) for value in row))
    return rich_table


def fit_table(table: Table, width: int) -> tuple[Table, list[str]]:
    """Drop the optional columns that do not fit; return the table and their names."""
    sizes = [_reserved_width(size, width) + COLUMN_GAP for size in column_widths(table)]
    visible = set(range(len(sizes))) - set(table.fit)
    free_width = width + COLUMN_GAP - sum(sizes[index] for index in visible)
    for index in table.fit:
        if sizes[index] <= free_width:
            visible.add(index)
            free_width -= sizes[index]
    indexes = sorted(visible)
    rows = [[row[index] for index in indexes] for row in table.rows]
    hidden = [table.columns[index] for index in range(len(sizes)) if index not in visible]
    return replace(table, columns=[table.columns[index] for index in indexes], rows=rows, fit=()), hidden


def _reserved_width(column_width: int, terminal_width: int) -> int:
    """Return the width to reserve for a column when deciding which columns fit.

    A very wide column gets a quarter of the terminal and wraps. Its full width would displace all other columns.
    """
    if column_width <= MAX_UNWRAPPED_SHARE * terminal_width:
        return column_width
    return max(terminal_width // 4, MIN_COLUMN_WIDTH)


def _truncate_last_column(table: Table, width: int) -> Table:
    free_width = max(width - sum(size + COLUMN_GAP for size in column_widths(table)[:-1]), MIN_COLUMN_WIDTH)
    rows = [[*row[:-1], truncate(format_cell(row[-1]), free_width)] for row in table.rows]
    return replace(table, rows=rows)


def truncate(text: str, length: int) -> str:
    """Limit text to `length` characters, ending in an ellipsis if it was longer."""
    return text if len(text) <= length else text[: length - 1] + "…"


def _print_with_details(table: Table, width: int) -> None:
    """Print a table with each row's last cell on an indented line below the row. Break lines only between words."""
    from textwrap import TextWrapper

    indent = " " * 4
    wrapper = TextWrapper(width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    heading, *lines = align_table(replace(table, columns=table.columns[:-1], rows=[row[:-1] for row in table.rows]))
    write(wrapper.fill(heading))
    for line, row in zip(lines, table.rows, strict=True):
        write(wrapper.fill(line))
        if row[-1]:
            write(wrapper.fill(indent + format_cell(row[-1])))


def _print_records(table: Table) -> None:
    """Print each row as name-value pairs, separated by blank lines."""
    for index, row in enumerate(table.rows):
        if index:
            print()
        print_fields(Fields(list(zip(table.columns, row, strict=True))))


def to_plain(value: Any, max_array_size: float = math.inf) -> Any:
    """Convert a value to JSON types: bytes become text or hex, keys become strings and NaN becomes null.

    A numpy array becomes nested lists. If it has more than `max_array_size` elements, only its dtype and shape remain.
    """
    if isinstance(value, Mapping):
        return {str(name): to_plain(item, max_array_size) for name, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [to_plain(item, max_array_size) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted((to_plain(item) for item in value), key=str)
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return value.hex(" ")
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if value is None or isinstance(value, (str, int, float)):
        return value
    unwrapped = _unwrap_result(value)
    if unwrapped is not value:
        return to_plain(unwrapped, max_array_size)
    packing = sys.modules.get(
        "covey.bus.values.arrays.packing"
    )  # A command that has not loaded it has received no array.
    layout = packing and packing.find_layout(value)
    if layout and layout.has_list_form and math.prod(layout.shape) <= max_array_size:
        return to_plain(layout.to_list())
    return str(layout or value)


def format_value(value: Any, indent: int | None = None) -> str:
    """Return a value of a program as JSON. A terminal gets only the dtype and shape of a large array."""
    return to_json(to_plain(value, MAX_SHOWN_ARRAY_SIZE if sys.stdout.isatty() else math.inf), indent)


def _unwrap_result(value: Any) -> Any:
    """Return the fields of a struct, None for an omitted field, and any other value as it is."""
    msgspec = sys.modules.get("msgspec")  # A command that has not loaded it has neither.
    if msgspec is not None and isinstance(value, msgspec.Struct):
        return fields_of(value)
    return None if msgspec is not None and value is msgspec.UNSET else value


def fields_of(result: Any) -> dict[str, Any]:
    """Return the fields of a struct as they were sent: by their names on the wire, and without the omitted ones."""
    import msgspec

    pairs = zip(result.__struct_encode_fields__, msgspec.structs.astuple(result), strict=True)
    omitted = _omitted_defaults(result.__class__)
    return {name: value for name, value in pairs if value is not msgspec.UNSET and (name, value) not in omitted}


@cache
def _omitted_defaults(struct: Any) -> list[tuple[str, Any]]:
    """Return the fields that a struct does not send while they have their defaults, with those defaults."""
    import msgspec

    if not struct.__struct_config__.omit_defaults:
        return []
    return [
        (each.encode_name, each.default if each.default_factory is msgspec.NODEFAULT else each.default_factory())
        for each in msgspec.structs.fields(struct)
    ]


def binary_field(name: str, value: Any) -> dict[str, dict[str, str]]:
    """Return the field `binary` for a record whose field `name` holds `value`, or nothing if it has no bytes.

    The field maps the JSON Pointer of each byte string to the encoding that `to_plain` uses for it.
    """
    encodings = dict(_byte_strings(f"/{name}", value))
    return {"binary": encodings} if encodings else {}


def _byte_strings(pointer: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, bytes):
        yield pointer, "utf-8" if to_plain(value).encode() == value else "hex"
    elif isinstance(value, (dict, list, tuple)):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _byte_strings(f"{pointer}/{str(key).replace('~', '~0').replace('/', '~1')}", inner)


def to_json(data: Any, indent: int | None = None) -> str:
    """Return one JSON text; on one line unless `indent` is given. Unprintable characters are JSON escapes."""
    text = json.dumps(data, ensure_ascii=_is_ascii_only(), indent=indent, allow_nan=False)
    if text.replace("\n", "").isprintable():
        return text
    return re.sub(
        "[^\x00-\x7e]", lambda match: match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1], text
    )


def to_yaml(data: Any) -> str:
    """Return one YAML document, with the keys in the order of the data."""
    from .yaml_output import dump_yaml

    return dump_yaml(data, unicode=not _is_ascii_only())


def _is_ascii_only() -> bool:
    """Return whether the output encoding requires escaping non-ASCII characters."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    return not encoding.lower().replace("-", "").replace("_", "").startswith("utf")


def timestamp() -> str:
    """Return the current UTC time in RFC 3339 format, with milliseconds."""
    from covey.bus.text.timestamps import format_time

    return format_time(time.time())

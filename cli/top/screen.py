"""The interactive screen of `covey top`. Requires textual."""

from __future__ import annotations

import signal
import textwrap
from itertools import zip_longest
from typing import Any, ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.events import Resize
from textual.widgets import DataTable, Footer, Input, Static

from ...config.utilities.control_characters import one_line
from ...errors import CoveyError
from ..bus.links import LOAD_COLUMNS, load_rows
from ..core.output import STYLES, format_cell, truncate
from .sampling import Sample, SampleSource
from .tables import FAILOVER_COLUMNS, REQUEST_COLUMNS, describe_node_state, failover_rows, request_rows, routine_notes

HIGHLIGHT = "bold yellow"

WIDE_COLUMNS = 120
"""Terminal width from which the nodes and the requests are side by side."""

NODES_WIDTH = 36
MIN_REASON_WIDTH = 20
PADDING = 2
"""The width of a scroll bar, and of the space around a cell."""


class Top(App[None]):
    """Shows tables of failover services, nodes, requests, links and resources, highlighting changes."""

    CSS = f"""
    #head {{ height: 1; }}
    #failover {{ display: none; max-height: 25%; }}
    #above {{ height: 40%; }}
    #nodes {{ width: {NODES_WIDTH}; }}
    #services {{ width: 1fr; }}
    #links {{ display: none; max-height: 20%; }}
    #resources {{ height: 1fr; }}
    #above.narrow {{ layout: vertical; height: 65%; }}
    #above.narrow.with-links {{ height: 50%; }}
    .narrow #nodes {{ width: 1fr; max-height: 45%; }}
    .narrow #services {{ height: 1fr; }}
    #only {{ display: none; }}
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "interrupt", show=False, priority=True),
        Binding("p", "pause", "Pause"),
        Binding("slash", "only", "Filter"),
        Binding("escape", "all", "Clear filter"),
    ]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, take_sample: SampleSource, every: float) -> None:
        super().__init__()
        self._take_sample = take_sample
        self._interval = every
        self._sample: Sample | None = None
        self._paused = False
        self._filter_text = ""
        self._width = WIDE_COLUMNS

    def compose(self) -> ComposeResult:
        """Lay out the screen."""
        yield Static("loading …", id="head")
        yield DataTable(id="failover", cursor_type="none")
        with Vertical():
            with Horizontal(id="above"):
                yield DataTable(id="nodes", cursor_type="none")
                yield DataTable(id="services", cursor_type="none")
            yield DataTable(id="links", cursor_type="none")
            yield DataTable(id="resources", cursor_type="none")
        yield Input(placeholder="Type a filter and press Enter", id="only")
        yield Footer()

    def on_mount(self) -> None:
        """Set up the tables and start sampling."""
        self._table("nodes").add_columns("node", "name", "state")
        self._table("links").add_columns(*LOAD_COLUMNS)
        self._table("resources").add_columns("class", "key", "attributes")
        self._table("resources").focus()
        self.run_worker(self._sample_forever())

    def on_resize(self, event: Resize) -> None:
        """Put the requests below the nodes on a narrow terminal."""
        self._width = event.size.width
        self.query_one("#above").set_class(self._width < WIDE_COLUMNS, "narrow")
        self._show()

    async def _sample_forever(self) -> None:
        import asyncio

        while True:
            if not self._paused:
                try:
                    sample = await self._take_sample()
                except CoveyError as error:
                    self._set_header(f"{error.code}: {error.message}")
                else:
                    if sample is None:
                        self._set_header("end of recording; press q to quit")
                        return
                    self._sample = sample
                    self._show()
            await asyncio.sleep(self._interval)

    def action_interrupt(self) -> None:
        """Exit like any other command. The terminal sends Ctrl-C to this screen as a key, not as a signal."""
        self.exit(return_code=128 + signal.SIGINT)

    def action_pause(self) -> None:
        """Pause or resume."""
        self._paused = not self._paused
        self._show()

    def action_only(self) -> None:
        """Prompt for a filter."""
        field = self.query_one("#only", Input)
        field.display = True
        field.focus()

    def action_all(self) -> None:
        """Clear the filter."""
        self.query_one("#only", Input).value = ""
        self._apply_filter("")

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Apply the filter."""
        self._apply_filter(event.value)

    def _apply_filter(self, text: str) -> None:
        self._filter_text = text.lower()
        self.query_one("#only", Input).display = False
        self._table("resources").focus()
        self._show()

    def _show(self) -> None:
        if self._sample is None:
            return
        sample = self._sample
        notes = [f"filter “{self._filter_text}”"] if self._filter_text else routine_notes(sample)
        notes += ["paused"] if self._paused else []
        cluster = sample["cluster"] or "no cluster"
        self._set_header(
            "  ".join(
                [f"{sample['at']}  {cluster}  this node {sample['state']}  registry {sample['registry']}", *notes]
            )
        )
        self._fill_failover(failover_rows(sample))
        nodes = sample["nodes"]
        states = [describe_node_state(row) for row in nodes]
        rows = [
            (row["number"], row["name"], Text(state, STYLES.get(state, "")))
            for row, state in zip(nodes, states, strict=True)
        ]
        self._fill("nodes", rows, filter_text="")
        routine = sample.get("routine", []) if self._filter_text else []
        self._fill_services(request_rows(sample["services"] + routine))
        links = load_rows(sample.get("link_loads") or ())
        self._table("links").display = bool(links)
        self.query_one("#above").set_class(bool(links), "with-links")
        self._fill("links", links, self._filter_text)
        _fit_height(self._table("links"))
        self._fill(
            "resources", [(row["class"], _key(row), _attributes(row)) for row in sample["resources"]], self._filter_text
        )

    def _set_header(self, text: str) -> None:
        self.query_one("#head", Static).update(Text(one_line(text)))

    def _table(self, name: str) -> DataTable[Any]:
        return self.query_one(f"#{name}", DataTable)

    def _fill_failover(self, rows: list[tuple[str, str, str, str]]) -> None:
        """Fill the failover table with the rows that match the filter, and wrap the reasons to fit the screen."""
        rows = [row for row in rows if self._filter_text in " ".join(row).lower()]
        widths = [max(map(len, column)) for column in zip(FAILOVER_COLUMNS, *rows, strict=True)]
        reason_width = self._width - sum(widths[:-1]) - PADDING * (len(FAILOVER_COLUMNS) + 1)
        table = self._table("failover")
        table.display = bool(rows)
        scroll_position = table.scroll_y
        table.clear(columns=True).add_columns(*FAILOVER_COLUMNS)
        for name, state, node, reason in rows:
            lines = textwrap.wrap(reason, max(reason_width, MIN_REASON_WIDTH)) or [""]
            cells = (Text(name), Text(state, STYLES.get(state, HIGHLIGHT)), Text(node), Text("\n".join(lines)))
            table.add_row(*cells, height=len(lines))
        _fit_height(table)
        table.scroll_to(y=scroll_position, animate=False)

    def _fill_services(self, rows: list[tuple[Any, ...]]) -> None:
        """Shorten the method names, so that the figures are always on the screen."""
        texts = [[format_cell(value) for value in row] for row in rows]
        texts = [row for row in texts if self._filter_text in " ".join(row).lower()]
        figures = [max(map(len, column)) for column in zip_longest(REQUEST_COLUMNS, *texts, fillvalue="")][1:]
        method_width = (
            self._width
            - (NODES_WIDTH if self._width >= WIDE_COLUMNS else 0)
            - sum(figures)
            - PADDING * (len(REQUEST_COLUMNS) + 1)
        )
        table = self._table("services")
        scroll_position = table.scroll_y
        table.clear(columns=True).add_columns(*REQUEST_COLUMNS)  # Columns never shrink by themselves.
        for method, *others in texts:
            table.add_row(Text(truncate(method, max(method_width, len(REQUEST_COLUMNS[0])))), *map(Text, others))
        table.scroll_to(y=scroll_position, animate=False)

    def _fill(self, name: str, rows: list[tuple[Any, ...]], filter_text: str) -> None:
        table = self._table(name)
        scroll_position = table.scroll_y
        table.clear()
        for row in rows:
            cells = [cell if isinstance(cell, Text) else Text(one_line(format_cell(cell))) for cell in row]
            if filter_text in " ".join(cell.plain for cell in cells).lower():
                table.add_row(*cells)
        table.scroll_to(y=scroll_position, animate=False)


def _fit_height(table: DataTable[Any]) -> None:
    """Give a table the height of its rows. With `height: auto`, it can keep the height that it had while empty."""
    table.styles.height = table.header_height + sum(row.height for row in table.rows.values())


def _key(resource: dict[str, Any]) -> str:
    return " ".join(format_cell(value) for value in resource["key"].values())


def _attributes(resource: dict[str, Any]) -> Text:
    """Format all attributes, with changed ones first and highlighted."""
    changed, values = resource["changed"], resource["attributes"]
    names = [*changed, *(name for name in values if name not in changed and name not in resource["key"])]
    parts = [
        Text(one_line(f"{name}={format_cell(values[name])}"), HIGHLIGHT if name in changed else "") for name in names
    ]
    return Text("  ").join(parts)

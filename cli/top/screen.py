"""The interactive screen of `covey top`. Requires textual."""

import signal
from collections.abc import Sequence
from typing import Any, ClassVar, Literal

from covey.bus.text.control_characters import one_line
from covey.cli.bus.links import LOAD_COLUMNS, load_rows
from covey.cli.core.output import STYLES, truncate
from covey.errors import CoveyError
from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import DataTable, Footer, Input, Static

from .layout import fit_columns, share_lines, shorten
from .resources import HIGHLIGHT, ResourceRows
from .sampling import Sample, SampleSource
from .tables import (
    FAILOVER_COLUMNS,
    QUEUE_COLUMNS,
    REQUEST_COLUMNS,
    describe_node_state,
    failover_rows,
    queue_rows,
    request_rows,
    routine_notes,
)

TABLES = ("nodes", "failover", "queues", "links", "services", "resources")
"""The tables from top to bottom."""

HEADER_LINES = 2
FOOTER_LINES = 1
SCROLL_BAR_WIDTH = 1
MAX_CLUSTER_NAME_WIDTH = 20

Row = Sequence[str | Text]

Overflow = Literal["wrap", "cut"]
"""What happens to a text that is too long for the last column: it takes more lines, or loses its last words."""


class Top(App[None]):
    """Shows tables of nodes, failover services, queues, links, requests and resources, highlighting changes."""

    CSS = f"""
    Screen {{ overflow: hidden; }}
    #head {{ height: {HEADER_LINES}; }}
    DataTable {{ display: none; scrollbar-size: 0 {SCROLL_BAR_WIDTH}; }}
    #only {{ display: none; dock: bottom; }}
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "Quit"),
        Binding("ctrl+c", "interrupt", show=False, priority=True),
        Binding("p", "pause", "Pause"),
        Binding("slash", "only", "Filter"),
        Binding("escape", "all", "Clear filter"),
        Binding("tab", "focus_next", "Next table", priority=True),
    ]
    ENABLE_COMMAND_PALETTE = False
    AUTO_FOCUS = "#services"

    def __init__(self, take_sample: SampleSource, every: float) -> None:
        super().__init__()
        self._take_sample = take_sample
        self._interval = every
        self._sample: Sample | None = None
        self._resources = ResourceRows()
        self._paused = False
        self._filter_text = ""

    def compose(self) -> ComposeResult:
        """Lay out the screen."""
        yield Static("loading …", id="head")
        for name in TABLES:
            yield DataTable(id=name, cursor_type="none")
        yield Input(placeholder="Type a filter and press Enter", id="only")
        yield Footer()

    def on_mount(self) -> None:
        """Start sampling."""
        self.run_worker(self._sample_forever())

    def on_resize(self) -> None:
        """Fit the tables to the new size."""
        self.call_after_refresh(self._show)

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
                    self._resources.update(sample["resources"])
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
        self._table("services").focus()
        self._show()

    def _show(self) -> None:
        if self._sample is None:
            return
        sample = self._sample
        self._show_status(sample)
        routine = sample.get("routine", []) if self._filter_text else []
        requests = request_rows(sample["services"] + routine)
        failover = [
            (name, Text(state, STYLES.get(state, HIGHLIGHT)), node, reason)
            for name, state, node, reason in failover_rows(sample)
        ]

        self._fill("nodes", ("state", "count", "nodes"), _node_rows(sample), "wrap")
        self._fill("failover", FAILOVER_COLUMNS, self._matching(failover), "wrap")
        self._fill("queues", QUEUE_COLUMNS, self._matching(queue_rows(sample)), "wrap")
        self._fill("links", LOAD_COLUMNS, self._matching(load_rows(sample.get("link_loads") or ())), "cut")
        self._fill("services", REQUEST_COLUMNS, self._matching(requests), "cut")
        if self._filter_text:
            resources = self._matching(self._resources.with_all_attributes())
            self._fill("resources", ("class", "key", "attributes"), resources, "wrap")
        else:
            self._fill("resources", ("class", "key", "last change"), self._resources.with_last_changes(), "cut")
        self._set_heights()

    def _show_status(self, sample: Sample) -> None:
        cluster = truncate(sample["cluster"] or "no cluster", MAX_CLUSTER_NAME_WIDTH)
        notes = [sample["at"]]
        if self._paused:
            notes.append("paused")
        notes += [f"filter “{self._filter_text}”"] if self._filter_text else routine_notes(sample)
        self._set_header(f"{cluster}  this node {sample['state']}  registry {sample['registry']}", "  ".join(notes))

    def _set_header(self, *lines: str) -> None:
        self.query_one("#head", Static).update(Text("\n".join(map(one_line, lines))))

    def _table(self, name: str) -> DataTable[Any]:
        return self.query_one(f"#{name}", DataTable)

    def _matching(self, rows: Sequence[Row]) -> list[Row]:
        return [row for row in rows if self._filter_text in " ".join(map(str, row)).lower()]

    def _fill(self, name: str, headings: Sequence[str], rows: Sequence[Row], overflow: Overflow) -> None:
        """Replace a table's rows, and fit them to the screen's width."""
        cells = [[cell if isinstance(cell, Text) else Text(one_line(cell)) for cell in row] for row in rows]
        texts = [[cell.plain for cell in row] for row in cells]
        widths = fit_columns(headings, texts, self.size.width - SCROLL_BAR_WIDTH)
        table = self._table(name)
        scroll_position = table.scroll_y
        table.clear(columns=True)
        for heading, width in zip(headings, widths, strict=True):
            # The table would measure its cells only later. If it is drawn before that, they stay cut off.
            table.add_column(heading, width=width)
        for *leading, last in cells:
            shortened = [
                Text(shorten(cell.plain, width), cell.style) for cell, width in zip(leading, widths[:-1], strict=True)
            ]
            lines = self._fit_text(last, widths[-1], overflow)
            table.add_row(*shortened, Text("\n").join(lines), height=len(lines))
        table.scroll_to(y=scroll_position, animate=False)

    def _fit_text(self, text: Text, width: int, overflow: Overflow) -> list[Text]:
        """Return the lines of a text, which are broken between words where that is possible."""
        if text.cell_len <= width:
            return [text]
        if overflow == "wrap":
            return list(text.wrap(self.console, width))
        first_line = text[: width + 1].wrap(self.console, width - 1)[0]
        first_line.rstrip()
        return [first_line + "…"]

    def _set_heights(self) -> None:
        needed = {name: _needed_lines(self._table(name)) for name in TABLES}
        height = self.size.height - HEADER_LINES - FOOTER_LINES
        if not self._filter_text:
            # The methods differ in each sample. A reserve keeps the tables below them from moving every time.
            needed["services"] = max(needed["services"], height // 3)
        for name, lines in share_lines(needed, height).items():
            self._table(name).display = lines > 0
            self._table(name).styles.height = lines


def _needed_lines(table: DataTable[Any]) -> int:
    """Return the lines that show all of a table. An empty one needs none."""
    if not table.rows:
        return 0
    return table.header_height + sum(row.height for row in table.rows.values())


def _node_rows(sample: Sample) -> list[Row]:
    """Return one row for each state that nodes are in, with the online ones last."""
    names_by_state: dict[str, list[str]] = {}
    for node in sorted(sample["nodes"], key=lambda each: each["state"] == "online"):
        names_by_state.setdefault(describe_node_state(node), []).append(node["name"])
    return [
        (Text(one_line(state), STYLES.get(state, "")), str(len(names)), " ".join(names))
        for state, names in names_by_state.items()
    ]

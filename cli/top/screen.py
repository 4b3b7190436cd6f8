"""The interactive screen of `covey top`. Requires textual."""

from __future__ import annotations

from itertools import zip_longest
from typing import Any, ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.events import Resize
from textual.widgets import DataTable, Footer, Input, Static

from ...errors import CoveyError
from ..core.output import STYLES, format_cell, one_line, truncate
from .sampling import Sample, SampleSource
from .tables import SERVICES, services

HIGHLIGHT = "bold yellow"

WIDE = 120
"""Terminal width from which the nodes and the requests are side by side."""

NODES_WIDTH = 36
PADDING = 2
"""The width of a scroll bar, and of the space around a cell."""


class Top(App[None]):
    """Shows tables of nodes, requests and resources, highlighting changes."""

    CSS = f"""
    #head {{ height: 1; }}
    #above {{ height: 40%; }}
    #nodes {{ width: {NODES_WIDTH}; }}
    #services {{ width: 1fr; }}
    #resources {{ height: 1fr; }}
    #above.narrow {{ layout: vertical; height: 65%; }}
    .narrow #nodes {{ width: 1fr; max-height: 6; }}
    .narrow #services {{ height: 1fr; }}
    #only {{ display: none; }}
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("q", "quit", "Quit"),
        Binding("p", "pause", "Pause"),
        Binding("slash", "only", "Filter"),
        Binding("escape", "all", "Clear filter"),
    ]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, look: SampleSource, every: float) -> None:
        super().__init__()
        self._ask = look
        self._every = every
        self._found: Sample | None = None
        self._paused = False
        self._kept = ""
        self._width = WIDE

    def compose(self) -> ComposeResult:
        """Lay out the screen."""
        yield Static("loading …", id="head")
        with Horizontal(id="above"):
            yield DataTable(id="nodes", cursor_type="none")
            yield DataTable(id="services", cursor_type="none")
        yield DataTable(id="resources", cursor_type="none")
        yield Input(placeholder="Type a filter and press Enter", id="only")
        yield Footer()

    def on_mount(self) -> None:
        """Set up the tables and start sampling."""
        self._table("nodes").add_columns("node", "name", "state")
        self._table("resources").add_columns("class", "key", "attributes")
        self._table("resources").focus()
        self.run_worker(self._look_on())

    def on_resize(self, event: Resize) -> None:
        """Put the requests below the nodes on a narrow terminal."""
        self._width = event.size.width
        self.query_one("#above").set_class(self._width < WIDE, "narrow")
        self._show()

    async def _look_on(self) -> None:
        import asyncio

        while True:
            if not self._paused:
                try:
                    found = await self._ask()
                except CoveyError as why:
                    self._head(f"{why.code}: {why.message}")
                else:
                    if found is None:
                        self._head("end of recording; press q to quit")
                        return
                    self._found = found
                    self._show()
            await asyncio.sleep(self._every)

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
        self._keep("")

    def on_input_submitted(self, event: Input.Submitted) -> None:
        """Apply the filter."""
        self._keep(event.value)

    def _keep(self, text: str) -> None:
        self._kept = text.lower()
        self.query_one("#only", Input).display = False
        self._table("resources").focus()
        self._show()

    def _show(self) -> None:
        if self._found is None:
            return
        found = self._found
        more = [f"filter “{self._kept}”"] if self._kept else []
        more += ["paused"] if self._paused else []
        where = found["cluster"] or "no cluster"
        self._head(
            "  ".join([f"{found['at']}  {where}  this node {found['state']}  registry {found['registry']}", *more])
        )
        nodes = found["nodes"]
        states = [Text(one["state"], STYLES.get(one["state"], "")) for one in nodes]
        rows = [(one["number"], one["name"], state) for one, state in zip(nodes, states, strict=True)]
        self._fill("nodes", rows, kept="")
        self._fill_services(services(found))
        self._fill("resources", [(one["class"], _key(one), _attributes(one)) for one in found["resources"]], self._kept)

    def _head(self, text: str) -> None:
        self.query_one("#head", Static).update(Text(one_line(text)))

    def _table(self, name: str) -> DataTable[Any]:
        return self.query_one(f"#{name}", DataTable)

    def _fill_services(self, rows: list[tuple[Any, ...]]) -> None:
        """Shorten the method names, so that the figures are always on the screen."""
        texts = [[format_cell(each) for each in row] for row in rows]
        texts = [row for row in texts if self._kept in " ".join(row).lower()]
        figures = [max(map(len, column)) for column in zip_longest(SERVICES, *texts, fillvalue="")][1:]
        room = self._width - (NODES_WIDTH if self._width >= WIDE else 0) - sum(figures) - PADDING * (len(SERVICES) + 1)
        table = self._table("services")
        at = table.scroll_y
        table.clear(columns=True).add_columns(*SERVICES)  # columns never shrink by themselves
        for method, *others in texts:
            table.add_row(Text(truncate(method, max(room, len(SERVICES[0])))), *map(Text, others))
        table.scroll_to(y=at, animate=False)

    def _fill(self, name: str, rows: list[tuple[Any, ...]], kept: str) -> None:
        table = self._table(name)
        at = table.scroll_y
        table.clear()
        for row in rows:
            cells = [each if isinstance(each, Text) else Text(one_line(format_cell(each))) for each in row]
            if kept in " ".join(each.plain for each in cells).lower():
                table.add_row(*cells)
        table.scroll_to(y=at, animate=False)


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

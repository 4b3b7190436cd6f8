"""Renders the parts of `covey cluster status` that follow the nodes and the registry."""

from collections.abc import Sequence

from covey.bus.rpc.typed.results import Result
from covey.bus.text.control_characters import one_line
from covey.cli.core.output import Block, Table, fields_of, format_cell
from covey.components.operations.overview import Overview
from covey.components.records.hold import WAITING

MAX_ROWS = 20
"""Alerts and plugins that the table format shows."""


def render_overview(data: Overview) -> list[Block]:
    """Render the parts. An empty one takes a single line."""
    parts: tuple[tuple[str, str, Sequence[Result] | None, int | None, str], ...] = (
        ("services", "failover services", data.services, None, "failover ls"),
        ("alerts", "alerts", data.alerts, MAX_ROWS, "condition ls"),
        ("silences", "silences", data.silences, MAX_ROWS, "condition silences"),
        ("failing_responses", "failing responses", data.failing_responses, MAX_ROWS, "condition ls"),
        ("failed_plugins", "failed plugins", data.failed_plugins, MAX_ROWS, "doctor"),
    )
    blocks: list[Block] = []
    if data.hold is not None:
        blocks += ["", f"held since a restore at {data.hold.since}: {WAITING}"]
    for part, title, rows, limit, command in parts:
        reason = one_line(data.unchecked.get(part, ""))
        note = f" ({reason})" if reason else ""
        if not rows and part in ("silences", "failing_responses"):  # These are shown only if there are any.
            continue
        if not rows:
            blocks += ["", f"{title}: {'unknown' if rows is None else 'none found' if reason else 'none'}{note}"]
            continue
        shown = [_cells(row) for row in rows[:limit]]
        blocks += ["", title + note, Table(tuple(shown[0]), [list(cells.values()) for cells in shown])]
        if len(shown) < len(rows):
            blocks.append(f"and {len(rows) - len(shown)} more; see `covey {command}`")
    if data.rollout and data.rollout.is_open:
        blocks += ["", one_line(data.rollout.message), f"    = {data.rollout.hint}"]
    elif data.quorate and "rollout" in data.unchecked:
        blocks += ["", f"rollout: unknown ({one_line(data.unchecked['rollout'])})"]
    return blocks


def _cells(row: Result) -> dict[str, str]:
    fields = fields_of(row)
    marks = [mark for mark in ("stale", "silenced") if fields.pop(mark, False)]
    cells = {name: one_line(format_cell(value)) for name, value in fields.items()}
    if marks:
        cells["since"] += f" ({', '.join(marks)})"
    return cells

"""A sample of `covey top` as text tables."""

from collections.abc import Mapping, Sequence
from typing import Any

from covey.bus.text.control_characters import one_line
from covey.bus.text.display_units import format_duration, format_latency
from covey.cli.bus.links import load_table
from covey.cli.core.output import Block, Fields, Table, format_cell
from covey.components.interfaces.health import describe_state

from .sampling import Sample

MAX_LINKS = 8
"""Links in a printed sample. The faulty and the busiest ones come first."""

FAILOVER_COLUMNS = ("service", "state", "node", "reason")
QUEUE_COLUMNS = ("queue", "ready", "delayed", "running", "failed", "workers", "oldest")
REQUEST_COLUMNS = ("method", "req/s", "p50", "p99", "errors", "unanswered")


def describe_node_state(row: Mapping[str, Any]) -> str:
    """Return the state of one of a sample's nodes for a person."""
    return describe_state(row["state"], row.get("health", ""), row.get("other_cluster", ""))


def render_sample(sample: Sample) -> list[Block]:
    """Render a sample as text blocks."""
    nodes = [(row["number"], one_line(row["name"]), describe_node_state(row)) for row in sample["nodes"]]
    changes = [
        (one_line(row["class"]), _format_values(row["key"]), _format_changes(row))
        for row in sample["resources"]
        if row["changed"]
    ]
    return [
        Fields(
            [
                ("at", sample["at"]),
                ("cluster", one_line(sample["cluster"] or "")),
                ("this node", sample["state"]),
                ("registry", sample["registry"]),
            ]
        ),
        "",
        Table(("node", "name", "state"), nodes, "no nodes"),
        "",
        *_render_unless_empty(FAILOVER_COLUMNS, failover_rows(sample)),
        *_render_unless_empty(QUEUE_COLUMNS, queue_rows(sample)),
        Table(REQUEST_COLUMNS, request_rows(sample["services"]), "no requests"),
        *routine_notes(sample),
        "",
        *_render_links(sample),
        Table(("class", "key", "changed"), changes, "no resource changed", cut=True),
        "",
    ]


def _render_unless_empty(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[Block]:
    return [Table(columns, rows), ""] if rows else []


def failover_rows(sample: Sample) -> list[tuple[str, str, str, str]]:
    """Return the rows of the table `FAILOVER_COLUMNS`. The services that simply run come last."""
    services = sample.get("failover", [])  # A sample from a recording lacks this key.
    if services is None:  # The node could not list the services.
        return [("-", "unknown", "-", "this node cannot list them; see `covey failover ls`")]
    rows = []
    for service in sorted(services, key=lambda each: (each["state"] == "running", not each["reason"])):
        reason = one_line(service["reason"])
        if service["outdated"]:
            reason = f"last known: {reason}"
        rows.append((one_line(service["name"]), service["state"], one_line(service["node"] or "-"), reason))
    return rows


def queue_rows(sample: Sample) -> list[tuple[str, ...]]:
    """Return the rows of the table `QUEUE_COLUMNS`. Those with failed jobs come first, then the longest waits."""
    queues = sample.get("queues", [])  # A sample from a recording lacks this key.
    if queues is None:
        return [("(cannot be read)", *["-"] * (len(QUEUE_COLUMNS) - 1))]
    rows = []
    for queue in sorted(queues, key=lambda each: (not each.failed, -each.oldest_seconds)):
        counts = (queue.ready, queue.delayed, queue.running, queue.failed, queue.workers)
        oldest = format_duration(round(queue.oldest_seconds)) if queue.ready else "-"
        rows.append((one_line(queue.name), *map(str, counts), oldest))
    return rows


def _render_links(sample: Sample) -> list[Block]:
    loads = sample.get("link_loads", [])  # A recording has none.
    if loads is None:
        return [load_table(None), ""]
    if len(loads) > MAX_LINKS:
        return [load_table(loads[:MAX_LINKS]), f"{len(loads) - MAX_LINKS} more links (see `covey bus status`)", ""]
    return [load_table(loads), ""] if loads else []


def routine_notes(sample: Sample) -> list[str]:
    """Return the notes on the hidden requests and resources, if there are any."""
    rate = sum(row["rate"] for row in sample.get("routine", ()))
    notes = [f"{rate:.1f} routine req/s hidden (see --routine)"] if rate else []
    return [*notes, sample["denied"]] if sample.get("denied") else notes


def request_rows(services: list[dict[str, Any]]) -> list[tuple[str, ...]]:
    """Return the rows of the table `REQUEST_COLUMNS`. The methods with failures come first."""
    return [
        (
            one_line(row["topic"]),
            format_cell(row["rate"]),
            _latency_cell(row["p50_ms"]),
            _latency_cell(row["p99_ms"]),
            str(row["errors"]),
            str(row["unanswered"]),
        )
        for row in sorted(services, key=lambda each: not (each["errors"] or each["unanswered"]))
    ]


def _latency_cell(milliseconds: float | None) -> str:
    return "-" if milliseconds is None else format_latency(milliseconds / 1000)


def _format_values(values: dict[str, Any]) -> str:
    return one_line(" ".join(f"{name}={value}" for name, value in values.items()))


def _format_changes(resource: dict[str, Any]) -> str:
    return _format_values({name: resource["attributes"][name] for name in resource["changed"]})

"""The load of a node's links, as `covey bus status` and `covey top` show it."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from covey.bus.text.control_characters import one_line
from covey.bus.text.node_names import NodeFormatter
from covey.cli.core.output import Table
from covey.cli.core.session import Session

if TYPE_CHECKING:
    from covey.bus.counters import LinkLoad

LOAD_COLUMNS = ("link", "state", "rtt ms", "loss", "throughput", "queue ms", "filled by")


async def fetch_named_loads(session: Session, node: int | None, names: Mapping[int, str]) -> list[LinkLoad] | None:
    """Return the load of a node's links with the names of their ends, or None if it is unknown."""
    from covey.components.client.link_loads import fetch_loads

    node_names = NodeFormatter(names)
    loads = await fetch_loads(session, node)
    for load in loads or ():
        load.from_node_name = node_names.node(load.from_node)
        load.to_node_name = node_names.node(load.to_node)
    return loads


def load_table(loads: Sequence[LinkLoad] | None) -> Table:
    """Render the loads."""
    empty = "the load of the links is unknown" if loads is None else "no links"
    return Table(LOAD_COLUMNS, load_rows(loads or ()), empty, cut=True)


def load_rows(loads: Sequence[LinkLoad]) -> list[tuple[str, ...]]:
    """Return the rows of the table `LOAD_COLUMNS`."""
    from covey.components.client.link_loads import format_rate, format_topics

    return [
        (
            one_line(f"{load.from_node_name} > {load.to_node_name} {load.owner}"),
            _format_state(load),
            _format_figure(load.rtt_seconds, 1000, "{:.1f}"),
            _format_figure(load.loss, 100, "{:.1f}%"),
            format_rate(load.bytes_per_second),
            _format_figure(load.queue_seconds, 1000, "{:.0f}"),
            one_line(format_topics(load)),
        )
        for load in loads
    ]


def _format_state(load: LinkLoad) -> str:
    if load.congested:
        return "congested"
    if load.lossy:
        return "lossy"
    return "unknown" if load.congested is None else "ok"


def _format_figure(value: float | None, factor: int, template: str) -> str:
    return "unknown" if value is None else template.format(value * factor)

"""`covey tap hist`: request latency from the brokers' histograms, or from a recording."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click
from covey.bus.text.control_characters import one_line
from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import DURATION
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, print_local_result, run_query

from .model.routine import long_polls_option
from .options import node_option
from .sources.brokers import Brokers, Histograms

if TYPE_CHECKING:
    from covey.bus.server.interface import LatencyHistogram, Side

QUANTILES = {"p50_ms": 0.5, "p90_ms": 0.9, "p99_ms": 0.99, "max_ms": 1.0}


@standalone_command(
    "hist",
    examples=[
        "covey tap hist",
        "covey tap hist --by p99_ms --node all",
        "covey tap hist --for 10s -o json",
        "covey tap hist incident.pcapng --by max_ms",
    ],
)
@click.argument("file", required=False)
@node_option
@click.option("--for", "duration", type=DURATION, metavar="TIME", help="Measure only the next TIME, e.g. 10s.")
@click.option("--top", type=click.IntRange(min=1), metavar="N", help="Show only the first N topics.")
@click.option("--by", type=click.Choice(["count", *QUANTILES]), default="count", show_default=True, help="Sort column.")
@long_polls_option
def hist(file: str | None, node: str | None, duration: float | None, top: int | None, by: str, long_polls: bool) -> int:
    """Show request latency percentiles by topic since the broker started, or in a recording.

    Latency is measured at the broker from request to response, is rounded up by at most 1/16, and includes error
    responses. A request is unanswered if the service crashed, was unreachable or timed out. With --node all, each
    request is counted once, on the caller's node.

    FILE is a recording, or - for standard input, and needs no running node. Each of its calls is counted once, and
    --node selects what one recorded node saw.
    """
    if file is not None and duration is not None:
        raise click.UsageError("--for cannot be used with a recording")

    def select_rows(parts: list[Histograms]) -> list[dict[str, Any]]:
        hidden = set() if long_polls else find_long_polls(parts)
        rows = [row for row in latency_rows(parts) if row["topic"] not in hidden]
        return sorted(rows, key=lambda row: -(row[by] or 0))[:top]

    async def request(session: Session) -> list[dict[str, Any]]:
        brokers = await Brokers.select(session, node)
        side: Side = "caller" if node == "all" else "both"
        if duration is None:
            parts = list((await brokers.histograms(side)).values())
        else:
            parts = [measurement.recent for measurement in (await brokers.measure(side, duration)).values()]
        return select_rows(parts)

    def render(data: list[dict[str, Any]]) -> list[Block]:
        names = ("count", *QUANTILES, "errors", "unanswered")
        lines = [[one_line(row["topic"]), *(row[name] for name in names)] for row in data]
        columns = ("topic", "count", "p50 ms", "p90 ms", "p99 ms", "max ms", "errors", "unanswered")
        return [Table(columns, lines, "no requests yet" if file is None else "no calls were recorded")]

    if file is not None:
        from .sources.recorded_latencies import read_histograms

        return print_local_result(select_rows([read_histograms(file, None if node == "all" else node)]), render)
    return run_query(request, render, timeout=10.0 + (duration or 0.0))


def find_long_polls(histograms: Iterable[Mapping[str, LatencyHistogram]]) -> set[str]:
    """Return the topics that any of the brokers knows as long polls."""
    return {topic for by_topic in histograms for topic, histogram in by_topic.items() if histogram.is_long_poll(topic)}


def latency_rows(histograms: Iterable[Mapping[str, LatencyHistogram]]) -> list[dict[str, Any]]:
    """Sum histograms into one row per topic, busiest first."""
    from covey.bus.server.routing.latencies import percentile

    steps: dict[str, Counter[int]] = {}
    others: dict[str, Counter[str]] = {}
    for topic, histogram in [pair for by_topic in histograms for pair in by_topic.items()]:
        sums = steps.setdefault(topic, Counter())
        for step, count in histogram.steps:
            sums[step] += count
        counts = others.setdefault(topic, Counter())
        counts["errors"] += histogram.errors
        counts["unanswered"] += histogram.unanswered
    rows = []
    for topic, sums in steps.items():
        row = {"topic": topic, "count": sum(sums.values()), **others[topic]}
        times = {name: percentile(sums.items(), part) for name, part in QUANTILES.items()}
        rows.append(row | {name: None if time is None else round(time * 1000, 3) for name, time in times.items()})
    rows = [row for row in rows if row["count"] or row["errors"] or row["unanswered"]]
    return sorted(rows, key=lambda row: (-row["count"], row["topic"]))

"""Measure how many jobs a second one Python process adds and completes, beside JetStream with three replicas.

Both systems stay up and alternate. In each round, the client adds jobs with 64 in flight, and then completes them while
it holds at most 64. It waits for the confirmation of each addition and completion. It does so once through the leading
server and once through a follower. The CPU time is that of the client and all servers.

With `--events`, it compares durable events for one queue with `put`.

With `--isolate`, it measures short jobs that each get a process, beside RQ's forking worker with as many processes.
"""

import argparse
import asyncio
import json
import os
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lib.bus_systems import SYSTEMS
from lib.costs import CostMeter
from lib.queue_covey import Covey
from lib.queue_processes import ForkingRq, IsolatingCovey, missing_for_rq
from lib.rounds import ratios_to, summarize

WARM_UP_JOBS = 500

Figures = dict[str, float]
Row = dict[str, list[Figures]]
"""Each system's figures in each round."""


async def measure_round(system: Any, jobs: int) -> dict[str, Figures]:
    figures = {}
    for place in ("leader", "follower"):
        async with system.connect(on_leader=place == "leader") as client:
            for title, operation in (("added", client.add), ("completed", client.complete)):
                meter = CostMeter([os.getpid(), *system.pids])
                started_at = time.perf_counter()
                await operation(jobs)
                rate = jobs / (time.perf_counter() - started_at)
                figures[f"{title}, {place}"] = {"rate": rate, **meter.read().per_request(jobs)}
    return figures


def measure(options: argparse.Namespace) -> dict[str, Row]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        systems: dict[str, Any] = {"covey": Covey(stack)}
        if not SYSTEMS["nats"].missing_requirement():
            from lib.queue_jetstream import JetStream

            systems["jetstream"] = JetStream(stack, Path(directory), options.fetch)
        for system in systems.values():
            asyncio.run(measure_round(system, WARM_UP_JOBS))
        rows: dict[str, Row] = defaultdict(lambda: defaultdict(list))
        for number in range(options.rounds):
            for name in reversed(systems) if number % 2 else systems:
                for title, figures in asyncio.run(measure_round(systems[name], options.jobs)).items():
                    rows[title][name].append(figures)
        return rows


async def measure_event_round(system: Covey, jobs: int, events_first: bool, rows: dict[str, Row]) -> None:
    for place in ("leader", "follower"):
        async with system.connect(on_leader=place == "leader") as client:
            operations = [("put", client.add), ("covey", client.publish)]
            for name, operation in reversed(operations) if events_first else operations:
                started_at = time.perf_counter()
                await operation(jobs)
                rows[f"durable events, {place}"][name].append({"rate": jobs / (time.perf_counter() - started_at)})
                await client.complete(jobs)


def measure_events(options: argparse.Namespace) -> dict[str, Row]:
    with ExitStack() as stack:
        system = Covey(stack)
        asyncio.run(measure_event_round(system, WARM_UP_JOBS, False, defaultdict(lambda: defaultdict(list))))
        rows: dict[str, Row] = defaultdict(lambda: defaultdict(list))
        for number in range(options.rounds):
            asyncio.run(measure_event_round(system, options.jobs, number % 2 == 1, rows))
        return rows


def measure_isolated(options: argparse.Namespace) -> dict[str, Row]:
    with ExitStack() as stack:
        systems: dict[str, IsolatingCovey | ForkingRq] = {"covey": IsolatingCovey(stack)}
        if not missing_for_rq():
            systems["rq"] = ForkingRq(stack)
        row: Row = defaultdict(list)
        for number in range(options.rounds):
            for name in reversed(systems) if number % 2 else systems:
                with tempfile.NamedTemporaryFile() as marks:
                    row[name].append({"rate": systems[name].measure(Path(marks.name), options.jobs, options.isolate)})
        return {f"isolated, {options.isolate} at once": row}


def summarize_row(row: Row) -> dict[str, Figures]:
    summaries = {
        f"{name} {figure}": summarize([figures[figure] for figures in rounds])
        for figure in ("rate", "cpu")
        for name, rounds in row.items()
        if figure in rounds[0]
    }
    for peer in row.keys() - {"covey"}:
        summaries["ratio of rates"] = ratios_to(row, "rate", peer)["covey"]
    return summaries


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=4000, help="the jobs of one measurement")
    parser.add_argument("--fetch", type=int, choices=(8, 16, 32, 64), default=32, help="JetStream's batch size")
    parser.add_argument("--isolate", type=int, metavar="PROCESSES", help="compare isolated jobs with RQ instead")
    parser.add_argument("--events", action="store_true", help="compare durable events with `put` instead")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.events:
        rows = measure_events(options)
    elif options.isolate:
        rows = measure_isolated(options)
    else:
        rows = measure(options)
    report = {title: summarize_row(row) for title, row in rows.items()}
    if options.json:
        print(json.dumps(report))
        return
    print("Jobs per second, and CPU µs per job: median (range)")
    for title, summaries in report.items():
        print(title)
        for name, summary in summaries.items():
            print(f"  {name:<18}{summary['median']:>10.2f} ({summary['min']:.2f}-{summary['max']:.2f})")
    if options.events:
        return
    if reason := missing_for_rq() if options.isolate else SYSTEMS["nats"].missing_requirement():
        print(f"{'RQ' if options.isolate else 'JetStream'} was not measured: {reason}")


if __name__ == "__main__":
    main()

"""Measure bus latency and throughput on real nodes, beside libzmq's C proxies and other brokers.

Every client is a separate process. The systems alternate in each round.

The latency of a round trip is mostly thread wake-ups: each of its four hops passes through a libzmq I/O thread at
both ends. An `async def` handler adds a task and one iteration of the event loop.

`bench/bus.py` also reports the CPU time and the context switches per request or event, summed over the clients and
all processes of the node. They are steadier than latency on a busy host. `bench/bus.py --systems covey,bare --only
round_trip` compares them with a minimal pyzmq broker that has no headers, roles or deadlines. Both take about 12
voluntary context switches and the same system calls for a round trip, so covey's additional time is Python code,
about half of it in the broker.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from lib.bus_common import PAYLOAD_SIZE_VARIABLE
from lib.bus_systems import COMPARED_ROWS, SYSTEMS, WorkerError, measure_events, measure_requests, running_system
from lib.bus_taps import measure_taps
from lib.costs import COST_HEADER, format_costs
from lib.rounds import (
    Log,
    background_load,
    describe_machine,
    format_machine,
    name_list_parser,
    progress_log,
    ratios_to,
    read_cpu_times,
    summarize,
)

ROW_TITLES = {
    "round_trip": "round trip, one request at a time, microseconds (lower is better)",
    "pipelined": "requests per second, {in_flight} in flight",
    "events": "events per second, delivered to one subscriber, decoded and iterated",
    "taps": "requests per second with a tap, relative to no tap",
}
MAIN_FIGURE = {"round_trip": "p50", "pipelined": "rate", "events": "rate"}
BASELINES = (
    "limit",
    "bare",
    "nats",
    "nats-core",
    "zenoh",
    "nats-2-tls",
    "faststream",
    "redis",
    "redis-blocking",
    "mosquitto",
)

Results = dict[str, dict[str, list[dict[str, float]]]]


def compare_systems(names: list[str], options: argparse.Namespace, failed: dict[str, str], log: Log) -> Results:
    """Return one result for each row, system and round.

    A measurement that fails once is left out of all rounds, and its error is added to `failed`.
    """
    rows = [row for row in COMPARED_ROWS if row in options.only]
    results: Results = {row: {name: [] for name in names if row in SYSTEMS[name].rows} for row in rows}
    for number in range(1, options.rounds + 1):
        for name in names if number % 2 else names[::-1]:
            start_time, since = time.monotonic(), read_cpu_times()
            round_results: dict[str, dict[str, float]] = {}
            with running_system(name, Path(options.directory) / f"{name}-{number}", options.uvloop) as (_, system):
                request_rows = [row for row in rows if row != "events" and name in results[row]]
                for selected_rows in (request_rows, ["events"] if name in results.get("events", {}) else []):
                    try:
                        if selected_rows == ["events"]:
                            round_results["events"] = measure_events(system, options.seconds)
                        elif selected_rows:
                            round_results |= measure_requests(system, selected_rows, options.seconds, options.in_flight)
                    except WorkerError as error:
                        for row in selected_rows:
                            del results[row][name]
                            failed[f"{SYSTEMS[name].title}: {row}"] = str(error)
            background = background_load(since, time.monotonic() - start_time)
            for row, result in round_results.items():
                results[row][name].append({**result, "others": round(background, 3)})
            summary = ", ".join(f"{row} {round_results[row][MAIN_FIGURE[row]]:,.0f}" for row in round_results)
            lost = round_results.get("events", {}).get("lost", 0)
            summary += f", {lost:.0f} events lost" if lost else ""
            log(f"round {number} {name}: {summary or 'nothing'} (background CPU {background:.0%})")
    return results


def summarize_results(results: Results) -> dict[str, Any]:
    """Return medians and ratios of all rows."""
    rows: dict[str, Any] = {}
    for row, systems in results.items():
        figure = MAIN_FIGURE[row]
        rows[row] = {
            "systems": {
                name: {key: summarize([result[key] for result in rounds]) for key in rounds[0]} | {"rounds": rounds}
                for name, rounds in systems.items()
            },
            "ratios": {
                baseline: ratios_to(systems, figure, baseline)
                for baseline in (*BASELINES, "covey-2")
                if systems.get(baseline)
            },
        }
    return {"rows": rows}


def format_report(report: dict[str, Any], options: argparse.Namespace) -> str:
    lines = []
    for row, result in report["rows"].items():
        if row not in COMPARED_ROWS:
            continue
        baselines = [name for name in BASELINES if name in result["ratios"]]
        lines += ["", ROW_TITLES[row].format(in_flight=options.in_flight)]
        figures = ("p50", "p99") if row == "round_trip" else ("rate",)
        lines.append(
            f"  {'':<26}{''.join(f'{figure:>11}' for figure in figures)}{'spread':>20}{COST_HEADER}"
            + "".join(f"{'/ ' + name:>17}" for name in baselines)
        )
        for name, values in result["systems"].items():
            figure_range = values[figures[0]]
            line = f"  {SYSTEMS[name].title:<26}" + "".join(f"{values[figure]['median']:>11,.0f}" for figure in figures)
            line += f"{figure_range['min']:>11,.0f}-{figure_range['max']:<8,.0f}" + format_costs(values)
            for baseline in baselines:
                ratio = result["ratios"][baseline].get(name)
                line += f"{ratio['median']:>17.2f}" if ratio else f"{'':>17}"
            if values.get("lost", {}).get("max"):
                line += f"  lost {values['lost']['max']:.0f}"
            lines.append(line)
    if "taps" in report["rows"]:
        lines += ["", ROW_TITLES["taps"], *(f"  {line}" for line in report["rows"]["taps"]["lines"])]
    if report["not_measured"]:
        lines += ["", "not measured", *(f"  {title}: {reason}" for title, reason in report["not_measured"].items())]
    loop = "uvloop" if options.uvloop else "asyncio event loop"
    lines += format_machine(report, f"libzmq {report['machine']['libzmq']}, {loop}")
    return "\n".join(lines)


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    machine = describe_machine()
    missing = {name: SYSTEMS[name].missing_requirement() for name in options.systems}
    names = [name for name, reason in missing.items() if not reason]
    failed = {SYSTEMS[name].title: reason for name, reason in missing.items() if reason}
    results = compare_systems(names, options, failed, log) if any(row in options.only for row in COMPARED_ROWS) else {}
    report = summarize_results(results)
    if "taps" in options.only:
        report["rows"]["taps"] = measure_taps(options, log)
    background = [result["others"] for systems in results.values() for rounds in systems.values() for result in rounds]
    median_background = statistics.median(background) if background else machine["busy"]
    return {
        "schema": "covey/bench.bus/2",
        "machine": machine,
        "loop": "uvloop" if options.uvloop else "asyncio",
        "payload": options.payload,
        "in_flight": options.in_flight,
        "seconds": options.seconds,
        "rounds": options.rounds,
        "others": round(median_background, 3),
        "quiet": machine["busy"] < 0.1 and median_background < 0.1,
        "not_measured": failed,
        **report,
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Compare the bus with libzmq's C proxies and other brokers.")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per system (default 5)")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement (default 1)")
    parser.add_argument("--payload", type=int, default=256, help="bytes (default 256); NATS accepts at most 1 MiB")
    parser.add_argument("--in-flight", type=int, default=200, help="concurrent requests (default 200)")
    parser.add_argument(
        "--only",
        type=name_list_parser(list(ROW_TITLES)),
        default=list(ROW_TITLES),
        help=f"rows: {','.join(ROW_TITLES)}",
    )
    parser.add_argument(
        "--systems", type=name_list_parser(list(SYSTEMS)), default=list(SYSTEMS), help=f"any of {','.join(SYSTEMS)}"
    )
    parser.add_argument("--uvloop", action="store_true", help="use uvloop in the clients of every system")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.seconds <= 0 or options.in_flight < 1 or options.payload < 1:
        parser.error("--rounds, --seconds, --payload and --in-flight must be positive")
    if options.uvloop and find_spec("uvloop") is None:
        parser.error("uvloop is not installed")

    log = progress_log(options.json)

    os.environ[PAYLOAD_SIZE_VARIABLE] = str(options.payload)  # All workers inherit it.
    with tempfile.TemporaryDirectory(prefix="covey-bench-") as directory:
        options.directory = directory
        try:
            report = measure(options, log)
        except WorkerError as error:
            sys.exit(f"bench/bus.py: {error}")
    print(json.dumps(report) if options.json else format_report(report, options))


if __name__ == "__main__":
    main()

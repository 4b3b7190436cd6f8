"""Measure registry latency and throughput beside etcd over gRPC, with every commit synced to the same disk.

Both systems are started and loaded once, then measured in alternating rounds.
docs/internals/performance.md describes the method.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from lib.bus_common import latency_percentiles
from lib.bus_systems import Worker, WorkerError, find_program, start_worker
from lib.costs import COST_HEADER, CostMeter, format_costs
from lib.registry_common import KEY_COUNT
from lib.registry_covey import start_cluster
from lib.registry_etcd import start_etcd_members
from lib.rounds import (
    Log,
    describe_machine,
    format_machine,
    name_list_parser,
    progress_log,
    ratios_to,
    read_cpu_times,
    summarize,
)

ROW_TITLES = {
    "put": "put latency, one client, microseconds (lower is better)",
    "puts": "puts per second, {clients} in flight",
    "linear": "linearizable reads per second, {clients} in flight",
    "stale": "stale (etcd: serializable) reads per second, {clients} in flight",
}
MAIN_FIGURE = {"put": "p50", "puts": "rate", "linear": "rate", "stale": "rate"}
SYSTEM_TITLES = {
    "covey": "covey, {servers}",
    "brokers": "covey, no direct links",
    "etcd": "etcd, gRPC, {servers}",
    "disk": "disk: append and fdatasync",
}

RECORD_BYTES = 380
"""The size of a 256-byte put in the registry's log, which the disk baseline appends."""

Results = dict[str, dict[str, list[dict[str, float]]]]


class RunningStore(NamedTuple):
    """A running system: its client and its server processes."""

    client: Worker
    processes: Callable[[], list[int]]


def start_covey(stack: ExitStack, directory: Path, servers: int, direct_links: bool = True) -> RunningStore:
    """Start real daemons and a client on the primary's node."""
    cluster = start_cluster(stack, servers, direct_links)
    primary = cluster[1].call("registry", "status")["primary"]
    client = start_worker(stack, "lib.registry_covey", "client", {"state": str(cluster[primary].state)})
    return RunningStore(client, lambda: [pid for node in cluster for pid in node.processes()])


def start_etcd(stack: ExitStack, directory: Path, servers: int) -> RunningStore:
    """Start etcd members and a gRPC client of the leader."""
    options, processes = start_etcd_members(stack, directory, servers)
    return RunningStore(start_worker(stack, "lib.registry_etcd", "client", options), lambda: processes)


SYSTEMS = {"covey": start_covey, "brokers": partial(start_covey, direct_links=False), "etcd": start_etcd}


def missing_requirement(name: str) -> str:
    """Return why a system cannot be measured here, or ""."""
    if name == "etcd" and not find_program("etcd"):
        return "etcd is not installed (apt-get install etcd-server)"
    if name == "etcd" and find_spec("grpc") is None:
        return "the Python package grpcio is not installed (extra `bench`)"
    return ""


@contextmanager
def running_store(name: str, servers: int, keys: int) -> Iterator[RunningStore]:
    """Run a system in a new directory and load its keys."""
    with tempfile.TemporaryDirectory(prefix="covey-bench-") as directory, ExitStack() as stack:
        system = SYSTEMS[name](stack, Path(directory), servers)
        for first in range(0, keys, 10_000):
            system.client.request(do="fill", first=first, keys=min(10_000, keys - first), modulo=keys)
        yield system


def measure_disk(seconds: float) -> dict[str, float]:
    """Measure an append followed by fdatasync, which is the lower bound for any durable write."""
    latencies = []
    with tempfile.TemporaryFile(prefix="covey-bench-") as file:
        record, end_time = os.urandom(RECORD_BYTES), time.monotonic() + seconds
        while time.monotonic() < end_time:
            start_time = time.perf_counter()
            os.write(file.fileno(), record)
            os.fdatasync(file.fileno())
            latencies.append(time.perf_counter() - start_time)
    return latency_percentiles(latencies)


def measure_row(system: RunningStore, row: str, options: argparse.Namespace) -> dict[str, float]:
    """Measure a row once. Add what each request costs the client and all servers, and the background load."""
    meter = CostMeter([*system.processes(), system.client.pid])
    start_time, (machine, _) = time.monotonic(), read_cpu_times()
    result: dict[str, float] = system.client.request(do=row, seconds=options.seconds, clients=options.clients)
    used = meter.read()
    others_seconds = max(0.0, read_cpu_times()[0] - machine - used.cpu_seconds)
    others = others_seconds / (time.monotonic() - start_time) / (os.cpu_count() or 1)
    return {**result, **used.per_request(result["total"]), "others": round(others, 3)}


def compare_systems(systems: dict[str, RunningStore], options: argparse.Namespace, log: Log) -> Results:
    """Return one result per row, system and round."""
    names = list(systems)
    results: Results = {row: {name: [] for name in names} for row in options.only}
    if "put" in options.only:
        results["put"]["disk"] = []
    for number in range(1, options.rounds + 1):
        for name in names if number % 2 else names[::-1]:
            round_results = {row: measure_row(systems[name], row, options) for row in options.only}
            for row, result in round_results.items():
                results[row][name].append(result)
            summary = ", ".join(f"{row} {round_results[row][MAIN_FIGURE[row]]:,.0f}" for row in round_results)
            background = statistics.median(result["others"] for result in round_results.values())
            log(f"round {number} {name}: {summary} (background CPU {background:.0%})")
        if "put" in options.only:
            results["put"]["disk"].append(measure_disk(options.seconds / 2))
            log(f"round {number} disk: {results['put']['disk'][-1]['p50']:,.0f}")
    return results


def summarize_results(results: Results) -> dict[str, Any]:
    """Return medians and ratios of all rows."""
    rows: dict[str, Any] = {}
    for row, systems in results.items():
        rows[row] = {
            "systems": {
                name: {key: summarize([result[key] for result in rounds]) for key in rounds[0]} | {"rounds": rounds}
                for name, rounds in systems.items()
            },
            "ratios": {
                baseline: ratios_to(systems, MAIN_FIGURE[row], baseline)
                for baseline in ("etcd", "brokers", "disk")
                if systems.get(baseline)
            },
        }
    return {"rows": rows}


def format_report(report: dict[str, Any], options: argparse.Namespace) -> str:
    servers = f"{options.servers} server{'s' if options.servers > 1 else ''}"
    lines = []
    for row, result in report["rows"].items():
        figures = ("p50", "p99") if row == "put" else ("rate",)
        baselines = list(result["ratios"])
        lines += ["", ROW_TITLES[row].format(clients=options.clients)]
        lines.append(
            f"  {'':<32}{''.join(f'{figure:>10}' for figure in figures)}{'spread':>18}{COST_HEADER}"
            + "".join(f"{'/ ' + name:>12}" for name in baselines)
        )
        for name, values in result["systems"].items():
            figure_range = values[figures[0]]
            line = f"  {SYSTEM_TITLES[name].format(servers=servers):<32}"
            line += "".join(f"{values[figure]['median']:>10,.0f}" for figure in figures)
            line += f"{figure_range['min']:>10,.0f}-{figure_range['max']:<7,.0f}"
            line += format_costs(values)
            for baseline in baselines:
                ratio = result["ratios"][baseline].get(name)
                line += f"{ratio['median']:>12.2f}" if ratio else f"{'':>12}"
            lines.append(line)
    if report["not_measured"]:
        lines += ["", "not measured", *(f"  {title}: {reason}" for title, reason in report["not_measured"].items())]
    lines += format_machine(report, f"data on {report['disk']['type']}")
    if report["disk"]["type"] in ("tmpfs", "ramfs"):
        lines.append("warning: the data was in memory, where fsync is free; set TMPDIR to a directory on a disk")
    return "\n".join(lines)


def describe_disk(directory: Path) -> dict[str, str]:
    """Return the type of the file system that contains a directory."""
    device = directory.stat().st_dev
    device_number = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields = line.split()
        if fields[2] == device_number:
            return {"folder": str(directory), "type": fields[fields.index("-") + 1]}
    return {"folder": str(directory), "type": "unknown"}


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    machine = describe_machine()
    failed = {name: reason for name in options.systems if (reason := missing_requirement(name))}
    with ExitStack() as stack:
        systems = {}
        for name in options.systems:
            if name not in failed:
                log(f"{name}: loading {options.keys:,} keys")
                systems[name] = stack.enter_context(running_store(name, options.servers, options.keys))
        results = compare_systems(systems, options, log)
    background = [
        result["others"]
        for row in results.values()
        for rounds in row.values()
        for result in rounds
        if "others" in result
    ]
    median_background = statistics.median(background) if background else machine["busy"]
    return {
        "schema": "covey/bench.registry/2",
        "machine": machine,
        "disk": describe_disk(Path(tempfile.gettempdir())),
        "servers": options.servers,
        "keys": options.keys,
        "value": 256,
        "clients": options.clients,
        "seconds": options.seconds,
        "rounds": options.rounds,
        "others": round(median_background, 3),
        "quiet": machine["busy"] < 0.1 and median_background < 0.1,
        "not_measured": failed,
        **summarize_results(results),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the registry beside etcd.")
    parser.add_argument("--servers", type=int, choices=(1, 3, 5), default=3, help="servers per system (default 3)")
    parser.add_argument("--keys", type=int, default=KEY_COUNT, help="distinct keys (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per system (default 5)")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement (default 2)")
    parser.add_argument("--clients", type=int, default=32, help="concurrent requests (default 32)")
    parser.add_argument(
        "--only",
        type=name_list_parser(list(ROW_TITLES)),
        default=list(ROW_TITLES),
        help=f"rows: {','.join(ROW_TITLES)}",
    )
    parser.add_argument(
        "--systems",
        type=name_list_parser(list(SYSTEMS)),
        default=["covey", "etcd"],
        help=f"any of {','.join(SYSTEMS)} (default covey,etcd); brokers is covey without direct links",
    )
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.seconds <= 0 or options.clients < 1 or options.keys < 1:
        parser.error("--rounds, --seconds, --clients and --keys must be positive")

    log = progress_log(options.json)

    try:
        report = measure(options, log)
    except WorkerError as error:
        sys.exit(f"bench/registry.py: {error}")
    print(json.dumps(report) if options.json else format_report(report, options))


if __name__ == "__main__":
    main()

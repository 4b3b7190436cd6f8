"""Measure covey across a slow line, beside etcd, NATS and a plain TCP copy. Needs root, iproute2 and nftables.

Each system runs in network namespaces, with its third server behind the line. The lines are `lan` (100 Mbit/s and a
round trip of 1 ms), `remote` (10 Mbit/s, 80 ms) and `lossy` (the same with 1% loss in each direction). Only covey
encrypts. The parts are:

values    20 values of 100 kB are written at the near primary. The time ends when the far server has them.
snapshot  The far server starts and needs a snapshot of 45 such values. The time includes its start.
events    A far subscriber is offered twice the line's rate, while a far client makes small calls to the near site.
          In the row `tcp`, a plain TCP copy replaces the events, and the calls are covey's.

Bytes are those of all IP packets in both directions, until the line is quiet again.
"""

import argparse
import asyncio
import json
import shutil
import statistics
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from lib.line_etcd import EtcdCluster
from lib.line_streams import covey_events, measure_stream, nats_events, tcp_copy
from lib.rounds import describe_machine, name_list_parser, progress_log, ratios_to
from support.network.slow_line import LINES, SlowLineCluster, can_build_line, slow_line_cluster
from support.network.transfers import transfer_snapshot, transfer_values

BASELINES = {"values": "etcd", "snapshot": "etcd", "events": "tcp"}
"""The system with which each part compares the others."""

FORMATS = {
    "line_bytes": "{:,.0f} bytes",
    "seconds": "{:.2f} s",
    "call_p99_ms": "{:,.0f} ms",
    "megabits": "{:.2f} Mbit/s",
}
ROW_FORMAT = "{:<8}{:<10}{:<13}{:<7}{:>18}  {}"

Measurements = dict[str, dict[str, Callable[[], Any]]]
"""For each part and system, a function that returns a dataclass of figures."""


def find_missing_systems() -> dict[str, str]:
    missing = {}
    if not shutil.which("etcd"):
        missing["etcd"] = "etcd is not installed"
    if not shutil.which("nats-server") or not find_spec("nats"):
        missing["nats"] = "nats-server or nats-py is not installed"
    return missing


def prepare_systems(cluster: SlowLineCluster, other: SlowLineCluster, seconds: float) -> Measurements:
    """etcd and NATS run in the network `other`, where covey's heartbeats do not count as their bytes."""

    def stream(open_stream: Any, network: SlowLineCluster) -> Callable[[], Any]:
        return lambda: asyncio.run(measure_stream(open_stream, network, seconds))

    parts: Measurements = {
        "values": {"covey": lambda: transfer_values(cluster)},
        "snapshot": {"covey": lambda: transfer_snapshot(cluster)},
        "events": {"tcp": stream(tcp_copy, cluster), "covey": stream(covey_events, cluster)},
    }
    missing = find_missing_systems()
    if "etcd" not in missing:
        etcd = EtcdCluster(other)
        parts["values"]["etcd"] = etcd.transfer_values
        parts["snapshot"]["etcd"] = etcd.transfer_snapshot
    if "nats" not in missing:
        parts["events"]["nats"] = stream(nats_events, other)
    return parts


def measure_line(name: str, options: argparse.Namespace) -> dict[str, Any]:
    """Return each round's figures, by part and system. New servers keep TCP from remembering the previous line."""
    log = progress_log(options.json)
    results: dict[str, Any] = {part: {} for part in options.only}
    with ExitStack() as stack:
        pythons = dict.fromkeys((1, 2, 3), options.python)
        cluster = stack.enter_context(slow_line_cluster(LINES[name], pythons=pythons))
        other = stack.enter_context(closing(SlowLineCluster()))
        other.connect()
        parts = prepare_systems(cluster, other, options.seconds)
        other.set_line(LINES[name])
        for part in options.only:
            for _ in range(options.rounds):
                for system, measure in parts[part].items():
                    figures = measure()
                    log(f"{name}, {part}, {system}: {figures}")
                    results[part].setdefault(system, []).append(asdict(figures))
    return results


def format_part(line: str, part: str, systems: dict[str, list[dict[str, float]]]) -> Iterator[str]:
    baseline = BASELINES[part]
    for figure in filter(FORMATS.get, systems["covey"][0]):
        ratios = ratios_to(systems, figure, baseline) if baseline in systems else {}
        for system, rounds in systems.items():
            median = statistics.median(figures[figure] for figures in rounds)
            ratio = ""
            if system in ratios:
                ratio = "{median:.2f} ({min:.2f}-{max:.2f}) of {}".format(baseline, **ratios[system])
            yield ROW_FORMAT.format(line, part, figure, system, FORMATS[figure].format(median), ratio).rstrip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", type=name_list_parser([*BASELINES]), default=[*BASELINES], help="parts (default all)")
    parser.add_argument("--lines", type=name_list_parser([*LINES]), default=[*LINES], help="lines (default all)")
    parser.add_argument("--rounds", type=int, default=1, help="rounds per system (default 1; `lossy` varies widely)")
    parser.add_argument("--seconds", type=float, default=12, help="measured duration of each stream (default 12)")
    parser.add_argument("--python", help="run the nodes with this interpreter's covey")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    if not can_build_line():
        parser.error("this needs root, iproute2, nftables and tun devices")

    machine = describe_machine()
    lines = {name: measure_line(name, options) for name in options.lines}
    missing = find_missing_systems()
    if options.json:
        print(json.dumps({"machine": machine, "lines": lines, "not_measured": missing}))
        return
    print(f"\n{machine['cpus']} CPUs, {machine['busy']:.0%} busy at the start")
    print(ROW_FORMAT.format("line", "part", "figure", "system", "median", "ratio (min-max)"))
    for line, parts in lines.items():
        for part, systems in parts.items():
            print(*format_part(line, part, systems), sep="\n")
    for reason in missing.values():
        print(f"not measured: {reason}")


if __name__ == "__main__":
    main()

"""Compare covey with its performance targets: the bus against NATS, the registry against etcd, and node memory.

Runs bus.py, registry.py and dcm.py, and prints one table. A floor is the worst acceptable result; a goal is the aim.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from lib.rounds import name_list_parser


class Target(NamedTuple):
    """A ratio to another system. Lower is better when the goal is below the floor."""

    title: str
    row: str
    system: str
    floor: float
    goal: float


BUS_TARGETS = (
    Target("round trip / NATS", "round_trip", "covey", 1.15, 0.9),
    Target("round trip, async handler / NATS", "round_trip", "covey-async", 1.15, 0.9),
    Target("pipelined, plain handler / NATS", "pipelined", "covey", 4.5, 7),
    Target("pipelined, async handler / NATS", "pipelined", "covey-async", 2.5, 6),
    Target("events / NATS", "events", "covey", 2.5, 5),
)
REGISTRY_TARGETS = (
    Target("put latency / etcd", "put", "covey", 1.4, 0.9),
    Target("puts per second / etcd", "puts", "covey", 1.6, 3),
)
MEMORY_TARGETS_MB = {"process": (135, 100), "inline": (55, 45)}
"""Floor and goal in MB, by isolation mode."""

PARTS = ("bus", "registry", "memory")
LINE_FORMAT = "{:<34}{:>13}{:>13}{:>21}{:>7}{:>6}  {}"


def run_benchmark(script: str, *arguments: str) -> dict[str, Any]:
    """Run a benchmark and return its JSON result."""
    output = subprocess.check_output([sys.executable, Path(__file__).with_name(script), *arguments, "--json"])
    result: dict[str, Any] = json.loads(output)
    return result


def grade(value: float, floor: float, goal: float) -> str:
    sign = 1 if goal > floor else -1
    if sign * value >= sign * goal:
        return "goal met"
    return "floor met" if sign * value >= sign * floor else "FLOOR MISSED"


def ratio_lines(result: dict[str, Any], targets: tuple[Target, ...], peer: str) -> Iterator[str]:
    for title, row, system, floor, goal in targets:
        ratio = result["rows"][row]["ratios"].get(peer, {}).get(system)
        if not ratio:
            yield f"{title:<34}not measured: {'; '.join(result['not_measured'].values())}"
            continue
        systems = result["rows"][row]["systems"]
        figure, unit = ("p50", "µs") if goal < floor else ("rate", "/s")
        figures = [f"{systems[name][figure]['median']:,.0f} {unit}" for name in (system, peer)]
        outcome = grade(ratio["median"], floor, goal) + ("" if result["quiet"] else " (busy host)")
        yield LINE_FORMAT.format(
            title, *figures, "{median:.2f} ({min:.2f}-{max:.2f})".format(**ratio), floor, goal, outcome
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", type=name_list_parser(PARTS), default=PARTS, help=f"parts to run: {','.join(PARTS)}")
    parser.add_argument("--rounds", default="7", help="rounds per system (default 7)")
    parser.add_argument("--seconds", default="1", help="duration of each measurement (default 1)")
    parser.add_argument("--keys", default="100000", help="distinct registry keys (default 100000)")
    parser.add_argument("--settle", default="10", help="idle seconds before memory is measured (default 10)")
    options = parser.parse_args()
    common = (f"--rounds={options.rounds}", f"--seconds={options.seconds}")

    lines = ["", LINE_FORMAT.format("median", "covey", "other", "ratio (min-max)", "floor", "goal", "").rstrip()]
    if "bus" in options.only:
        result = run_benchmark(
            "bus.py", *common, "--systems=covey,covey-async,nats", "--only=round_trip,pipelined,events"
        )
        lines += ratio_lines(result, BUS_TARGETS, "nats")
    if "registry" in options.only:
        result = run_benchmark("registry.py", *common, f"--keys={options.keys}", "--only=put,puts")
        lines += ratio_lines(result, REGISTRY_TARGETS, "etcd")
    if "memory" in options.only:
        for mode, limits in MEMORY_TARGETS_MB.items():
            memory_only = ("--idle=0", "--moves=0", "--starts=0")
            result = run_benchmark("dcm.py", f"--isolation={mode}", f"--settle={options.settle}", *memory_only)
            size = result["memory"]["server"][""]
            lines.append(
                LINE_FORMAT.format(f"node memory, {mode}", f"{size:g} MB", "", "", *limits, grade(size, *limits))
            )
    print("\n".join(lines))


if __name__ == "__main__":
    main()

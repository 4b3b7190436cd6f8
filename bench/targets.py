"""Print the headline figures: the bus on one and two nodes against NATS, the registry against etcd, and node memory.

The blocking client is compared with that of redis-py, an app with FastStream, and the bus also with Zenoh. Runs bus.py,
registry.py and dcm.py, and prints one table.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from lib.rounds import name_list_parser


class Comparison(NamedTuple):
    """A ratio to another system. `figure` is a key of `UNITS`."""

    title: str
    row: str
    system: str
    figure: str


UNITS = {"p50": "µs", "rate": "/s"}

BUS_COMPARISONS = (
    Comparison("round trip / NATS", "round_trip", "covey", "p50"),
    Comparison("round trip, async handler / NATS", "round_trip", "covey-async", "p50"),
    Comparison("pipelined, plain handler / NATS", "pipelined", "covey", "rate"),
    Comparison("pipelined, async handler / NATS", "pipelined", "covey-async", "rate"),
    Comparison("events / NATS", "events", "covey", "rate"),
)
ZENOH_COMPARISONS = (
    Comparison("round trip / Zenoh", "round_trip", "covey", "p50"),
    Comparison("events / Zenoh", "events", "covey", "rate"),
)
BLOCKING_COMPARISONS = (
    Comparison("blocking: round trip / redis-py", "round_trip", "covey-blocking", "p50"),
    Comparison("blocking: events / redis-py", "events", "covey-blocking", "rate"),
)
APP_COMPARISONS = (
    Comparison("app: round trip / FastStream", "round_trip", "covey-app", "p50"),
    Comparison("app: pipelined / FastStream", "pipelined", "covey-app", "rate"),
    Comparison("app: events / FastStream", "events", "covey-app", "rate"),
)
LINK_COMPARISONS = (
    Comparison("two nodes: round trip / NATS", "round_trip", "covey-2-curve", "p50"),
    Comparison("two nodes: pipelined / NATS", "pipelined", "covey-2-curve", "rate"),
    Comparison("two nodes: events / NATS", "events", "covey-2-curve", "rate"),
)
REGISTRY_COMPARISONS = (
    Comparison("put latency / etcd", "put", "covey", "p50"),
    Comparison("puts per second / etcd", "puts", "covey", "rate"),
)

PARTS = ("bus", "zenoh", "blocking", "app", "links", "registry", "memory")
LINE_FORMAT = "{:<34}{:>13}{:>13}{:>21}  {}"


def run_benchmark(script: str, *arguments: str) -> dict[str, Any]:
    """Run a benchmark and return its JSON result."""
    output = subprocess.check_output([sys.executable, Path(__file__).with_name(script), *arguments, "--json"])
    result: dict[str, Any] = json.loads(output)
    return result


def ratio_lines(result: dict[str, Any], comparisons: tuple[Comparison, ...], peer: str) -> Iterator[str]:
    for title, row, system, figure in comparisons:
        ratio = result["rows"][row]["ratios"].get(peer, {}).get(system)
        if not ratio:
            yield f"{title:<34}not measured: {'; '.join(result['not_measured'].values())}"
            continue
        systems = result["rows"][row]["systems"]
        figures = [f"{systems[name][figure]['median']:,.0f} {UNITS[figure]}" for name in (system, peer)]
        note = "" if result["quiet"] else "(busy host)"
        yield LINE_FORMAT.format(title, *figures, "{median:.2f} ({min:.2f}-{max:.2f})".format(**ratio), note)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", type=name_list_parser(PARTS), default=PARTS, help=f"parts to run: {','.join(PARTS)}")
    parser.add_argument("--rounds", default="7", help="rounds per system (default 7)")
    parser.add_argument("--seconds", default="1", help="duration of each measurement (default 1)")
    parser.add_argument("--keys", default="100000", help="distinct registry keys (default 100000)")
    parser.add_argument("--settle", default="10", help="idle seconds before memory is measured (default 10)")
    options = parser.parse_args()
    common = (f"--rounds={options.rounds}", f"--seconds={options.seconds}")

    lines = ["", LINE_FORMAT.format("median", "covey", "other", "ratio (min-max)", "")]
    if "bus" in options.only:
        result = run_benchmark(
            "bus.py", *common, "--systems=covey,covey-async,nats", "--only=round_trip,pipelined,events"
        )
        lines += ratio_lines(result, BUS_COMPARISONS, "nats")
    if "zenoh" in options.only:
        result = run_benchmark("bus.py", *common, "--systems=covey,zenoh", "--only=round_trip,events")
        lines += ratio_lines(result, ZENOH_COMPARISONS, "zenoh")
    if "blocking" in options.only:
        result = run_benchmark("bus.py", *common, "--systems=covey-blocking,redis-blocking", "--only=round_trip,events")
        lines += ratio_lines(result, BLOCKING_COMPARISONS, "redis-blocking")
    if "app" in options.only:
        result = run_benchmark(
            "bus.py", *common, "--systems=covey-app,faststream", "--only=round_trip,pipelined,events"
        )
        lines += ratio_lines(result, APP_COMPARISONS, "faststream")
    if "links" in options.only:
        result = run_benchmark(
            "bus.py", *common, "--systems=covey-2-curve,nats-2-tls", "--only=round_trip,pipelined,events"
        )
        lines += ratio_lines(result, LINK_COMPARISONS, "nats-2-tls")
    if "registry" in options.only:
        result = run_benchmark("registry.py", *common, f"--keys={options.keys}", "--only=put,puts")
        lines += ratio_lines(result, REGISTRY_COMPARISONS, "etcd")
    if "memory" in options.only:
        for mode in ("process", "inline"):
            memory_only = ("--idle=0", "--moves=0", "--starts=0")
            result = run_benchmark("dcm.py", f"--isolation={mode}", f"--settle={options.settle}", *memory_only)
            size = result["memory"]["server"][""]
            lines.append(LINE_FORMAT.format(f"node memory, {mode}", f"{size:g} MB", "", "", ""))
    print("\n".join(line.rstrip() for line in lines))


if __name__ == "__main__":
    main()

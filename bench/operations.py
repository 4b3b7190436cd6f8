"""Time one operation at a time on one idle node, through the blocking client and through asyncio.

`workers/operations.py` defines the operations. A Redis that syncs every write runs those that it has too, and with
`--beside`, another installation of covey runs all of them. The callers take turns in short rounds. A figure is the
median time of an operation, and a ratio is the median of the rounds' ratios.
"""

import argparse
import os
import statistics
import sys
import tempfile
from contextlib import ExitStack

from lib.bus_systems import SYSTEMS, Worker, free_port, start_server, start_worker
from lib.registry_covey import start_cluster
from lib.rounds import name_list_parser, ratios_to
from workers.operations import OPERATIONS, REDIS_OPERATIONS

MODULE = "workers.operations"
RATIOS = (("blocking", "asyncio"), ("blocking", "redis"), ("blocking", "old blocking"), ("asyncio", "old asyncio"))


def start_callers(stack: ExitStack, python: str, prefix: str = "") -> dict[str, Worker]:
    (node,) = start_cluster(stack, 1, python=python)
    options = {"state": str(node.state), "python": python}
    start_worker(stack, MODULE, "provider", options)
    return {prefix + kind: start_worker(stack, MODULE, f"{kind}_caller", options) for kind in ("blocking", "asyncio")}


def start_redis(stack: ExitStack) -> Worker:
    port, directory = free_port(), stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-"))
    durable = ("--save", "", "--appendonly", "yes", "--appendfsync", "always", "--dir", directory)
    start_server(stack, port, "redis-server", "--port", str(port), "--bind", "127.0.0.1", *durable)
    return start_worker(stack, MODULE, "redis_caller", {"port": port})


def measure(callers: dict[str, Worker], operation: str, options: argparse.Namespace) -> str:
    """Return an operation's line."""
    names = [name for name in callers if name != "redis" or operation in REDIS_OPERATIONS]
    if operation == "mirror":  # 0.10.0 has none.
        names = [name for name in names if not name.startswith("old ")]
    results: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    for _ in range(options.rounds):
        for name in names:
            results[name].append(callers[name].request(do=operation, seconds=options.seconds))
        names.reverse()
    times = [statistics.median(result["p50"] for result in results[name]) for name in ("blocking", "asyncio")]
    ratios = [
        f"{ratios_to(results, 'p50', baseline)[name]['median']:.3f}" if baseline in results else ""
        for name, baseline in RATIOS
    ]
    return format_line(operation, *(f"{time:,.1f} µs" for time in times), *ratios)


def format_line(*cells: str) -> str:
    return "{:<14}{:>12}{:>12}{:>11}{:>9}{:>16}{:>15}".format(*cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", type=os.path.abspath, metavar="PYTHON", help="the other installation's interpreter")
    parser.add_argument(
        "--only", type=name_list_parser(list(OPERATIONS)), default=OPERATIONS, help=",".join(OPERATIONS)
    )
    parser.add_argument("--rounds", type=int, default=9, help="rounds per operation (default 9)")
    parser.add_argument("--seconds", type=float, default=0.2, help="duration of each measurement (default 0.2)")
    options = parser.parse_args()
    with ExitStack() as stack:
        callers = start_callers(stack, sys.executable)
        if options.beside:
            callers |= start_callers(stack, options.beside, "old ")
        if reason := SYSTEMS["redis"].missing_requirement():
            print(f"Redis is not measured: {reason}")
        else:
            callers["redis"] = start_redis(stack)
        print(format_line("", "blocking", "asyncio", "/ asyncio", "/ Redis", "blocking / old", "asyncio / old"))
        for operation in options.only:
            print(measure(callers, operation, options), flush=True)


if __name__ == "__main__":
    main()

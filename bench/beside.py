"""Compare calls, events, puts, reads and jobs with those of another installation of covey, such as the last release.

Each installation runs its own nodes and clients. Both clusters stay up and take turns in short rounds, so that a
change in the host's speed affects them alike. The same code can differ by a tenth from one start to the next, so both
are started again, in the opposite order. A ratio is this installation's figure divided by the other's.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from lib.bus_systems import list_descendants, measure_events, start_covey, start_covey_app, start_worker
from lib.costs import CostMeter
from lib.registry_covey import start_cluster
from lib.rounds import name_list_parser, ratios_to

KEYS = 2000
MAIN_FIGURE = {
    "round_trip": "p50",
    "with_header": "p50",
    "in_handler": "p50",
    "pipelined": "rate",
    "events": "rate",
    "caller": "p50",
    "service": "p50",
    "send": "rate",
    "publish": "rate",
    "subscribe": "rate",
    "put": "p50",
    "puts": "rate",
    "linear": "rate",
    "stale": "rate",
    "added": "rate",
    "completed": "rate",
    "result": "p50",
}
UNITS = {"p50": "µs", "rate": "/s"}
LINE_FORMAT = "{:<24}{:>13}{:>13}{:>21}{:>11}"

Result = dict[str, float]
Rounds = dict[str, list[Result]]
"""The results of one row, by installation."""
Measurements = dict[str, Callable[..., Result]]
"""For each row, a function that measures it for `seconds`."""


def start_bus(stack: ExitStack, python: str, nodes: int = 1, async_handler: bool = False) -> Measurements:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-")))
    system = start_covey(stack, directory, uvloop=False, nodes=nodes, async_handler=async_handler, python=python)
    system.start(stack, "service")
    start_caller = partial(system.start, stack, "client")
    client = start_caller()
    rows: Measurements = {row: partial(client.request, do=row, in_flight=200) for row in ("round_trip", "pipelined")}
    if not async_handler:
        rows["with_header"] = partial(start_caller(header="same").request, do="round_trip")
        rows["in_handler"] = partial(start_caller(in_handler=True).request, do="round_trip")
        rows["events"] = partial(measure_events, system)
    return rows


def start_blocking(stack: ExitStack, python: str) -> Measurements:
    """In each row, one side uses the blocking client and the other asyncio. `round_trip` has asyncio on both."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-")))
    system = start_covey(stack, directory, uvloop=False, python=python)
    system.start(stack, "service")
    system.with_blocking("service").start(stack, "service", name="blocking")
    caller = system.with_blocking("client").start(stack, "client")
    return {
        "round_trip": partial(system.start(stack, "client").request, do="round_trip"),
        "caller": partial(caller.request, do="round_trip"),
        "service": partial(system.start(stack, "client", name="blocking").request, do="round_trip"),
        "send": partial(caller.request, do="send"),
        "publish": partial(measure_events, system.with_blocking("publisher")),
        "subscribe": partial(measure_events, system.with_blocking("subscriber")),
    }


def start_app(stack: ExitStack, python: str) -> Measurements:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-")))
    system = start_covey_app(stack, directory, uvloop=False, python=python)
    system.start(stack, "service")
    client = system.start(stack, "client")
    rows: Measurements = {row: partial(client.request, do=row, in_flight=200) for row in ("round_trip", "pipelined")}
    return rows | {"events": partial(measure_events, system)}


def start_registry(stack: ExitStack, python: str) -> Measurements:
    cluster = start_cluster(stack, 3, python=python)
    primary = cluster[cluster[1].call("registry", "status")["primary"]]
    client = start_worker(stack, "lib.registry_covey", "client", {"state": str(primary.state), "python": python})
    client.request(do="fill", keys=KEYS, modulo=KEYS)
    return {row: partial(client.request, do=row, clients=32) for row in ("put", "puts")}


def start_application(stack: ExitStack, python: str) -> Measurements:
    """Reads by a user without a role, within its entry of `applications`. Only root can become that user."""
    (node,) = cluster = start_cluster(stack, 1, python=python)
    cluster.folder.chmod(0o755)
    entry = {"users": ["nobody"], "keys": ["/app/bench/"]}
    node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "applications": {"bench": entry}}), timeout=60)
    options = {"state": str(node.state), "python": python, "user": "nobody"}
    client = start_worker(stack, "lib.registry_covey", "client", options)
    client.request(do="fill", keys=KEYS, modulo=KEYS)
    return {row: partial(client.request, do=row, clients=32) for row in ("linear", "stale")}


def start_queue(stack: ExitStack, python: str) -> Measurements:
    """The rows of queues.py, through a follower. Each round of `completed` runs the jobs of a round of `added`."""
    cluster = start_cluster(stack, 3, python=python)
    primary = cluster[1].call("registry", "status")["primary"]
    follower = next(node for node in cluster if node.number != primary)
    client = start_worker(stack, "workers.queue_client", "client", {"state": str(follower.state), "python": python})
    client.request(do="added", seconds=0.1)  # The first put starts the queue's component.
    client.request(do="completed", seconds=0.1)
    return {row: partial(client.request, do=row) for row in ("added", "completed")}


def start_job(stack: ExitStack, python: str) -> Measurements:
    """A blocking caller puts one job on one node, and waits for its result."""
    (node,) = start_cluster(stack, 1, python=python)
    options = {"state": str(node.state), "python": python}
    start_worker(stack, "workers.operations", "provider", options)
    caller = start_worker(stack, "workers.operations", "blocking_caller", options)
    caller.request(do="job", seconds=0.1)  # The first put starts the queue's component.
    return {"result": partial(caller.request, do="job")}


PARTS: dict[str, Callable[[ExitStack, str], Measurements]] = {
    "bus": start_bus,
    "async": partial(start_bus, async_handler=True),
    "blocking": start_blocking,
    "app": start_app,
    "links": partial(start_bus, nodes=2),
    "registry": start_registry,
    "queue": start_queue,
    "job": start_job,
}
if os.getuid() == 0:
    PARTS["application"] = start_application


class Installation:
    """The running nodes and clients of one installation."""

    def __init__(self, stack: ExitStack, part: str, python: str) -> None:
        others = list_descendants()
        self.measurements = PARTS[part](stack, python)
        self.pids = list_descendants() - others

    def measure(self, row: str, seconds: float) -> Result:
        meter = CostMeter(self.pids)
        result = self.measurements[row](seconds=seconds)
        if "cpu" not in result:  # Events have new clients in each round, and come with their own costs.
            result |= meter.read().per_request(result["total"])
        return result


def measure_part(part: str, options: argparse.Namespace) -> dict[str, Rounds]:
    """Return the rounds of each selected row."""
    pythons = {"this": sys.executable, "other": options.python}
    results: dict[str, Rounds] = defaultdict(lambda: {name: [] for name in pythons})
    names = list(pythons)
    for _ in range(options.starts):
        with ExitStack() as stack:
            installations = {name: Installation(stack, part, pythons[name]) for name in names}
            for row in installations["this"].measurements:
                if row in options.rows:
                    take_turns(installations, row, results[row], options)
        names.reverse()
    return results


def take_turns(installations: dict[str, Installation], row: str, results: Rounds, options: argparse.Namespace) -> None:
    """Measure a row, and add its rounds to `results`."""
    names = list(installations)
    for _ in range(options.rounds):
        for name in names:
            results[name].append(installations[name].measure(row, options.seconds))
        names.reverse()


def format_cells(row: str, results: Rounds) -> list[str]:
    figure = MAIN_FIGURE[row]
    medians = [statistics.median(result[figure] for result in rounds) for rounds in results.values()]
    return [
        *(f"{median:,.0f} {UNITS[figure]}" for median in medians),
        "{median:.2f} ({min:.2f}-{max:.2f})".format(**ratios_to(results, figure, "other")["this"]),
        "{median:.2f}".format(**ratios_to(results, "cpu", "other")["this"]),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("python", type=os.path.abspath, help="the interpreter of the other installation")
    parser.add_argument("--only", type=name_list_parser(list(PARTS)), default=PARTS, help=",".join(PARTS))
    parser.add_argument(
        "--rows", type=name_list_parser(list(MAIN_FIGURE)), default=MAIN_FIGURE, help=",".join(MAIN_FIGURE)
    )
    parser.add_argument("--starts", type=int, default=2, help="how often the clusters are started (default 2)")
    parser.add_argument("--rounds", type=int, default=4, help="rounds per row after each start (default 4)")
    parser.add_argument("--seconds", type=float, default=0.4, help="duration of each measurement (default 0.4)")
    options = parser.parse_args()
    if "completed" in options.rows and "added" not in options.rows:
        parser.error("the row completed needs the row added, whose jobs it runs")
    print(LINE_FORMAT.format("median", "this", "other", "ratio (min-max)", "CPU ratio"))
    for part in options.only:
        for row, results in measure_part(part, options).items():
            print(LINE_FORMAT.format(f"{part}: {row}", *format_cells(row, results)), flush=True)


if __name__ == "__main__":
    main()

"""Measure large events, such as a camera's frames, beside pyzmq without a broker and another installation of covey.

One publisher sends random frames to subscribers that read every cache line. All systems stay up and take turns in
short rounds. The other installation always sends bytes, and pyzmq sends arrays without copying them. A ratio is this
installation's figure divided by the other system's. CPU time is that of all processes for one published frame.
"""

import argparse
import itertools
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from lib.bus_systems import RunningSystem, list_descendants, start_covey, start_worker
from lib.costs import CostMeter
from lib.rounds import name_list_parser, ratios_to


class Size(NamedTuple):
    bytes: int
    window: int  # Frames in flight.


SIZES = {"64k": Size(64_000, 32), "1M": Size(1_000_000, 8), "6M": Size(6_000_000, 2)}
CHOICES = {
    "clients": ["asyncio", "blocking"],
    "subscribers": ["1", "3"],
    "sizes": list(SIZES),
    "bodies": ["bytes", "array"],
}

Result = dict[str, float]


class Pipeline:
    """A publisher and its subscribers. `servers` has the process ids of their nodes."""

    def __init__(
        self, stack: ExitStack, client: str, subscribers: int, options_for: Callable[[str], Any], servers: set[int]
    ) -> None:
        directory = make_directory(stack)
        pipes = [str(directory / f"receipts-{index}") for index in range(subscribers)]
        # Each pipeline has its own topics, so that it gets no retained frames of an earlier one.
        common = {"pipes": pipes, "prefix": f"bench.{client}."}
        self._pids = set(servers)
        for index, pipe in enumerate(pipes):
            os.mkfifo(pipe)
            options = options_for("subscriber") | common | {"index": index}
            self._pids.add(start_worker(stack, "workers.frames", f"{client}_subscriber", options, kill=True).pid)
        options = options_for("publisher") | common
        self._publisher = start_worker(stack, "workers.frames", f"{client}_publisher", options)
        self._pids.add(self._publisher.pid)

    def measure(self, **command: object) -> Result:
        meter = CostMeter(self._pids)
        result = self._publisher.request(**command)
        return result | meter.read().per_request(result["total"])


def make_directory(stack: ExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-")))


def start_nodes(stack: ExitStack, python: str, nodes: int) -> tuple[RunningSystem, set[int]]:
    others = list_descendants()
    system = start_covey(stack, make_directory(stack), uvloop=False, nodes=nodes, python=python)
    return system, list_descendants() - others


def compare(pipelines: dict[str, Pipeline], subscribers: str, size: str, options: argparse.Namespace) -> list[str]:
    """Measure each kind of body, and return a line for each."""
    turns = {body: (pipelines["this"], body) for body in options.bodies}
    turns["pyzmq"] = pipelines["pyzmq"], "array"
    if "other" in pipelines:
        turns["other"] = pipelines["other"], "bytes"
    command = {"size": SIZES[size].bytes, "window": SIZES[size].window, "subscribers": int(subscribers)}
    names = list(turns)
    results: dict[str, list[Result]] = {name: [] for name in names}
    for _ in range(options.rounds):
        for name in names:
            pipeline, body = turns[name]
            results[name].append(pipeline.measure(body=body, seconds=options.seconds, **command))
        names.reverse()
    lines = []
    for body in options.bodies:
        line = f"{subscribers:>5}{size:>5} {body:<6}{format_medians(results[body])}"
        for baseline in list(pipelines)[1:]:
            rate, cpu = (ratios_to(results, figure, baseline)[body]["median"] for figure in ("rate", "cpu"))
            line += f" |{format_medians(results[baseline])}{rate:>7.2f}{cpu:>7.2f}"
        lines.append(line)
    return lines


def format_medians(rounds: list[Result]) -> str:
    return "".join(f"{statistics.median(result[figure] for result in rounds):>9,.0f}" for figure in ("rate", "cpu"))


def print_header(baselines: list[str]) -> None:
    header = f"{'client':<9}{'subs':>5}{'size':>5} {'body':<6}{'this/s':>9}{'CPU µs':>9}"
    for baseline in baselines:
        header += f" |{baseline + '/s':>9}{'CPU µs':>9}{'x rate':>7}{'x CPU':>7}"
    print(header)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", type=os.path.abspath, metavar="PYTHON", help="another installation's interpreter")
    for option, choices in CHOICES.items():
        parser.add_argument(f"--{option}", type=name_list_parser(choices), default=choices, help=",".join(choices))
    parser.add_argument("--nodes", type=int, choices=(1, 2), default=1, help="with 2, frames cross an encrypted link")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per row (default 5)")
    parser.add_argument("--seconds", type=float, default=0.3, help="duration of each measurement (default 0.3)")
    options = parser.parse_args()
    pythons = {"this": sys.executable}
    if options.beside:
        pythons["other"] = options.beside
    most_subscribers = int(options.subscribers[-1])
    print_header([*pythons, "pyzmq"][1:])
    with ExitStack() as stack:
        installations = {name: start_nodes(stack, python, options.nodes) for name, python in pythons.items()}
        endpoint = {"endpoint": f"ipc://{make_directory(stack)}/frames"}
        bare = Pipeline(stack, "pyzmq", most_subscribers, lambda role: endpoint, set())
        for client in options.clients:
            with ExitStack() as clients:
                pipelines = {
                    name: Pipeline(clients, client, most_subscribers, system.options_for, servers)
                    for name, (system, servers) in installations.items()
                }
                pipelines["pyzmq"] = bare
                for subscribers, size in itertools.product(options.subscribers, options.sizes):
                    for line in compare(pipelines, subscribers, size, options):
                        print(f"{client:<9}{line}", flush=True)


if __name__ == "__main__":
    main()

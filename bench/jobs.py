"""Measure jobs as a web application adds them, beside Celery and Dramatiq on a Redis that syncs every write.

The system `celery-covey` is the same Celery program with covey as its broker.

A caller is a blocking program that waits for each put. One worker runs four jobs at once, and the handler only notes
the time of its start. All systems stay up and alternate in short rounds. The rows are:

  put     the time of a put, 30 ms after the previous job has started
  start   the time from the beginning of that put to the handler's start
  rate    jobs a second from one caller, from the first put to the start of the last handler
  crowd   the same from eight calling processes
  call    the time of a blocking call to a blocking service, beside redis-py's pub/sub

The CPU time is that of the callers, the worker and the servers. For `put` and `start`, it includes the pauses.
"""

import argparse
import importlib.util
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple

from lib.bus_systems import SYSTEMS, RunningSystem, free_port, list_descendants, start_server
from lib.costs import CostMeter
from lib.job_common import PAUSE_SECONDS, StartLog
from lib.registry_covey import start_cluster
from lib.rounds import name_list_parser, ratios_to, summarize

CROWD = 8
WARM_UP_SECONDS = 0.2

Result = dict[str, float]
Measurements = dict[str, Callable[[float], Result]]
"""By name, functions that measure for some seconds."""


class Row(NamedTuple):
    measurement: str
    figure: str
    unit: str
    baseline: str


ROWS = {
    "put": Row("idle", "put", "µs", "celery"),
    "start": Row("idle", "start", "µs", "celery"),
    "rate": Row("rate", "rate", "/s", "celery"),
    "crowd": Row("crowd", "rate", "/s", "celery"),
    "call": Row("call", "p50", "µs", "redis-py"),
}


def start_node(stack: ExitStack, options: argparse.Namespace, python: str = sys.executable) -> dict[str, str]:
    """Start a cluster, and return the options for its clients. Among several nodes, they avoid the primary."""
    cluster = start_cluster(stack, options.nodes, python=python)
    primary = cluster[1].call("registry", "status")["primary"]
    node = next((node for node in cluster if node.number != primary), cluster[1])
    return {"state": str(node.state), "python": python}


def start_redis(stack: ExitStack, options: argparse.Namespace) -> dict[str, str]:
    """Start a Redis that syncs every write before it responds, and return the options for its clients."""
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-"))
    port = free_port()
    durable = ("--dir", directory, "--save", "", "--appendonly", "yes", "--appendfsync", "always")
    start_server(stack, port, "redis-server", "--port", str(port), "--bind", "127.0.0.1", *durable)
    url = f"redis://127.0.0.1:{port}"
    return {"url": url, "server": url}


class System(NamedTuple):
    """A server, and the modules of the clients that use it."""

    start_server: Callable[[ExitStack, argparse.Namespace], dict[str, str]]
    jobs_module: str | None = None
    calls_module: str | None = None
    package: str = "covey"

    def missing_requirement(self) -> str:
        """Return why the system cannot be measured here, or an empty string."""
        if importlib.util.find_spec(self.package) is None:
            return f"the Python package {self.package} is not installed (extra `bench`)"
        return SYSTEMS["redis"].missing_requirement() if self.start_server is start_redis else ""


JOB_SYSTEMS = {
    "covey": System(start_node, "workers.jobs_covey", "workers.bus_covey_blocking"),
    "celery": System(start_redis, "workers.jobs_celery", package="celery"),
    "celery-covey": System(start_node, "workers.jobs_celery", package="celery"),
    "dramatiq": System(start_redis, "workers.jobs_dramatiq", package="dramatiq"),
    "redis-py": System(start_redis, calls_module="workers.bus_redis_blocking", package="redis"),
}


def start_jobs(stack: ExitStack, module: str, server: dict[str, str], with_crowd: bool) -> Measurements:
    path = stack.enter_context(tempfile.TemporaryDirectory(prefix="covey-bench-")) + "/starts"
    starts = stack.enter_context(closing(StartLog(path)))
    clients = RunningSystem(module, lambda role: {**server, "starts": path})
    clients.start(stack, "worker")
    callers = [clients.start(stack, "caller") for _ in range(CROWD if with_crowd else 1)]

    def measure_rate(count: int, seconds: float) -> Result:
        before = starts.count()
        for caller in callers[:count]:
            caller.send(do="rate", seconds=seconds)
        results = [caller.receive() for caller in callers[:count]]
        total = sum(result["total"] for result in results)
        elapsed = starts.wait_for(before + total) - min(result["began_at"] for result in results)
        return {"rate": total / elapsed, "total": total}

    measure_rate(len(callers), WARM_UP_SECONDS)
    return {
        "idle": lambda seconds: callers[0].request(do="idle", seconds=seconds),
        "rate": partial(measure_rate, 1),
        "crowd": partial(measure_rate, CROWD),
    }


def start_calls(stack: ExitStack, module: str, server: dict[str, str]) -> Measurements:
    clients = RunningSystem(module, lambda role: server, killed_roles=frozenset({"service"}))
    clients.start(stack, "service")
    client = clients.start(stack, "client")
    return {"call": lambda seconds: client.request(do="round_trip", seconds=seconds)}


class Contender:
    """The running server of one system, and the clients that the selected rows need."""

    def __init__(self, stack: ExitStack, system: System, options: argparse.Namespace) -> None:
        others = list_descendants()
        server = system.start_server(stack, options)
        self.measurements: Measurements = {}
        if system.jobs_module and options.rows != ["call"]:
            self.measurements |= start_jobs(stack, system.jobs_module, server, "crowd" in options.rows)
        if system.calls_module and "call" in options.rows:
            self.measurements |= start_calls(stack, system.calls_module, server)
        self._pids = list_descendants() - others

    def measure(self, measurement: str, seconds: float) -> Result:
        if measurement != "call":  # One job wakes Dramatiq's worker, which polls ever more slowly between its turns.
            self.measurements["rate"](0)
            time.sleep(PAUSE_SECONDS)
        meter = CostMeter(self._pids)
        result = self.measurements[measurement](seconds)
        time.sleep(PAUSE_SECONDS)  # The last jobs end.
        return result | meter.read().per_request(result["total"])


def measure(systems: dict[str, System], options: argparse.Namespace) -> dict[str, dict[str, list[Result]]]:
    """Return each system's result in each round, by measurement."""
    results: dict[str, dict[str, list[Result]]] = {ROWS[row].measurement: {} for row in options.rows}
    with ExitStack() as stack:
        contenders = {name: Contender(stack, system, options) for name, system in systems.items()}
        for measurement, rounds in results.items():
            names = [name for name in contenders if measurement in contenders[name].measurements]
            for _ in range(options.rounds):
                for name in names:
                    rounds.setdefault(name, []).append(contenders[name].measure(measurement, options.seconds))
                names.reverse()
    return results


def summarize_row(row: Row, results: dict[str, list[Result]], others: dict[str, str]) -> dict[str, Any]:
    """Return each system's figures, with its ratios to the row's baseline and to covey's other installations."""
    summaries: dict[str, Any] = {
        name: {
            "figure": summarize([result[row.figure] for result in rounds]),
            "cpu": summarize([result["cpu"] for result in rounds]),
            "ratios": {},
        }
        for name, rounds in results.items()
    }
    if row.baseline in results:
        for name, ratio in ratios_to(results, row.figure, row.baseline).items():
            summaries[name]["ratios"][row.baseline] = ratio
    for other, current in others.items():
        if other in results:
            summaries[current]["ratios"][other] = ratios_to(results, row.figure, other)[current]
    return summaries


def print_report(report: dict[str, Any]) -> None:
    print(f"{'median':<22}{'':>13}{'CPU µs':>9}  ratios (range)")
    for row, summaries in report["rows"].items():
        for name, summary in summaries.items():
            figure = f"{summary['figure']['median']:,.0f} {ROWS[row].unit}"
            ratios = "".join(
                "  {median:.2f} ({min:.2f}-{max:.2f}) / {baseline}".format(baseline=baseline, **ratio)
                for baseline, ratio in summary["ratios"].items()
            )
            print(f"{row:<7}{name:<15}{figure:>13}{summary['cpu']['median']:>9,.0f}{ratios}")
    for name, reason in report["not_measured"].items():
        print(f"{name} was not measured: {reason}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--systems", type=name_list_parser(list(JOB_SYSTEMS)), default=JOB_SYSTEMS, help=",".join(JOB_SYSTEMS)
    )
    parser.add_argument("--rows", type=name_list_parser(list(ROWS)), default=list(ROWS), help=",".join(ROWS))
    parser.add_argument(
        "--beside",
        type=os.path.abspath,
        action="append",
        default=[],
        metavar="PYTHON",
        help="also measure the covey that this interpreter has, as other-1 and celery-other-1; repeatable",
    )
    parser.add_argument(
        "--nodes",
        type=int,
        choices=(1, 3),
        default=1,
        help="with 3, covey's clients use a node that is not the primary",
    )
    parser.add_argument("--rounds", type=int, default=7, help="rounds per row (default 7)")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement (default 1)")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    missing = {name: reason for name in options.systems if (reason := JOB_SYSTEMS[name].missing_requirement())}
    systems = {name: JOB_SYSTEMS[name] for name in options.systems if name not in missing}
    others: dict[str, str] = {}  # For each system of another installation, the name of its counterpart here.
    for name in [name for name, system in systems.items() if system.start_server is start_node]:
        for number, python in enumerate(options.beside, 1):
            other = name.replace("covey", f"other-{number}")
            systems[other] = systems[name]._replace(start_server=partial(start_node, python=python))
            others[other] = name
    results = measure(systems, options)
    rows = {row: summarize_row(ROWS[row], results[ROWS[row].measurement], others) for row in options.rows}
    report = {"rows": rows, "not_measured": missing}
    if options.json:
        print(json.dumps(report))
    else:
        print_report(report)


if __name__ == "__main__":
    main()

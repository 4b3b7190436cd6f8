"""Measure the CPU time of a pipelined call with and without a header, beside nats-py and another version of covey.

The time is summed over the client, the service and the broker. All systems stay up and alternate in short
rounds, so that a change in the host's load affects them alike. Each call sets its header anew: to the same value, like
a tenant's name, or to a distinct one, like a trace context.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import psutil
from lib.bus_systems import SYSTEMS, RunningSystem, Worker, start_nats, start_worker
from lib.costs import CostMeter
from lib.rounds import ratios_to, summarize

HEADER_KINDS = ("no", "same", "distinct")
BASELINES = {
    "covey, no header": "other, no header",
    "covey, same header": "nats, same header",
    "covey, distinct header": "nats, distinct header",
}

Clients = dict[str, tuple[Worker, set[int]]]
"""The client of each row, and the processes whose time counts for it."""


def child_pids() -> set[int]:
    return {process.pid for process in psutil.Process().children(recursive=True)}


def start_broker(stack: ExitStack, state: Path, python: str = sys.executable) -> RunningSystem:
    """Start a broker without the rest of a node, whose background work would blur a difference of a few percent."""
    state.mkdir()
    options = {"state": str(state), "python": python, "uvloop": False}
    start_worker(stack, "workers.bus_covey", "broker", options)
    return RunningSystem("workers.bus_covey", lambda role: options)


def start_clients(stack: ExitStack, name: str, start: Callable[[], RunningSystem], kinds: tuple[str, ...]) -> Clients:
    """Start a system, its service, and a client for each kind of header."""
    earlier = child_pids()
    system = start()
    start_worker(stack, system.module, "service", system.options_for("service"))
    servers = child_pids() - earlier
    clients = {}
    for kind in kinds:
        options = system.options_for("client")
        if kind != "no":
            options = {**options, "header": kind}
        client = start_worker(stack, system.module, "client", options)
        clients[f"{name}, {kind} header"] = client, servers | {client.pid}
    return clients


def measure(options: argparse.Namespace) -> dict[str, list[dict[str, float]]]:
    """Return the costs of each row in each round."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        root = Path(directory)
        clients = start_clients(stack, "covey", partial(start_broker, stack, root / "this"), HEADER_KINDS)
        if options.other:
            clients |= start_clients(
                stack, "other", partial(start_broker, stack, root / "other", options.other), ("no",)
            )
        if not SYSTEMS["nats"].missing_requirement():
            clients |= start_clients(stack, "nats", partial(start_nats, stack, root, False), ("same", "distinct"))
        results: dict[str, list[dict[str, float]]] = {row: [] for row in clients}
        for number in range(options.rounds):
            for row in reversed(clients) if number % 2 else clients:
                client, pids = clients[row]
                meter = CostMeter(pids)
                result = client.request(do="pipelined", seconds=options.seconds, in_flight=options.in_flight)
                results[row].append(meter.read().per_request(result["total"]))
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--other", metavar="PYTHON", help="the interpreter that has another version of covey")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=0.5, help="the duration of one measurement")
    parser.add_argument("--in-flight", type=int, default=200)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = measure(options)
    cpu = {row: summarize([result["cpu"] for result in rounds]) for row, rounds in results.items()}
    ratios = {
        f"{row} / {baseline}": ratios_to(results, "cpu", baseline)[row]
        for row, baseline in BASELINES.items()
        if baseline in results
    }
    if options.json:
        print(json.dumps({"cpu": cpu, "ratios": ratios}))
        return
    print(f"CPU µs per call with {options.in_flight} in flight, and ratios: median (range)")
    for row, summary in (cpu | ratios).items():
        print(f"  {row:<48}{summary['median']:>8.2f} ({summary['min']:.2f}-{summary['max']:.2f})")
    if reason := SYSTEMS["nats"].missing_requirement():
        print(f"NATS was not measured: {reason}")


if __name__ == "__main__":
    main()

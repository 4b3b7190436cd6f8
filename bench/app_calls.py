"""Measure the CPU time of a pipelined call through an app, beside one through `serve`.

The time is summed over the client, the service and the broker. All services stay up and alternate in short rounds, so
that a change in the host's load affects them alike. An app's service is shared, so `serve` is measured both ways.
"""

import argparse
import tempfile
from contextlib import ExitStack
from pathlib import Path

from lib.bus_systems import start_worker
from lib.costs import CostMeter
from lib.rounds import ratios_to, summarize

PROVIDERS = {"app": ("app", None), "shared serve": ("serve", "cluster"), "serve": ("serve", False)}
"""The worker's role and the option `shared`, by row."""


def measure(options: argparse.Namespace, kind: str) -> dict[str, list[dict[str, float]]]:
    """Return the costs of each row in each round, for an async or a plain method."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        common = {"state": str(Path(directory))}
        broker = start_worker(stack, "workers.bus_covey", "broker", common)
        clients = {}
        for number, (row, (role, shared)) in enumerate(PROVIDERS.items()):
            arguments = {**common, "name": f"echo{number}", "kind": kind, "shared": shared}
            service = start_worker(stack, "workers.app_calls", role, arguments)
            client = start_worker(stack, "workers.bus_covey", "client", arguments)
            clients[row] = client, {broker.pid, service.pid, client.pid}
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
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=0.5, help="the duration of one measurement")
    parser.add_argument("--in-flight", type=int, default=200)
    options = parser.parse_args()
    print(f"CPU µs per call with {options.in_flight} in flight, and ratios: median (range)")
    for kind in ("async", "plain"):
        results = measure(options, kind)
        rows = {row: summarize([result["cpu"] for result in rounds]) for row, rounds in results.items()}
        for baseline in ("shared serve", "serve"):
            rows[f"app / {baseline}"] = ratios_to(results, "cpu", baseline)["app"]
        for row, summary in rows.items():
            print(f"  {f'{kind}, {row}':<32}{summary['median']:>8.2f} ({summary['min']:.2f}-{summary['max']:.2f})")


if __name__ == "__main__":
    main()

"""Measure a stream of small and of large items on one node, beside the server streaming of grpc.aio.

Both use Unix sockets and carry bytes, for which gRPC needs no serialization. They alternate in short rounds, so that a
change in the host's load affects them alike.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack

from lib.bus_systems import start_worker
from lib.rounds import ratios_to, summarize

SIZES = (100, 1_000_000)
SYSTEMS = ("covey", "grpc")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of one measurement")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as state, ExitStack() as stack:
        options = {"state": state, "python": sys.executable, "uvloop": False}
        start_worker(stack, "workers.bus_covey", "broker", options)
        readers = {}
        for system in SYSTEMS:
            start_worker(stack, "workers.streams", f"{system}_provider", options)
            readers[system] = start_worker(stack, "workers.streams", f"{system}_reader", options)
        for size in SIZES:
            results: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
            for number in range(arguments.rounds):
                for system in reversed(SYSTEMS) if number % 2 else SYSTEMS:
                    results[system].append(readers[system].request(size=size, seconds=arguments.seconds))
            rows = {system: summarize([result["rate"] for result in rounds]) for system, rounds in results.items()}
            rows["covey / grpc"] = ratios_to(results, "rate", "grpc")["covey"]
            print(f"Items of {size:,} bytes per second: median (range)")
            for row, summary in rows.items():
                print(f"  {row:<16}{summary['median']:>12,.2f} ({summary['min']:,.2f}-{summary['max']:,.2f})")


if __name__ == "__main__":
    main()

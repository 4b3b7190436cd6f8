"""Measure how long common commands take, from the start of the process to its exit.

The baseline is an interpreter that only imports the libraries that every command needs. The commands take turns, so
that a change in the host's load affects them all.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from covey.testing import Cluster

BASELINE = "import asyncio, zmq, click, msgspec"
COMMANDS = (
    "registry put /app/a 1",
    "registry get /app/a",
    "cluster status",
    "node ls",
    "resource ls Host",
    "lock job -- true",
    "--help",
)


def time_process(argv: Sequence[str], environment: Mapping[str, str]) -> float:
    """Run a program, and return the milliseconds that it took."""
    start_time = time.perf_counter()
    subprocess.run(argv, env=environment, stdout=subprocess.DEVNULL, check=True)
    return (time.perf_counter() - start_time) * 1000


def measure(rounds: int) -> dict[str, float]:
    """Return the median milliseconds of the baseline and of each command. The first round is a warm-up."""
    script = str(Path(sys.executable).with_name("covey"))
    programs = {BASELINE: [sys.executable, "-c", BASELINE]} | {line: [script, *line.split()] for line in COMMANDS}
    with closing(Cluster(1)) as cluster:
        cluster.up()
        results = [
            {name: time_process(argv, cluster[1].environment) for name, argv in programs.items()}
            for _ in range(rounds + 1)
        ]
    return {name: round(statistics.median(result[name] for result in results[1:]), 1) for name in programs}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure how long common commands take.")
    parser.add_argument("--rounds", type=int, default=15, help="measured runs of each command (default 15)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds must be positive")

    medians = measure(options.rounds)
    if options.json:
        print(json.dumps({"schema": "covey/bench.commands/1", "rounds": options.rounds, "ms": medians}))
        return
    print(f"{'':<40}{'ms':>6}{'ratio':>7}")
    for name, ms in medians.items():
        print(f"{name:<40}{ms:>6.0f}{ms / medians[BASELINE]:>7.2f}")


if __name__ == "__main__":
    main()

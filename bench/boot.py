"""Measure how long a restarted node takes to come online.

Three times are taken from the start of the daemon: its bus responds, it reports itself online, and another node sees it
online. The first round warms the page cache and is not counted.
"""

import argparse
import asyncio
import json
import os
import statistics
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.rounds import Log, progress_log

POLL_INTERVAL_SECONDS = 0.002
"""This is far below the measured times, and each poll costs a node half a millisecond."""

BOOT_TIMEOUT_SECONDS = 60.0
MILESTONES = {"answers": "its bus responds", "online": "it is online", "seen": "another node sees it online"}


async def time_boot(node: Node, observer: Node) -> dict[str, float]:
    """Start a node, and return the seconds until each milestone."""
    seconds: dict[str, float] = {}
    async with observer.connect() as observer_bus, asyncio.timeout(BOOT_TIMEOUT_SECONDS):
        start_time = time.monotonic()
        node.start()

        async def poll_node() -> None:
            while "online" not in seconds:
                try:
                    async with node.connect() as bus:
                        while "online" not in seconds:
                            status = await bus.call("dcm", "cluster_status")
                            seconds.setdefault("answers", time.monotonic() - start_time)
                            if status["node_state"] == "online":
                                seconds["online"] = time.monotonic() - start_time
                            await asyncio.sleep(POLL_INTERVAL_SECONDS)
                except CoveyError:
                    await asyncio.sleep(POLL_INTERVAL_SECONDS)

        async def poll_observer() -> None:
            while True:
                status = await observer_bus.call("dcm", "node_show", number=node.number)
                if status["state"] == "online":
                    seconds["seen"] = time.monotonic() - start_time
                    return
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

        await asyncio.gather(poll_node(), poll_observer())
    return seconds


def restart_last_node(cluster: Cluster, kill: bool) -> dict[str, float]:
    """Stop or kill the last node, start it again, and return the seconds until each milestone."""
    first, *_, last = cluster
    if kill:
        last.kill()
    else:
        last.stop()
    first.wait("the node to be gone", lambda status: last.number not in status["view"]["members"])
    return asyncio.run(time_boot(last, first))


def summarize_rounds(rounds: list[dict[str, float]]) -> dict[str, dict[str, float]]:
    """Return the minimum, median and maximum for each milestone."""
    summary = {}
    for milestone in MILESTONES:
        values = [result[milestone] for result in rounds]
        summary[milestone] = {"min": min(values), "median": statistics.median(values), "max": max(values)}
    return summary


def measure(nodes: int, rounds: int, isolation: str, kill: bool, log: Log) -> dict[str, Any]:
    start_time = time.monotonic()
    with closing(Cluster(nodes, isolation=isolation, fresh=True, hardware=True)) as cluster:
        cluster.up()
        log(f"{nodes} nodes are up after {time.monotonic() - start_time:.2f} s ({isolation})")
        results = []
        for number in range(rounds + 1):
            results.append(restart_last_node(cluster, kill))
            times = ", ".join(f"{milestone} {results[-1][milestone]:.3f}" for milestone in MILESTONES)
            log(f"round {number or 'cold'}: {times}")
    return {
        "schema": "covey/bench.boot/1",
        "nodes": nodes,
        "isolation": isolation,
        "ended_by": "SIGKILL" if kill else "SIGTERM",
        "cpus": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "rounds": [{milestone: round(value, 4) for milestone, value in result.items()} for result in results[1:]],
        "cold": {milestone: round(value, 4) for milestone, value in results[0].items()},
        "seconds": {
            milestone: {name: round(value, 4) for name, value in values.items()}
            for milestone, values in summarize_rounds(results[1:]).items()
        },
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure how long a restarted node takes to be online.")
    parser.add_argument("--nodes", type=int, default=3, help="nodes of the cluster (default 3, at least 2)")
    parser.add_argument("--rounds", type=int, default=7, help="measured rounds (default 7)")
    parser.add_argument("--isolation", choices=["process", "inline"], default="process")
    parser.add_argument("--kill", action="store_true", help="stop the node with SIGKILL instead of SIGTERM")
    parser.add_argument("-o", "--output", choices=["text", "json"], default="text")
    options = parser.parse_args(arguments)
    if options.nodes < 2 or options.rounds < 1:
        parser.error("--nodes must be at least 2 and --rounds at least 1")

    log = progress_log(options.output == "json")

    report = measure(options.nodes, options.rounds, options.isolation, options.kill, log)
    if options.output == "json":
        print(json.dumps(report))
        return
    print(f"\nseconds from the start of the daemon until …{'min':>17}{'median':>9}{'max':>9}")
    for milestone, title in MILESTONES.items():
        values = report["seconds"][milestone]
        print(f"  {title:<58}{values['min']:>9.3f}{values['median']:>9.3f}{values['max']:>9.3f}")
    print(f"load {report['load']} on {report['cpus']} CPUs; times are unreliable on a busy host")


if __name__ == "__main__":
    main()

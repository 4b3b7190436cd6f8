"""Measure how long a cluster takes to form from its node files, from the start of the last daemon.

The nodes start in random order. The last is always a listed server, because the others cannot do anything without it.
"""

import argparse
import asyncio
import json
import random
import statistics
import time
from contextlib import closing, suppress
from typing import Any

from covey.config import cluster_secret
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.rounds import grade

FLOOR_SECONDS, GOAL_SECONDS = 15.0, 3.0
POLL_INTERVAL_SECONDS = 0.02
MILESTONES = {"online": "all nodes are online", "voting": "all servers vote"}


async def time_formation(observer: Node, last: Node, nodes: int, servers: int) -> dict[str, float]:
    """Start the last node, and return the seconds until each milestone."""
    seconds: dict[str, float] = {}
    async with observer.connect() as bus, asyncio.timeout(120):
        start_time = time.monotonic()
        last.start()
        while len(seconds) < len(MILESTONES):
            with suppress(CoveyError):
                status = await bus.call("dcm", "cluster_status")
                if sum(entry["state"] == "online" for entry in status["nodes"]) == nodes:
                    seconds.setdefault("online", time.monotonic() - start_time)
                if sum(entry["state"] in ("primary", "follower") for entry in status["registry"]["servers"]) == servers:
                    seconds.setdefault("voting", time.monotonic() - start_time)
            await asyncio.sleep(POLL_INTERVAL_SECONDS)
    return seconds


def form_cluster(nodes: int, servers: int, isolation: str) -> dict[str, float]:
    with closing(Cluster(nodes, isolation=isolation, fresh=True, hardware=True)) as cluster:
        cluster_secret.create(cluster.folder / "cluster.secret")
        server_addresses = [cluster[number].address for number in range(1, servers + 1)]
        section = {"name": "bench", "servers": server_addresses, "secret": {"file": "cluster.secret"}}
        for node in cluster:
            node.file.write_text(f"{node.file.read_text()}cluster: {json.dumps(section)}\n")
        last = cluster[random.randint(1, servers)]
        others = random.sample([node for node in cluster if node is not last], nodes - 1)
        for node in others:
            node.start()
        for node in others:
            node.wait_up()
        time.sleep(random.uniform(2, 3))  # This lets the waiting nodes reach their maximum back-off.
        return asyncio.run(time_formation(others[0], last, nodes, servers))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=5, help="at least 2")
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--isolation", choices=("process", "inline"), default="process")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.nodes < max(2, options.servers) or not 1 <= options.servers <= 5 or options.rounds < 1:
        parser.error("use at least 2 nodes, 1 to 5 of them as servers, and at least 1 round")
    rounds = [form_cluster(options.nodes, options.servers, options.isolation) for _ in range(options.rounds)]
    result: dict[str, Any] = {}
    for milestone in MILESTONES:
        values = [entry[milestone] for entry in rounds]
        result[milestone] = {"min": min(values), "median": statistics.median(values), "max": max(values)}
    if options.json:
        print(json.dumps(result))
        return
    for milestone, title in MILESTONES.items():
        print("{:<22}{median:6.2f} s  ({min:.2f} to {max:.2f})".format(title, **result[milestone]))
    outcome = grade(result["online"]["median"], FLOOR_SECONDS, GOAL_SECONDS)
    print(f"floor {FLOOR_SECONDS:g} s, goal {GOAL_SECONDS:g} s: {outcome}")


if __name__ == "__main__":
    main()

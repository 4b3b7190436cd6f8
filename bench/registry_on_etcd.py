"""Measure the latency of a put through covey's etcd engine, and of a put by a direct etcd client, in the same run.

Both write 256-byte values, one at a time, to the same etcd member, in alternating turns. covey's client is on the
primary's node, and the direct client is aetcd.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import aetcd
from covey.testing import Cluster

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))

from support.registry.etcd import Etcd, running_etcd

FLOOR_RATIO, GOAL_RATIO = 2.5, 1.3
PUTS_PER_TURN = 50

VALUE = "x" * 256


async def time_puts(put: Callable[[int], Awaitable[Any]]) -> list[float]:
    """Return the milliseconds of each put of one turn."""
    latencies = []
    for number in range(PUTS_PER_TURN):
        start_time = time.perf_counter()
        await put(number)
        latencies.append((time.perf_counter() - start_time) * 1000)
    return latencies


async def compare_clients(cluster: Cluster, etcd: Etcd, seconds: float) -> dict[str, list[float]]:
    """Let the two clients take turns."""
    member = etcd.members[0]
    direct = aetcd.Client(member.addresses[0], member.port, options={"grpc.enable_http_proxy": 0})
    async with cluster[1].connect() as bus, direct:
        puts = {
            "covey": lambda number: bus.call("registry", "put", key=f"/app/{number}", value=VALUE),
            "direct": lambda number: direct.put(b"/direct/%d" % number, VALUE.encode()),
        }
        latencies: dict[str, list[float]] = {name: [] for name in puts}
        for put in puts.values():
            await time_puts(put)  # This is the warm-up.
        end_time = time.monotonic() + seconds
        while time.monotonic() < end_time:
            for name, put in puts.items():
                latencies[name] += await time_puts(put)
    return latencies


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, choices=(1, 3, 5), default=3, help="etcd members (default 3)")
    parser.add_argument("--servers", type=int, choices=(1, 3), default=3, help="registry servers (default 3)")
    parser.add_argument("--isolation", choices=("process", "inline"), default="process")
    parser.add_argument("--seconds", type=float, default=10.0, help="duration (default 10)")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    cluster = Cluster(options.servers, servers=options.servers, isolation=options.isolation)
    with running_etcd(options.members, ()) as etcd, closing(cluster):
        etcd.configure(cluster)
        cluster.up()
        latencies = asyncio.run(compare_clients(cluster, etcd, options.seconds))
    medians = {name: round(statistics.median(times), 3) for name, times in latencies.items()}
    ratio, load = round(medians["covey"] / medians["direct"], 2), round(os.getloadavg()[0], 2)
    if options.json:
        result = {"median_ms": medians, "ratio": ratio, "floor": FLOOR_RATIO, "goal": GOAL_RATIO, "load": load}
        print(json.dumps({"schema": "covey/bench.registry_on_etcd/1", **result}))
        return
    print(
        f"median put: covey {medians['covey']} ms, direct {medians['direct']} ms, {len(latencies['covey'])} puts each"
    )
    print(f"ratio {ratio} (floor {FLOOR_RATIO}, goal {GOAL_RATIO}); load {load}")


if __name__ == "__main__":
    main()

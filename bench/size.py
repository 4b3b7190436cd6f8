"""Measure restart time, memory and disk usage of a registry with many keys.

Every key is written twice, so that the log is compacted. All nodes are then killed and restarted. Restart time runs
from the start of the last server process until linearizable reads succeed (phase 1).
"""

import argparse
import asyncio
import json
import os
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.bus_systems import start_worker
from lib.registry_common import key_name
from lib.registry_covey import start_cluster
from lib.rounds import Log, describe_machine, progress_log, summarize

POLL_INTERVAL_SECONDS = 0.01
RESTART_TIMEOUT_SECONDS = 120.0
VALUE_BYTES = 256
GOALS = {"start": 3.0, "memory": 250.0}
"""Seconds until linearizable reads succeed, and MB for each registry process. The disk's goal depends on the data."""

DISK_ALLOWANCE_BYTES = 64 * 2**20
"""A replica may use this much in addition to three times the size of the data."""


def registry_pid(node: Node) -> int | None:
    return next((pid for pid, name in node.processes().items() if name == "covey:registry"), None)


def process_start_time(pid: int) -> float:
    """Return a process's start time on the clock of `time.monotonic`, with a resolution of 10 ms."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    return ticks / os.sysconf("SC_CLK_TCK")


def read_memory(pid: int) -> float:
    """Return a process's proportional set size in MB."""
    for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
        if line.startswith("Pss:"):
            return int(line.split()[1]) * 1024 / 1e6
    return 0.0


def replica_size(node: Node) -> int:
    """Return the bytes that a node's replica occupies on disk."""
    directories = list(node.state.glob("*/configuration/registry"))
    total = 0
    for path in (path for directory in directories for path in directory.iterdir()):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


async def wait_for_reads(node: Node) -> float:
    """Wait until a node reports that linearizable reads are possible, and return that time."""
    async with asyncio.timeout(RESTART_TIMEOUT_SECONDS):
        while True:
            try:
                async with node.connect() as bus:
                    while True:
                        with suppress(CoveyError):
                            status = await bus.call("registry", "status", timeout=5.0)
                            if status["phase"] in ("reads", "writes"):
                                return time.monotonic()
                        await asyncio.sleep(POLL_INTERVAL_SECONDS)
            except CoveyError:
                await asyncio.sleep(POLL_INTERVAL_SECONDS)


def time_restart(cluster: Cluster) -> dict[str, float]:
    """Kill and restart all nodes. Return the seconds until linearizable reads are possible."""
    for node in cluster:
        node.kill()
    launched = time.monotonic()
    for node in cluster:
        node.start()
    ready = asyncio.run(wait_for_reads(cluster[1]))
    processes = [pid for node in cluster if (pid := registry_pid(node))]
    seconds = {"start": ready - max(map(process_start_time, processes)), "daemon": ready - launched}
    cluster.wait_online(RESTART_TIMEOUT_SECONDS)
    return seconds


async def count_keys(node: Node) -> int:
    count, after = 0, ""
    async with node.connect() as bus:
        while items := (await bus.call("registry", "ls", prefix="/app/bench/", after=after, limit=1000))["items"]:
            count, after = count + len(items), items[-1]["key"]
    return count


def fill_registry(cluster: Cluster, client: Any, keys: int, log: Log) -> dict[str, float]:
    """Write every key twice in batches. Return the peak and the final size of the largest replica, in bytes."""
    sizes = []
    batch_size = max(keys // 10, 1)
    for turn in (1, 2):
        for first in range(0, keys, batch_size):
            client.request(do="fill", first=first, keys=min(batch_size, keys - first), modulo=keys)
            sizes.append(max(map(replica_size, cluster)))
        log(f"all keys written {turn} times: the replica uses {sizes[-1] / 1e6:.0f} MB")
    # A snapshot may still be in progress, so wait until the size is stable.
    deadline, previous_size = time.monotonic() + 10, sizes[-1]
    while time.monotonic() < deadline:
        time.sleep(0.5)
        size = max(map(replica_size, cluster))
        if size == previous_size:
            break
        previous_size = size
    return {"most": max(sizes), "last": max(map(replica_size, cluster))}


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    machine = describe_machine()
    with ExitStack() as stack:
        cluster = start_cluster(stack, options.servers)
        with ExitStack() as client_stack:
            client = start_worker(client_stack, "lib.registry_covey", "client", {"state": str(cluster[1].state)})
            sizes = fill_registry(cluster, client, options.keys, log)
        rounds = []
        for number in range(1, options.rounds + 1):
            rounds.append(time_restart(cluster))
            log(f"round {number}: phase 1 {rounds[-1]['start']:.2f} s after the start of the last server's process")
        used = [read_memory(pid) for node in cluster if (pid := registry_pid(node))]
        key_count = asyncio.run(count_keys(cluster[1]))
    data = options.keys * (VALUE_BYTES + len(key_name(0)))
    allowed = 3 * data + DISK_ALLOWANCE_BYTES
    start = summarize([result["start"] for result in rounds])
    return {
        "schema": "covey/bench.size/1",
        "machine": machine,
        "load": round(os.getloadavg()[0], 2),
        "servers": options.servers,
        "keys": options.keys,
        "there": key_count,
        "data": data,
        "start": start,
        "daemon": summarize([result["daemon"] for result in rounds]),
        "memory": {"most": max(used), "each": used},
        "disk": {**sizes, "allowed": allowed},
        "met": {
            "start": start["median"] <= GOALS["start"],
            "memory": max(used) <= GOALS["memory"],
            "disk": sizes["last"] <= allowed,
        },
    }


def format_report(report: dict[str, Any]) -> str:

    def grade(goal: str) -> str:
        return "met" if report["met"][goal] else "MISSED"

    start, daemon, sizes = report["start"], report["daemon"], report["disk"]
    return "\n".join(
        [
            "",
            f"{report['keys']:,} keys of {VALUE_BYTES} bytes, {report['servers']} server(s)",
            f"  phase 1 after the start of the last server's process: {start['median']:.2f} s "
            f"({start['min']:.2f}-{start['max']:.2f}), at most {GOALS['start']:g}: {grade('start')}",
            f"  phase 1 after the start of the daemons:               {daemon['median']:.2f} s "
            f"({daemon['min']:.2f}-{daemon['max']:.2f})",
            f"  memory (PSS) of a registry process: {report['memory']['most']:.0f} MB, at most {GOALS['memory']:g}: "
            f"{grade('memory')}",
            f"  disk per replica: {sizes['last'] / 1e6:.0f} MB, {sizes['most'] / 1e6:.0f} MB at peak; "
            f"allowed {sizes['allowed'] / 1e6:.0f}: {grade('disk')}",
            f"{report['there']:,} keys found after the last restart; "
            f"load {report['load']} on {report['machine']['cpus']} CPUs",
        ]
    )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure restart, memory and disk of a registry with many keys.")
    parser.add_argument("--servers", type=int, choices=(1, 3, 5), default=3, help="registry servers (default 3)")
    parser.add_argument("--keys", type=int, default=100_000, help="keys (default 100,000)")
    parser.add_argument("--rounds", type=int, default=5, help="restarts (default 5)")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.keys < 1 or options.rounds < 1:
        parser.error("--keys and --rounds must be positive")

    log = progress_log(options.json)

    report = measure(options, log)
    print(json.dumps(report) if options.json else format_report(report))
    if report["there"] != options.keys:
        sys.exit(f"bench/size.py: {report['there']} keys found, {options.keys} were written")


if __name__ == "__main__":
    main()

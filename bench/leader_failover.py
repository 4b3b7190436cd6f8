"""Measure the write outage after the Raft leader's node is killed, and check that no acknowledged write is lost.

A client on every node starts puts at a fixed interval. The outage lasts from SIGKILL until a put started after the
node's exit is acknowledged through one other node (`first`) or all of them (`every`). The node restarts and catches up
before the next kill. Finally, every acknowledged value is checked by a linearizable read and on each replica.
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from covey.bus.rpc.client import Client, connect
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.bus_common import read_commands, respond, run_worker
from lib.bus_systems import Worker, WorkerError, start_worker
from lib.registry_covey import start_cluster
from lib.rounds import Log, describe_machine, progress_log

PREFIX = "/app/failover/"
MAX_PUTS_IN_FLIGHT = 256

STABLE_SECONDS = 1.0
"""How long writes must succeed before the next kill."""

MAX_LAG_ENTRIES = 100
"""Writes continue, so a replica counts as caught up if it is at most this far behind."""

RECOVERY_TIMEOUT_SECONDS = 60.0
P99_GOAL_SECONDS = 3.0
"""The goal for the outage through the first node that recovers."""


class Writer:
    """Writes continuously and records when each put was acknowledged."""

    def __init__(self, bus: Client, node: int, interval: float) -> None:
        self._bus, self._node, self._interval = bus, node, interval
        self._tasks: set[asyncio.Task[None]] = set()
        self._number = 0
        self._acknowledged: list[tuple[float, float, str]] = []  # Start time, end time and key.
        self.errors: Counter[str] = Counter()
        self.put_acknowledged = asyncio.Event()

    async def write(self) -> None:
        """Start puts until cancelled."""
        while True:
            if len(self._tasks) < MAX_PUTS_IN_FLIGHT:
                self._number += 1
                task = asyncio.create_task(self._put(f"{PREFIX}{self._node}-{self._number:07d}"))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(self._interval)

    async def _put(self, key: str) -> None:
        start_time = time.monotonic()
        try:
            await self._bus.call("registry", "put", key=key, value=key)
        except CoveyError as error:
            self.errors[error.code] += 1
            return
        self._acknowledged.append((start_time, time.monotonic(), key))
        self.put_acknowledged.set()

    async def wait_for_put(self, moment: float) -> float:
        """Wait until a put that started at or after a recent moment is acknowledged, and return the time of that."""
        checked = max(len(self._acknowledged) - MAX_PUTS_IN_FLIGHT, 0)
        while True:
            self.put_acknowledged.clear()
            for start_time, end_time, _ in self._acknowledged[checked:]:
                if start_time >= moment:
                    return end_time
            checked = len(self._acknowledged)
            await self.put_acknowledged.wait()

    async def finish(self) -> list[str]:
        """Wait for the puts in flight, and return all acknowledged keys."""
        await asyncio.gather(*self._tasks)
        return [key for _, _, key in self._acknowledged]


async def writer(options: dict[str, Any]) -> None:
    """Run as the client of one node."""
    async with connect(options["state"]) as bus:
        client = Writer(bus, options["node"], options["every"])
        writer_task = asyncio.create_task(client.write())
        async for command in read_commands():
            if command["do"] == "after":
                respond(at=await client.wait_for_put(command["moment"]))
            else:
                writer_task.cancel()
                Path(options["keys"]).write_text("\n".join(await client.finish()))
                respond(errors=client.errors)


def start_writers(stack: ExitStack, cluster: Cluster, interval: float) -> dict[int, Worker]:
    """Start the client of every node."""
    writers = {}
    for node in cluster:
        keys = str(cluster.folder / f"keys-{node.number}")
        options = {"state": str(node.state), "node": node.number, "keys": keys, "every": interval}
        writers[node.number] = start_worker(stack, "leader_failover", "writer", options)
    return writers


def wait_for_replicas(cluster: Cluster, lag: int = MAX_LAG_ENTRIES) -> int:
    """Wait until all nodes are online and no replica is more than `lag` entries behind. Return the primary's number."""
    cluster.wait_online(RECOVERY_TIMEOUT_SECONDS)

    def caught_up(status: Any) -> bool:
        return status["writable"] and all(
            server["state"] in ("primary", "follower") and (server["lag"] or 0) <= lag for server in status["servers"]
        )

    primary: int = cluster[1].wait(
        "replicas to catch up", caught_up, RECOVERY_TIMEOUT_SECONDS, ask=("registry", "status")
    )["primary"]
    return primary


def freeze_node(node: Node) -> None:
    """Suspend all processes of a node, so that its connections stay open but silent, as those of a lost host do.

    The daemon is suspended first, because it would restart processes that seem to hang.
    """
    for pid in (node.pid, *(pid for pid in node.processes() if pid != node.pid)):
        os.kill(pid, signal.SIGSTOP)


def kill_leader(cluster: Cluster, writers: dict[int, Worker], frozen: bool) -> dict[str, float]:
    """Kill or freeze the primary's node. Return the write outage through the first other node and through all."""
    victim = wait_for_replicas(cluster)
    for worker in writers.values():
        worker.request(do="after", moment=time.monotonic())  # Every node must accept writes first.
    time.sleep(STABLE_SECONDS)
    others = [worker for number, worker in writers.items() if number != victim]
    kill_time = time.monotonic()
    if frozen:
        freeze_node(cluster[victim])
    else:
        cluster[victim].kill()
    exit_time = time.monotonic()  # The old leader may have acknowledged writes until now.
    for worker in others:
        worker.send(do="after", moment=exit_time)
    outages = [worker.receive()["at"] - kill_time for worker in others]
    if frozen:
        cluster[victim].kill()
    cluster[victim].start()
    return {"node": victim, "first": min(outages), "every": max(outages)}


async def read_all(cluster: Cluster, number: int, consistency: str) -> dict[str, str]:
    """Return the keys and values that a node reads."""
    values: dict[str, str] = {}
    async with cluster[number].connect() as bus:
        after = ""
        while items := (
            await bus.call("registry", "ls", prefix=PREFIX, consistency=consistency, after=after, limit=1000)
        )["items"]:
            values |= {item["key"]: item["value"] for item in items}
            after = items[-1]["key"]
    return values


def find_lost_keys(cluster: Cluster, keys: list[str]) -> dict[str, list[str]]:
    """Return the acknowledged keys that are missing or wrong, in a linearizable read and in each replica."""
    readers = {"linearizable": (1, "linear")} | {f"replica {node.number}": (node.number, "stale") for node in cluster}
    lost_keys = {}
    for name, (number, consistency) in readers.items():
        values = asyncio.run(read_all(cluster, number, consistency))
        lost_keys[name] = sorted(key for key in keys if values.get(key) != key)
    return lost_keys


def percentile(values: list[float], fraction: float) -> float:
    return sorted(values)[min(int(len(values) * fraction), len(values) - 1)]


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    machine = describe_machine()
    with ExitStack() as stack:
        cluster = start_cluster(stack, options.servers)
        try:
            writers = start_writers(stack, cluster, options.every)
            kills = []
            for number in range(1, options.kills + 1):
                kills.append(kill_leader(cluster, writers, options.freeze))
                log(
                    "kill {}: node {node}, accepted again after {first:.2f} s, everywhere {every:.2f} s".format(
                        number, **kills[-1]
                    )
                )
            wait_for_replicas(cluster)
            errors: Counter[str] = Counter()
            keys: list[str] = []
            for number, worker in writers.items():
                errors.update(worker.request(do="end")["errors"])
                keys += (cluster.folder / f"keys-{number}").read_text().split()
            wait_for_replicas(cluster, 0)
            lost_keys = find_lost_keys(cluster, keys)
        except WorkerError, AssertionError:
            cluster.show()
            raise
    summary = {
        row: {"p50": percentile(values, 0.5), "p99": percentile(values, 0.99), "max": max(values), "min": min(values)}
        for row in ("first", "every")
        if (values := [entry[row] for entry in kills])
    }
    return {
        "schema": "covey/bench.failover/1",
        "machine": machine,
        "load": round(os.getloadavg()[0], 2),
        "servers": options.servers,
        "ended_by": "SIGSTOP" if options.freeze else "SIGKILL",
        "kills": kills,
        **summary,
        "acknowledged": len(keys),
        "errors": dict(errors),
        "lost": lost_keys,
        "met": summary["first"]["p99"] <= P99_GOAL_SECONDS and not any(lost_keys.values()),
    }


def format_report(report: dict[str, Any]) -> str:
    rows = {"first": "through another node", "every": "through every other node"}
    times = f"{report['ended_by']} of the primary's node, {len(report['kills'])} times"
    lines = ["", f"seconds until a write was accepted again; {times}"]
    lines.append(f"  {'':<28}{'min':>8}{'p50':>8}{'p99':>8}{'max':>8}")
    for row, title in rows.items():
        values = report[row]
        lines.append(f"  {title:<28}" + "".join(f"{values[figure]:>8.2f}" for figure in ("min", "p50", "p99", "max")))
    missing = {reader: len(keys) for reader, keys in report["lost"].items()}
    lines.append(f"acknowledged writes: {report['acknowledged']:,}; lost: {missing}")
    lines.append(f"client errors: {report['errors'] or 'none'}")
    grade = "met" if report["met"] else "MISSED"
    lines.append(f"goal: p99 at most {P99_GOAL_SECONDS:g} s through another node and nothing lost: {grade}")
    lines.append(f"load {report['load']} on {report['machine']['cpus']} CPUs")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure write outages after the Raft leader's node is killed.")
    parser.add_argument("--servers", type=int, choices=(3, 5), default=3, help="registry servers (default 3)")
    parser.add_argument(
        "--every",
        type=float,
        default=0.02,
        help="seconds between a client's puts; sets the resolution (default 0.02)",
    )
    parser.add_argument("--kills", type=int, default=50, help="number of kills (default 50)")
    parser.add_argument(
        "--freeze", action="store_true", help="stop the node's processes (SIGSTOP) before they are killed"
    )
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.kills < 1 or options.every <= 0:
        parser.error("--kills and --every must be positive")

    log = progress_log(options.json)

    report = measure(options, log)
    print(json.dumps(report) if options.json else format_report(report))
    if any(report["lost"].values()):
        sys.exit(1)


if __name__ == "__main__":
    if sys.argv[1:2] == ["writer"]:
        run_worker({"writer": writer})
    else:
        main()

"""Measure group joins, strong and fast messages, votes and failure detection on a three-node CURVE cluster.

Members run in this process, except those that are killed.
"""

import argparse
import asyncio
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

from covey.components.client.connection import Connection, connect
from covey.components.client.groups import Group, GroupEvents
from covey.testing import Cluster
from lib.rounds import describe_machine

NODES = 3
BODY = "x" * 100
MEMBER_TIMEOUT_SECONDS = 300.0

MESSAGES_IN_FLIGHT = 64

VICTIM_PROGRAM = """
import asyncio, sys
from covey.components.client.connection import connect

async def main():
    async with connect(sys.argv[1]) as bus:
        await bus.call("groups", "join", group=sys.argv[2])
        print("in", flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


MEMBERS_PROGRAM = """
import asyncio, json, sys, time
from contextlib import AsyncExitStack
from covey.components.client.connection import connect
from covey.components.client.groups import Group
from covey.errors import Timeout

state, names, count = sys.argv[1], sys.argv[2].split(","), int(sys.argv[3])

def report(**fields):
    print(json.dumps({"at": time.perf_counter(), **fields}), flush=True)

async def member(bus, name, counts):
    group = Group(bus, name)
    while group.me is None:
        try:
            await group.__aenter__()
        except Timeout:  # The outcome is unknown, but a join is idempotent.
            pass
    counts["joined"] = counts.get("joined", 0) + 1
    if counts["joined"] == count * len(names):
        report(joined=True, cpu_seconds=time.process_time())
    async for event in group:
        if event.kind == "message":
            counts[event.body] = counts.get(event.body, 0) + 1
            if counts[event.body] == count * len(names):
                report(received=event.body)

async def main():
    counts = {}
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        for _ in range(count):
            bus = await stack.enter_async_context(connect(state))
            for name in names:
                tasks.create_task(member(bus, name, counts))

asyncio.run(main())
"""
"""Runs `count` connections that each join all the named groups."""


class MemberProcess:
    """A process of group members and its output."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.cpu_seconds = 0.0

    @classmethod
    async def start(cls, state: str, names: Sequence[str], count: int) -> MemberProcess:
        """Start the process, without waiting for its members to join."""
        argv = [sys.executable, "-c", MEMBERS_PROGRAM, state, ",".join(names), str(count)]
        return cls(await asyncio.create_subprocess_exec(*argv, stdout=asyncio.subprocess.PIPE))

    async def wait_for(self, key: str, value: Any = True) -> float:
        """Read the output until it reports `value` for `key`, and return the time of that report."""
        assert self.process.stdout is not None
        async with asyncio.timeout(MEMBER_TIMEOUT_SECONDS):
            while line := await self.process.stdout.readline():
                message = json.loads(line)
                self.cpu_seconds = message.get("cpu_seconds", self.cpu_seconds)
                if message.get(key) == value:
                    return float(message["at"])
        raise AssertionError("the member process exited")

    async def kill(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


def summarize_ms(values: list[float]) -> dict[str, float]:
    """Return the median, p99 and maximum of durations, in milliseconds."""
    ordered = sorted(value * 1000 for value in values)
    p99 = ordered[min(len(ordered) - 1, round(0.99 * len(ordered)))]
    return {"n": len(ordered), "p50": statistics.median(ordered), "p99": p99, "max": ordered[-1]}


async def time_call(work: Callable[[], Awaitable[Any]]) -> float:
    start_time = time.perf_counter()
    await work()
    return time.perf_counter() - start_time


async def measure_rate(count: int, work: Callable[[int], Awaitable[Any]]) -> float:
    """Return the operations per second with `MESSAGES_IN_FLIGHT` of them running at all times."""
    numbers = iter(range(count))

    async def worker() -> None:
        for number in numbers:
            await work(number)

    return count / await time_call(lambda: asyncio.gather(*(worker() for _ in range(min(MESSAGES_IN_FLIGHT, count)))))


class Bench:
    """One run on one cluster."""

    def __init__(self, cluster: Cluster, stack: AsyncExitStack, count: int) -> None:
        self._cluster = cluster
        self._states = [str(node.state) for node in cluster]
        self._stack = stack
        self._count = count

    async def connect(self, node: int) -> Connection:
        return await self._stack.enter_async_context(connect(self._states[node]))

    async def add_member(self, node: int, name: str) -> Group:
        """Return a new member of a group, on a connection of its own."""
        return await self._stack.enter_async_context((await self.connect(node)).group(name))

    async def measure_joins(self) -> dict[str, float]:
        """Time many clients that join one group at once, and one client that joins many groups in sequence."""
        connections = [await self.connect(n % NODES) for n in range(self._count // 5)]
        elapsed = await time_call(
            lambda: asyncio.gather(*(bus.call("groups", "join", group="bench.many") for bus in connections))
        )
        await asyncio.gather(*(bus.call("groups", "leave", group="bench.many") for bus in connections))
        bus, group_count = connections[0], self._count // 5
        latencies = [
            await time_call(lambda n=n: bus.call("groups", "join", group=f"bench.{n}")) for n in range(group_count)
        ]
        return {
            "one_group_per_s": len(connections) / elapsed,
            **{f"single_ms_{figure}": v for figure, v in summarize_ms(latencies).items()},
        }

    async def measure_messages(self, fast: bool) -> dict[str, float]:
        """Time one member's broadcasts: one at a time, and then pipelined until all members have received them."""
        name = f"bench.{'fast' if fast else 'strong'}"
        members = [await self.add_member(node, name) for node in range(NODES)]
        sender = members[1]
        await sender.broadcast(BODY, fast=fast)
        latencies = [await time_call(lambda: sender.broadcast(BODY, fast=fast)) for _ in range(self._count // 5)]
        receivers = [asyncio.ensure_future(self._receive(member, self._count)) for member in members]
        start_time = time.perf_counter()
        send_rate = await measure_rate(self._count, lambda n: sender.broadcast(f"{n} {BODY}", fast=fast))
        await asyncio.gather(*receivers)
        delivery_rate = self._count / (time.perf_counter() - start_time)
        return {
            "sent_per_s": send_rate,
            "seen_by_all_per_s": delivery_rate,
            **{f"single_ms_{figure}": v for figure, v in summarize_ms(latencies).items()},
        }

    @staticmethod
    async def _receive(member: Group, count: int) -> None:
        remaining = count
        async for event in member:
            remaining -= event.kind == "message" and event.body != BODY
            if remaining == 0:
                return

    async def measure_votes(self, phases: int) -> dict[str, float]:
        """Time proposals with one voting member on each node."""
        members = [await self.add_member(node, f"bench.votes{phases}") for node in range(NODES)]
        for member in members:
            member.vote(lambda proposal: "continue" if proposal.phase < proposal.phases else "approve")
        await members[0].propose("warm up", phases=phases)
        return summarize_ms(
            [await time_call(lambda: members[1].propose("x", phases=phases)) for _ in range(self._count // 10)]
        )

    async def measure_member_failures(self, times: int) -> dict[str, dict[str, float]]:
        """Time from SIGKILL of a member's process to the event at watchers on the same node and on the others."""
        delays: dict[str, list[float]] = {"same_node": [], "other_nodes": []}
        for _ in range(times):
            watchers = [GroupEvents(await self.connect(node), "bench.dead") for node in range(NODES)]
            for watcher in watchers:
                await watcher.begin()
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", VICTIM_PROGRAM, self._states[2], "bench.dead", stdout=asyncio.subprocess.PIPE
            )
            detections = [asyncio.ensure_future(self._wait_for_failure(watcher)) for watcher in watchers]
            assert process.stdout is not None
            await process.stdout.readline()
            kill_time = time.perf_counter()
            process.send_signal(signal.SIGKILL)
            detection_times = await asyncio.gather(*detections)
            await process.wait()
            delays["same_node"].append(detection_times[2] - kill_time)
            delays["other_nodes"] += [detection_time - kill_time for detection_time in detection_times[:2]]
        return {location: summarize_ms(values) for location, values in delays.items()}

    def _node_cpu_seconds(self) -> float:
        fields = [
            Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2] for n in self._cluster for pid in n.processes()
        ]
        return sum(int(stat.split()[11]) + int(stat.split()[12]) for stat in fields) / os.sysconf("SC_CLK_TCK")

    async def measure_many_members(self, names: Sequence[str], members_per_node: int) -> dict[str, float]:
        """Measure groups with many members.

        All members join, and receive one message in each group, or ten more if there is only one group. Then the
        members on one node are killed, and a watcher on another node waits for the last of their failures.
        """
        start_time, before = time.perf_counter(), self._node_cpu_seconds()
        processes = [await MemberProcess.start(state, names, members_per_node) for state in self._states]
        for process in processes:
            self._stack.push_async_callback(process.kill)
        join_time = max([await process.wait_for("joined") for process in processes]) - start_time
        cpu_times = {
            "joined_nodes_work_s": self._node_cpu_seconds() - before,
            "joined_members_work_s": sum(process.cpu_seconds for process in processes),
        }
        bus = await self.connect(0)

        async def broadcast(name: str, text: str) -> None:
            await bus.call("groups", "broadcast", group=name, body=text, outside=True, timeout=60.0)

        start_time = time.perf_counter()
        await asyncio.gather(*(broadcast(name, "all") for name in names))
        send_time = time.perf_counter() - start_time
        delivery_time = max([await process.wait_for("received", "all") for process in processes]) - start_time
        figures = {"joined_s": join_time, **cpu_times, "one_each_said_s": send_time, "one_each_heard_s": delivery_time}
        if len(names) == 1:
            times = []
            for number in range(10):
                start_time = time.perf_counter()
                await broadcast(names[0], str(number))
                times.append(
                    max([await process.wait_for("received", str(number)) for process in processes]) - start_time
                )
            figures |= {f"heard_by_all_ms_{figure}": v for figure, v in summarize_ms(times).items()}
        watchers = [GroupEvents(bus, name) for name in names]
        for watcher in watchers:
            await watcher.begin()
        start_time = time.perf_counter()
        await processes[2].kill()
        await asyncio.gather(*(self._wait_for_failures(watcher, members_per_node) for watcher in watchers))
        figures["failed_s"] = time.perf_counter() - start_time
        for process in processes:
            await process.kill()
        return figures

    async def measure_node_failures(self, times: int) -> dict[str, float]:
        """Time from SIGKILL of a node's daemon to the failure event of its member at watchers on the other nodes."""
        delays: list[float] = []
        for _ in range(times):
            watchers = [GroupEvents(await self.connect(node), "bench.node") for node in (0, 1)]
            for watcher in watchers:
                await watcher.begin()
            async with connect(self._states[2]) as bus:
                await bus.call("groups", "join", group="bench.node")
                detections = [asyncio.ensure_future(self._wait_for_failure(watcher)) for watcher in watchers]
                kill_time = time.perf_counter()
                await asyncio.to_thread(self._cluster[3].kill)
                delays += [detection_time - kill_time for detection_time in await asyncio.gather(*detections)]
            self._cluster[3].start()
            await asyncio.to_thread(self._cluster.wait_online)
        return summarize_ms(delays)

    @staticmethod
    async def _wait_for_failures(watcher: GroupEvents, count: int) -> None:
        async with asyncio.timeout(MEMBER_TIMEOUT_SECONDS):
            async for event in watcher:
                count -= len(event.who) if event.kind == "failed" else 0
                if count <= 0:
                    return

    @staticmethod
    async def _wait_for_failure(watcher: GroupEvents) -> float:
        async for event in watcher:
            if event.kind == "failed":
                break
        return time.perf_counter()


async def measure(cluster: Cluster, options: argparse.Namespace) -> dict[str, Any]:
    async with AsyncExitStack() as stack:
        bench = Bench(cluster, stack, options.count)
        figures: dict[str, Any] = {"machine": describe_machine()}
        if options.members:
            figures[f"{options.members} members"] = await bench.measure_many_members(
                ["bench.crowd"], -(-options.members // NODES)
            )
        if options.groups:
            figures[f"{options.groups} groups"] = await bench.measure_many_members(
                [f"bench.g{n}" for n in range(options.groups)], 1
            )
        if options.members or options.groups:
            return figures
        return figures | {
            "joins": await bench.measure_joins(),
            "strong": await bench.measure_messages(fast=False),
            "fast": await bench.measure_messages(fast=True),
            "vote_one_phase_ms": await bench.measure_votes(1),
            "vote_two_phases_ms": await bench.measure_votes(2),
            "failure_leave_ms": await bench.measure_member_failures(options.kills),
            **({"node_death_ms": await bench.measure_node_failures(options.deaths)} if options.deaths else {}),
        }


def format_report(report: dict[str, Any]) -> str:
    lines = []
    for row, figures in report.items():
        for name, value in figures.items():
            formatted = (
                " ".join(f"{figure} {v:.3g}" for figure, v in value.items()) if isinstance(value, dict) else value
            )
            lines.append(f"{row:20} {name:18} {formatted if isinstance(formatted, str) else f'{formatted:.4g}'}")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the groups of a cluster of three nodes on this machine.")
    parser.add_argument("--count", type=int, default=2000, help="messages of each kind (default 2000)")
    parser.add_argument("--kills", type=int, default=20, help="members killed (default 20)")
    parser.add_argument("--deaths", type=int, default=5, help="number of node kills (default 5)")
    parser.add_argument("--members", type=int, default=0, help="only measure one group with this many members")
    parser.add_argument("--groups", type=int, default=0, help="only measure this many three-member groups")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args(arguments)
    cluster = Cluster(NODES, isolation="process", mode="curve")
    with closing(cluster):
        cluster.up()
        figures = asyncio.run(measure(cluster, options))
    print(json.dumps(figures) if options.json else format_report(figures))


if __name__ == "__main__":
    main()

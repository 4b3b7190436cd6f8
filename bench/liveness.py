"""Measure failure detection time and probe overhead on real nodes, in simulation, and for Serf.

Detection time runs from SIGKILL until every other node has a view without the dead node, or every Serf agent logs the
failure. Probes are counted on the idle cluster. CPU time is measured on the first and last node, where liveness has its
own process.
"""

import argparse
import asyncio
import json
import os
import queue
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from covey.testing import Cluster, Node
from lib.rounds import Log, describe_machine, progress_log, summarize

TIMEOUT_SECONDS = 60.0
DETECTION_GOAL_SECONDS = 3.0
"""The p99 of the time until all nodes have detected a failure."""

MESSAGE_RATE_GOAL = 45.0
"""Probes sent and received per second, for each node and network."""

CPU_SHARE_GOAL = 0.01
"""The fraction of a core that a node's liveness component may use."""


class ViewWatchers:
    """Tracks each node's membership view and the time of each removal."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._view_changed = asyncio.Condition()
        self.members: dict[int, set[int]] = {}
        self.removal_times: dict[tuple[int, int], float] = {}

    async def __aenter__(self) -> ViewWatchers:
        for node in self._cluster:
            self.watch(node)
        await self._wait_until(lambda: len(self.members) == len(self._tasks))
        return self

    async def __aexit__(self, *_: object) -> None:
        for number in list(self._tasks):
            await self.unwatch(number)

    def watch(self, node: Node) -> None:
        self._tasks[node.number] = asyncio.create_task(self._watch(node))

    async def unwatch(self, number: int) -> None:
        task = self._tasks.pop(number)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        self.members.pop(number, None)

    async def _watch(self, node: Node) -> None:
        async with node.connect() as bus, bus.subscribe("liveness.view") as events:
            async for event in events:
                timestamp = time.monotonic()
                if not event.welcome:
                    self.removal_times.update(
                        {(node.number, member["number"]): timestamp for member in event.body["left"]}
                    )
                self.members[node.number] = {member["number"] for member in event.body["members"]}
                async with self._view_changed:
                    self._view_changed.notify_all()

    async def wait_for_removal(self, victim: int, numbers: Sequence[int]) -> None:
        """Wait until the given nodes have removed the victim from their views. Raises TimeoutError."""
        await self._wait_until(lambda: all((number, victim) in self.removal_times for number in numbers))

    async def wait_for_member(self, number: int, numbers: Sequence[int]) -> None:
        """Wait until the given nodes have node `number` in their views. Raises TimeoutError."""
        await self._wait_until(lambda: all(number in self.members.get(observer, ()) for observer in numbers))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS), self._view_changed:
            await self._view_changed.wait_for(condition)


async def kill_nodes(cluster: Cluster, times: int, log: Log) -> list[list[float]]:
    """Kill and restart a node `times` times. For each kill, return the detection time on every other node."""
    delays: list[list[float]] = []
    count = len(list(cluster))
    async with ViewWatchers(cluster) as watchers:
        for number in range(times):
            victim = count - number % (count - 1)  # Node 1 is spared, since its loss would cause an election.
            others = [node.number for node in cluster if node.number != victim]
            await watchers.unwatch(victim)
            watchers.removal_times.clear()
            start_time = time.monotonic()
            await asyncio.to_thread(cluster[victim].kill)
            await watchers.wait_for_removal(victim, others)
            delays.append([watchers.removal_times[n, victim] - start_time for n in others])
            log(f"covey, {count} nodes: all detected in {max(delays[-1]):.2f} s, the first in {min(delays[-1]):.2f} s")
            cluster[victim].start()
            await asyncio.to_thread(cluster[victim].wait_online, TIMEOUT_SECONDS)
            watchers.watch(cluster[victim])
            await watchers.wait_for_member(victim, [*others, victim])
    return delays


def summarize_with_p99(values: list[float]) -> dict[str, float]:
    """Return the median, minimum, maximum and p99, which is the maximum if there are fewer than 100 values."""
    ordered = sorted(values)
    return {**summarize(values), "p99": ordered[-(-99 * len(ordered) // 100) - 1]}


def measure_idle(cluster: Cluster, seconds: float) -> dict[str, Any]:
    """Return the probe rate for each node and network of an idle cluster, and the CPU share of liveness.

    The share can be measured only on nodes where liveness has its own process.
    """

    def sample() -> list[tuple[float, int, int, float | None]]:
        samples = []
        for node in cluster:
            status = node.call("liveness", "status")
            probes = status["probes"]
            count = probes.get("sent", 0) + probes.get("received", 0)
            samples.append((time.monotonic(), count, len(status["networks"]), liveness_cpu_seconds(node)))
        return samples

    first_samples = sample()
    time.sleep(seconds)
    rates, shares = [], {}
    for node, (earlier_time, count, networks, cpu), (now, later_count, _, later_cpu) in zip(
        cluster, first_samples, sample(), strict=True
    ):
        rates.append((later_count - count) / (now - earlier_time) / max(1, networks))
        if cpu is not None and later_cpu is not None:
            shares[node.number] = (later_cpu - cpu) / (now - earlier_time)
    return {"messages": summarize(rates), "share": max(shares.values()), "share_leader": shares[1]}


def liveness_cpu_seconds(node: Node) -> float | None:
    """Return the CPU seconds of a node's liveness process, or None if liveness runs inline."""
    for pid in node.processes():
        fields = Path(f"/proc/{pid}/stat").read_text()
        if "(covey:liveness)" in fields:
            ticks = fields.rpartition(")")[2].split()
            return (int(ticks[11]) + int(ticks[12])) / os.sysconf("SC_CLK_TCK")
    return None


def start_in_sequence(cluster: Cluster) -> None:
    """Start the nodes one at a time, because fifty simultaneous starts would saturate two cores for minutes."""
    first = cluster[1]
    for node in cluster:
        node.start()
        node.wait_up()
        if node is first:
            first.call("dcm", "cluster_define", name="lab")
        else:
            first.define(node, name=node.name, number=node.number)
        node.wait_online(TIMEOUT_SECONDS)
    cluster.wait_online(TIMEOUT_SECONDS)


def measure_covey(count: int, options: argparse.Namespace, log: Log) -> dict[str, Any]:
    with ExitStack() as stack:
        cluster = Cluster(count, isolation="inline", mode="curve")
        stack.callback(cluster.close)
        for number in (1, count):  # The CPU time of liveness is measurable only if it has its own process.
            cluster[number].file.write_text(
                cluster[number].file.read_text().replace("isolation: inline", "isolation: process")
            )
        start_in_sequence(cluster)
        time.sleep(options.seconds)  # The first probes are not typical, because their keys are not known yet.
        report: dict[str, Any] = {"nodes": count, **measure_idle(cluster, options.seconds)}
        log(f"covey, {count} nodes: {report['messages']['max']:.1f} messages/s, CPU {report['share']:.2%}")
        times = asyncio.run(kill_nodes(cluster, options.kills, log))
    return {
        **report,
        "first": summarize_with_p99([min(delays) for delays in times]),
        "all": summarize_with_p99([max(delays) for delays in times]),
    }


class SerfAgent:
    """A Serf agent and its log."""

    def __init__(self, number: int, port: int) -> None:
        self.address = f"127.3.0.{number}"
        argv = [
            "serf",
            "agent",
            f"-node=n{number}",
            f"-bind={self.address}:{port}",
            f"-rpc-addr={self.address}:{port + 1}",
        ]
        argv += ["-profile=lan", *([f"-join=127.3.0.1:{port}"] if number > 1 else [])]
        self.process = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, bufsize=1)
        self.log_lines: queue.Queue[tuple[float, str]] = queue.Queue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            self.log_lines.put((time.monotonic(), line))

    def wait_for_line(self, text: str) -> float:
        """Read the log up to a line that contains `text`, and return the time of that line."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            timestamp, line = self.log_lines.get(timeout=max(0.01, deadline - time.monotonic()))
            if text in line:
                return timestamp

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()
        self._reader.join()
        if self.process.stdout:
            self.process.stdout.close()


@contextmanager
def running_agents(count: int, port: int) -> Iterator[dict[int, SerfAgent]]:
    """Run Serf agents that have joined one cluster."""
    agents_by_number: dict[int, SerfAgent] = {}
    try:
        for number in range(1, count + 1):
            agents_by_number[number] = SerfAgent(number, port)
            if number == 1:
                agents_by_number[1].wait_for_line("Serf agent starting")
        for _ in range(2, count + 1):
            agents_by_number[1].wait_for_line("EventMemberJoin")
        time.sleep(5)  # Let the membership spread by gossip.
        yield agents_by_number
    finally:
        for agent in agents_by_number.values():
            agent.kill()


def measure_serf(count: int, options: argparse.Namespace, log: Log) -> dict[str, Any]:
    """Measure Serf with its LAN profile, which probes once a second as covey does."""
    times = []
    with running_agents(count, options.serf_port) as agents_by_number:
        for number in range(options.kills):
            victim = count - number % (count - 1)
            start_time = time.monotonic()
            agents_by_number.pop(victim).kill()
            times.append(
                [
                    agent.wait_for_line(f"EventMemberFailed: n{victim} ") - start_time
                    for agent in agents_by_number.values()
                ]
            )
            log(f"Serf, {count} nodes: all detected in {max(times[-1]):.2f} s, the first in {min(times[-1]):.2f} s")
            agents_by_number[victim] = SerfAgent(victim, options.serf_port)
            for agent in agents_by_number.values():
                if agent is not agents_by_number[victim]:
                    agent.wait_for_line(f"EventMemberJoin: n{victim} ")
    return {
        "nodes": count,
        "first": summarize_with_p99([min(delays) for delays in times]),
        "all": summarize_with_p99([max(delays) for delays in times]),
    }


def measure_simulation(count: int, log: Log) -> dict[str, Any]:
    """Simulate the failure of one node, and of a tenth of all nodes, in virtual time."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
    from support.liveness.scale import SCENARIOS

    report: dict[str, Any] = {"nodes": count}
    for name in ("one killed", "10 % killed", "10 % without power"):
        start_time = time.process_time()
        outcome = SCENARIOS[name](count)
        report[name] = {
            "after": outcome["after"],
            "removed": outcome["removed"],
            "work": time.process_time() - start_time,
        }
        seconds, removed = outcome["after"], outcome["removed"]
        log(f"simulated, {count} nodes, {name}: one view after {seconds:.2f} s with {removed} removed")
    return report


def measure(options: argparse.Namespace, log: Log) -> dict[str, Any]:
    report: dict[str, Any] = {"schema": "covey/bench.liveness/1", "machine": describe_machine()}
    report["covey"] = [measure_covey(count, options, log) for count in options.nodes]
    has_serf = options.serf_port > 0 and shutil.which("serf") is not None
    report["not_measured"] = {} if has_serf else {"serf": "serf is not installed (apt-get install serf), or disabled"}
    report["serf"] = [measure_serf(count, options, log) for count in options.nodes] if has_serf else []
    report["simulated"] = [measure_simulation(count, log) for count in options.simulated]
    goals = []
    for number, result in enumerate(report["covey"]):
        goals.append(
            (f"{result['nodes']} nodes, detection time, p99 (s)", result["all"]["p99"], DETECTION_GOAL_SECONDS)
        )
        goals.append((f"{result['nodes']} nodes, messages/s", result["messages"]["max"], MESSAGE_RATE_GOAL))
        goals.append((f"{result['nodes']} nodes, CPU share", result["share"], CPU_SHARE_GOAL))
        if has_serf:
            goals.append(
                (
                    f"{result['nodes']} nodes, half of Serf (s)",
                    result["all"]["p99"],
                    report["serf"][number]["all"]["median"] / 2,
                )
            )
    report["goals"] = [
        {"what": title, "found": value, "at_most": limit, "met": value <= limit} for title, value, limit in goals
    ]
    report["load"] = round(os.getloadavg()[0], 2)
    return report


def format_report(report: dict[str, Any]) -> str:
    lines = [
        "",
        "seconds from SIGKILL until detection",
        f"  {'':<22}{'first':>10}{'all':>10}{'p99':>10}{'worst':>10}",
    ]
    for system in ("covey", "serf"):
        for result in report[system]:
            values = (result["first"]["median"], result["all"]["median"], result["all"]["p99"], result["all"]["max"])
            lines.append(
                f"  {system + ', ' + str(result['nodes']) + ' nodes':<22}" + "".join(f"{v:>10.2f}" for v in values)
            )
    for result in report["goals"]:
        grade = "met" if result["met"] else "MISSED"
        lines.append(f"  {result['what']}: {result['found']:.3g}, at most {result['at_most']:.3g}: {grade}")
    lines += [f"  {reason}" for reason in report["not_measured"].values()]
    lines.append(f"load {report['load']} on {report['machine']['cpus']} CPUs")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure failure detection time and probe overhead.")

    def parse_sizes(text: str) -> list[int]:
        return [int(size) for size in text.split(",") if size]

    parser.add_argument(
        "--nodes", type=parse_sizes, metavar="N,N", default="3,10", help="sizes of real clusters (default 3,10)"
    )
    parser.add_argument(
        "--simulated", type=parse_sizes, metavar="N,N", default="100,1000", help="sizes simulated (default 100,1000)"
    )
    parser.add_argument("--kills", type=int, default=10, help="number of kills (default 10)")
    parser.add_argument("--seconds", type=float, default=5.0, help="how long probes are counted (default 5)")
    parser.add_argument(
        "--serf-port", type=int, default=17946, help="first of two free ports (default 17946); 0: no Serf"
    )
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)

    log = progress_log(options.json)

    report = measure(options, log)
    print(json.dumps(report) if options.json else format_report(report))


if __name__ == "__main__":
    main()

"""Measure a node's idle CPU time, memory, start time and move time, in both isolation modes.

Idle figures come from a three-node cluster, beside three etcd members. `--chaos N` instead moves a node N times under
load with random kills, checks that it always ends in exactly one cluster, and counts leaked processes and files.
`--cluster 3,10,30` measures a simultaneous start of all nodes. `--beside PYTHON` compares the idle figures with those
of another installation, such as a release, whose cluster runs at the same time.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import psutil
from boot import time_boot
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.bus_systems import find_program
from lib.registry_etcd import start_etcd_members
from lib.rounds import Log, progress_log

Processes = dict[int, str]
"""The names of a node's processes, by process id."""

GOALS = {"move": 300.0, "client": 0.5, "server": 1.0, "follower": 1.0, "start": 1.5}
"""`move` is in milliseconds, `start` in seconds, and the others are idle CPU time in percent of a core."""

SETTLE_SECONDS = 70.0
"""A new cluster is idle only after the links used to define its nodes have closed, which takes 60 s."""

CLUSTER_START_GOAL_SECONDS = 30.0
MEMORY_GOALS_MB = {"process": 100, "inline": 45}

MOVE_PAUSE_SECONDS = 1.5
"""The other nodes finish reacting to a move within this time."""


def start_two_clusters(nodes: int, isolation: str) -> Cluster:
    """Start clusters A and B of `nodes` nodes each, and one more node that is defined in both and online in A."""
    cluster = Cluster(2 * nodes + 1, isolation=isolation, fresh=True, hardware=True)
    try:
        for node in cluster:
            node.start()
        for node in cluster:
            node.wait_up()
        moving_node = cluster[2 * nodes + 1]
        for name, first in (("A", 1), ("B", nodes + 1)):
            first_node = cluster[first]
            first_node.call("dcm", "cluster_define", name=name)
            first_node.wait_online()
            for number in range(first + 1, first + nodes):
                first_node.define(cluster[number])
            first_node.define(moving_node)
        for node in cluster:
            node.wait_online()
    except BaseException:
        cluster.close()
        raise
    return cluster


def summarize(values: Sequence[float], digits: int = 1) -> dict[str, float]:
    return {
        "min": round(min(values), digits),
        "median": round(statistics.median(values), digits),
        "max": round(max(values), digits),
    }


# Moves


def measure_moves(node: Node, rounds: int, log: Log) -> dict[str, Any]:
    """Move a node back and forth, and return the total and per-step times. The first two moves are a warm-up."""
    results = []
    for number in range(rounds + 2):
        time.sleep(MOVE_PAUSE_SECONDS)
        results.append(node.call("dcm", "node_move", to="BA"[number % 2], timeout=90.0))
        log(f"move {number - 1 if number > 1 else 'cold'}: {results[-1]['ms']:.0f} ms")
    counted = results[2:]
    steps: dict[str, list[float]] = {step["step"]: [] for step in counted[0]["steps"]}
    for result in counted:
        for step in result["steps"]:
            steps[step["step"]].append(step["ms"])
    return {
        "ms": summarize([result["ms"] for result in counted]),
        "steps": {name: summarize(ms) for name, ms in steps.items()},
    }


# The cost of a node


def read_memory(processes: Processes) -> dict[str, float]:
    """Return the memory (PSS, MB) of each process of a node, and their sum under ""."""
    megabytes: dict[str, float] = {}
    for pid, name in processes.items():
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                megabytes[name] = round(megabytes.get(name, 0.0) + int(line.split()[1]) / 1024, 1)
    return {"": round(sum(megabytes.values()), 1), **megabytes}


def read_cpu_usage(processes: Processes) -> dict[tuple[str, str], tuple[float, int]]:
    """Return the CPU seconds and the voluntary context switches of a node's threads, by process name and thread id."""
    usage = {}
    for pid, name in processes.items():
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
                used = int((thread / "schedstat").read_text().split()[0]) / 1e9
                sleeps = int((thread / "status").read_text().split("voluntary_ctxt_switches:")[1].split()[0])
                usage[name, thread.name] = used, sleeps
    return usage


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, including that of its threads that have ended."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def measure_idle(nodes: Sequence[Processes], seconds: float) -> list[dict[str, dict[str, float]]]:
    """Return the idle CPU share in percent and the wake-ups per second of each node's processes.

    The totals of a node are under "".
    """
    before = [(read_cpu_usage(node), time.monotonic()) for node in nodes]
    used_before = {pid: read_cpu_seconds(pid) for node in nodes for pid in node}
    time.sleep(seconds)
    results = []
    for node, (earlier, start_time) in zip(nodes, before, strict=True):
        now, elapsed = read_cpu_usage(node), time.monotonic() - start_time
        by_process = {name: {"share": 0.0, "wakes": 0.0} for name in node.values()}
        for pid, name in node.items():
            by_process[name]["share"] += 100 * (read_cpu_seconds(pid) - used_before[pid]) / elapsed
        for (name, thread), (_, sleeps) in now.items():
            _, sleeps_before = earlier.get((name, thread), (0.0, 0))
            by_process[name]["wakes"] += (sleeps - sleeps_before) / elapsed
        by_process[""] = {
            figure: sum(figures[figure] for figures in by_process.values()) for figure in ("share", "wakes")
        }
        results.append(
            {
                name: {figure: round(value, 3) for figure, value in figures.items()}
                for name, figures in sorted(by_process.items())
            }
        )
    return results


def measure_starts(cluster: Cluster, rounds: int, log: Log) -> dict[str, Any]:
    """Restart the last node, and return the seconds until it is online. The first round is a warm-up.

    `cpu` is the CPU time of the start, which is less sensitive to background load.
    """
    node = list(cluster)[-1]
    durations, cpu_times = [], []
    for number in range(rounds + 1):
        node.stop()
        durations.append(asyncio.run(time_boot(node, cluster[1]))["online"])
        cpu_times.append(sum(used for used, _ in read_cpu_usage(node.processes()).values()))
        log(f"start {number or 'cold'}: {durations[-1]:.2f} s, {cpu_times[-1]:.2f} s CPU time")
    return {**summarize(durations[1:], 2), "cpu": summarize(cpu_times[1:], 2)}


def measure_three_nodes(options: Any, isolation: str, log: Log) -> dict[str, Any]:
    """Measure a cluster of three nodes, and three etcd members beside it if etcd is installed."""
    with closing(Cluster(3, isolation=isolation, servers=options.servers, fresh=True, hardware=True)) as cluster:
        cluster.up()
        with contextlib.ExitStack() as stack:
            members = start_etcd_members(stack, cluster.folder, 3)[1] if options.idle and find_program("etcd") else []
            log(f"three nodes are up ({isolation}); idling for {options.settle + options.idle:.0f} s")
            time.sleep(options.settle)
            primary = cluster[cluster[1].call("registry", "status")["primary"]]
            other = [node for node in cluster if node is not primary][-1]
            nodes = {"follower" if options.servers == 3 else "client": other.processes(), "server": primary.processes()}
            peers = [{pid: "etcd"} for pid in members]
            shares = measure_idle([*nodes.values(), *peers], options.idle) if options.idle else []
            report: dict[str, Any] = {
                "servers": options.servers,
                "idle": dict(zip(nodes, shares, strict=False)),
                "memory": {role: read_memory(processes) for role, processes in nodes.items()},
                "etcd": {
                    "memory": sorted(read_memory(member)[""] for member in peers),
                    "idle": sorted(member[""]["share"] for member in shares[len(nodes) :]),
                },
            }
        return {**report, "start": measure_starts(cluster, options.starts, log)} if options.starts else report


def compare_idle(options: Any, isolation: str, log: Log) -> dict[str, Any]:
    """Measure idle clusters of this installation and of another at the same time. A role's figures are medians."""
    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, python in (("this", None), ("other", options.beside)):
            cluster = Cluster(options.size, isolation=isolation, servers=options.servers, fresh=True, hardware=True)
            clusters[name] = stack.enter_context(closing(cluster))
            for node in cluster:
                node.python = python
            cluster.up()
        log(f"both clusters are up ({isolation}); idling for {options.settle + options.idle:.0f} s")
        time.sleep(options.settle)
        nodes = []
        for name, cluster in clusters.items():
            # The first node evaluates the cluster's conditions, so its role must be the same in both clusters.
            if cluster[1].call("registry", "status")["primary"] != 1:
                cluster[1].wait("node 1 to lead", lambda _: True, ask=("registry", "hand_over"), to=1)
                time.sleep(MOVE_PAUSE_SECONDS)
            roles = dict.fromkeys(range(1, options.servers + 1), "follower") | {1: "primary"}
            nodes += [(roles.get(node.number, "client"), name, node.processes()) for node in cluster]
        totals = measure_idle([processes for _, _, processes in nodes], options.idle)
        samples: dict[tuple[str, str], list[dict[str, float]]] = {}
        for (role, name, processes), total in zip(nodes, totals, strict=True):
            samples.setdefault((role, name), []).append(total[""] | {"memory": read_memory(processes)[""]})
    compared: dict[str, dict[str, dict[str, float]]] = {}
    for (role, name), rows in samples.items():
        medians = {figure: statistics.median(row[figure] for row in rows) for figure in rows[0]}
        compared.setdefault(role, {})[name] = medians
    return {"schema": "covey/bench.dcm/2", "isolation": isolation, "nodes": options.size, "compared": compared}


def format_comparison(report: dict[str, Any]) -> str:
    lines = [f"\nisolation {report['isolation']}, {report['nodes']} idle nodes: this installation / the other"]
    for role, figures in report["compared"].items():
        this, other = figures["this"], figures["other"]
        lines.append(
            f"  {role}: {this['share']:.2f} / {other['share']:.2f} % of a core = {this['share'] / other['share']:.2f}; "
            f"{this['wakes']:.0f} / {other['wakes']:.0f} wake-ups/s; {this['memory']:.0f} / {other['memory']:.0f} MB"
        )
    return "\n".join(lines)


# Simultaneous starts


def measure_cluster_start(size: int, isolation: str, log: Log) -> dict[str, Any]:
    """Start all nodes of a cluster at the same moment; return the seconds until the first and the last are online."""
    servers = 3 if size >= 3 else 1
    with closing(Cluster(size, isolation=isolation, servers=servers, fresh=True, hardware=True)) as cluster:
        start_time = time.monotonic()
        cluster.up()
        log(f"{size} nodes are defined and online after {time.monotonic() - start_time:.1f} s, one by one")
        for node in cluster:
            node.kill()
        start_time = time.monotonic()
        for node in cluster:
            node.start()
        first = last = 0.0
        previously_online = -1
        while not last:
            time.sleep(0.1)
            try:
                online = sum(entry["state"] == "online" for entry in cluster[1].call("dcm", "node_ls"))
            except CoveyError:
                continue
            if online != previously_online:
                log(f"  {time.monotonic() - start_time:5.1f} s: {online} online")
            previously_online = online
            first = first or (time.monotonic() - start_time if online else 0.0)
            last = time.monotonic() - start_time if online == size else 0.0
        cpu_time = round(sum(used for node in cluster for used, _ in read_cpu_usage(node.processes()).values()), 1)
        return {"nodes": size, "first": round(first, 1), "all": round(last, 1), "computing": cpu_time}


def measure_cluster_starts(sizes: Sequence[int], isolation: str, log: Log) -> dict[str, Any]:
    rows = [measure_cluster_start(size, isolation, log) for size in sizes]
    met = {"cluster": all(row["all"] <= CLUSTER_START_GOAL_SECONDS for row in rows)}
    load = {"load": round(os.getloadavg()[0], 2), "cpus": os.cpu_count()}
    return {"schema": "covey/bench.dcm/2", "isolation": isolation, "clusters": rows, "met": met, **load}


# Moves with kills


class WriteLoad:
    """Writes to both clusters continuously, with one thread for each."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.written = 0
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=asyncio.run, args=(self._write(node),)) for node in nodes]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    async def _write(self, node: Node) -> None:
        async with node.connect() as bus:
            while not self._stopping.is_set():
                try:
                    await bus.call("registry", "put", key="/app/load", value=self.written)
                    self.written += 1
                except CoveyError:
                    pass
                await asyncio.sleep(0.02)


def count_leakable(cluster: Cluster) -> dict[str, int]:
    """Count the processes and open files of all nodes, and the files in their state directories."""
    processes = [pid for node in cluster for pid in node.processes()]
    files = [
        path for node in cluster for path in node.state.rglob("*") if path.is_file() and path.parent.name != "core"
    ]
    opened = sum(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in processes)
    return {"processes": len(processes), "open": opened, "files": len(files)}


def wait_for_cluster(node: Node) -> str:
    """Wait until a move has finished, and return the node's cluster. Its stored pointers must agree."""

    def is_online(status: Any) -> bool:
        return bool(status["node_state"] == "online")

    node.wait("the move to be over", lambda status: status["state"] == "idle", 90, ask=("dcm", "node_moving"))
    name = str(node.wait("the node to be online", is_online, 90)["name"])
    pointers = {entry["name"]: (entry["current"], entry["target"]) for entry in node.call("dcm", "cluster_ls")}
    other = "AB".replace(name, "")
    assert pointers == {name: (True, True), other: (False, False)}, pointers
    return name


def move_with_kills(cluster: Cluster, nodes: int, count: int, seed: int, log: Log) -> dict[str, Any]:
    """Move the last node `count` times, and kill it during about half of the moves. Return the counts.

    Raises AssertionError unless the node ends in exactly one cluster each time.
    """
    generator = random.Random(seed)
    moving_node = cluster[2 * nodes + 1]
    first_nodes = {"A": cluster[1], "B": cluster[nodes + 1]}
    numbers = {"A": nodes + 1, "B": nodes + 1}
    counts = {"moved": 0, "killed": 0, "came back in the target": 0, "came back where it was": 0}
    load = WriteLoad(list(first_nodes.values()))
    try:
        current = wait_for_cluster(moving_node)
        before = count_leakable(cluster)
        for number in range(count):
            target = "AB".replace(current, "")
            kill = generator.random() < 0.5
            request_thread = threading.Thread(target=_request_move, args=(moving_node, target))
            request_thread.start()
            if kill:
                time.sleep(generator.random() * 0.4)
                moving_node.kill()
                moving_node.start()
                counts["killed"] += 1
            request_thread.join()
            counts["moved"] += not kill
            result = wait_for_cluster(moving_node)
            if kill:
                counts["came back in the target" if result == target else "came back where it was"] += 1
            for name, first_node in first_nodes.items():
                description = f"node {numbers[name]} to have the right membership in {name}"
                first_node.wait(description, _membership_is(numbers[name], inside=name == result), 30)
            current = result
            if number % 20 == 19:
                log(f"{number + 1}: {counts}, in {current}, {count_leakable(cluster)}")
        time.sleep(MOVE_PAUSE_SECONDS)
        return {**counts, "before": before, "after": count_leakable(cluster), "written": load.written}
    finally:
        load.stop()


def _request_move(node: Node, target: str) -> None:
    with contextlib.suppress(CoveyError):  # The daemon may be killed during the call.
        node.call("dcm", "node_move", to=target, timeout=90.0)


def _membership_is(number: int, *, inside: bool) -> Callable[[Any], bool]:
    return lambda status: (number in status["view"]["members"]) == inside


# The program


def measure(options: Any, isolation: str, log: Log) -> dict[str, Any]:
    if options.beside:
        return compare_idle(options, isolation, log)
    if options.cluster:
        return measure_cluster_starts([int(size) for size in options.cluster.split(",")], isolation, log)
    report: dict[str, Any] = {"schema": "covey/bench.dcm/2", "isolation": isolation, "nodes": options.nodes}
    if not options.chaos:
        report |= measure_three_nodes(options, isolation, log)
    if options.chaos or options.moves:
        start_time = time.monotonic()
        with closing(start_two_clusters(options.nodes, isolation)) as cluster:
            elapsed = time.monotonic() - start_time
            log(f"two clusters of {options.nodes} and the moving node are up after {elapsed:.1f} s")
            if options.chaos:
                return {**report, "chaos": move_with_kills(cluster, options.nodes, options.chaos, options.seed, log)}
            report["move"] = measure_moves(cluster[2 * options.nodes + 1], options.moves, log)
    report["load"], report["cpus"] = round(os.getloadavg()[0], 2), os.cpu_count()
    report["met"] = {
        "memory": report["memory"]["server"][""] <= MEMORY_GOALS_MB[isolation],
        **{role: by_process[""]["share"] <= GOALS[role] for role, by_process in report["idle"].items()},
    }
    if "move" in report:
        report["met"]["move"] = report["move"]["ms"]["median"] <= GOALS["move"]
    if "start" in report:
        report["met"]["start"] = report["start"]["median"] <= GOALS["start"]
    return report


def format_report(report: dict[str, Any]) -> str:
    if "compared" in report:
        return format_comparison(report)
    if "clusters" in report:
        overall_grade = "met" if report["met"]["cluster"] else "MISSED"
        lines = [
            f"  {row['nodes']:3} nodes: all online after {row['all']:.1f} s (the first after {row['first']:.1f} s), "
            f"{row['computing']:.1f} s CPU time"
            for row in report["clusters"]
        ]
        load = f"load {report['load']} on {report['cpus']} CPUs"
        footer = f"  at most {CLUSTER_START_GOAL_SECONDS:g} s: {overall_grade}; {load}"
        return "\n".join([f"\nisolation {report['isolation']}, all nodes started at once", *lines, footer])
    if "chaos" in report:
        return "\n".join(f"  {name}: {value}" for name, value in report["chaos"].items())

    def grade(goal: str) -> str:
        return "met" if report["met"][goal] else "MISSED"

    costs, limit = report["memory"], MEMORY_GOALS_MB[report["isolation"]]
    lines = [f"\nisolation {report['isolation']}, a cluster of three, registry servers: {report['servers']}"]
    (other,) = costs.keys() - {"server"}
    for role, by_process in report["idle"].items():
        total = by_process[""]
        lines += [
            f"  idle {role}: {total['share']:.2f} % of a core, at most {GOALS[role]:g}: {grade(role)}; "
            f"{total['wakes']:.0f} wake-ups/s",
            "    " + ", ".join(_format_process(name, figures) for name, figures in by_process.items() if name),
        ]
    lines.append(
        f"  memory (PSS) of the registry server's node: {costs['server']['']:g} MB, at most {limit:g}: "
        f"{grade('memory')}; of a {other}'s: {costs[other]['']:g} MB"
    )
    lines.append("    " + ", ".join(f"{_short_name(name)} {mb:g}" for name, mb in costs["server"].items() if name))
    lines.append(_format_etcd(report["etcd"]))
    if "start" in report:
        start = report["start"]
        lines.append(
            f"  start of a node until it is online: {start['median']:.2f} s ({start['min']:.2f}-{start['max']:.2f}), "
            f"at most {GOALS['start']:g}: {grade('start')}; {start['cpu']['median']:.2f} s CPU time"
        )
    if "move" in report:
        ms, steps = report["move"]["ms"], report["move"]["steps"]
        lines += [
            f"  a move, request to online: {ms['median']:.0f} ms ({ms['min']:.0f}-{ms['max']:.0f}), at most "
            f"{GOALS['move']:g}: {grade('move')}",
            "    " + ", ".join(f"{name} {ms['median']:.0f}" for name, ms in steps.items()),
        ]
    load = f"load {report['load']} on {report['cpus']} CPUs"
    return "\n".join([*lines, f"{load}; times are unreliable on a busy host"])


def _format_etcd(figures: dict[str, list[float]]) -> str:
    if not figures["memory"]:
        return "  etcd was not measured: it needs the etcd-server package and --idle above 0"
    shares = ", ".join(f"{share:.2f}" for share in figures["idle"])
    sizes = ", ".join(f"{mb:g}" for mb in figures["memory"])
    return f"  three etcd members: {sizes} MB" + (f"; idle {shares} % of a core" if shares else "")


def _format_process(name: str, figures: dict[str, float]) -> str:
    return f"{_short_name(name)} {figures['share']:.2f} ({figures['wakes']:.0f})"


def _short_name(process: str) -> str:
    return process.removeprefix("covey:")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure idle CPU time, memory, start time and move time.")
    parser.add_argument("--nodes", type=int, default=1, help="stationary nodes per cluster (default 1)")
    parser.add_argument("--moves", type=int, default=11, help="measured moves (default 11; 0: none)")
    parser.add_argument("--starts", type=int, default=7, help="measured node starts (default 7; 0: none)")
    parser.add_argument("--idle", type=float, default=30.0, help="idle seconds to measure (default 30)")
    parser.add_argument(
        "--settle", type=float, default=SETTLE_SECONDS, help="seconds to wait first (default %(default)g)"
    )
    parser.add_argument("--servers", type=int, choices=[1, 3], default=1, help="registry servers (default 1)")
    parser.add_argument("--isolation", choices=["process", "inline"], help="default both, for --cluster inline")
    parser.add_argument("--cluster", default="", metavar="SIZES", help="only time whole-cluster starts, e.g. 3,10,30")
    parser.add_argument("--beside", metavar="PYTHON", help="only compare idle nodes with this interpreter's covey")
    parser.add_argument("--size", type=int, default=3, help="nodes per cluster for --beside (default 3)")
    parser.add_argument("--chaos", type=int, default=0, metavar="N", help="only run N moves under load, with kills")
    parser.add_argument("--seed", type=int, default=1, help="random seed for --chaos (default 1)")
    parser.add_argument("--json", action="store_true", help="print one JSON object per isolation mode")
    options = parser.parse_args(arguments)
    if options.nodes < 1:
        parser.error("--nodes must be positive")

    log = progress_log(options.json)

    default_modes = ["inline"] if options.cluster else ["process", "inline"]
    for isolation in [options.isolation] if options.isolation else default_modes:
        report = measure(options, isolation, log)
        print(json.dumps(report) if options.json else format_report(report))


if __name__ == "__main__":
    main()

"""Measure a large lab: the time to start it, its idle cost, an overload, a mass failure, and the time to stop it.

CPU seconds are those of the lab's daemons. The load from other programs is reported beside each figure.
It fails unless the lab starts, keeps its view while idle, recovers from the overload, and removes the killed nodes.
"""

import argparse
import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import covey
import covey.errors
import psutil
from covey.cli.lab import layout, processes

SERVERS = 3
REMOVAL_TIMEOUT_SECONDS = RECOVERY_TIMEOUT_SECONDS = 120.0

STABLE_SECONDS = 15.0
"""A lab has recovered once randomly chosen nodes have had quorum and one view with all nodes online for this long."""

BUSY_PROCESSES_PER_CPU = 32
MAX_RECOVERED_CPU_PERCENT = 75.0


def run_lab_command(directory: Path, *arguments: str) -> None:
    command = [sys.executable, "-P", "-m", "covey.cli", "lab", *arguments, "--dir", str(directory)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise SystemExit(f"covey lab {arguments[0]} failed:\n{result.stderr[-2000:]}")


def cpu_by_node(directory: Path) -> dict[int, float]:
    """Return the CPU seconds of each running node's processes."""
    seconds: dict[int, float] = {}
    all_processes = processes.all_processes()
    for node in layout.load(directory) if layout.exists(directory) else ():
        if daemon := processes.find_daemon(node):
            for process in processes.daemon_processes(daemon.pid, all_processes):
                with suppress(psutil.NoSuchProcess):
                    used = sum(psutil.Process(process.pid).cpu_times()[:2])
                    seconds[node.number] = seconds.get(node.number, 0.0) + used
    return seconds


def host_cpu() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


@contextmanager
def measure_phase(name: str, directory: Path) -> Iterator[dict[str, Any]]:
    """Measure a block and print its figures, together with those that it adds."""
    before, host, start_time = cpu_by_node(directory), host_cpu(), time.monotonic()
    figures: dict[str, Any] = {}
    yield figures
    seconds, host = time.monotonic() - start_time, host_cpu() - host
    used = {number: cpu - before.get(number, 0.0) for number, cpu in cpu_by_node(directory).items()}
    figures["seconds"] = seconds
    if others := [cpu for number, cpu in used.items() if number > SERVERS]:
        figures["lab_cpu_seconds"] = sum(used.values())
        figures["cpu_seconds_per_node"] = sum(others) / len(others)
        figures["cpu_seconds_of_busiest_server"] = max(used.get(number, 0.0) for number in range(1, SERVERS + 1))
        figures["cpus_used_by_others"] = max(host - sum(used.values()), 0.0) / seconds
    figures["load"] = os.getloadavg()[0]
    print(json.dumps({"phase": name} | {key: round(value, 2) for key, value in figures.items()}), flush=True)


def read_view(directory: Path, node: int = 1) -> tuple[int, set[int]]:
    """Return the number and the online members of a node's view. A node without quorum knows of no members."""

    async def call() -> Any:
        async with covey.connect(directory / f"n{node}") as bus:
            return await bus.call("liveness", "status", timeout=30)

    status = asyncio.run(call())
    if status["view"] is None:  # The node is rejoining.
        return 0, set()
    members = status["view"]["members"] if status["quorate"] else []
    return int(status["view"]["id"][1]), {member["number"] for member in members if member["state"] == "online"}


def overload_host(seconds: float) -> None:
    """Starve the lab of CPU time. Linux shares that by session, so each busy process gets its own."""
    command = ["timeout", "--signal=KILL", str(seconds), "sh", "-c", "while :; do :; done"]
    with ExitStack() as running:
        for _ in range(BUSY_PROCESSES_PER_CPU * (os.cpu_count() or 1)):
            running.enter_context(subprocess.Popen(command, start_new_session=True))


def wait_for_recovery(directory: Path, nodes: int) -> float:
    """Wait for a stable view with all nodes online, and return the seconds until it first appeared."""
    started_at = changed_at = time.monotonic()
    previous = None
    while time.monotonic() < changed_at + STABLE_SECONDS:
        if changed_at > started_at + RECOVERY_TIMEOUT_SECONDS:
            raise SystemExit(f"the lab did not recover within {RECOVERY_TIMEOUT_SECONDS:g} s")
        number, online = None, set[int]()
        with suppress(covey.errors.CoveyError):  # The node may be rejoining.
            number, online = read_view(directory, random.randint(1, nodes))
        if number != previous or len(online) < nodes:
            previous, changed_at = number, time.monotonic()
        time.sleep(1.0)
    return changed_at - started_at


def wait_for_spare_cpu() -> None:
    """Wait until the lab has worked off the overload, which can keep the host busy although the view is stable."""
    deadline = time.monotonic() + RECOVERY_TIMEOUT_SECONDS
    while psutil.cpu_percent(interval=5.0) > MAX_RECOVERED_CPU_PERCENT:
        if time.monotonic() > deadline:
            raise SystemExit(f"the host was still busy {RECOVERY_TIMEOUT_SECONDS:g} s after the view had recovered")


def kill_nodes(directory: Path, count: int) -> int:
    """Kill nodes at once, wait until they have left, and return the number of views that it took."""
    victims = random.sample(list(layout.load(directory))[SERVERS:], count)
    daemons = [daemon for node in victims if (daemon := processes.find_daemon(node))]
    first, members = last, _ = read_view(directory)
    survivors = {node.number for node in layout.load(directory) if node not in victims}
    for daemon in daemons:
        os.kill(daemon.pid, signal.SIGKILL)
    deadline = time.monotonic() + REMOVAL_TIMEOUT_SECONDS
    while members != survivors:
        if time.monotonic() > deadline:
            extra, missing = sorted(members - survivors), sorted(survivors - members)
            raise SystemExit(f"the view should not have nodes {extra}, and lacks the surviving nodes {missing}")
        time.sleep(0.2)
        last, members = read_view(directory)
    return last - first


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=64)
    parser.add_argument("--isolation", choices=("process", "inline"), default="inline")
    parser.add_argument("--quiet", type=float, default=300.0, metavar="SECONDS", help="time without a view change")
    parser.add_argument("--overload", type=float, default=0.0, metavar="SECONDS", help="time to starve the lab of CPU")
    parser.add_argument("--kill", type=int, default=16, help="nodes that must then leave within two views")
    options = parser.parse_args()
    if not 0 < options.kill < options.nodes - SERVERS or options.quiet <= 0:
        parser.error("use a positive --quiet and --kill, and leave a node besides the three servers")
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        directory = Path(name)
        try:
            with measure_phase("up", directory) as up:
                run_lab_command(
                    directory, "up", "--nodes", str(options.nodes), "--isolation", options.isolation, "--detach"
                )
                up["views"] = read_view(directory)[0]
            with measure_phase("quiet", directory) as quiet:
                before, _ = read_view(directory)
                time.sleep(options.quiet)
                quiet["views"] = read_view(directory)[0] - before
            if options.overload > 0:
                with measure_phase("overload", directory) as overload:
                    before, _ = read_view(directory)
                    overload_host(options.overload)
                    overload["recovery_seconds"] = wait_for_recovery(directory, options.nodes)
                    wait_for_spare_cpu()
                    overload["views"] = read_view(directory)[0] - before
            with measure_phase("kill", directory) as killed:
                killed["views"] = kill_nodes(directory, options.kill)
        finally:
            with measure_phase("down", directory):
                if layout.exists(directory):
                    run_lab_command(directory, "down")
    if quiet["views"] or killed["views"] > 2:
        raise SystemExit("the view changed while the lab was quiet, or the killed nodes took more than two views")


if __name__ == "__main__":
    main()

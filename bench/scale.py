"""Measure a large lab: the time to start it, its idle cost and stability, a mass failure, and the time to stop it.

CPU seconds are those of the lab's daemons. The load from other programs is reported beside each figure.
"""

from __future__ import annotations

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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import covey
import psutil
from covey.cli.lab import layout, processes
from targets import grade

LIMITS = {64: (100.0, 20.0), 128: (400.0, 60.0)}
"""Floor and goal in seconds until all nodes are online."""

SERVERS = 3
REMOVAL_SECONDS = 120.0


def lab(folder: Path, *words: str) -> None:
    command = [sys.executable, "-P", "-m", "covey.cli", "lab", *words, "--dir", str(folder)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode:
        raise SystemExit(f"covey lab {words[0]} failed:\n{ended.stderr[-2000:]}")


def cpu_by_node(folder: Path) -> dict[int, float]:
    """Return the CPU seconds of each running node's processes."""
    found: dict[int, float] = {}
    everybody = processes.all_processes()
    for node in layout.load(folder) if layout.exists(folder) else ():
        if daemon := processes.find_daemon(node):
            for each in processes.daemon_processes(daemon.pid, everybody):
                with suppress(psutil.NoSuchProcess):
                    found[node.number] = found.get(node.number, 0.0) + sum(psutil.Process(each.pid).cpu_times()[:2])
    return found


def host_cpu() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


@contextmanager
def phase(name: str, folder: Path) -> Iterator[dict[str, Any]]:
    """Measure a block and print its figures, together with those that it adds."""
    before, host, began = cpu_by_node(folder), host_cpu(), time.monotonic()
    figures: dict[str, Any] = {}
    yield figures
    seconds, host = time.monotonic() - began, host_cpu() - host
    used = {number: cpu - before.get(number, 0.0) for number, cpu in cpu_by_node(folder).items()}
    figures["seconds"] = seconds
    if others := [cpu for number, cpu in used.items() if number > SERVERS]:
        figures["lab_cpu_seconds"] = sum(used.values())
        figures["cpu_seconds_per_node"] = sum(others) / len(others)
        figures["cpu_seconds_of_busiest_server"] = max(used.get(number, 0.0) for number in range(1, SERVERS + 1))
        figures["cpus_used_by_others"] = max(host - sum(used.values()), 0.0) / seconds
    figures["load"] = os.getloadavg()[0]
    print(json.dumps({"phase": name} | {key: round(value, 2) for key, value in figures.items()}), flush=True)


def view(folder: Path) -> tuple[int, set[int]]:
    """Return the number and the members of the first node's view."""

    async def ask() -> Any:
        async with covey.connect(folder / "n1") as bus:
            return (await bus.call("liveness", "status", timeout=30))["view"]

    found = asyncio.run(ask())
    return int(found["id"][1]), {member["number"] for member in found["members"]}


def kill(folder: Path, count: int) -> int:
    """Kill nodes at once, wait until they have left, and return the number of views that it took."""
    victims = random.sample(list(layout.load(folder))[SERVERS:], count)
    daemons = [daemon for node in victims if (daemon := processes.find_daemon(node))]
    first, members = last, _ = view(folder)
    for daemon in daemons:
        os.kill(daemon.pid, signal.SIGKILL)
    survivors, end = members - {node.number for node in victims}, time.monotonic() + REMOVAL_SECONDS
    while members != survivors:
        if time.monotonic() > end:
            raise SystemExit(f"the view is wrong about nodes {sorted(members ^ survivors)}")
        time.sleep(0.2)
        last, members = view(folder)
    return last - first


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=64)
    parser.add_argument("--isolation", choices=("process", "inline"), default="inline")
    parser.add_argument("--quiet", type=float, default=300.0, metavar="SECONDS", help="time without a view change")
    parser.add_argument("--kill", type=int, default=16, help="nodes that must then leave within two views")
    given = parser.parse_args()
    if not 0 < given.kill < given.nodes - SERVERS or given.quiet <= 0:
        parser.error("use a positive --quiet and --kill, and leave a node besides the three servers")
    with tempfile.TemporaryDirectory(prefix="cv") as name:
        folder = Path(name)
        try:
            with phase("up", folder) as up:
                lab(folder, "up", "--nodes", str(given.nodes), "--isolation", given.isolation, "--detach")
            with phase("quiet", folder) as quiet:
                before, _ = view(folder)
                time.sleep(given.quiet)
                quiet["views"] = view(folder)[0] - before
            with phase("kill", folder) as killed:
                killed["views"] = kill(folder, given.kill)
        finally:
            with phase("down", folder):
                if layout.exists(folder):
                    lab(folder, "down")
    if given.nodes in LIMITS:
        print("up: floor {:g} s, goal {:g} s:".format(*LIMITS[given.nodes]), grade(up["seconds"], *LIMITS[given.nodes]))
    if quiet["views"] or killed["views"] > 2:
        raise SystemExit("the view changed while the lab was quiet, or the killed nodes took more than two views")


if __name__ == "__main__":
    main()

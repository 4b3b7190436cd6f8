"""Ship a plugin to three nodes, and then edits of its own code, while a client on each node uses locks.

This runs for a plugin without libraries and for one with 47 MB of them, each on three new registry servers.
A time runs from the start of `covey cluster apply --wait` until its end, so it includes the build, and every node then
runs the new code. Each client holds one lock throughout, and takes and releases another ten times a second.

No package index is needed. The libraries are generated wheels of random bytes, which cannot be compressed, and the
project has its own build backend. A backend such as setuptools adds its own time to each build.
"""

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import time
from contextlib import AsyncExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import covey
from covey.testing import Cluster

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from lib.rounds import describe_machine, progress_log, summarize
from support.nodes.shipped_plugins import CONTROLLER, DESCRIPTION, read_code, write_cluster_file
from support.package_index import make_project
from support.packages import make_wheel

NODES = 3
LIBRARIES = 10
FILE_BYTES = 20_000
GOAL_SECONDS = 15.0
TIMEOUT_SECONDS = 900.0
LOCK_INTERVAL_SECONDS = 0.1


class Plugin:
    """A controller's project, its libraries, and a cluster file that ships it."""

    def __init__(self, directory: Path, megabytes: int, tool: str) -> None:
        self._tool = tool
        self._directory = directory
        self._project = directory / "project"
        libraries = write_libraries(directory / "wheels", megabytes)
        make_project(self._project, name="covey-bench", requires=libraries)
        self._write("covey_bench/description.yaml", DESCRIPTION.format(name="bench", cls="Bench"))
        self._write("covey_bench-1.0.dist-info/entry_points.txt", "[covey.controllers]\nbench = covey_bench:Controller")
        self._file = write_cluster_file(directory, {"bench": self._project})

    def ship(self, cluster: Cluster, code: str) -> float:
        """Edit the controller, and return the seconds that the apply takes."""
        steps = {"on_import": "", "on_init": "pass", "on_discover": "pass"}
        self._write("covey_bench/__init__.py", CONTROLLER.format(name="bench", cls="Bench", code=repr(code), **steps))
        command = [Path(sys.executable).with_name("covey"), "cluster", "apply", self._file, "--yes", "--wait"]
        environment = self._use_local_wheels(cluster[1].environment)
        started_at = time.monotonic()
        result = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )
        seconds = time.monotonic() - started_at
        if result.returncode:
            raise RuntimeError(f"the apply has failed: {result.stdout}{result.stderr}{cluster[1].last_words()}")
        for node in cluster:
            if (running := read_code(node, "Bench")) != code:
                raise RuntimeError(f"{node.name} runs {running!r} instead of {code!r}")
        return seconds

    def _write(self, name: str, text: str) -> None:
        path = self._project / "src" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    def _use_local_wheels(self, environment: dict[str, str]) -> dict[str, str]:
        """Replace the machine's index settings with some for one tool, which therefore builds."""
        wheels = str(self._directory / "wheels")
        settings = {
            "pip": {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": wheels},
            "uv": {"UV_OFFLINE": "1", "UV_FIND_LINKS": wheels},
        }
        kept = {name: value for name, value in environment.items() if not name.startswith(("PIP_", "UV_"))}
        homes = dict.fromkeys(("XDG_CONFIG_HOME", "XDG_CONFIG_DIRS", "XDG_CACHE_HOME"), str(self._directory / "home"))
        path = f"{Path(sys.executable).parent}{os.pathsep}{environment['PATH']}"
        return kept | homes | settings[self._tool] | {"PIP_CONFIG_FILE": os.devnull, "PATH": path}


def write_libraries(directory: Path, megabytes: int) -> list[str]:
    """Write wheels of about this total size, and return their names."""
    directory.mkdir()
    if not megabytes:
        return []
    names = [f"library{number}" for number in range(LIBRARIES)]
    count = megabytes * 1_000_000 // (LIBRARIES * FILE_BYTES)
    for name in names:
        files = {f"{name}/data{number}.bin": random.randbytes(FILE_BYTES) for number in range(count)}
        make_wheel(directory, name, "1.0", files)
    return names


async def read_term(buses: list[covey.Connection]) -> int:
    return max([(await bus.call("registry", "status"))["epoch"] for bus in buses])


async def time_locks(bus: covey.Connection, until: asyncio.Future[Any]) -> float:
    """Return the longest time that it took to take and release a lock."""
    slowest = 0.0
    while not until.done():
        started_at = time.monotonic()
        async with bus.lock(f"brief-{bus.node.number}"):
            pass
        slowest = max(slowest, time.monotonic() - started_at)
        await asyncio.sleep(LOCK_INTERVAL_SECONDS)
    return slowest


async def ship_under_locks(cluster: Cluster, plugin: Plugin) -> dict[str, float]:
    """Ship the first version, and return its time and what the clients have noticed."""
    async with AsyncExitStack() as stack:
        buses = [await stack.enter_async_context(node.connect()) for node in cluster]
        locks = [bus.lock(f"held-{bus.node.number}") for bus in buses]
        for lock in locks:
            await lock.acquire()
        term = await read_term(buses)
        shipping = asyncio.ensure_future(asyncio.to_thread(plugin.ship, cluster, "first"))
        seconds, *slowest = await asyncio.gather(shipping, *(time_locks(bus, shipping) for bus in buses))
        return {
            "seconds": seconds,
            "elections": await read_term(buses) - term,
            "lost_locks": sum(not lock.held for lock in locks),
            "slowest_lock_seconds": max(slowest),
        }


def measure(megabytes: int, options: argparse.Namespace) -> dict[str, Any]:
    log = progress_log(options.json)
    with TemporaryDirectory() as directory, closing(Cluster(NODES, servers=NODES, fresh=True)) as cluster:
        plugin = Plugin(Path(directory), megabytes, options.tool)
        cluster.up()
        first = asyncio.run(ship_under_locks(cluster, plugin))
        log(f"{megabytes} MB of libraries, first version: {first['seconds']:.1f} s")
        edits = []
        for number in range(1, options.rounds + 1):
            edits.append(plugin.ship(cluster, f"edit {number}"))
            log(f"{megabytes} MB of libraries, edit {number}: {edits[-1]:.1f} s")
    return {"megabytes": megabytes, "first": first, "edit": summarize(edits)}


def format_result(result: dict[str, Any]) -> str:
    first, edit = result["first"], result["edit"]
    outcomes = {True: "goal met", False: "GOAL MISSED"}
    is_undisturbed = not first["elections"] and not first["lost_locks"]
    return (
        f"\nWith {result['megabytes']} MB of libraries\n"
        f"  first version {first['seconds']:6.1f} s; the slowest lock took {first['slowest_lock_seconds']:.3f} s; "
        f"{first['elections']} elections and {first['lost_locks']} lost locks: {outcomes[is_undisturbed]}\n"
        f"  an edit       {edit['median']:6.1f} s ({edit['min']:.1f} to {edit['max']:.1f}); "
        f"under {GOAL_SECONDS:g} s: {outcomes[edit['median'] < GOAL_SECONDS]}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[0, 47], help="the sizes of the libraries")
    parser.add_argument("--rounds", type=int, default=3, help="the number of edits")
    parser.add_argument("--tool", choices=("uv", "pip"), default="uv", help="what builds")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.rounds < 1 or min(options.megabytes) < 0:
        parser.error("use at least 1 round, and no negative size")
    machine = describe_machine()
    results = [measure(megabytes, options) for megabytes in options.megabytes]
    if options.json:
        print(json.dumps({"machine": machine, "plugins": results}))
        return
    for result in results:
        print(format_result(result))


if __name__ == "__main__":
    main()

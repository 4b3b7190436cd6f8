"""Measure cluster-wide resource queries, and the delay until a watcher on another node sees a change.

Nodes use inline isolation and a controller with a configurable number of resources. Queries are timed from a bus client
and from the command line, including interpreter start-up.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.rounds import Log, describe_machine, progress_log, summarize

LIST_GOAL_MS, CHANGE_GOAL_MS = 500.0, 50.0
"""Median latency goals in ms, on 50 nodes with 200 resources each: a filtered list, and a change."""

SELECTION = "Level > 90"
"""Matches a tenth of the resources."""

TIMEOUT_SECONDS = 900.0
"""This is generous, because fifty nodes share one machine."""

DESCRIPTION = """\
covey: 1
controller: fleet
classes:
  Sample:
    version: 1
    summary: A generated resource.
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent, summary: Its number.}
      Limit: {type: uint32, kind: persistent, writable: true, default: 0, summary: The value that the benchmark sets.}
      Level: {type: float64, kind: dynamic, summary: The value that the benchmark filters by.}
      Moment: {type: float64, kind: dynamic, unit: s, summary: The monotonic time of the last change.}
    poll: {every: 1m}
    discover: {every: 20s}
"""

CODE = """\
import time
from pathlib import Path
import covey

class Fleet(covey.Controller):
    description = "fleet.yaml"

    def discover(self):
        if not Path(__file__).with_name("begin").exists():
            return  # Discovery would slow down the start of a large cluster.
        for index in range(COUNT):
            yield covey.Found("Sample", key={"Index": index})

    def read(self, resource):
        return {"Level": resource.key["Index"] * 100 / COUNT, "Moment": 0}

    def set(self, resource, values):
        return {**values, "Moment": time.monotonic()}
"""


def install_controller(site: Path, count: int) -> None:
    """Install the test controller in a directory, as pip would."""
    package, info = site / "covey_fleet", site / "covey_fleet-1.dist-info"
    package.mkdir()
    info.mkdir()
    (package / "__init__.py").write_text(f"COUNT = {count}\n{CODE}")
    (package / "fleet.yaml").write_text(DESCRIPTION)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: covey-fleet\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[covey.controllers]\nfleet = covey_fleet:Fleet\n")


def wait_listed(node: Node, count: int) -> None:
    """Wait until a node lists `count` resources with their dynamic attributes."""

    def is_complete(listing: Any) -> bool:
        return not listing["warnings"] and sum("Level" in row["attributes"] for row in listing["items"]) == count

    node.wait("all resources to be listed", is_complete, TIMEOUT_SECONDS, ask=("resources", "ls"), cls="Sample")


async def time_lists(node: Node, rounds: int, expected: int) -> dict[str, list[float]]:
    """Return the milliseconds of each listing, through the bus and through the command line."""
    milliseconds: dict[str, list[float]] = {"program": [], "command": []}
    argv = [sys.executable, "-m", "covey.cli", "-o", "json", "resource", "ls", "Sample", "-s", SELECTION]
    async with node.connect() as bus:
        for number in range(rounds + 1):  # The first round opens the links, and is not counted.
            start_time = time.perf_counter()
            listing = await bus.call("resources", "ls", cls="Sample", select=SELECTION, timeout=60)
            call_time = time.perf_counter() - start_time
            start_time = time.perf_counter()
            command = await asyncio.create_subprocess_exec(*argv, env=node.environment, stdout=asyncio.subprocess.PIPE)
            output, _ = await command.communicate()
            command_time = time.perf_counter() - start_time
            counts = len(listing["items"]), len(json.loads(output)["data"])
            assert counts == (expected, expected), f"{counts} resources instead of {expected}: {listing['warnings']}"
            if number:
                milliseconds["program"].append(call_time * 1000)
                milliseconds["command"].append(command_time * 1000)
    return milliseconds


async def time_changes(cluster: Cluster, nodes: int, rounds: int, count: int) -> dict[str, list[float]]:
    """Return the milliseconds until `covey resource watch` prints each change, from the change and from its request."""
    milliseconds: dict[str, list[float]] = {"made": [], "asked": []}
    watcher, generator = cluster[nodes], random.Random(1)
    argv = [sys.executable, "-m", "covey.cli", "-o", "json", "resource", "watch", "Sample", "-s", "Moment > 0"]
    command = await asyncio.create_subprocess_exec(
        *argv, env=watcher.environment, stdout=asyncio.subprocess.PIPE, limit=2**20
    )
    assert command.stdout is not None
    try:
        async with cluster[1].connect() as bus, asyncio.timeout(TIMEOUT_SECONDS):
            pending_changes: dict[int, asyncio.Future[tuple[float, float]]] = {}

            async def read_changes() -> None:
                assert command.stdout is not None
                async for line in command.stdout:
                    now, event = time.monotonic(), json.loads(line)
                    pending = pending_changes.get(event["attributes"]["Limit"])
                    if pending is not None and not pending.done():
                        pending.set_result((now, event["attributes"]["Moment"]))

            reader_task = asyncio.ensure_future(read_changes())
            for number in range(1, rounds + 1):
                target = {"of_node": generator.randint(1, max(nodes - 1, 1)), "key": str(generator.randrange(count))}
                while True:
                    pending_changes[number] = asyncio.get_running_loop().create_future()
                    request_time = time.monotonic()
                    try:
                        await bus.call("resources", "set", cls="Sample", values={"Limit": number}, timeout=20, **target)
                        now, change_time = await asyncio.wait_for(pending_changes[number], 5)
                        break
                    except TimeoutError, CoveyError:
                        if number > 1:  # The first change is retried until the watch is active on all nodes.
                            raise
                milliseconds["made"].append((now - change_time) * 1000)
                milliseconds["asked"].append((now - request_time) * 1000)
            reader_task.cancel()
    finally:
        command.kill()
        await command.wait()
    return milliseconds


def measure(nodes: int, count: int, rounds: int, log: Log) -> dict[str, Any]:
    machine, start_time = describe_machine(), time.monotonic()
    with TemporaryDirectory() as site:
        install_controller(Path(site), count)
        start_file = Path(site, "covey_fleet", "begin")
        if nodes <= 10:
            start_file.touch()
        servers = 3 if nodes >= 3 else 1
        environment = {"PYTHONPATH": site}
        with closing(Cluster(nodes, isolation="inline", environment=environment, servers=servers)) as cluster:
            cluster.up()
            log(f"{nodes} nodes are online after {time.monotonic() - start_time:.0f} s")
            start_file.touch()
            wait_listed(cluster[nodes], nodes * count)
            log(f"all {nodes * count} resources are listed after {time.monotonic() - start_time:.0f} s")
            expected = nodes * sum(index * 100 / count > 90 for index in range(count))
            list_times = asyncio.run(time_lists(cluster[nodes], rounds, expected))
            log(f"listed {expected} of them, {rounds} times")
            change_times = asyncio.run(time_changes(cluster, nodes, rounds, count))
            log(f"changed one, {rounds} times")
    return {
        "schema": "covey/bench.resources/1",
        "nodes": nodes,
        "resources": count,
        "machine": machine,
        "seconds": round(time.monotonic() - start_time, 1),
        "list_ms": {client: summarize(values) for client, values in list_times.items()},
        "change_ms": {since: summarize(values) for since, values in change_times.items()},
    }


def format_report(report: dict[str, Any]) -> list[str]:
    rows = [
        ("filtered list, from a bus client", report["list_ms"]["program"], LIST_GOAL_MS),
        ("… from the CLI, including start-up", report["list_ms"]["command"], LIST_GOAL_MS),
        ("a change until it is seen on another node", report["change_ms"]["made"], CHANGE_GOAL_MS),
        ("… measured from the request", report["change_ms"]["asked"], None),
    ]
    machine = report["machine"]
    lines = [
        f"\n{report['nodes']} nodes with {report['resources']} resources each; {machine['cpus']} CPUs, "
        f"load {machine['load']} and {machine['busy']:.0%} busy at the start; {report['seconds']:g} s in all",
        f"{'milliseconds':<44}{'min':>9}{'median':>9}{'max':>9}",
    ]
    for title, values, goal in rows:
        grade = "" if goal is None else f"  goal {goal:g}: {'met' if values['median'] <= goal else 'MISSED'}"
        lines.append(f"{title:<44}{values['min']:>9.1f}{values['median']:>9.1f}{values['max']:>9.1f}{grade}")
    return lines


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure lists and watches of the resources of a whole cluster.")
    parser.add_argument("--nodes", type=int, default=50, help="nodes of the cluster (default 50)")
    parser.add_argument("--resources", type=int, default=200, help="resources of each node (default 200)")
    parser.add_argument("--rounds", type=int, default=21, help="number of lists and changes (default 21)")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if min(options.nodes, options.resources, options.rounds) < 1:
        parser.error("--nodes, --resources and --rounds must be positive")

    log = progress_log(options.json)

    report = measure(options.nodes, options.resources, options.rounds, log)
    print(json.dumps(report) if options.json else "\n".join(format_report(report)))


if __name__ == "__main__":
    main()

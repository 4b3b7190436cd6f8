"""Measure cluster-wide resource queries, and the delay until a watcher on another node sees a change.

Nodes use inline isolation and a controller with a configurable number of resources. Queries are timed from a bus client
and from the command line, including interpreter start-up.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.rounds import look_around, spread

LIST_GOAL, CHANGE_GOAL = 500.0, 50.0
"""Median latency goals in ms, on 50 nodes with 200 resources each: a filtered list, and a change."""

SELECTION = "Level > 90"
"""Holds for a tenth of the resources."""

PATIENCE = 900.0
"""Seconds for all nodes to be online and all resources to be listed: fifty nodes share one machine."""

DESCRIPTION = """\
covey: 1
controller: fleet
classes:
  Sample:
    version: 1
    summary: One of many.
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent, summary: Which one.}
      Limit: {type: uint32, kind: persistent, writable: true, default: 0, summary: What is changed.}
      Level: {type: float64, kind: dynamic, summary: What is selected by.}
      Moment: {type: float64, kind: dynamic, unit: s, summary: When the limit was changed by the machine's clock.}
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
            return  # many nodes that start have enough to do
        for index in range(COUNT):
            yield covey.Found("Sample", key={"Index": index})

    def read(self, resource):
        return {"Level": resource.key["Index"] * 100 / COUNT, "Moment": 0}

    def set(self, resource, values):
        return {**values, "Moment": time.monotonic()}
"""


def install(site: Path, count: int) -> None:
    """Put the controller where Python finds it, as pip would."""
    package, info = site / "covey_fleet", site / "covey_fleet-1.dist-info"
    package.mkdir()
    info.mkdir()
    (package / "__init__.py").write_text(f"COUNT = {count}\n{CODE}")
    (package / "fleet.yaml").write_text(DESCRIPTION)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: covey-fleet\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[covey.controllers]\nfleet = covey_fleet:Fleet\n")


def wait_listed(node: Node, count: int) -> None:
    """Wait until a node lists so many resources, each with what was read of it."""

    def all_there(found: Any) -> bool:
        return not found["warnings"] and sum("Level" in row["attributes"] for row in found["items"]) == count

    node.wait("all resources to be listed", all_there, PATIENCE, ask=("resources", "ls"), cls="Sample")


async def lists(node: Node, rounds: int, expected: int) -> dict[str, list[float]]:
    """Return the milliseconds of each list, by a program and by the command."""
    taken: dict[str, list[float]] = {"program": [], "command": []}
    words = [sys.executable, "-m", "covey.cli", "-o", "json", "resource", "ls", "Sample", "-s", SELECTION]
    async with node.connect() as bus:
        for number in range(rounds + 1):  # the first one opens links, and does not count
            began = time.perf_counter()
            found = await bus.call("resources", "ls", cls="Sample", select=SELECTION, timeout=60)
            program = time.perf_counter() - began
            began = time.perf_counter()
            command = await asyncio.create_subprocess_exec(*words, env=node.environment, stdout=asyncio.subprocess.PIPE)
            printed, _ = await command.communicate()
            took = time.perf_counter() - began
            counts = len(found["items"]), len(json.loads(printed)["data"])
            assert counts == (expected, expected), f"{counts} resources instead of {expected}: {found['warnings']}"
            if number:
                taken["program"].append(program * 1000)
                taken["command"].append(took * 1000)
    return taken


async def changes(cluster: Cluster, nodes: int, rounds: int, count: int) -> dict[str, list[float]]:
    """Return the milliseconds until the watching command printed each change: since it was made, and asked for."""
    taken: dict[str, list[float]] = {"made": [], "asked": []}
    watcher, chance = cluster[nodes], random.Random(1)
    words = [sys.executable, "-m", "covey.cli", "-o", "json", "resource", "watch", "Sample", "-s", "Moment > 0"]
    command = await asyncio.create_subprocess_exec(
        *words, env=watcher.environment, stdout=asyncio.subprocess.PIPE, limit=2**20
    )
    assert command.stdout is not None
    try:
        async with cluster[1].connect() as bus, asyncio.timeout(PATIENCE):
            seen: dict[int, asyncio.Future[tuple[float, float]]] = {}

            async def read() -> None:
                assert command.stdout is not None
                async for line in command.stdout:
                    now, event = time.monotonic(), json.loads(line)
                    waiting = seen.get(event["attributes"]["Limit"])
                    if waiting is not None and not waiting.done():
                        waiting.set_result((now, event["attributes"]["Moment"]))

            reading = asyncio.ensure_future(read())
            for number in range(1, rounds + 1):
                where = {"of_node": chance.randint(1, max(nodes - 1, 1)), "key": str(chance.randrange(count))}
                while True:
                    seen[number] = asyncio.get_running_loop().create_future()
                    asked = time.monotonic()
                    try:
                        await bus.call("resources", "set", cls="Sample", values={"Limit": number}, timeout=20, **where)
                        now, made = await asyncio.wait_for(seen[number], 5)
                        break
                    except (TimeoutError, CoveyError):
                        if number > 1:  # the first one is tried until the watch stands everywhere
                            raise
                taken["made"].append((now - made) * 1000)
                taken["asked"].append((now - asked) * 1000)
            reading.cancel()
    finally:
        command.kill()
        await command.wait()
    return taken


def measure(nodes: int, count: int, rounds: int, note: Callable[[str], None]) -> dict[str, Any]:
    """Run it all; `note` takes a line for each thing that happened."""
    machine, began = look_around(), time.monotonic()
    with TemporaryDirectory() as site:
        install(Path(site), count)
        begin = Path(site, "covey_fleet", "begin")
        if nodes <= 10:
            begin.touch()
        servers = 3 if nodes >= 3 else 1
        environment = {"PYTHONPATH": site}
        with closing(Cluster(nodes, isolation="inline", environment=environment, servers=servers)) as cluster:
            cluster.up()
            note(f"{nodes} nodes are online after {time.monotonic() - began:.0f} s")
            begin.touch()
            wait_listed(cluster[nodes], nodes * count)
            note(f"all {nodes * count} resources are listed after {time.monotonic() - began:.0f} s")
            expected = nodes * sum(index * 100 / count > 90 for index in range(count))
            listed = asyncio.run(lists(cluster[nodes], rounds, expected))
            note(f"listed {expected} of them, {rounds} times")
            changed = asyncio.run(changes(cluster, nodes, rounds, count))
            note(f"changed one, {rounds} times")
    return {
        "schema": "covey/bench.resources/1",
        "nodes": nodes,
        "resources": count,
        "machine": machine,
        "seconds": round(time.monotonic() - began, 1),
        "list_ms": {who: spread(values) for who, values in listed.items()},
        "change_ms": {since: spread(values) for since, values in changed.items()},
    }


def text(found: dict[str, Any]) -> list[str]:
    """Return the figures for people."""
    rows = [
        ("filtered list, from a bus client", found["list_ms"]["program"], LIST_GOAL),
        ("… from the CLI, including start-up", found["list_ms"]["command"], LIST_GOAL),
        ("a change until it is seen on another node", found["change_ms"]["made"], CHANGE_GOAL),
        ("… measured from the request", found["change_ms"]["asked"], None),
    ]
    machine = found["machine"]
    lines = [
        f"\n{found['nodes']} nodes with {found['resources']} resources each; {machine['cpus']} CPUs, "
        f"load {machine['load']} and {machine['busy']:.0%} busy at the start; {found['seconds']:g} s in all",
        f"{'milliseconds':<44}{'min':>9}{'median':>9}{'max':>9}",
    ]
    for what, values, goal in rows:
        verdict = "" if goal is None else f"  goal {goal:g}: {'met' if values['median'] <= goal else 'MISSED'}"
        lines.append(f"{what:<44}{values['min']:>9.1f}{values['median']:>9.1f}{values['max']:>9.1f}{verdict}")
    return lines


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure lists and watches of the resources of a whole cluster.")
    parser.add_argument("--nodes", type=int, default=50, help="nodes of the cluster (default 50)")
    parser.add_argument("--resources", type=int, default=200, help="resources of each node (default 200)")
    parser.add_argument("--rounds", type=int, default=21, help="number of lists and changes (default 21)")
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    said = parser.parse_args(arguments)
    if min(said.nodes, said.resources, said.rounds) < 1:
        parser.error("--nodes, --resources and --rounds must be positive")

    def note(line: str) -> None:
        print(line, file=sys.stderr if said.json else sys.stdout, flush=True)

    found = measure(said.nodes, said.resources, said.rounds, note)
    print(json.dumps(found) if said.json else "\n".join(text(found)))


if __name__ == "__main__":
    main()

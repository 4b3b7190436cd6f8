"""Measure a node's idle CPU time, memory, start time and move time, in both isolation modes.

Idle figures come from a three-node cluster, beside three etcd members. `--chaos N` instead moves a node N times under
load with random kills, checks that it always ends in exactly one cluster, and counts leaked processes and files.
`--cluster 3,10,30` measures a simultaneous start of all nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from boot import boot
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from lib.bus_systems import found as installed
from lib.registry_etcd import members as etcd_members
from targets import MEMORY

Processes = dict[int, str]
"""Those of one node: their names, by id."""

GOALS = {"move": 300.0, "client": 0.5, "server": 1.0, "follower": 1.0, "start": 1.5}
"""Milliseconds; percent of a core, three times; seconds."""

SETTLED = 70.0
"""Seconds until a new cluster is idle: the links by which its nodes were defined are closed after 60."""

TOGETHER = 30.0
"""Seconds for a cluster whose nodes are all started at once to be online."""

QUIET = 1.5
"""Seconds between two moves: what one of them makes others do is over by then."""


def together(nodes: int, isolation: str) -> Cluster:
    """Start clusters A and B of `nodes` nodes each, and one node more that is defined to both and online in A."""
    lab = Cluster(2 * nodes + 1, isolation=isolation, fresh=True, hardware=True)
    try:
        for node in lab:
            node.start()
        for node in lab:
            node.wait_up()
        moving = lab[2 * nodes + 1]
        for name, first in (("A", 1), ("B", nodes + 1)):
            founder = lab[first]
            founder.call("dcm", "cluster_define", name=name)
            founder.wait_online()
            for number in range(first + 1, first + nodes):
                founder.define(lab[number])
            founder.define(moving)
        for node in lab:
            node.wait_online()
    except BaseException:
        lab.close()
        raise
    return lab


def spread(values: Sequence[float], digits: int = 1) -> dict[str, float]:
    return {
        "min": round(min(values), digits),
        "median": round(statistics.median(values), digits),
        "max": round(max(values), digits),
    }


# --- one move after the other ---------------------------------------------------------------------------------


def moves(node: Node, rounds: int, note: Callable[[str], None]) -> dict[str, Any]:
    """Move a node to and fro; return how long it took, each step by itself too. The first two are not counted."""
    found = []
    for number in range(rounds + 2):
        time.sleep(QUIET)
        found.append(node.call("dcm", "node_move", to="BA"[number % 2], timeout=90.0))
        note(f"move {number - 1 if number > 1 else 'cold'}: {found[-1]['ms']:.0f} ms")
    counted = found[2:]
    steps: dict[str, list[float]] = {step["step"]: [] for step in counted[0]["steps"]}
    for one in counted:
        for step in one["steps"]:
            steps[step["step"]].append(step["ms"])
    return {"ms": spread([one["ms"] for one in counted]), "steps": {name: spread(ms) for name, ms in steps.items()}}


# --- what a node costs ----------------------------------------------------------------------------------------


def memory(processes: Processes) -> dict[str, float]:
    """Return the memory (PSS, MB) of each process of a node, and their sum under ""."""
    found: dict[str, float] = {}
    for pid, name in processes.items():
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                found[name] = round(found.get(name, 0.0) + int(line.split()[1]) / 1024, 1)
    return {"": round(sum(found.values()), 1), **found}


def computed(processes: Processes) -> dict[str, tuple[float, int]]:
    """Return the seconds of processor time that each process of a node has used so far, and how often it slept."""
    found: dict[str, tuple[float, int]] = {}
    for pid, name in processes.items():
        used, sleeps = found.get(name, (0.0, 0))
        for thread in Path(f"/proc/{pid}/task").iterdir():
            used += int((thread / "schedstat").read_text().split()[0]) / 1e9
            sleeps += int((thread / "status").read_text().split("voluntary_ctxt_switches:")[1].split()[0])
        found[name] = used, sleeps
    return found


def idle(nodes: Sequence[Processes], seconds: float) -> list[dict[str, dict[str, float]]]:
    """Return for each node which share of a core, in percent, each of its processes uses while nothing is asked of it,
    and how often its threads wake in a second; of all of them under ""."""
    before = [(computed(node), time.monotonic()) for node in nodes]
    time.sleep(seconds)
    found = []
    for node, (earlier, at) in zip(nodes, before, strict=True):
        now, took = computed(node), time.monotonic() - at
        each = {
            name: {"share": 100 * (now[name][0] - used) / took, "wakes": (now[name][1] - sleeps) / took}
            for name, (used, sleeps) in earlier.items()
        }
        each[""] = {what: sum(one[what] for one in each.values()) for what in ("share", "wakes")}
        found.append({name: {what: round(v, 3) for what, v in one.items()} for name, one in sorted(each.items())})
    return found


def starts(lab: Cluster, rounds: int, note: Callable[[str], None]) -> dict[str, Any]:
    """End the last node and start it again; return the seconds until it is online, and what processors worked for it
    (`cpu`), which other work disturbs less. The first round is not counted."""
    node = list(lab)[-1]
    found, worked = [], []
    for number in range(rounds + 1):
        node.stop()
        found.append(asyncio.run(boot(node, lab[1]))["online"])
        worked.append(sum(used for used, _ in computed(node.processes()).values()))
        note(f"start {number or 'cold'}: {found[-1]:.2f} s, {worked[-1]:.2f} s CPU time")
    return {**spread(found[1:], 2), "cpu": spread(worked[1:], 2)}


def of_three(said: Any, isolation: str, note: Callable[[str], None]) -> dict[str, Any]:
    """Measure a cluster of three nodes, and beside it three members of etcd when that is installed."""
    with closing(Cluster(3, isolation=isolation, servers=said.servers, fresh=True, hardware=True)) as lab:
        lab.up()
        with contextlib.ExitStack() as stack:
            members = etcd_members(stack, lab.folder, 3)[1] if said.idle and installed("etcd") else []
            note(f"three nodes are up ({isolation}); idling for {said.settle + said.idle:.0f} s")
            time.sleep(said.settle)
            primary = lab[lab[1].call("registry", "status")["primary"]]
            other = [node for node in lab if node is not primary][-1]
            nodes = {"follower" if said.servers == 3 else "client": other.processes(), "server": primary.processes()}
            peers = [{pid: "etcd"} for pid in members]
            shares = idle([*nodes.values(), *peers], said.idle) if said.idle else []
            found: dict[str, Any] = {
                "servers": said.servers,
                "idle": dict(zip(nodes, shares, strict=False)),
                "memory": {who: memory(processes) for who, processes in nodes.items()},
                "etcd": {
                    "memory": sorted(memory(one)[""] for one in peers),
                    "idle": sorted(one[""]["share"] for one in shares[len(nodes) :]),
                },
            }
        return {**found, "start": starts(lab, said.starts, note)} if said.starts else found


# --- a whole cluster at once ----------------------------------------------------------------------------------


def at_once(size: int, isolation: str, note: Callable[[str], None]) -> dict[str, Any]:
    """Start all nodes of a cluster at the same moment; return the seconds until the first and the last are online."""
    servers = 3 if size >= 3 else 1
    with closing(Cluster(size, isolation=isolation, servers=servers, fresh=True, hardware=True)) as lab:
        began = time.monotonic()
        lab.up()
        note(f"{size} nodes are defined and online after {time.monotonic() - began:.1f} s, one by one")
        for node in lab:
            node.kill()
        began = time.monotonic()
        for node in lab:
            node.start()
        first = last = 0.0
        seen = -1
        while not last:
            time.sleep(0.1)
            try:
                online = sum(one["state"] == "online" for one in lab[1].call("dcm", "node_ls"))
            except CoveyError:
                continue
            if online != seen:
                note(f"  {time.monotonic() - began:5.1f} s: {online} online")
            seen = online
            first = first or (time.monotonic() - began if online else 0.0)
            last = time.monotonic() - began if online == size else 0.0
        busy = round(sum(used for node in lab for used, _ in computed(node.processes()).values()), 1)
        return {"nodes": size, "first": round(first, 1), "all": round(last, 1), "computing": busy}


def clusters(sizes: Sequence[int], isolation: str, note: Callable[[str], None]) -> dict[str, Any]:
    rows = [at_once(size, isolation, note) for size in sizes]
    met = {"cluster": all(row["all"] <= TOGETHER for row in rows)}
    load = {"load": round(os.getloadavg()[0], 2), "cpus": os.cpu_count()}
    return {"schema": "covey/bench.dcm/2", "isolation": isolation, "clusters": rows, "met": met, **load}


# --- chaos ----------------------------------------------------------------------------------------------------


class Load:
    """Writes to both clusters all the time, from a thread for each."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.written = 0
        self._over = threading.Event()
        self._threads = [threading.Thread(target=asyncio.run, args=(self._write(node),)) for node in nodes]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    async def _write(self, node: Node) -> None:
        async with node.connect() as bus:
            while not self._over.is_set():
                try:
                    await bus.call("registry", "put", key="/app/load", value=self.written)
                    self.written += 1
                except CoveyError:
                    pass
                await asyncio.sleep(0.02)


def leftovers(lab: Cluster) -> dict[str, int]:
    """Count what could leak: processes and open files of every node, and files below the state folders."""
    processes = [pid for node in lab for pid in node.processes()]
    files = [path for node in lab for path in node.state.rglob("*") if path.is_file() and path.parent.name != "core"]
    opened = sum(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in processes)
    return {"processes": len(processes), "open": opened, "files": len(files)}


def where(node: Node) -> str:
    """Wait until a node is settled; return the one cluster in which it is, by its pointers and by its state."""

    def settled(said: Any) -> bool:
        return bool(said["node_state"] == "online")

    node.wait("the move to be over", lambda said: said["state"] == "idle", 90, ask=("dcm", "node_moving"))
    name = str(node.wait("the node to be online", settled, 90)["name"])
    pointed = {one["name"]: (one["current"], one["target"]) for one in node.call("dcm", "cluster_ls")}
    other = "AB".replace(name, "")
    assert pointed == {name: (True, True), other: (False, False)}, pointed
    return name


def chaos(lab: Cluster, nodes: int, count: int, seed: int, note: Callable[[str], None]) -> dict[str, Any]:
    """Move the last node `count` times, killing it half of the times; return the counts. Raises when one is wrong."""
    chance = random.Random(seed)
    moving = lab[2 * nodes + 1]
    founders = {"A": lab[1], "B": lab[nodes + 1]}
    numbers = {"A": nodes + 1, "B": nodes + 1}
    tally = {"moved": 0, "killed": 0, "came back in the target": 0, "came back where it was": 0}
    load = Load(list(founders.values()))
    try:
        at = where(moving)
        before = leftovers(lab)
        for number in range(count):
            target = "AB".replace(at, "")
            kill = chance.random() < 0.5
            asked = threading.Thread(target=_ask, args=(moving, target))
            asked.start()
            if kill:
                time.sleep(chance.random() * 0.4)
                moving.kill()
                moving.start()
                tally["killed"] += 1
            asked.join()
            tally["moved"] += not kill
            came = where(moving)
            if kill:
                tally["came back in the target" if came == target else "came back where it was"] += 1
            for name, founder in founders.items():
                what = f"node {numbers[name]} to be seen right in {name}"
                founder.wait(what, _seen(numbers[name], inside=name == came), 30)
            at = came
            if number % 20 == 19:
                note(f"{number + 1}: {tally}, in {at}, {leftovers(lab)}")
        time.sleep(QUIET)
        return {**tally, "before": before, "after": leftovers(lab), "written": load.written}
    finally:
        load.end()


def _ask(node: Node, target: str) -> None:
    with contextlib.suppress(CoveyError):  # its daemon is killed meanwhile
        node.call("dcm", "node_move", to=target, timeout=90.0)


def _seen(number: int, *, inside: bool) -> Callable[[Any], bool]:
    return lambda status: (number in status["view"]["members"]) == inside


# --- the program ----------------------------------------------------------------------------------------------


def measure(said: Any, isolation: str, note: Callable[[str], None]) -> dict[str, Any]:
    """Run what was asked for."""
    if said.cluster:
        return clusters([int(size) for size in said.cluster.split(",")], isolation, note)
    found: dict[str, Any] = {"schema": "covey/bench.dcm/2", "isolation": isolation, "nodes": said.nodes}
    if not said.chaos:
        found |= of_three(said, isolation, note)
    if said.chaos or said.moves:
        began = time.monotonic()
        with closing(together(said.nodes, isolation)) as lab:
            note(f"two clusters of {said.nodes} and the moving node are up after {time.monotonic() - began:.1f} s")
            if said.chaos:
                return {**found, "chaos": chaos(lab, said.nodes, said.chaos, said.seed, note)}
            found["move"] = moves(lab[2 * said.nodes + 1], said.moves, note)
    found["load"], found["cpus"] = round(os.getloadavg()[0], 2), os.cpu_count()
    found["met"] = {
        "memory": found["memory"]["server"][""] <= MEMORY[isolation][1],
        **{who: each[""]["share"] <= GOALS[who] for who, each in found["idle"].items()},
    }
    if "move" in found:
        found["met"]["move"] = found["move"]["ms"]["median"] <= GOALS["move"]
    if "start" in found:
        found["met"]["start"] = found["start"]["median"] <= GOALS["start"]
    return found


def text(found: dict[str, Any]) -> str:
    """Return the tables."""
    if "clusters" in found:
        verdict_all = "met" if found["met"]["cluster"] else "MISSED"
        lines = [
            f"  {row['nodes']:3} nodes: all online after {row['all']:.1f} s (the first after {row['first']:.1f} s), "
            f"{row['computing']:.1f} s CPU time"
            for row in found["clusters"]
        ]
        limit = f"  at most {TOGETHER:g} s: {verdict_all}; load {found['load']} on {found['cpus']} CPUs"
        return "\n".join([f"\nisolation {found['isolation']}, all nodes started at once", *lines, limit])
    if "chaos" in found:
        return "\n".join(f"  {name}: {value}" for name, value in found["chaos"].items())

    def verdict(goal: str) -> str:
        return "met" if found["met"][goal] else "MISSED"

    costs, limit = found["memory"], MEMORY[found["isolation"]][1]
    lines = [f"\nisolation {found['isolation']}, a cluster of three, registry servers: {found['servers']}"]
    (other,) = costs.keys() - {"server"}
    for who, each in found["idle"].items():
        whole = each[""]
        lines += [
            f"  idle {who}: {whole['share']:.2f} % of a core, at most {GOALS[who]:g}: {verdict(who)}; "
            f"{whole['wakes']:.0f} wake-ups/s",
            "    " + ", ".join(_process(name, one) for name, one in each.items() if name),
        ]
    lines.append(
        f"  memory (PSS) of the registry server's node: {costs['server']['']:g} MB, at most {limit:g}: "
        f"{verdict('memory')}; of a {other}'s: {costs[other]['']:g} MB"
    )
    lines.append("    " + ", ".join(f"{_short(name)} {mb:g}" for name, mb in costs["server"].items() if name))
    lines.append(_etcd(found["etcd"]))
    if "start" in found:
        s = found["start"]
        lines.append(
            f"  start of a node until it is online: {s['median']:.2f} s ({s['min']:.2f}-{s['max']:.2f}), at most "
            f"{GOALS['start']:g}: {verdict('start')}; {s['cpu']['median']:.2f} s CPU time"
        )
    if "move" in found:
        ms, steps = found["move"]["ms"], found["move"]["steps"]
        lines += [
            f"  a move, request to online: {ms['median']:.0f} ms ({ms['min']:.0f}-{ms['max']:.0f}), at most "
            f"{GOALS['move']:g}: {verdict('move')}",
            "    " + ", ".join(f"{name} {ms['median']:.0f}" for name, ms in steps.items()),
        ]
    load = f"load {found['load']} on {found['cpus']} CPUs"
    return "\n".join([*lines, f"{load}; times are unreliable on a busy host"])


def _etcd(found: dict[str, list[float]]) -> str:
    if not found["memory"]:
        return "  etcd was not measured: it needs the etcd-server package and --idle above 0"
    shares = ", ".join(f"{share:.2f}" for share in found["idle"])
    sizes = ", ".join(f"{mb:g}" for mb in found["memory"])
    return f"  three etcd members: {sizes} MB" + (f"; idle {shares} % of a core" if shares else "")


def _process(name: str, one: dict[str, float]) -> str:
    return f"{_short(name)} {one['share']:.2f} ({one['wakes']:.0f})"


def _short(process: str) -> str:
    return process.removeprefix("covey:")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure idle CPU time, memory, start time and move time.")
    parser.add_argument("--nodes", type=int, default=1, help="stationary nodes per cluster (default 1)")
    parser.add_argument("--moves", type=int, default=11, help="measured moves (default 11; 0: none)")
    parser.add_argument("--starts", type=int, default=7, help="measured node starts (default 7; 0: none)")
    parser.add_argument("--idle", type=float, default=30.0, help="idle seconds to measure (default 30)")
    parser.add_argument("--settle", type=float, default=SETTLED, help="seconds to wait first (default %(default)g)")
    parser.add_argument("--servers", type=int, choices=[1, 3], default=1, help="registry servers (default 1)")
    parser.add_argument("--isolation", choices=["process", "inline"], help="default both, for --cluster inline")
    parser.add_argument("--cluster", default="", metavar="SIZES", help="only time whole-cluster starts, e.g. 3,10,30")
    parser.add_argument("--chaos", type=int, default=0, metavar="N", help="only run N moves under load, with kills")
    parser.add_argument("--seed", type=int, default=1, help="random seed for --chaos (default 1)")
    parser.add_argument("--json", action="store_true", help="print one JSON object per isolation mode")
    said = parser.parse_args(arguments)
    if said.nodes < 1:
        parser.error("--nodes must be positive")

    def note(line: str) -> None:
        print(line, file=sys.stderr if said.json else sys.stdout, flush=True)

    both = ["inline"] if said.cluster else ["process", "inline"]
    for isolation in [said.isolation] if said.isolation else both:
        found = measure(said, isolation, note)
        print(json.dumps(found) if said.json else text(found))


if __name__ == "__main__":
    main()

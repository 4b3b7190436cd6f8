"""Measure registry latency and throughput beside etcd over gRPC, with every commit synced to the same disk.

Both systems are started and loaded once, then measured in alternating rounds. docs/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from lib.bus_common import latency
from lib.bus_systems import Failed, Worker, found, started
from lib.registry_common import KEYS
from lib.registry_covey import cluster
from lib.registry_etcd import members
from lib.rounds import busy, listed, look_around, machine_text, ratios, spread
from workers.bus_covey import cpu

ROWS = {
    "put": "put latency, one client, microseconds (lower is better)",
    "puts": "puts per second, {clients} in flight",
    "linear": "linearizable reads per second, {clients} in flight",
    "stale": "stale (etcd: serializable) reads per second, {clients} in flight",
}
FIGURE = {"put": "p50", "puts": "rate", "linear": "rate", "stale": "rate"}
WORDS = {
    "covey": "covey, {servers}",
    "etcd": "etcd, gRPC, {servers}",
    "disk": "disk: append and fdatasync",
}

RECORD = 380
"""Bytes that the disk alone appends: what a put of 256 bytes comes to in the registry's log."""

Results = dict[str, dict[str, list[dict[str, float]]]]


class Running(NamedTuple):
    """A running system: its client and its server processes."""

    client: Worker
    processes: Callable[[], list[int]]


def covey(stack: ExitStack, folder: Path, servers: int) -> Running:
    """A cluster of real daemons; the client is on the primary's node."""
    nodes = cluster(stack, servers)
    primary = nodes[1].call("registry", "status")["primary"]
    client = started(stack, "lib.registry_covey", "client", {"state": str(nodes[primary].state)})
    return Running(client, lambda: [pid for node in nodes for pid in node.processes()])


def etcd(stack: ExitStack, folder: Path, servers: int) -> Running:
    """Start etcd members and a gRPC client of the leader."""
    said, processes = members(stack, folder, servers)
    return Running(started(stack, "lib.registry_etcd", "client", said), lambda: processes)


SYSTEMS = {"covey": covey, "etcd": etcd}


def missing(name: str) -> str:
    """Return why a system cannot be measured here; empty: it can."""
    if name == "etcd" and not found("etcd"):
        return "etcd is not installed (apt-get install etcd-server)"
    if name == "etcd" and find_spec("grpc") is None:
        return "the Python package grpcio is not installed (extra `bench`)"
    return ""


@contextmanager
def running(name: str, servers: int, keys: int) -> Iterator[Running]:
    """Run a system in a fresh folder and load its keys."""
    with tempfile.TemporaryDirectory(prefix="covey-bench-") as folder, ExitStack() as stack:
        system = SYSTEMS[name](stack, Path(folder), servers)
        for first in range(0, keys, 10_000):
            system.client.ask(do="fill", first=first, keys=min(10_000, keys - first), modulo=keys)
        yield system


def appended(seconds: float) -> dict[str, float]:
    """Append to a file and sync it, again and again: what no store that keeps its promises is below."""
    taken = []
    with tempfile.TemporaryFile(prefix="covey-bench-") as file:
        record, ends = os.urandom(RECORD), time.monotonic() + seconds
        while time.monotonic() < ends:
            began = time.perf_counter()
            os.write(file.fileno(), record)
            os.fdatasync(file.fileno())
            taken.append(time.perf_counter() - began)
    return latency(taken)


def one(system: Running, row: str, said: argparse.Namespace) -> dict[str, float]:
    """Measure a row once: its figure, the CPU of all its processes for one request, and that of all others."""
    own = [*system.processes(), system.client.pid]
    began, (machine, _), used = time.monotonic(), busy(), sum(map(cpu, own))
    result: dict[str, float] = system.client.ask(do=row, seconds=said.seconds, clients=said.clients)
    used = sum(map(cpu, own)) - used
    others = max(0.0, busy()[0] - machine - used) / (time.monotonic() - began) / (os.cpu_count() or 1)
    return {**result, "cpu": used / result["total"] * 1e6, "others": round(others, 3)}


def compare(systems: dict[str, Running], said: argparse.Namespace, note: Any) -> Results:
    """Return one result per row, system and round."""
    names = list(systems)
    results: Results = {row: {name: [] for name in names} for row in said.only}
    if "put" in said.only:
        results["put"]["disk"] = []
    for number in range(1, said.rounds + 1):
        for name in names if number % 2 else names[::-1]:
            done = {row: one(systems[name], row, said) for row in said.only}
            for row, result in done.items():
                results[row][name].append(result)
            shown = ", ".join(f"{row} {done[row][FIGURE[row]]:,.0f}" for row in done)
            taken = statistics.median(result["others"] for result in done.values())
            note(f"round {number} {name}: {shown} (background CPU {taken:.0%})")
        if "put" in said.only:
            results["put"]["disk"].append(appended(said.seconds / 2))
            note(f"round {number} disk: {results['put']['disk'][-1]['p50']:,.0f}")
    return results


def summed(results: Results) -> dict[str, Any]:
    """Return medians and ratios of all rows."""
    rows: dict[str, Any] = {}
    for row, systems in results.items():
        rows[row] = {
            "systems": {
                name: {key: spread([each[key] for each in rounds]) for key in rounds[0]} | {"rounds": rounds}
                for name, rounds in systems.items()
            },
            "ratios": {
                against: ratios(systems, FIGURE[row], against) for against in ("etcd", "disk") if systems.get(against)
            },
        }
    return {"rows": rows}


def text(found: dict[str, Any], said: argparse.Namespace) -> str:
    """Return the tables."""
    servers = f"{said.servers} server{'s' if said.servers > 1 else ''}"
    lines = []
    for row, result in found["rows"].items():
        figures = ("p50", "p99") if row == "put" else ("rate",)
        against = list(result["ratios"])
        lines += ["", ROWS[row].format(clients=said.clients)]
        lines.append(
            f"  {'':<32}{''.join(f'{figure:>10}' for figure in figures)}{'spread':>18}{'CPU µs each':>13}"
            + "".join(f"{'/ ' + name:>12}" for name in against)
        )
        for name, values in result["systems"].items():
            first = values[figures[0]]
            line = f"  {WORDS[name].format(servers=servers):<32}"
            line += "".join(f"{values[figure]['median']:>10,.0f}" for figure in figures)
            line += f"{first['min']:>10,.0f}-{first['max']:<7,.0f}"
            line += f"{values['cpu']['median']:>13,.0f}" if "cpu" in values else f"{'':>13}"
            for other in against:
                ratio = result["ratios"][other].get(name)
                line += f"{ratio['median']:>12.2f}" if ratio else f"{'':>12}"
            lines.append(line)
    if found["not_measured"]:
        lines += ["", "not measured", *(f"  {what}: {why}" for what, why in found["not_measured"].items())]
    lines += machine_text(found, f"data on {found['disk']['type']}")
    if found["disk"]["type"] in ("tmpfs", "ramfs"):
        lines.append("warning: the data was in memory, where fsync is free; set TMPDIR to a folder on a disk")
    return "\n".join(lines)


def disk_of(folder: Path) -> dict[str, str]:
    """Return on which kind of file system a folder lies."""
    device = folder.stat().st_dev
    wanted = f"{os.major(device)}:{os.minor(device)}"
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields = line.split()
        if fields[2] == wanted:
            return {"folder": str(folder), "type": fields[fields.index("-") + 1]}
    return {"folder": str(folder), "type": "unknown"}


def measure(said: argparse.Namespace, note: Any) -> dict[str, Any]:
    """Run it all."""
    machine = look_around()
    failed = {name: why for name in said.systems if (why := missing(name))}
    with ExitStack() as stack:
        systems = {}
        for name in said.systems:
            if name not in failed:
                note(f"{name}: loading {said.keys:,} keys")
                systems[name] = stack.enter_context(running(name, said.servers, said.keys))
        results = compare(systems, said, note)
    taken = [each["others"] for row in results.values() for all in row.values() for each in all if "others" in each]
    in_the_way = statistics.median(taken) if taken else machine["busy"]
    return {
        "schema": "covey/bench.registry/2",
        "machine": machine,
        "disk": disk_of(Path(tempfile.gettempdir())),
        "servers": said.servers,
        "keys": said.keys,
        "value": 256,
        "clients": said.clients,
        "seconds": said.seconds,
        "rounds": said.rounds,
        "others": round(in_the_way, 3),
        "quiet": machine["busy"] < 0.1 and in_the_way < 0.1,
        "not_measured": failed,
        **summed(results),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the registry beside etcd.")
    parser.add_argument("--servers", type=int, choices=(1, 3, 5), default=3, help="servers per system (default 3)")
    parser.add_argument("--keys", type=int, default=KEYS, help="distinct keys (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per system (default 5)")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement (default 2)")
    parser.add_argument("--clients", type=int, default=32, help="concurrent requests (default 32)")
    parser.add_argument("--only", type=listed(list(ROWS)), default=list(ROWS), help=f"rows: {','.join(ROWS)}")
    parser.add_argument(
        "--systems", type=listed(list(SYSTEMS)), default=list(SYSTEMS), help=f"any of {','.join(SYSTEMS)}"
    )
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    said = parser.parse_args(arguments)
    if said.rounds < 1 or said.seconds <= 0 or said.clients < 1 or said.keys < 1:
        parser.error("--rounds, --seconds, --clients and --keys must be positive")

    def note(line: str) -> None:
        print(line, file=sys.stderr if said.json else sys.stdout, flush=True)

    try:
        found = measure(said, note)
    except Failed as problem:
        sys.exit(f"bench/registry.py: {problem}")
    print(json.dumps(found) if said.json else text(found, said))


if __name__ == "__main__":
    main()

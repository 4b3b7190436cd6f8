"""Measure how long reads wait while a large registry is loaded, backed up, rebuilt, listed and emptied, beside etcd.

Each phase also reports elections, and whether a lock was held throughout.

This runs three covey servers and then three etcd members, set up as in registry.py. One client writes 1,000,000 keys
of 256 bytes in transactions of 1,000, one at a time. It later lists them in pages and deletes them in such
transactions. In between, the benchmark takes a backup and, on covey, deletes a follower's replica and waits for its
rebuild.

Throughout, a second process makes a linearizable read of one key, 20 ms after the previous one completed. On covey it
also holds a lock with a time to live of 3 s. Each phase reports its slowest read, the number of elections, and
whether the lock survived.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from lib.bus_systems import WorkerError, find_program, start_worker
from lib.registry_covey import start_cluster
from lib.registry_etcd import call_gateway, start_etcd_members
from lib.rounds import Log, describe_machine, name_list_parser, progress_log
from registry import missing_requirement
from size import read_memory, registry_pid
from workers.registry_load import KEYS_PER_REQUEST

SERVERS = 3
PHASES = ("load", "backup", "rebuild", "list", "delete")
PHASE_TIMEOUT_SECONDS = 600.0


class System(NamedTuple):
    """A running cluster: its clients' options, its Raft term, its servers' processes and its maintenance tasks."""

    options: dict[str, Any]
    term: Callable[[], int]
    pids: Callable[[], list[int]]
    tasks: dict[str, Callable[[], object]]


def start_covey(stack: ExitStack, directory: Path) -> System:
    cluster = start_cluster(stack, SERVERS)
    primary = cluster[cluster[1].call("registry", "status")["primary"]]
    follower = next(node for node in cluster if node is not primary)

    def back_up() -> None:
        answer = primary.covey("registry", "backup", str(directory / "backup"), timeout=PHASE_TIMEOUT_SECONDS)
        if answer.code:
            raise WorkerError(f"the backup failed: {answer}")

    def rebuild() -> None:
        index = primary.call("registry", "status")["incarnation"][2]
        follower.kill()
        shutil.rmtree(next(follower.state.glob("*/configuration/registry")))
        follower.start()

        def is_rebuilt(status: Any) -> bool:  # A rebuild adds an entry to the log.
            return all(server["incarnation"] and server["incarnation"][2] > index for server in status["servers"])

        primary.wait("the replica to be rebuilt", is_rebuilt, PHASE_TIMEOUT_SECONDS, ask=("registry", "status"))

    return System(
        {"state": str(primary.state)},
        lambda: int(primary.call("registry", "status")["epoch"]),
        lambda: [pid for node in cluster if (pid := registry_pid(node))],
        {"backup": back_up, "rebuild": rebuild},
    )


def start_etcd(stack: ExitStack, directory: Path) -> System:
    options, pids = start_etcd_members(stack, directory, SERVERS, f"--max-txn-ops={KEYS_PER_REQUEST}")
    port = options["port"]
    tasks: dict[str, Callable[[], object]] = {}
    if etcdctl := find_program("etcdctl"):
        command = [etcdctl, f"--endpoints=127.0.0.1:{port}", "snapshot", "save", str(directory / "backup")]
        tasks["backup"] = lambda: subprocess.run(command, check=True, capture_output=True)
    return System(
        options, lambda: int(call_gateway(port, "/v3/maintenance/status", {})["raftTerm"]), lambda: pids, tasks
    )


SYSTEMS = {"covey": start_covey, "etcd": start_etcd}


def measure_system(name: str, keys: int, phases: Sequence[str], log: Log) -> dict[str, Any]:
    """Run the phases that a system supports, and return the results of each."""
    results: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="covey-bench-") as directory, ExitStack() as stack:
        system = SYSTEMS[name](stack, Path(directory))
        bulk = start_worker(stack, "workers.registry_load", "bulk", system.options)
        reader = start_worker(stack, "workers.registry_load", "reader", system.options)

        def run_bulk(action: str) -> None:
            bulk.send(do=action, keys=keys)
            if (count := bulk.receive(PHASE_TIMEOUT_SECONDS)["keys"]) != keys:
                raise WorkerError(f"{name} returned {count} of {keys} keys")

        tasks = system.tasks | {
            "load": lambda: run_bulk("put"),
            "list": lambda: run_bulk("list"),
            "delete": lambda: run_bulk("delete"),
        }
        reader.request(do="report")
        for phase in (phase for phase in PHASES if phase in tasks and phase in ("load", *phases)):
            term, start = system.term(), time.monotonic()
            tasks[phase]()
            results[phase] = {
                "seconds": time.monotonic() - start,
                **reader.request(do="report"),
                "elections": system.term() - term,
                "memory": max(map(read_memory, system.pids())),
            }
            log(format_row(name, phase, results[phase]))
    return results


def format_row(name: str, phase: str, result: dict[str, Any]) -> str:
    reads = ", ".join(f"{figure} {result[figure] * 1000:.0f} ms" for figure in ("p50", "p99", "slowest"))
    lock = {None: "", True: ", lock held", False: ", LOCK LOST"}[result["lock_held"]]
    return (
        f"{name:5} {phase:7} {result['seconds']:5.1f} s; reads: {reads}; "
        f"{result['memory']:.0f} MB, {result['elections']} elections{lock}"
    )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the pauses of a large registry beside etcd.")
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys of 256 bytes (default %(default)s)")
    parser.add_argument(
        "--only", type=name_list_parser(PHASES), default=PHASES, help=f"any of {','.join(PHASES)}; load always runs"
    )
    parser.add_argument(
        "--systems", type=name_list_parser(list(SYSTEMS)), default=list(SYSTEMS), help=f"any of {','.join(SYSTEMS)}"
    )
    parser.add_argument("--json", action="store_true", help="print JSON; progress goes to standard error")
    options = parser.parse_args(arguments)
    if options.keys < 1:
        parser.error("--keys must be positive")

    log, machine = progress_log(options.json), describe_machine()
    missing = {name: reason for name in options.systems if (reason := missing_requirement(name))}
    for name, reason in missing.items():
        log(f"{name} was not measured: {reason}")
    try:
        results = {
            name: measure_system(name, options.keys, options.only, log)
            for name in options.systems
            if name not in missing
        }
    except WorkerError as error:
        sys.exit(f"bench/registry_pauses.py: {error}")
    covey, etcd = results.get("covey", {}), results.get("etcd", {})
    ratios = {phase: covey[phase]["slowest"] / etcd[phase]["slowest"] for phase in covey if phase in etcd}
    if ratios:
        log("slowest read, covey / etcd: " + ", ".join(f"{phase} {ratio:.2f}" for phase, ratio in ratios.items()))
    if options.json:
        report = {"machine": machine, "keys": options.keys, "not_measured": missing, "results": results}
        print(json.dumps({"schema": "covey/bench.registry_pauses/1", **report, "ratios": ratios}))


if __name__ == "__main__":
    main()

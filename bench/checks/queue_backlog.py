"""Check that a backlog of 100,000 jobs costs no lock or election, and little more CPU time per job than one of 10,000.

Each backlog is added to a new cluster and then completed, while a client on each node holds a lock. In between, the
queue's processes are killed, so that the whole backlog is read from the registry again. The CPU time is that of the
client and all nodes, without that restart. The small backlog runs before and after the large one, because a host's
speed drifts.
"""

import argparse
import asyncio
import os
import signal
import statistics
import sys
import time
from collections.abc import Awaitable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import covey

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lib.costs import CostMeter
from lib.queue_covey import Covey

MAX_CPU_RATIO = 1.5
WARM_UP_JOBS = 200


async def read_terms_and_views(buses: list[covey.Connection]) -> list[tuple[int, int]]:
    values = []
    for bus in buses:
        registry = await bus.call("registry", "status")
        liveness = await bus.call("liveness", "status")
        values.append((registry["epoch"], liveness["view"]["id"]))
    return values


async def count_cpu_seconds(system: Covey, work: Awaitable[None]) -> float:
    meter = CostMeter([os.getpid(), *system.pids])
    await work
    return meter.read().cpu_seconds


def restart_components(system: Covey, jobs: int) -> float:
    """Kill the queue's processes, and return the seconds until every node reports the backlog again."""

    def has_backlog(status: dict) -> bool:
        return sum(queue["ready"] for queue in status["queues"]) == jobs

    started_at = time.monotonic()
    for node in system.cluster:
        (pid,) = (pid for pid, name in node.processes().items() if "que" in name)
        os.kill(pid, signal.SIGKILL)
    for node in system.cluster:
        node.wait("the backlog", has_backlog, ask=("covey-queue", "stats"))
    return time.monotonic() - started_at


async def run_backlog(system: Covey, jobs: int) -> float:
    async with AsyncExitStack() as stack:
        buses = [await stack.enter_async_context(node.connect()) for node in system.cluster]
        locks = [await stack.enter_async_context(bus.lock(f"held-{bus.node.number}")) for bus in buses]
        client = await stack.enter_async_context(system.connect(on_leader=True))
        await client.add(WARM_UP_JOBS)
        await client.complete(WARM_UP_JOBS)
        before = await read_terms_and_views(buses)
        adding = await count_cpu_seconds(system, client.add(jobs))
        restart_seconds = await asyncio.to_thread(restart_components, system, jobs)
        completing = await count_cpu_seconds(system, client.complete(jobs))
        after = await read_terms_and_views(buses)
        assert after == before, f"the terms and views changed from {before} to {after}"
        assert all(lock.held for lock in locks), "a lock was lost"
    costs = f"{adding / jobs * 1e6:.0f} CPU µs to add one, {completing / jobs * 1e6:.0f} to complete it"
    print(f"{jobs:,} jobs: {costs}; {restart_seconds:.1f} s to restart", flush=True)
    return (adding + completing) / jobs


def measure(jobs: int) -> float:
    """Return the CPU seconds per job."""
    with ExitStack() as stack:
        return asyncio.run(run_backlog(Covey(stack), jobs))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000, help="the large backlog; the small one is a tenth of it")
    jobs = parser.parse_args().jobs
    small_before = measure(jobs // 10)
    large = measure(jobs)
    small_after = measure(jobs // 10)
    ratio = large / statistics.mean([small_before, small_after])
    print(f"No lock was lost and no election held. The large backlog takes {ratio:.2f} times the CPU time per job.")
    if ratio > MAX_CPU_RATIO:
        sys.exit(f"That is more than {MAX_CPU_RATIO}.")


if __name__ == "__main__":
    main()

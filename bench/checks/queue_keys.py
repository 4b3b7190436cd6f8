"""Check that in a backlog of 100,000, a job with a key costs little more CPU time than one without.

Each backlog is added to a new cluster of one node, and a worker then completes the first of its jobs. The jobs of one
key run one at a time, and so cannot share commits. They are compared with jobs for a worker that has one slot.
The CPU time is that of the client and the node.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import covey
from covey.testing import Node

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from lib.costs import CostMeter
from lib.queue_covey import AT_ONCE, QUEUE, make_body, repeat_concurrently
from lib.registry_covey import start_cluster

MAX_CPU_RATIO = 1.5
COMPLETED_BY_SLOTS = {1: 1500, AT_ONCE: 15_000}
"""How many jobs a worker with so many slots completes."""


async def complete(queue: covey.Queue, jobs: int, slots: int) -> None:
    runs = count(1)
    all_ran = asyncio.Event()

    async def handle(body: bytes) -> None:
        if next(runs) == jobs:
            all_ran.set()

    async with queue.work(handle, concurrency=slots):
        await all_ran.wait()


async def run_backlog(node: Node, jobs: int, make_key: Callable[[], str | None], slots: list[int]) -> dict[int, float]:
    async def count_cpu_seconds(work: Awaitable[None]) -> float:
        meter = CostMeter([os.getpid(), *node.processes()])
        await work
        await queue.count()  # The dispatcher has then read all puts.
        return meter.read().cpu_seconds

    async with node.connect() as bus:
        queue = bus.queue(QUEUE)
        await queue.put(make_body(), key=make_key())
        await complete(queue, jobs=1, slots=1)
        adding = await count_cpu_seconds(repeat_concurrently(lambda: queue.put(make_body(), key=make_key()), jobs))
        costs = {}
        for each in slots:
            completed = min(COMPLETED_BY_SLOTS[each], jobs // 2)
            costs[each] = adding / jobs + await count_cpu_seconds(complete(queue, completed, each)) / completed
    return costs


def measure(title: str, jobs: int, make_key: Callable[[], str | None], slots: list[int]) -> dict[int, float]:
    """Return the CPU seconds to add and to complete a job, by the worker's slots."""
    with ExitStack() as stack:
        (node,) = start_cluster(stack, 1)
        costs = asyncio.run(run_backlog(node, jobs, make_key, slots))
    for each, seconds in costs.items():
        print(f"{title}, concurrency {each}: {seconds * 1e6:.0f} CPU µs per job", flush=True)
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=100_000, help="the size of each backlog")
    jobs = parser.parse_args().jobs
    one_key = measure("One key", jobs, lambda: "key", [1])
    no_key = measure("No key", jobs, lambda: None, [1, AT_ONCE])
    many_keys = measure("A key for each job", jobs, lambda: os.urandom(8).hex(), [AT_ONCE])
    ratios = one_key[1] / no_key[1], many_keys[AT_ONCE] / no_key[AT_ONCE]
    print(f"A job takes {ratios[0]:.2f} times the CPU time under one key, and {ratios[1]:.2f} times under its own.")
    if max(ratios) > MAX_CPU_RATIO:
        sys.exit(f"That is more than {MAX_CPU_RATIO}.")


if __name__ == "__main__":
    main()

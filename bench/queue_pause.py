"""Measure the longest pause of a job queue while its leading server stops gracefully, beside JetStream.

Each round starts three servers of one system, and the systems alternate. A client on a follower adds a job every 10 ms,
without waiting for the previous one, and a worker on the same connection completes them. The leader then gets SIGTERM.
JetStream is also measured with SIGUSR2, its *lame duck mode*. Its leader leads both the stream and the consumer.

A pause is the time between two consecutive confirmed additions (`added`), or two starts of jobs (`started`). The
longest one counts, from the signal until shortly after the server's exit. A failed addition is not repeated, except
that covey's client does so by itself. JetStream's worker repeats a fetch after 0.1 s without a response.
"""

import argparse
import asyncio
import json
import os
import signal
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
from lib.bus_systems import SYSTEMS
from lib.queue_covey import Covey
from lib.rounds import summarize

INTERVAL_SECONDS = 0.01

SETTLE_SECONDS = 2.0
"""How long the load runs before the signal, and after the server's exit."""

RECOVERY_TIMEOUT_SECONDS = 120.0

SIGNALS = {"covey": signal.SIGTERM, "jetstream": signal.SIGTERM, "jetstream, lame duck": signal.SIGUSR2}


def has_exited(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


def longest_pause(times: list[float], since: float) -> float:
    return max(later - earlier for earlier, later in pairwise(times) if later > since)


async def measure_stop(system: Any, stop_signal: int) -> dict[str, float]:
    """Return the longest pauses in milliseconds, and the number of additions that failed."""
    added: list[float] = []
    started: list[float] = []
    failures = 0

    async def add_one() -> None:
        nonlocal failures
        if await client.try_add():
            added.append(time.monotonic())
        else:
            failures += 1

    async def keep_adding() -> None:
        while True:
            additions.create_task(add_one())
            await asyncio.sleep(INTERVAL_SECONDS)

    async def wait_until_working() -> None:
        now = time.monotonic()
        while not (added and started and min(added[-1], started[-1]) > now):  # noqa: ASYNC110
            await asyncio.sleep(INTERVAL_SECONDS)
        await asyncio.sleep(SETTLE_SECONDS)

    async with system.connect(on_leader=False) as client, asyncio.timeout(RECOVERY_TIMEOUT_SECONDS):
        worker = asyncio.create_task(client.work(lambda: started.append(time.monotonic())))
        async with asyncio.TaskGroup() as additions:
            producer = additions.create_task(keep_adding())
            await wait_until_working()
            signalled_at = time.monotonic()
            os.kill(system.leader_pid, stop_signal)
            while not has_exited(system.leader_pid):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await wait_until_working()
            producer.cancel()
            pauses = {"added": longest_pause(added, signalled_at), "started": longest_pause(started, signalled_at)}
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker
    return {**{name: 1000 * seconds for name, seconds in pauses.items()}, "failed": failures}


def measure_round(name: str, backlog: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        if name == "covey":
            system = Covey(stack)
            asyncio.run(system.add_backlog(backlog))
            return asyncio.run(measure_stop(system, SIGNALS[name]))
        from lib.queue_jetstream import JetStream

        return asyncio.run(measure_stop(JetStream(stack, Path(directory), fetch_size=1), SIGNALS[name]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--backlog", type=int, default=0, help="the jobs that wait in another queue of covey")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    missing = SYSTEMS["nats"].missing_requirement()
    rounds: dict[str, list[dict[str, float]]] = defaultdict(list)
    for _ in range(options.rounds):
        for name in ["covey"] if missing else SIGNALS:
            rounds[name].append(measure_round(name, options.backlog))
    report = {
        name: {figure: summarize([each[figure] for each in results]) for figure in results[0]}
        for name, results in rounds.items()
    }
    if options.json:
        print(json.dumps(report))
        return
    print("The longest pause in ms, and the additions that failed: median (range)")
    for name, summaries in report.items():
        print(name)
        for figure, summary in summaries.items():
            print(f"  {figure:<10}{summary['median']:>8.0f} ({summary['min']:.0f}-{summary['max']:.0f})")
    if missing:
        print(f"JetStream was not measured: {missing}")


if __name__ == "__main__":
    main()

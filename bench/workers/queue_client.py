"""The client of queues.py as a worker, for beside.py."""

from itertools import count
from typing import Any

import covey
from lib.bus_common import clock, read_commands, respond, run_worker
from lib.queue_covey import CoveyClient

JOBS_PER_SECOND = 2500
"""Turns a measurement's duration into a number of jobs that is the same for every installation."""


async def client(options: dict[str, Any]) -> None:
    """Add jobs or complete them, and report the rate. Each `added` fills a new queue, and `completed` empties one."""
    async with covey.connect(options["state"]) as bus:
        names = (f"jobs{number}" for number in count())
        filled: list[CoveyClient] = []
        async for command in read_commands():
            jobs = max(1, int(command["seconds"] * JOBS_PER_SECOND))
            started_at = clock()
            if command["do"] == "added":
                filled.append(CoveyClient(bus, next(names)))
                await filled[-1].add(jobs)
            else:
                await filled.pop().complete(jobs)
            respond(rate=jobs / (clock() - started_at), total=jobs)


if __name__ == "__main__":
    run_worker({"client": client})

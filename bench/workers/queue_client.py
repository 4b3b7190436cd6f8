"""The client of queues.py as a worker, for beside.py."""

from typing import Any

import covey
from lib.bus_common import clock, read_commands, respond, run_worker
from lib.queue_covey import CoveyClient

JOBS_PER_SECOND = 5000
"""Turns a measurement's duration into a number of jobs that is the same for every installation."""


async def client(options: dict[str, Any]) -> None:
    """Add jobs and complete them, and report the rate of the requested step. The CPU time is that of both."""
    async with covey.connect(options["state"]) as bus:
        queue = CoveyClient(bus)
        async for command in read_commands():
            jobs = max(1, int(command["seconds"] * JOBS_PER_SECOND))
            rates = {}
            for step, operation in (("added", queue.add), ("completed", queue.complete)):
                started_at = clock()
                await operation(jobs)
                rates[step] = jobs / (clock() - started_at)
            respond(rate=rates[command["do"]], total=jobs)


if __name__ == "__main__":
    run_worker({"client": client})

"""A worker process that records what it does: `worker RECORDS SECONDS QUEUE...`.

It drains and exits when its input closes. A job is known by its body plus the position of its queue, so that the jobs
of one event differ.
"""

import asyncio
import random
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, BinaryIO

import covey
import msgspec

from .records import format_record

QUEUE = "numbers"
CONCURRENCY = 32

ATTEMPTS = 20
"""So many that no series of faults uses them up."""


def record_confirmations(bus: covey.Connection, records: BinaryIO) -> None:
    """Watch the responses to the worker's exchanges, since `work` does not tell a handler that its result was taken."""
    call = bus.call

    async def call_and_record(service: str, verb: str, /, *arguments: Any, **keywords: Any) -> Any:
        response = await call(service, verb, *arguments, **keywords)
        if verb == "exchange":
            lost = {(claim["id"], claim["claim"]) for claim in response["lost"]}
            for outcome in keywords["outcomes"]:
                if outcome.error is None and (outcome.id, outcome.claim) not in lost:
                    records.write(format_record("confirmed", msgspec.msgpack.decode(outcome.result)))
        return response

    bus.call = call_and_record


async def work(records: BinaryIO, mean_seconds: float, queues: list[str]) -> None:
    async def handle(body: int, job: covey.RunningJob) -> int:
        job_number = body + queues.index(job.queue)
        records.write(format_record("started", job_number))
        await asyncio.sleep(random.uniform(0, 2 * mean_seconds))
        records.write(format_record("returned", job_number))
        return job_number

    async with covey.connect() as bus:
        record_confirmations(bus, records)
        async with AsyncExitStack() as workers:
            for queue in queues:
                working = bus.queue(queue).work(handle, concurrency=CONCURRENCY, attempts=ATTEMPTS)
                await workers.enter_async_context(working)
            await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    with Path(sys.argv[1]).open("ab", buffering=0) as file:  # A record must survive a SIGKILL.
        asyncio.run(work(file, float(sys.argv[2]), sys.argv[3:]))

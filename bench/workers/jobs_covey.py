"""The caller and the worker of jobs.py, on covey's blocking client."""

from typing import Any

from covey import connect_sync
from lib.bus_common import run_worker
from lib.job_common import CONCURRENCY, QUEUE, StartLog, run_caller, wait_for_exit_sync


def caller(options: dict[str, Any]) -> None:
    with connect_sync(options["state"]) as bus:
        run_caller(bus.queue(QUEUE).put, options)


def worker(options: dict[str, Any]) -> None:
    starts = StartLog(options["starts"])

    def handle(text: str) -> None:
        starts.record()

    with connect_sync(options["state"]) as bus, bus.queue(QUEUE).work(handle, concurrency=CONCURRENCY):
        wait_for_exit_sync()


if __name__ == "__main__":
    run_worker({"caller": caller, "worker": worker})

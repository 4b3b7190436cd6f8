"""The caller and the worker of jobs.py, on Dramatiq with the Redis that the option `url` names."""

from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from lib.bus_common import run_worker
from lib.job_common import CONCURRENCY, StartLog, run_caller, wait_for_exit_sync


def make_actor(options: dict[str, Any]) -> Any:
    dramatiq.set_broker(RedisBroker(url=options["url"]))
    starts = StartLog(options["starts"])

    @dramatiq.actor
    def handle(text: str) -> None:
        starts.record()

    return handle


def caller(options: dict[str, Any]) -> None:
    run_caller(make_actor(options).send, options)


def worker(options: dict[str, Any]) -> None:
    broker = make_actor(options).broker
    broker.emit_after("process_boot")
    threads = dramatiq.Worker(broker, worker_threads=CONCURRENCY)
    threads.start()
    wait_for_exit_sync()
    threads.stop()


if __name__ == "__main__":
    run_worker({"caller": caller, "worker": worker})

"""The Celery application whose tasks and results make_celery_fixtures.py records, and its worker.

`python -m upgrade.celery_tasks` prints the outcomes of the recorded tasks, once they all have one.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import Celery
from covey.testing import Node
from kombu import Exchange, Queue

CENTURY_SECONDS = 100 * 365 * 86_400

app = Celery("shop")
app.conf.update(
    broker_url="covey://",
    broker_transport="covey:CeleryTransport",
    result_backend="covey://",
    result_expires=CENTURY_SECONDS,  # The results have a lease, and still outlast the fixture.
    task_queues=[Queue("celery"), Queue("later", Exchange("shop", "topic"), routing_key="later.#")],
)


@app.task(name="add")
def add(*numbers: int) -> int:
    return sum(numbers)


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="fail")
def fail() -> None:
    raise ValueError("grüße, 世界")


def environment_of(node: Node) -> dict[str, str]:
    """Return the environment in which a program finds this module and the node."""
    return node.environment | {"PYTHONPATH": str(Path(__file__).parents[1])}


@contextmanager
def running_worker(node: Node, queues: str) -> Iterator[None]:
    command = [sys.executable, "-Pm", "celery", "-A", "upgrade.celery_tasks", "worker", "--pool=solo", "-n", "w@n1"]
    command += ["--queues", queues, "--without-mingle", "--without-gossip", "--without-heartbeat"]
    with subprocess.Popen(command, env=environment_of(node)) as worker:
        try:
            yield
        finally:
            worker.terminate()


if __name__ == "__main__":
    outcomes = {
        "sum": app.AsyncResult("sum").get(timeout=60),
        "error": repr(app.AsyncResult("error").get(timeout=60, propagate=False)),
        "group": app.GroupResult.restore("group").get(timeout=60),
        "chord": app.AsyncResult("chord").get(timeout=60),
    }
    print(json.dumps(outcomes))

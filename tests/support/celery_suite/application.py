"""A Celery application on the node of COVEY_STATE. Its tasks are numbered, and record their runs in the file RECORDS.

`celery -A support.celery_suite.application worker` runs them. As a program, this module is a caller:

    send FIRST COUNT   sends COUNT tasks with numbers from FIRST, and prints `NUMBER EARLIEST_START` for each
    doom NUMBER FORMAT sends a task in that format that waits to be killed, and prints the same
    results            reads numbers, and prints those whose stored result is wrong or missing
"""

import itertools
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import covey
from celery import Celery, chord
from celery.exceptions import BackendError, OperationalError, WorkerLostError
from celery.signals import task_failure

from support.queues.records import Event, Records, format_record

TASK_SECONDS = 0.02
DOOMED_SECONDS = 20
COUNTDOWN_SECONDS = 5
CHORD_PARTS = 3
RETRY_DELAY_SECONDS = 0.2

app = Celery("numbers", broker="covey://", backend="covey://")
app.conf.update(
    broker_transport="covey:CeleryTransport", task_acks_late=True, accept_content=["json", "pickle", "yaml"]
)


def record(event: Event, number: int) -> None:
    with Path(os.environ["RECORDS"]).open("ab") as records:
        records.write(format_record(event, number))


@app.task(name="echo")
def echo(number: int) -> int:
    record("started", number)
    time.sleep(TASK_SECONDS)
    record("returned", number)
    return number


@app.task(name="collect")
def collect(results: list[int], number: int) -> int:
    """The body of a chord. It counts as run only with the results of all parts, in their order."""
    assert results == list(range(number + 1, number + 1 + CHORD_PARTS))
    return echo(number)


@app.task(name="doomed", acks_late=False)
def doomed(number: int) -> None:
    """Wait to be killed. It counts as run once a worker has reported its loss, or if nothing kills it."""
    is_first_run = number not in Records(Path(os.environ["RECORDS"])).read("started")
    record("started", number)
    if is_first_run:
        time.sleep(DOOMED_SECONDS)
    record("returned", number)


@task_failure.connect
def record_loss(sender: object, exception: Exception, args: list[int], **_: object) -> None:
    if sender.name == "doomed" and isinstance(exception, WorkerLostError):
        record("returned", args[0])


def send_doomed(serializer: str, number: int) -> dict[int, float]:
    now = time.monotonic()
    doomed.apply_async([number], task_id=f"task-{number}", serializer=serializer)
    return {number: now}


def send_next(number: int) -> dict[int, float]:
    """Send a task, a delayed task or a chord, and return the earliest permitted start by number."""
    now = time.monotonic()
    if number % 500 == 0:
        parts = range(number + 1, number + 1 + CHORD_PARTS)
        header = [echo.s(part).set(task_id=f"task-{part}") for part in parts]
        chord(header, collect.s(number).set(task_id=f"task-{number}")).delay()
        return dict.fromkeys([number, *parts], now)
    countdown = COUNTDOWN_SECONDS if number % 200 == 10 else None
    echo.apply_async([number], task_id=f"task-{number}", countdown=countdown)
    return {number: now + (countdown or 0)}


def send(first: int, count: int, send_one: Callable[[int], dict[int, float]] = send_next) -> None:
    """A task whose sending fails may exist all the same, so the next attempt has new numbers."""
    numbers = itertools.count(first, step=10)
    while count > 0:
        try:
            sent = send_one(next(numbers))
        except (OperationalError, BackendError, covey.CoveyError) as error:
            print(f"not sent: {error!r}", file=sys.stderr)
            time.sleep(RETRY_DELAY_SECONDS)
            continue
        for number, earliest_start in sent.items():
            print(number, earliest_start, flush=True)
        count -= len(sent)
        time.sleep(TASK_SECONDS)


def print_wrong_results() -> None:
    for number in map(int, sys.stdin):
        result = app.AsyncResult(f"task-{number}")
        if result.result != number:
            print(number, result.state, repr(result.result))


if __name__ == "__main__":
    if sys.argv[1] == "send":
        send(*map(int, sys.argv[2:]))
    elif sys.argv[1] == "doom":
        send(int(sys.argv[2]), 1, partial(send_doomed, sys.argv[3]))
    else:
        print_wrong_results()

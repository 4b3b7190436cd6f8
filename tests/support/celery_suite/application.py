"""A Celery application on the node of COVEY_STATE. Its tasks are numbered, and record their runs in the file RECORDS.

`celery -A support.celery_suite.application worker` runs them. As a program, this module is a caller:

    send FIRST COUNT   sends COUNT tasks with numbers from FIRST, and prints `NUMBER EARLIEST_START` for each
    results            reads numbers, and prints those whose stored result is wrong or missing
"""

import itertools
import os
import sys
import time
from pathlib import Path

import covey
from celery import Celery, chord
from celery.exceptions import BackendError, OperationalError

from support.queues.records import Event, format_record

TASK_SECONDS = 0.02
COUNTDOWN_SECONDS = 5
CHORD_PARTS = 3
RETRY_DELAY_SECONDS = 0.2

app = Celery("numbers", broker="covey://", backend="covey://")
app.conf.update(broker_transport="covey:CeleryTransport", task_acks_late=True)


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


def send(first: int, count: int) -> None:
    """A task whose sending fails may exist all the same, so the next attempt has new numbers."""
    numbers = itertools.count(first, step=10)
    while count > 0:
        try:
            sent = send_next(next(numbers))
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
    else:
        print_wrong_results()

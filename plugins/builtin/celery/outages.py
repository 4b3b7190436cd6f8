"""Lets a worker's task wait for the end of an outage. A lack of room for its next step or its result counts as one.

Celery sends a task's next step and stores its result as a part of the task. It takes an error in these for a failure of
the task, and acknowledges the message. So the error of an outage must not reach it.
"""

import logging
import os
import socket
import time
from collections.abc import Callable
from typing import Any

import covey
from celery import bootsteps, current_app
from celery.exceptions import Reject, SoftTimeLimitExceeded, WorkerShutdown
from celery.signals import worker_init
from celery.utils.log import current_process_index
from celery.worker import state

log = logging.getLogger(__name__)


RETRY_SECONDS = 0.25

STOP_SECONDS = 45.0
"""How long an outage can delay a worker's shutdown. With the time to close, that is less than systemd's 90 s."""

GRACE_SECONDS = 5.0
"""How long a task has after an outage to send its next step and store its result, even past its hard time limit."""

SHUTDOWN_VARIABLE = "COVEY_CELERY_SHUTDOWN"
"""Names the abstract socket that a worker binds when it shuts down. Celery does not tell the processes of its pool."""


class Abandoned(WorkerShutdown):  # type: ignore[misc]
    """Ends a task without an outcome, and leaves its message unacknowledged.

    It is no `Exception`, because `Task.retry` turns each of those into a failure, even `Reject`.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        """Reach the main process of a prefork worker as `Reject`. It would take an exit for a crash of the task."""
        return Reject, (str(self), True)


class GracePeriod:
    """The time after an outage in which the worker kills no task."""

    def __init__(self) -> None:
        self._ends_at = 0.0

    def start(self) -> None:
        """Note that an outage has just ended."""
        self._ends_at = time.monotonic() + GRACE_SECONDS

    def wait(self) -> None:
        """Block until the period has ended."""
        time.sleep(max(self._ends_at - time.monotonic(), 0))


grace = GracePeriod()


def is_stopping() -> bool:
    """Return whether this process belongs to a worker that is shutting down."""
    if current_process_index() is None:  # This is no process of a pool.
        return state.should_stop is not None or state.should_terminate is not None
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return SHUTDOWN_VARIABLE in os.environ and probe.connect_ex(f"\0{os.environ[SHUTDOWN_VARIABLE]}") == 0


def repeat[T](operation: Callable[[], T], seconds: float, should_retry: Callable[[Exception], bool]) -> T:
    """Call an idempotent operation with `wait_in_task`, and again for `seconds` if `should_retry` allows it."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return wait_in_task(operation)
        except Exception as error:
            if time.monotonic() >= deadline or not should_retry(error):
                raise
        time.sleep(RETRY_SECONDS)


def wait_in_task[T](operation: Callable[[], T]) -> T:
    """Call an idempotent operation. In a worker's task, repeat it until the outage ends or the worker must stop."""
    task = current_app.current_worker_task
    if task is None or task.request.is_eager:
        return operation()
    started_at = time.monotonic()
    outage = None
    try:
        while True:
            try:
                return operation()
            except covey.CoveyError as error:
                # The node may return to its cluster, and an operator may make room.
                if not (error.is_transient or isinstance(error, covey.WrongCluster | covey.QuotaExceeded)):
                    raise
                if outage is None:
                    log.warning("the task %s waits for the cluster: %s", task.request.id, error)
                outage = error
            if is_stopping() and time.monotonic() - started_at >= STOP_SECONDS:
                log.error("abandoning the task %s, because the worker is shutting down: %s", task.request.id, outage)
                raise Abandoned(str(outage))
            time.sleep(RETRY_SECONDS)
    except SoftTimeLimitExceeded:
        if outage and task.acks_late:  # The outage has used up the time, so the task deserves another run.
            raise Reject(str(outage), requeue=True) from None
        raise


class ShutdownNotice(bootsteps.StartStopStep):  # type: ignore[misc]
    """Tells the pool's processes of a shutdown, once the worker's event loop has ended.

    An earlier notice could hang Celery 5.5 and 5.6. Their loop would read only the start of an abandoned task's long
    traceback, and their shutdown would take the rest for another message.
    """

    def __init__(self, worker: Any, **_: Any) -> None:
        self._name = os.environ[SHUTDOWN_VARIABLE] = f"covey-celery-{os.urandom(16).hex()}"

    def close(self, worker: Any) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{self._name}")


@worker_init.connect  # type: ignore[untyped-decorator]
def _add_shutdown_notice(sender: Any, **_: Any) -> None:
    sender.app.steps["worker"].add(ShutdownNotice)

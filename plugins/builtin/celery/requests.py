"""Follows a task through the worker's pool. Celery has no signal for its end there, so this wraps its callbacks."""

import logging
from asyncio import CancelledError
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import bootsteps
from celery.exceptions import Ignore, Reject, Retry, Terminated
from celery.signals import task_received, worker_init, worker_ready
from celery.worker import state
from celery.worker.request import Request

from .deliveries import Delivery
from .ledgers import ledgers

log = logging.getLogger(__name__)


class WorkerNotice(bootsteps.StartStopStep):  # type: ignore[misc]
    """Tells each new connection of a worker which worker it serves."""

    requires = ("celery.worker.consumer.connection:Connection",)

    def start(self, worker: Any) -> None:
        worker.connection.transport.worker = worker


@worker_init.connect  # type: ignore[untyped-decorator]
def _add_worker_notice(sender: Any, **_: Any) -> None:
    sender.app.steps["consumer"].add(WorkerNotice)


@worker_ready.connect  # type: ignore[untyped-decorator]
def _note_pool(sender: Any, **_: Any) -> None:
    """The other pools keep their tasks after a connection error. `follow` stops each of them at its start instead."""
    ledgers.can_drop_prefetched = "prefork" in sender.pool.info["implementation"]


@task_received.connect  # type: ignore[untyped-decorator]
def _follow_task(sender: Any, request: Any, **_: Any) -> None:
    tag = request.message.delivery_tag
    if ledger := ledgers.by_tag.get(tag):
        delivery = ledger.unacknowledged[tag]
        if delivery.outcome:
            follow(request, delivery, type(sender.pool).__module__, partial(ledger.give_back_if_overdue, tag))


def follow(request: Request, delivery: Delivery, pool: str, give_back_if_overdue: Callable[[], bool]) -> None:
    """Report the start and the end of a request's task. `pool` is the module of the pool's class."""
    delivery.request = request
    on_accepted, on_success = request.on_accepted, request.on_success
    on_failure, on_timeout = request.on_failure, request.on_timeout
    cancel = request.cancel

    def accept(*arguments: Any) -> None:
        # These two pools start every task that they were given, unless this callback raises.
        if ("thread" in pool or "gevent" in pool) and give_back_if_overdue():
            log.warning("not starting the task %s, because another worker may have it", request.id)
            state.task_ready(request)
            raise _make_silent_exit(pool)
        on_accepted(*arguments)
        if request.task.acks_late:
            delivery.report("running")
        else:  # Celery leaves the acknowledgement to its event loop, which the pool solo blocks until the task ends.
            delivery.acknowledge()

    def fail(info: ExceptionInfo, *arguments: Any, **options: Any) -> Any:
        error = getattr(info.exception, "exc", info.exception)
        if isinstance(error, Reject) and error.requeue:
            if delivery.is_acknowledged:  # Celery cannot return it any more, so the next worker records the loss.
                delivery.give_back()
        elif not isinstance(info.exception, Retry) and not isinstance(error, Retry | Ignore | Terminated):
            delivery.fail(f"{type(error).__name__}: {error}", info.traceback)
        return end_after(on_failure, info, *arguments, **options)

    def time_out(soft: bool, timeout: float) -> Any:
        if not soft:
            delivery.fail(f"the task exceeded its time limit of {timeout} s")
        return end_after(on_timeout, soft, timeout)

    def kill(*arguments: Any, **options: Any) -> None:
        """Let the next worker record the loss. After a cold shutdown, Celery would leave the task as RETRY for ever."""
        was_acknowledged = delivery.is_acknowledged
        delivery.is_acknowledged = False  # Otherwise the end of the task would end its job.
        cancel(*arguments, **options)
        if was_acknowledged:
            delivery.give_back()

    def end_after(callback: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return callback(*arguments, **options)
        finally:
            delivery.end_if_finished()

    request.cancel = kill
    request.on_accepted = accept
    request.on_failure = fail
    request.on_timeout = time_out
    request.on_success = partial(end_after, on_success)


def _make_silent_exit(pool: str) -> BaseException:
    if "gevent" not in pool:
        return CancelledError()
    from gevent import GreenletExit

    error: BaseException = GreenletExit()
    return error

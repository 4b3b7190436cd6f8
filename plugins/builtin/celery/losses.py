"""Ends a task that was running in a lost worker, as Celery ends one that was running in a lost process of its pool.

Celery has acknowledged such a task, so it must not run again. Its job comes to the next worker only to be recorded.
That worker builds the task's own `Request`, and reports the loss to it as the pool would.
"""

import logging
from typing import Any

import covey
from billiard.einfo import ExceptionInfo
from celery import states
from celery.app.task import Context
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from celery.exceptions import WorkerLostError
from celery.utils.saferepr import saferepr
from celery.worker.strategy import hybrid_to_proto2
from kombu.exceptions import OperationalError
from kombu.utils.imports import symbol_by_name

log = logging.getLogger(__name__)

LOST = "The worker was lost while it ran the task."


class LostTask:
    """The message of a lost task. `worker` is the `Consumer` of the worker that has received it."""

    def __init__(self, message: Any, worker: Any) -> None:
        self._message = message
        self._worker = worker
        message.accept = worker.task_consumer.accept
        try:
            self._request = self._build_request()
        except Exception as error:  # This worker lacks the task, or does not accept or understand its arguments.
            log.warning("cannot read the lost task %s: %r", message.headers.get("id"), error)
            self._request = None
        self._backend = self._request.task.backend if self._request else worker.app.backend
        self._id = self._request.id if self._request else message.headers.get("id")

    @property
    def may_run_again(self) -> bool:
        """Whether the task has got `acks_late` since it began, as by the deployment that has killed its worker."""
        return self._request is not None and bool(self._request.task.acks_late)

    def record(self) -> covey.CoveyError | None:
        """Report the task's end, and return its job's outcome. If that fails, the job returns after a delay."""
        try:
            return self._report_end()
        except Exception as error:  # Each backend has its own errors, and none of them may stop the worker.
            log.exception("cannot record the loss of the task %s, so its job returns to the queue", self._id)
            return covey.Refused(f"the task's worker was lost, which cannot be recorded now: {error!r}")

    def _report_end(self) -> covey.Failed | None:
        stored = self._read_result()
        if stored.get("status") == states.SUCCESS:
            if self._request:
                self._request.on_success((False, saferepr(stored["result"]), None))
            return None
        try:
            raise WorkerLostError(LOST)
        except WorkerLostError as error:
            if self._request:
                self._fail_request(ExceptionInfo())
            elif self._id:
                self._fail_by_id(error)
        return covey.Failed(f"WorkerLostError: {LOST}", expires=True)

    def _fail_request(self, info: ExceptionInfo) -> None:
        try:
            self._request.on_failure(info)
        except OperationalError, covey.CoveyError:  # An errback or a chord's next step may be unsent.
            raise
        except Exception:
            if self._keeps_states and self._request.store_errors and self._read_result()["status"] != states.FAILURE:
                raise
            # The failure is stored, so the application's own hook has raised. It would do so each time.
            log.exception("a hook of the lost task %s has failed", self._id)

    def _fail_by_id(self, error: WorkerLostError) -> None:
        """Do what needs only the message's headers, as Celery does for a task that is not registered."""
        context = Context(self._message.headers | self._message.properties)
        self._backend.mark_as_failure(self._id, error, request=context)
        if self._worker.event_dispatcher:
            self._worker.event_dispatcher.send("task-failed", uuid=self._id, exception=repr(error))

    @property
    def _keeps_states(self) -> bool:
        """Whether a worker can read results. With `rpc://`, only the caller can."""
        return not isinstance(self._backend, DisabledBackend | RPCBackend)

    def _read_result(self) -> dict[str, Any]:
        return dict(self._backend.get_task_meta(self._id)) if self._id and self._keeps_states else {}

    def _build_request(self) -> Any:
        message, worker = self._message, self._worker
        body, headers, decoded, utc = message.body, message.headers, False, worker.app.uses_utc_timezone()
        if "args" in message.payload:  # Protocol 1 has its headers in the body.
            body, headers, decoded, utc = hybrid_to_proto2(message, message.payload)
        task = worker.app.tasks[headers["task"]]
        return symbol_by_name(task.Request)(
            message, app=worker.app, task=task, hostname=worker.hostname, eventer=worker.event_dispatcher,
            connection_errors=worker.connection_errors, body=body, headers=headers, decoded=decoded, utc=utc,
        )  # fmt: skip

"""Dispatch of incoming requests to handlers. Every call gets exactly one response.

A handler returns a result, a coroutine, or a future, which is cheaper because it needs no task. Overload must be
reported before a handler starts, or the caller's retry would repeat its work. A plain function is therefore subject to
the concurrency limit from the first time it returns an awaitable.
"""

import asyncio
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from functools import partial
from types import CoroutineType
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.routine import CHECKS, PLAIN, ROUTINE, WAITING
from covey.bus.rpc.calls.batching import Outbox
from covey.bus.rpc.calls.long_polls import LongPolls
from covey.bus.rpc.calls.lost_sends import LostSends
from covey.bus.rpc.calls.summed_log import SummedLog
from covey.bus.rpc.header_context import NO_HEADERS, current_headers
from covey.bus.rpc.middleware import Message, Wrapping
from covey.bus.rpc.timing.deadlines import Deadlines
from covey.bus.streams import PROVIDER_PREFIX, START_SUFFIX
from covey.bus.transport.priorities import is_for_user, serves_cluster, without_user_label
from covey.bus.values.secret_values import remember_marked
from covey.errors import (
    Cancelled,
    CoveyError,
    NoService,
    Overloaded,
    ServiceDied,
    Timeout,
    TooLarge,
    is_declined,
)

from .control import Control
from .control import current as current_control
from .current_work import Work, current_work
from .execution import CANCELLED_DEADLINE, Execution, executions
from .finishing import AbandonedMethods, report_interruption
from .forked_children import await_ending_children, call_ending_children
from .handler_errors import (
    EXPIRED,
    TimeoutLog,
    error_for_caller,
    report_error,
    report_failure,
    report_returned,
    report_returned_when_done,
    report_unsendable,
    result_or_error,
    split_results,
)
from .handler_threads import HUNG_SECONDS, result_after
from .progress import Progress
from .service import (
    Request,
    Requests,
    Service,
    Verb,
    check_caller,
    current_cause,
    find_verb,
    request_factory,
    role_of,
    with_role_for,
)
from .waiting_requests import Position, Waiting, WaitingRequests, count_requests
from .wrapped_handler import NotStarted, WrappedHandler, encode_result

log = logging.getLogger(__name__)

MAX_READ_ONLY_REQUEST_BYTES = 1024 * 1024
"""Maximum request size for the read-only role. Decoding millions of small values would stall a service."""

_CONCURRENCY_SHARES = {Role.LOOK: 0.5, Role.OPERATOR: 1.0, Role.ADMIN: 1.0, Role.COMPONENT: 1.5}
"""Each role's share of the concurrency limit, so that users cannot starve components."""

REQUEST, REPLY, ERROR, *_ = Kind  # Looking up an enum member costs as much as a function call.
LOOK, COMPONENT = Role.LOOK, Role.COMPONENT

_PLAIN_TYPES = frozenset({type(None), bool, int, float, str, bytes, dict, list, tuple})
"""Result types that are known not to be awaitable."""


class _Running(msgspec.Struct, frozen=True):
    """A handler that has not finished. `on_done` is the callback that was added to its future."""

    future: asyncio.Future[Any]
    envelope: Envelope
    position: Position
    on_done: Callable[[asyncio.Future[Any]], None]
    is_long_poll: bool
    verb: Verb | None


class RequestDispatcher:
    """Runs the requests for the services of one client."""

    def __init__(self, outbox: Outbox, is_component: bool = False, progress: Progress | None = None) -> None:
        """With `is_component`, the calls that a handler makes do not inherit the deadline of its request."""
        self.inherits_headers = not is_component
        self.relays_errors = is_component
        """Whether handlers pass on the errors of their calls unchanged."""
        self._is_component = is_component
        self.services: dict[str, Service] = {}
        self.cluster_id = ""
        """The local cluster. Requests for another are rejected."""
        self.on_stream_calls: Callable[[Envelope, bytes | memoryview], None] | None = None
        """Handles the calls with which readers pull this client's streams."""
        self._outbox = outbox
        self._record_progress = progress.record if progress else lambda: None
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._running: dict[int, _Running] = {}
        self._running_count = 0  # The requests in `_running`, except long polls; a batch handler has several.
        self._long_polls = LongPolls()
        # The traffic classes other than plain of the methods that have been called, by topic. Responses carry them, so
        # that the broker of a caller on another node learns them.
        self._marks: dict[str, str] = {}
        self._waiting = WaitingRequests()
        self._lost_sends = LostSends()
        self._timeouts = TimeoutLog("handlers that ran out of time")
        self._cut_short = TimeoutLog("methods that a timeout has ended with their work incomplete", logging.ERROR)
        self._hung = SummedLog(log, "methods that run on after their callers have given up")
        self._deadlines = Deadlines(self._loop, self._running, self._on_expired)
        self._abandoned = AbandonedMethods(self._loop, self._interrupt)

    def dispatch(self, envelope: Envelope, body: bytes | memoryview) -> None:
        """Handle a request message. Invalid calls get an error but are not logged, since anyone can send them."""
        name = envelope.destination.partition("@")[0]
        service = self.services.get(name)
        try:
            if service is None:
                if self.on_stream_calls and name.startswith(PROVIDER_PREFIX):
                    self.on_stream_calls(envelope, body)
                    return
                raise NoService(f"service '{name}' has stopped")
            service.received_messages += 1
            verb = find_verb(service, envelope.topic)
            if envelope.reading_role:
                envelope = with_role_for(verb, envelope)
            check_caller(service, verb, envelope, self.cluster_id, self._is_component)
            if envelope.role <= LOOK or service.limits_request_size:
                _check_size(envelope, body)
            body = codec.unpack_body(body, envelope.compressed)
            decoded = verb.decode_arguments(body, envelope.count)
            # covey's own services are sent no secrets. Searching for them takes up to 1 ms per MiB, which only a
            # service that expects secrets spends on a large body.
            if not self._is_component and (len(body) <= codec.MAX_BATCH_BYTES or service.secret_arguments):
                remember_marked(bytes(body))
        except CoveyError as error:
            self.reject(envelope, error)
            return
        if verb.traffic_class != PLAIN and envelope.topic not in self._marks:
            self._marks[f"{name}.{verb.name}{START_SUFFIX if verb.is_stream else ''}"] = verb.traffic_class
        # Only async handlers have a limit, but the first request of a batch may show that its handler is one.
        limit = _concurrency_limit(service, envelope) if verb.is_async or envelope.count > 1 else 0
        make_request = request_factory(envelope) if verb.signature.takes_request else None
        runs: Iterable[tuple[Position, Any]] = enumerate(decoded)
        if verb.handles_batches:
            runs = _as_batches_of_one(envelope, decoded) if service.middleware else _as_batch(envelope, decoded)
        run = self._choose_runner(service, verb)
        for position, arguments in runs:
            if isinstance(arguments, CoveyError):
                self._refuse(envelope, position, arguments)
            elif not verb.is_async or verb.is_long_poll or self._has_capacity(position, limit):
                service.context.copy().run(run, envelope, position, verb, make_request, arguments)
            else:
                size = codec.uncompressed_size(body, envelope.compressed) * count_requests(position) // envelope.count
                waiting = Waiting(service, verb, envelope, position, arguments, size, self._loop.time())
                self._queue_or_refuse(waiting, limit)

    def reject(self, envelope: Envelope, error: CoveyError) -> None:
        """Fail every request in a message that no handler has seen."""
        self._refuse(envelope, range(envelope.count), error)

    def cancel(self, source: str, call_id: int) -> None:
        """Cancel the handler of one request, unless it handles a whole batch."""
        number = self._long_polls.find(source, call_id)
        # A component finishes what it has begun, such as adding a node, even if the operator presses Ctrl-C.
        if number is None and not self._is_component:
            number = self._find_request(source, call_id)
        if number is not None:
            self._abort(number, Cancelled("the caller cancelled the request", "it may have taken effect"))
            return
        for waiting in self._waiting.take_matching(partial(_is_call, source, call_id)):
            error = Cancelled("the caller cancelled the request before it started")
            self._refuse(waiting.envelope, waiting.position, error)

    def _find_request(self, source: str, call_id: int) -> int | None:
        return next((number for number, running in self._running.items() if _is_call(source, call_id, running)), None)

    def find_request_of(self, task: asyncio.Future[Any]) -> tuple[Envelope, int, Verb] | None:
        """Return the envelope, the index and the method of the single request that a task handles."""
        for running in reversed(self._running.values()):
            if running.future is task and running.verb and isinstance(running.position, int):
                return running.envelope, running.position, running.verb
        return None

    def error_for_caller(self, envelope: Envelope, error: CoveyError) -> CoveyError:
        """Return the error to send to the caller when a handler has raised `error`."""
        return error_for_caller(envelope, error, self.relays_errors)

    def is_idle(self, name: str) -> bool:
        """Whether no request for a service is running or waiting."""
        requests: list[_Running | Waiting] = [*self._running.values(), *self._waiting]
        return not any(_service_of(request.envelope) == name for request in requests)

    async def wait_for_handlers(self, name: str) -> None:
        """Wait until no handler of a service is running."""
        while futures := [
            running.future for running in self._running.values() if _service_of(running.envelope) == name
        ]:
            await asyncio.wait(futures)

    def remove_service(self, name: str) -> None:
        """Remove a service, cancel its running handlers and fail its requests."""
        del self.services[name]
        self._marks.clear()  # Another service may take the name.
        for waiting in self._waiting.take_matching(lambda each: each.service.name == name):
            self._refuse(waiting.envelope, waiting.position, NoService(f"service '{name}' has stopped"))
        own = {number: running for number, running in self._running.items() if _service_of(running.envelope) == name}
        unstarted = _withdraw_unstarted(own)
        for number, running in own.items():
            if number in unstarted:
                self._refuse(running.envelope, running.position, NoService(f"service '{name}' has stopped"))
            else:
                self._log_if_interrupted(running)
                self._respond(running.envelope, running.position, _stopped_error(name))
            self._stop_tracking(number)
            running.future.cancel()

    async def close(self) -> None:
        """Cancel the running handlers and wait for them, without responding."""
        self._deadlines.close()
        self._abandoned.close()
        for waiting in self._waiting.take_matching(lambda _: True):
            self._log_if_lost(waiting.envelope, waiting.position, "the connection was closed")
        _withdraw_unstarted(self._running)
        for running in self._running.values():
            self._log_if_interrupted(running)
        self._lost_sends.close()
        futures = [running.future for running in self._running.values()]
        self._running.clear()
        for future in futures:
            executions.pop(future, None)
            future.cancel()
        await asyncio.gather(*futures, return_exceptions=True)
        self._timeouts.close()
        self._cut_short.close()
        self._hung.close()

    # --- waiting requests -----------------------------------------------------------------------------------

    def _has_capacity(self, position: Position, limit: int) -> bool:
        return self._running_count + count_requests(position) <= limit and limit not in self._waiting.queues

    def _queue_or_refuse(self, waiting: Waiting, limit: int) -> None:
        """Queue a request that the concurrency `limit` keeps from starting, or else refuse it with Overloaded."""
        if not self._waiting.add(limit, waiting):
            self._refuse(waiting.envelope, waiting.position, _overloaded_error(waiting.envelope, limit))
        elif not self._running_count:
            # Queued requests normally start when a handler ends, but none is running. That happens if one batch has
            # more requests than the limit.
            self._loop.call_soon(self._start_waiting)

    def _start_waiting(self) -> None:
        """Start as many waiting requests as the limits allow."""
        while waiting := self._waiting.take_next(self._running_count):
            envelope = waiting.envelope
            if envelope.budget > 0:  # The request has a timeout. Deduct the time spent in the queue.
                remaining = waiting.since + envelope.budget - self._loop.time()
                if remaining <= 0:
                    self._refuse(envelope, waiting.position, Timeout(f"'{envelope.topic}' timed out before it started"))
                    continue
                envelope = msgspec.structs.replace(envelope, budget=remaining)
            run = self._choose_runner(waiting.service, waiting.verb)
            waiting.service.context.copy().run(
                run, envelope, waiting.position, waiting.verb, request_factory(envelope), waiting.arguments
            )

    def _log_if_lost(self, envelope: Envelope, position: Position, reason: str) -> None:
        """Log dropped requests if they are one-way and come from a user. Components tolerate the loss of theirs."""
        if envelope.is_one_way and envelope.role != Role.COMPONENT:
            self._lost_sends.add(count_requests(position), envelope.topic, reason)

    def _log_if_interrupted(self, running: _Running) -> None:
        """Log a one-way request whose handler is about to be cancelled. One that runs on a thread will finish."""
        execution = executions.get(running.future)
        job = execution.thread_job if execution else None
        if job is None or job.cancelled():
            self._log_if_lost(running.envelope, running.position, "the service has stopped")

    # --- running handlers -----------------------------------------------------------------------------------

    def _choose_runner(self, service: Service, verb: Verb) -> Callable[..., None]:
        if service.middleware and verb.name not in service.built_in_verbs:
            return partial(self._run_in_middleware, service)
        return self._run_handler

    def _run_in_middleware(
        self,
        service: Service,
        envelope: Envelope,
        position: Position,
        verb: Verb,
        make_request: Callable[[int, str], Request] | None,
        arguments: Any,
    ) -> None:
        """Enter the service's middleware and run the handler for one request. If entering fails, refuse the request.

        `position` is the request's index in the envelope. For a batch handler, it is a list of that one index, and
        `arguments` is a `Requests` with that one request.
        """
        index = position if isinstance(position, int) else position[0]
        current_cause.set(envelope.cause(index))
        message = Message(
            "send" if envelope.is_one_way else "call",
            f"{service.name}.{verb.name}",  # The sender can append any label to the envelope's topic.
            dict(envelope.item_headers(index)),
            msgspec.structs.asdict(arguments.arguments[0]) if verb.handles_batches else arguments,
            envelope.source,
            uid=envelope.uid,
            role=role_of(envelope),
            is_stream=verb.is_stream,
            is_read_only=verb.is_read_only,
            is_routine=verb.traffic_class in (ROUTINE, WAITING),
            is_long_poll=verb.is_long_poll,
        )
        wrapping = Wrapping(service.middleware, "incoming", message)
        try:
            wrapping.enter()
        except CoveyError as error:
            self._refuse(envelope, position, error)
            return
        wrapped = WrappedHandler(verb, wrapping, envelope, self._is_component)
        wrapping.handler_context().run(self._run_handler, envelope, position, verb, make_request, arguments, wrapped)

    def _run_handler(
        self,
        envelope: Envelope,
        position: Position,
        verb: Verb,
        make_request: Callable[[int, str], Request] | None,
        arguments: Any,
        wrapped: WrappedHandler | None = None,
    ) -> None:
        """Call a handler and respond with its result or error, now or when its awaitable is done.

        This must run in a new copy of the service's context, which the handler's task or thread then inherits.
        """
        index = position if isinstance(position, int) else position[0]
        cause = envelope.cause(index)
        current_cause.set(cause)
        current_work.set(Work(cause, envelope.topic, envelope.source))
        if envelope.headers and wrapped is None and self.inherits_headers:
            current_headers.set(_headers_to_inherit(envelope, position))
        request = make_request(index, cause) if make_request else None
        self._record_progress()
        try:
            result = call_ending_children((wrapped or verb).run, request, arguments)
        except (Exception, asyncio.CancelledError) as error:
            # A CancelledError comes from a future that the handler read, not from a cancellation.
            self._respond(envelope, position, report_error(envelope, error, self._is_component))
        except BaseException as error:  # The program is exiting, but the caller gets a response first.
            self._respond(envelope, position, report_failure(envelope, error))
            raise
        else:
            if type(result) in _PLAIN_TYPES and not verb.handles_batches:
                self._respond(envelope, position, result, verb)
            elif isinstance(result, asyncio.Future):
                # This handler has already begun its work. From now on, `dispatch` checks the limit before calling it.
                verb.is_async = True
                if not self._is_component:  # A component's errors are not worth a callback for each request.
                    report_returned_when_done(envelope, verb, result)
                self._respond_when_done(next(self._numbers), envelope, position, verb, result)
            elif type(result) is not CoroutineType and not isinstance(result, Awaitable):
                if wrapped is None:
                    report_returned(envelope, verb, result, self._is_component)
                self._respond(envelope, position, result, verb)
            else:
                self._start_task(envelope, position, verb, wrapped, result)

    def _start_task(
        self, envelope: Envelope, position: Position, verb: Verb, wrapped: WrappedHandler | None, result: Awaitable[Any]
    ) -> None:
        """Await what a handler has returned in a task, and respond when that is done."""
        verb.is_async = True
        number = next(self._numbers)
        deadline = self._loop.time() + envelope.budget if envelope.budget > 0 else math.inf
        execution = Execution(deadline, is_method=True, awaitable=result)
        if verb.runs_to_end:
            execution.control = Control()
            current_control.set(execution.control)
        task = self._loop.create_task(self._await_handler(number, envelope, wrapped or verb, result, execution))
        if wrapped:
            task.add_done_callback(wrapped.on_task_done)
        if not self._is_component:
            executions[task] = execution
        self._respond_when_done(number, envelope, position, verb, task, result)

    async def _await_handler(
        self,
        number: int,
        envelope: Envelope,
        handler: Verb | WrappedHandler,
        awaitable: Awaitable[Any],
        execution: Execution,
    ) -> Any:
        """Respond with a handler's result or error, one loop iteration before `_on_done`, which handles other ends.

        Failures are logged here, because only the handler's own task has the context variables that it has set.
        """
        if number not in self._running:  # The task has started eagerly. The handler needs its request to be tracked.
            await asyncio.sleep(0)
        self._record_progress()
        try:
            result = await await_ending_children(awaitable)
        except asyncio.CancelledError as cancellation:
            report_interruption(envelope.topic, execution)
            self._timeouts.add_if_expired(envelope, cancellation)
            raise
        except Exception as error:
            result = self._report_error(number, envelope, error)
        else:
            if isinstance(handler, Verb):  # A WrappedHandler logs the result itself.
                report_returned(envelope, handler, result, self._is_component)
        finally:
            self._record_progress()
        if running := self._stop_tracking(number):
            running.future.remove_done_callback(running.on_done)
            self._finish(running, result)
        return result

    def _report_error(self, number: int, envelope: Envelope, error: Exception) -> CoveyError:
        """Log the exception of a handler that ran in a task, and return the error for the caller."""
        is_abandoned = number in self._abandoned
        if isinstance(error, Timeout) and (error.failed_call or is_abandoned) and not self._is_component:
            (self._cut_short if is_abandoned else self._timeouts).add_failure(envelope, error)
            return error
        return report_error(envelope, error, self._is_component, is_abandoned)

    def _stop_tracking(self, number: int) -> _Running | None:
        """Stop tracking a running handler, and return its entry unless that was done before."""
        running = self._running.pop(number, None)
        if running:
            executions.pop(running.future, None)  # The calls with which a cancelled handler cleans up have no deadline.
            self._abandoned.discard(number)
            if running.is_long_poll:
                self._long_polls.remove(number)
            else:
                self._running_count -= count_requests(running.position)
                if self._waiting.queues:
                    self._loop.call_soon(self._start_waiting)
        return running

    def _respond_when_done(
        self,
        number: int,
        envelope: Envelope,
        position: Position,
        verb: Verb,
        future: asyncio.Future[Any],
        awaited: object = None,
    ) -> None:
        """Respond with a future's result, now or when it completes. `awaited` is what a task is going to await."""
        if future.done():
            self._respond(envelope, position, result_or_error(envelope, future, self._is_component), verb)
            return
        self._track(number, envelope, position, future, awaited, verb)
        if envelope.budget > 0:
            self._deadlines.add(number, envelope.budget)

    def _track(
        self,
        number: int,
        envelope: Envelope,
        position: Position,
        future: asyncio.Future[Any],
        awaited: object = None,
        verb: Verb | None = None,
    ) -> None:
        is_long_poll = verb is not None and verb.is_long_poll
        on_done = partial(self._on_done, number, envelope, awaited)
        self._running[number] = _Running(future, envelope, position, on_done, is_long_poll, verb)
        future.add_done_callback(on_done)
        if not isinstance(position, int):
            self._running_count += len(position)
        elif not is_long_poll:
            self._running_count += 1
        elif (evicted := self._long_polls.add(number, envelope, position)) is not None:
            self._abort(evicted, Overloaded(f"too many long polls wait at {envelope.destination}", "try again later"))

    def _on_done(self, number: int, envelope: Envelope, awaited: object, future: asyncio.Future[Any]) -> None:
        if future.cancelled() and isinstance(awaited, Coroutine):
            awaited.close()  # A task that is cancelled before its first step has not started the handler.
        if running := self._stop_tracking(number):
            name = _service_of(envelope)
            # A program that exits cancels all tasks, and its services then begin to drain.
            is_exiting = future.cancelled() and name in self.services and self.services[name].is_draining
            self._finish(
                running, _stopped_error(name) if is_exiting else result_or_error(envelope, future, self._is_component)
            )
        elif not future.cancelled():
            # The request was already answered, but a bug in the handler is still logged.
            result_or_error(envelope, future, self._is_component)

    def _finish(self, running: _Running, result: Any) -> None:
        self._respond(running.envelope, running.position, result, running.verb)
        if not self._running:  # No other reply can join this batch.
            self._outbox.flush()

    def _on_expired(self, number: int) -> None:
        execution = executions.get(self._running[number].future)
        if execution and math.isinf(execution.deadline):  # A started stream has no timeout, even while it closes.
            return
        envelope = self._running[number].envelope
        message = f"'{without_user_label(envelope.topic)}' did not finish within {envelope.budget:.3g} s"
        self._abort(number, Timeout(message, "the request may still take effect"))

    def _abort(self, number: int, error: CoveyError) -> None:
        """Deal with a running handler whose caller has given up."""
        execution = executions.get(self._running[number].future)
        if execution and execution.control and not (execution.thread_job or execution.waits_for_slot):
            self._abandoned.add(number, execution)  # It responds at its end, which frees its slot in the broker.
            self._loop.call_later(HUNG_SECONDS, self._log_if_hung, number, execution)
        else:
            self._interrupt(number, error)

    def _log_if_hung(self, number: int, execution: Execution) -> None:
        if running := self._running.get(number):
            self._hung.add(1, running.envelope.topic, f"it still waits{execution.locate()}")

    def _interrupt(self, number: int, error: CoveyError) -> None:
        """Cancel a running handler, and respond with an error."""
        running = self._running[number]
        future, envelope, position = running.future, running.envelope, running.position
        execution = executions.get(future)
        self._stop_tracking(number)
        is_too_slow = isinstance(error, Timeout) and not (self.relays_errors or running.is_long_poll)
        future.cancel(EXPIRED if is_too_slow else None)
        if execution and (job := execution.thread_job):
            execution.deadline = CANCELLED_DEADLINE
            if execution.control:  # It was meant to run to its end.
                asyncio.wrap_future(job).add_done_callback(partial(self._cut_short.add_late_failure, envelope))
            if not (job.cancel() or job.done()) and self.services[_service_of(envelope)].shared:
                # The response frees a slot in the broker, so it has to wait for the thread.
                self._track(next(self._numbers), envelope, position, result_after(job, error))
                return
        self._respond(envelope, position, error)

    def _respond(self, envelope: Envelope, position: Position, result: Any, verb: Verb | None = None) -> None:
        """Respond to one request, or to several with a list of results or with one error for all."""
        if type(result) is NotStarted:
            self._refuse(envelope, position, result.error)
            return
        if not isinstance(position, int):
            results = split_results(envelope, result, len(position))
            for index, item_result in zip(position, results, strict=True):
                self._respond(envelope, index, item_result, verb)
            return
        try:
            if isinstance(result, CoveyError):
                failure = self.error_for_caller(envelope, result)
                kind, item = ERROR, codec.encode_error(failure, may_have_run=not is_declined(failure))
            elif envelope.ids and envelope.ids[position]:
                kind, item = REPLY, encode_result(verb, result, envelope.topic)
            else:
                return  # Nobody wants the result of a one-way request.
        except Exception as error:  # A registered encoder can raise anything.
            kind, item = ERROR, codec.encode_error(report_unsendable(envelope, error))
        self._send_response(envelope, position, kind, item)

    def _refuse(self, envelope: Envelope, position: Position, error: CoveyError) -> None:
        """Fail requests whose handler has not been called."""
        self._log_if_lost(envelope, position, error.message)
        try:
            item = codec.encode_error(error, may_have_run=False)
        except (CoveyError, TypeError, ValueError) as problem:  # A middleware's error can have any details.
            message = f"'{envelope.topic}' was refused with an error that cannot be sent: {problem}"
            item = codec.encode_error(CoveyError(message), may_have_run=False)
        for index in (position,) if isinstance(position, int) else position:
            self._send_response(envelope, index, ERROR, item)

    def _send_response(self, envelope: Envelope, index: int, kind: Kind, item: bytes) -> None:
        number = envelope.ids[index] if envelope.ids else 0
        cause = mark = ""
        if causes := envelope.causes:
            cause = causes[index] if len(causes) > 1 else causes[0]
        if envelope.topic in self._marks:
            mark = self._marks[envelope.topic]
            # A mark takes time, and this one says nothing about a user.
            if mark == CHECKS and envelope.role != COMPONENT:
                mark = ""
        # A one-way request has the number 0. Its error has no destination, and is sent only for the broker to count.
        self._outbox.add(kind, envelope.source if number else "", envelope.topic, item, number, cause, mark)


def _withdraw_unstarted(requests: dict[int, _Running]) -> set[int]:
    """Keep those handlers from starting that still wait for a thread or a slot, and return their numbers.

    The newest goes first. Otherwise a thread that becomes free meanwhile would skip some requests and run a later one.
    """
    unstarted = set()
    for number, running in reversed(requests.items()):
        execution = executions.get(running.future)
        if execution and execution.withdraw():
            unstarted.add(number)
    return unstarted


def _check_size(envelope: Envelope, body: bytes | memoryview) -> None:
    """Raise TooLarge if a user's request exceeds `MAX_READ_ONLY_REQUEST_BYTES`."""
    size = codec.uncompressed_size(body, envelope.compressed)
    if size > MAX_READ_ONLY_REQUEST_BYTES and envelope.role < Role.COMPONENT:
        subject = "the role look" if envelope.role <= LOOK else f"'{_service_of(envelope)}'"
        message = f"request of {size} bytes; {subject} is limited to {MAX_READ_ONLY_REQUEST_BYTES}"
        raise TooLarge(message, "split the request")


def _concurrency_limit(service: Service, envelope: Envelope) -> int:
    """Return how many handlers may be running for these requests to start."""
    role = Role.COMPONENT if serves_cluster(envelope.role, envelope) else role_of(envelope)
    limit = int(service.max_concurrent * _CONCURRENCY_SHARES[role])
    if is_for_user(envelope.topic):
        return limit // 2  # The rest is for locks and components.
    return limit


def _service_of(envelope: Envelope) -> str:
    return envelope.destination.partition("@")[0]


def _stopped_error(name: str) -> ServiceDied:
    return ServiceDied(f"the service '{name}' stopped before responding", "the request may have taken effect")


def _overloaded_error(envelope: Envelope, limit: int) -> Overloaded:
    return Overloaded(f"{envelope.destination} is already handling {limit} requests", "try again later")


def _is_call(source: str, call_id: int, request: _Running | Waiting) -> bool:
    """Whether `request` is the call `call_id` of the client `source`.

    The requests of a batch handler, whose `position` is a list of indexes, never match.
    """
    envelope = request.envelope
    if not envelope.ids or not isinstance(request.position, int):
        return False
    return envelope.source == source and envelope.ids[request.position] == call_id


def _headers_to_inherit(envelope: Envelope, position: Position) -> dict[str, str]:
    """Return the headers that a handler's own calls inherit from the request or requests at `position`.

    A batch handler acts for several requests, so it inherits headers only if all those requests have the same ones.
    """
    if len(envelope.headers) == 1:  # All requests in the envelope share these headers.
        return envelope.headers[0]
    if isinstance(position, int):
        return envelope.headers[position]
    first = envelope.headers[position[0]]
    return first if all(envelope.headers[index] == first for index in position) else NO_HEADERS


def _as_batches_of_one(envelope: Envelope, decoded: list[Any]) -> Iterator[tuple[Position, Any]]:
    """Yield the error of each invalid request, and each valid request as a batch of its own.

    The batch handler then runs once per request, so each request can have its own context variables.
    """
    for index, arguments in enumerate(decoded):
        if isinstance(arguments, CoveyError):
            yield index, arguments
        else:
            yield [index], Requests(envelope, [index], [arguments])


def _as_batch(envelope: Envelope, decoded: list[Any]) -> Iterator[tuple[Position, Any]]:
    """Yield the error of each invalid request, and then all valid ones as the argument of a batch handler."""
    positions = [index for index, arguments in enumerate(decoded) if not isinstance(arguments, CoveyError)]
    if len(positions) < len(decoded):
        yield from ((index, error) for index, error in enumerate(decoded) if isinstance(error, CoveyError))
        decoded = [decoded[index] for index in positions]
    if positions:
        yield positions, Requests(envelope, positions, decoded)

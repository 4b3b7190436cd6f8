"""Calls a program's handler for a job: middleware, threads or processes, and cancellation."""

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec
from covey.bus.codec import encode_item
from covey.bus.rpc.client import Client
from covey.bus.rpc.header_context import context_without_headers, current_headers
from covey.bus.rpc.middleware import Message, Wrapping, select_middleware
from covey.bus.rpc.services.current_work import Work, current_work
from covey.bus.rpc.services.execution import CANCELLED_DEADLINE, Execution, executions
from covey.bus.rpc.services.exit_signal import is_from_signal
from covey.bus.rpc.services.forked_children import await_ending_children
from covey.bus.rpc.services.handler_threads import HandlerThreads, make_harmless
from covey.bus.rpc.services.service import current_cause
from covey.bus.values.arrays.packing import decode_plain
from covey.bus.values.secret_values import SECRET_HEADER, remember_marked
from covey.components.interfaces.queue import Assignment, JobProgress, job_trace_id
from covey.controllers.api import progress
from covey.errors import BadArguments, Failed, Timeout, TooLarge

from .bodies import INVALID_BODY, check_value
from .job_function import JobFunction, RunningJob
from .results import encode_result
from .stages import Stage

if TYPE_CHECKING:
    from .isolation.runner import Isolation

LAST_WORDS_SECONDS = 5.0
"""How long the calls of a plain handler still work after somebody has cancelled its job."""


class JobHandler:
    """Runs a program's function for the jobs of one queue; raises UsageError if it cannot take a job.

    A plain function runs on a thread on either kind of connection, because the event loop must keep renewing the lease.
    With `isolate`, it runs in a process instead; the package `isolation` explains how.
    """

    def __init__(self, bus: Client, queue: str, function: Callable[..., Any], concurrency: int, isolate: bool) -> None:
        self._function = JobFunction(function)
        self.is_async = self._function.is_async
        self.is_isolated = isolate
        self.queue = queue
        self.concurrency = concurrency
        self._isolation: Isolation | None = None
        self._threads: HandlerThreads | None = None
        if isolate:
            from .isolation import runner  # Only a program that isolates its jobs pays for this import.

            self._isolation = runner.Isolation(function, concurrency)
        elif not self.is_async:
            self._threads = HandlerThreads("job", concurrency)
        self.middleware = select_middleware(bus.middleware, "incoming")
        self.context = context_without_headers()
        """The context variables of the code that began to work. Each job runs in a copy of them."""

    async def start(self) -> None:
        """Wait until a job could start at once; raises UsageError if an isolated function cannot be imported."""
        if self._isolation:
            await self._isolation.start()

    def close(self) -> None:
        """End the threads or processes once their functions have returned."""
        if self._threads:
            self._threads.close()
        if self._isolation:
            self._isolation.close()

    async def call(self, job: RunningJob, encoded_body: bytes, execution: Execution) -> msgspec.Raw | None:
        """Call the function for a job, and return its encoded result."""
        if self._isolation:
            return await self._isolation.run(job, encoded_body, execution)
        call = self._function.bind(job, encoded_body)
        try:
            if self._threads:
                return encode_result(await self._threads.run(call), self._function.limit_result)
            execution.awaitable = awaitable = call()
            return encode_result(await await_ending_children(awaitable), self._function.limit_result)
        except (SystemExit, KeyboardInterrupt) as error:
            if is_from_signal(error):
                raise
            raise make_harmless(error) from None


def _read_body(assignment: Assignment) -> bytes:
    """Return a job's encoded body; raises Failed if it is invalid. Nothing has checked one that a plain call added."""
    encoded = assignment.encoded_body or encode_item(assignment.body)  # A dispatcher of 0.10.0 sends it decoded.
    try:
        check_value(encoded)
    except (BadArguments, TooLarge) as error:
        raise Failed(f"{INVALID_BODY}: {error.message}") from None
    return encoded


class Attempt:
    """One run of a handler. Its `task` has the encoded result, and ends only with the handler, even on a thread."""

    def __init__(self, handler: JobHandler, job: RunningJob, assignment: Assignment) -> None:
        self.job = job
        self.stage: Stage = "running"
        self.reported_stage: Stage = "running"
        self.progress: JobProgress | None = None
        self.is_job_cancelled = False
        """Whether somebody has cancelled the job itself, and not only this attempt."""
        self.has_begun = False
        """Whether the task has come as far as calling the handler."""
        self.is_overdue = False
        """Whether its timeout has passed during a stall of this process, which gives it a little more time."""
        self.timeout_error: Timeout | None = None
        self.interruption: BaseException | None = None
        """The exception with which an isolated handler has ended after its cancellation."""
        self._handler = handler
        self._execution = Execution(math.inf)
        self.control = progress.Control()
        run = self._run_in_middleware if handler.middleware else self._run
        self.context = handler.context.copy()
        """The context variables of the handler, in which its failure is logged."""
        work = Work(job_trace_id(job.queue, job.id), job=f"{job.queue}/{job.id}")
        self.context.run(current_cause.set, work.cause)
        self.context.run(current_work.set, work)
        self.task = asyncio.create_task(run(job, assignment), name=f"job of {job.queue}", context=self.context)

    def locate(self) -> str:
        """Return the handler's source line, as a suffix for a message."""
        return self._execution.locate()

    def cancel(self) -> None:
        """Cancel an async handler. In a plain one, `covey.cancelled` becomes true and further calls raise Timeout.

        If `is_job_cancelled`, they do so only after `LAST_WORDS_SECONDS`. An isolated handler is interrupted and killed
        in either case, unless it returns at once.
        """
        if self.control.is_cancelled:
            return
        if self._execution.thread_job or self._handler.is_isolated:
            last_words_end = self.task.get_loop().time() + LAST_WORDS_SECONDS
            self._execution.deadline = last_words_end if self.is_job_cancelled else CANCELLED_DEADLINE
        self.control.cancel()
        self.task.cancel()

    async def _run_in_middleware(self, job: RunningJob, assignment: Assignment) -> msgspec.Raw | None:
        """Run the handler inside the middleware, with the headers and context variables that the middleware sets."""
        body = decode_plain(_read_body(assignment))
        message = Message("job", job.queue, dict(job.headers), body, job_id=job.id, attempt=job.attempt)
        current_headers.set(dict(job.headers))
        wrapping = Wrapping(self._handler.middleware, "incoming", message)
        async with wrapping:
            job = msgspec.structs.replace(job, headers=dict(message.headers))
            self.context = wrapping.handler_context()
            return await asyncio.create_task(self._run(job, assignment), context=self.context)

    async def _run(self, job: RunningJob, assignment: Assignment) -> msgspec.Raw | None:
        self.has_begun = True
        current_headers.set(dict(job.headers))
        progress.current.set(self.control)
        task = asyncio.current_task()
        executions[task] = self._execution
        try:
            body = _read_body(assignment)
            if SECRET_HEADER in job.headers:  # The attempt's error is stored, and may quote the body.
                remember_marked(bytes(body))
            return await self._handler.call(job, body, self._execution)
        except asyncio.CancelledError as cancellation:
            self.interruption = cancellation.__cause__
            raise
        finally:
            del executions[task]
            await self._wait_for_thread()

    async def _wait_for_thread(self) -> None:
        """If the job was cancelled while its handler runs on a thread, wait until the handler returns.

        Wait only after a call of `cancel`. The event loop's shutdown also cancels the
        task, but must not wait for the thread.
        """
        thread_job = self._execution.thread_job
        if thread_job and not thread_job.done() and self.control.is_cancelled:
            await asyncio.gather(asyncio.wrap_future(thread_job), return_exceptions=True)

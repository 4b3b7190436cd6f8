"""A service's worker: the process in which its controllers run, so that whatever they start can be found and killed.

It keeps the code and the secrets that it has loaded until the guard replaces it. It exits when its socket is closed.
Services that are only probed share a process, in which each has its own `Worker` and controllers.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from pathlib import Path

import covey
import msgspec
from covey.components.management.failover.host.check_command import run_check
from covey.components.management.failover.host.memory_shortage import count_oom_kills, is_near_commit_limit
from covey.components.management.failover.host.processes import enter_cgroup
from covey.components.management.failover.host.refused_forks import count_refused_forks, is_near_task_limit
from covey.components.management.failover.lines import HEARTBEAT_SECONDS, MAX_LINE_BYTES, encode_line, read_lines
from covey.components.management.failover.model.resources import interpret, mount_point, observe_unit
from covey.components.management.failover.model.settings import digest_settings
from covey.components.management.failover.model.worker_messages import (
    Heartbeat,
    Interrupt,
    LogLine,
    Observation,
    Perform,
    Result,
)
from covey.components.policy.resource_states import is_unit

from .instance import perform_on_instance

log = logging.getLogger("covey.failover.worker")

RETRY_INTERVAL_SECONDS = 0.2
"""The time between attempts when a controller raises Retry."""

RETRY_TIMEOUT_SECONDS = 20.0
"""How long it may keep doing so."""

TEARDOWN_TIMEOUT_SECONDS = 5.0

HELPER_TIMEOUT_SECONDS = 5.0

MAX_REQUEST_BYTES = 64

SCRIPT_CONTROLLERS = ("exec", "ocf")
"""The controllers that read a resource by running a script."""

INACTIVE_OUTCOMES = {
    "probe": ("stopped", "missing"),
    "monitor": ("stopped", "missing"),
    "verify": ("stopped", "unknown"),
}
"""By operation, the outcomes of a read from which the guard concludes that the resource is not active."""


class Worker:
    """Performs the guard's steps concurrently, and passes log lines to it.

    `keeper` and `pid` are the processes that the guard may kill together with what they have started.
    """

    def __init__(self, writer: asyncio.StreamWriter, keeper: int, pid: int) -> None:
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._keeper = keeper
        self._pid = pid
        self._standalone = covey.StandaloneResources()
        self._stack = AsyncExitStack()
        self._opened: dict[bytes, asyncio.Task[covey.StandaloneResource]] = {}
        self._steps: dict[int, tuple[asyncio.Task[None], asyncio.Event]] = {}
        self._in_cgroup = False
        self._cgroup_problem = ""

    def send_log_line(self, line: LogLine) -> None:
        """Forward a log line from any thread."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._send, line)

    async def serve(self, reader: asyncio.StreamReader) -> None:
        """Serve until the guard is gone, then tear the controllers down."""
        heartbeats = asyncio.create_task(self._send_heartbeats())
        decoder = msgspec.json.Decoder(Perform | Interrupt)
        with suppress(OSError):
            async for line in read_lines(reader):
                request = decoder.decode(line)
                if isinstance(request, Perform):
                    cancel = asyncio.Event()
                    self._steps[request.number] = asyncio.create_task(self._respond(request, cancel)), cancel
                elif request.number in self._steps:
                    self._steps[request.number][1].set()
        heartbeats.cancel()
        for _, cancel in self._steps.values():
            cancel.set()  # The next guard must not be surprised by a start that completes later.
        with suppress(TimeoutError):
            async with asyncio.timeout(TEARDOWN_TIMEOUT_SECONDS):
                await asyncio.sleep(0)
                await self._stack.aclose()

    def _send(self, message: Result | Heartbeat | LogLine) -> None:
        if not self._writer.is_closing():
            self._writer.write(encode_line(message))

    async def _send_heartbeats(self) -> None:
        while True:
            self._send(Heartbeat(self._keeper, self._pid, self._cgroup_problem))
            await asyncio.sleep(HEARTBEAT_SECONDS)

    async def _respond(self, request: Perform, cancel: asyncio.Event) -> None:
        try:
            result = await self._perform_and_check_shortages(request, cancel)
        except Exception as error:  # A step without a result would hold up the stop.
            log.exception("%s of %s failed", request.operation, request.ref)
            result = Result(request.number, "failed", f"internal error: {error!r}")
        del self._steps[request.number]
        self._send(result)

    async def _perform_and_check_shortages(self, request: Perform, cancel: asyncio.Event) -> Result:
        """Perform a step. If a script reads a resource as inactive while tasks or memory are short, report a failure.

        A shell goes on with the empty output of a command that it could not run, so the script may have overlooked an
        active resource. But the shortage may have hit another process, and the result be correct. Therefore this
        applies only to reads (the operations in `INACTIVE_OUTCOMES`), which the guard repeats.
        """
        runs_script = request.source is not None and request.source["controller"] in SCRIPT_CONTROLLERS
        if not runs_script or request.operation not in INACTIVE_OUTCOMES:
            return await self._perform(request, cancel)
        refused_before = count_refused_forks()
        kills_before = count_oom_kills()
        was_near_task_limit = is_near_task_limit()
        was_near_commit_limit = is_near_commit_limit()
        result = await self._perform(request, cancel)
        if result.outcome not in INACTIVE_OUTCOMES[request.operation]:
            return result
        if count_refused_forks() > refused_before:
            return Result(request.number, "failed", "a task limit (TasksMax) was reached while its script ran")
        if was_near_task_limit or is_near_task_limit():
            return Result(request.number, "failed", "its script ran near the host's task limit, or that of `ulimit -u`")
        if count_oom_kills() > kills_before:
            return Result(request.number, "failed", "the OOM killer ended a process while its script ran")
        if was_near_commit_limit or is_near_commit_limit():
            return Result(request.number, "failed", "its script ran near the host's memory limit (CommitLimit)")
        return result

    async def _perform(self, request: Perform, cancel: asyncio.Event) -> Result:
        try:
            resource = await self._open(request)
        except covey.CoveyError as error:
            absent = isinstance(error, covey.ResourceNotFound | covey.Unsupported) or request.operation == "probe"
            return Result(request.number, "missing" if absent else "failed", error.message, unloadable=True)
        if request.operation in ("start", "launch", "rejoin"):
            await self._enter_cgroup(request.cgroup)
        give_up_at = covey.lease_clock() + RETRY_TIMEOUT_SECONDS
        while not cancel.is_set():
            try:
                return await self._attempt(resource, request, cancel)
            except covey.Gone as error:
                return Result(request.number, "stopped" if request.operation == "verify" else "missing", error.message)
            except covey.CoveyError as error:
                if not isinstance(error, covey.Retry) or covey.lease_clock() > give_up_at:
                    timed_out = isinstance(error, covey.Timeout)
                    unrunnable = "unrunnable" in error.details
                    has_remedy = request.ref.replicated and isinstance(error, covey.Failed)
                    reason = str(error) if has_remedy else error.message
                    return Result(request.number, "failed", reason, timed_out=timed_out, unrunnable=unrunnable)
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)
        return Result(request.number, "failed", "it was cancelled")

    async def _attempt(self, resource: covey.StandaloneResource, request: Perform, cancel: asyncio.Event) -> Result:
        ref = request.ref
        operation = request.operation
        if operation == "locate":
            return Result(request.number, "running")
        if ref.replicated:
            return await perform_on_instance(resource, request, cancel)
        if operation == "start":
            await resource.run(ref.start, cancel)
            return Result(request.number, "running")
        if operation == "stop":
            await resource.run(ref.stop, cancel)
            return Result(request.number, "stopped")
        values = await resource.read(probe=operation in ("probe", "verify"))
        outcome, reason = interpret(ref, resource.description, values, operation)
        if outcome == "running" and ref.check and (problem := await run_check(ref.check)):
            return Result(request.number, "failed", problem)
        if is_unit(ref):
            observation = observe_unit(ref, values)
        else:
            observation = Observation(digests=digest_settings(ref, resource.description, values))
        observation = msgspec.structs.replace(
            observation, start_timeout=resource.deadline(ref.start), mount_point=mount_point(ref, values)
        )
        return Result(request.number, outcome, reason, observation)

    async def _enter_cgroup(self, cgroup: str | None) -> None:
        """Enter as late as possible, so that the controllers' own helper processes stay outside."""
        if cgroup is not None and not self._in_cgroup:
            await asyncio.wait(self._opened.values())
            with suppress(covey.CoveyError):  # The first command starts the helper that watches over all commands.
                await asyncio.to_thread(covey.run_command, ["true"], timeout=HELPER_TIMEOUT_SECONDS)
            try:
                enter_cgroup(Path(cgroup), [self._keeper, self._pid])
                self._in_cgroup = True
                self._cgroup_problem = ""
            except OSError as error:
                self._cgroup_problem = f"its cgroup cannot be used: {error.strerror}"

    async def _open(self, request: Perform) -> covey.StandaloneResource:
        if request.source is None:
            raise covey.ResourceNotFound(f"no controller has the class {request.ref.cls}")
        key = msgspec.json.encode(request.source)
        if key not in self._opened:
            opening = self._stack.enter_async_context(self._standalone.open(request.source))
            self._opened[key] = asyncio.create_task(opening)
        try:
            return await self._opened[key]
        except Exception:
            self._opened.pop(key, None)  # The next step tries again.
            raise


class _LogForwarder(logging.Handler):
    """Passes a line to the guard through the worker that caused it, or else through the latest one."""

    def emit(self, record: logging.LogRecord) -> None:
        if worker := _current_worker.get(None) or next(reversed(_workers), None):
            worker.send_log_line(LogLine(record.levelno, self.format(record)))


_workers: list[Worker] = []
_current_worker = ContextVar[Worker]("worker")


async def serve_connection(connection: socket.socket, keeper: int, pid: int) -> None:
    """Serve one service until the guard closes the socket."""
    reader, writer = await asyncio.open_unix_connection(sock=connection, limit=MAX_LINE_BYTES)
    worker = Worker(writer, keeper, pid)
    _current_worker.set(worker)
    _workers.append(worker)
    try:
        await worker.serve(reader)
    finally:
        _workers.remove(worker)
        writer.close()


def receive_socket(control: socket.socket) -> tuple[bytes, int] | None:
    """Wait for a request of the guard, and return it with its descriptor. Return None if the guard is gone."""
    request, descriptors, _, _ = socket.recv_fds(control, MAX_REQUEST_BYTES, 1)
    if not descriptors:
        return None
    os.set_inheritable(descriptors[0], False)
    return request, descriptors[0]


async def _serve_connections(control: socket.socket) -> None:
    tasks: set[asyncio.Task[None]] = set()
    while request := await asyncio.to_thread(receive_socket, control):
        task = asyncio.create_task(serve_connection(socket.socket(fileno=request[1]), 0, os.getpid()))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
    await asyncio.gather(*tasks)


def serve_service(descriptor: int) -> None:
    """Serve the guard on a socket, as a keeper's child. Does not return."""
    os.set_inheritable(descriptor, False)
    _run(serve_connection(socket.socket(fileno=descriptor), os.getppid(), os.getpid()))


def serve_group(descriptor: int) -> None:
    """Serve each socket that the guard passes through this one. Does not return."""
    _run(_serve_connections(socket.socket(fileno=descriptor)))


def _run(work: Coroutine[None, None, None]) -> None:
    logging.basicConfig(level=logging.INFO, format="%(message)s", handlers=[_LogForwarder()])
    try:
        asyncio.new_event_loop().run_until_complete(work)
    finally:
        os._exit(0)  # A controller's hung thread must not keep the process alive.

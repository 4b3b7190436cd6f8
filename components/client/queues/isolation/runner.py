"""The worker's side: starts the fork server, and has it run attempts."""

import asyncio
import logging
import math
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

import msgspec
from covey.bus.rpc.services.execution import Execution
from covey.components.interfaces.queue import JobProgress
from covey.controllers.api.progress import progress
from covey.errors import InternalError, UsageError

from .context import ContextCarrier, VariableName, tracing_modules
from .exceptions import PackedError
from .log_records import MAX_RECORD_BYTES, handle_record, read_levels
from .program import IMPORTING_VARIABLE, Program

log = logging.getLogger(__name__)

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

INTERRUPT_SIGNAL = signal.SIGRTMIN + 8

STACK_END = b"\0"

LAST_WORDS = b"!"
"""Precedes the shutdown of the leash if the handler's calls are to go on working."""

SLOW_IMPORT_SECONDS = 10.0
"""How long a fork server may import the handler before the worker logs a warning."""

BUSY_RETRY_SECONDS = 0.01
"""How long to wait while the keepers' socket is full, which takes hundreds of attempts that start at once."""

_RECEIVE_BYTES = 64 * 1024
_SERVER_CODE = """\
import sys
sys.path[:] = sys.argv[4:]
from covey.components.client.blocking.connection import close_connections
from covey.components.client.queues.isolation.server import main
main(close_connections)
"""
"""The fork server's program. The blocking client is built on this package, which therefore cannot import it."""


class Setup(msgspec.Struct, frozen=True):
    """What a new fork server is told. With `preload` it imports the handler and `modules`; else each attempt does."""

    program: Program
    concurrency: int
    levels: dict[str, int]
    modules: list[str]
    preload: bool


class ImportReport(msgspec.Struct, frozen=True):
    """A fork server's context variables, and the names of the descriptors and threads that attempts cannot share."""

    variables: list[VariableName]
    unshareable: list[str]


class JobInterrupted(BaseException):
    """Raised in an isolated handler that goes on after its timeout or cancellation."""


class Isolation:
    """Runs a function's attempts in processes; raises UsageError if another process cannot import the function."""

    def __init__(self, function: Callable[..., object], concurrency: int) -> None:
        self._program = Program.describe(function)
        self._concurrency = concurrency
        self._server: _ForkServer | None = None

    async def start(self) -> _ForkServer:
        """Return a fork server that is ready. Start one if there is none, or if it has died."""
        if self._server is None or self._server.has_ended:
            self.close()
            self._server = _ForkServer(self._program, self._concurrency)
        server = self._server
        await asyncio.shield(server.ready)  # Other attempts may be waiting for it, too.
        return server

    def close(self) -> None:
        """End the fork server and the keepers, once their attempts have ended."""
        if self._server:
            self._server.close()

    async def run(self, job: object, encoded_body: bytes, execution: Execution) -> msgspec.Raw | None:
        """Run one attempt, and return its encoded result.

        Even if cancelled, wait until its processes have ended. The cancellation's cause then shows where they were.
        The handler can make calls meanwhile if the cancellation has given `execution` a finite deadline.
        """
        server = await self.start()
        request = pickle.dumps((job, encoded_body, server.ready.result().capture()))
        channel, leash = await server.open_attempt()
        with channel, leash:
            ending = asyncio.create_task(_follow_leash(leash))
            exchange = asyncio.create_task(_exchange(channel, request))
            cancellation = None
            try:
                await asyncio.wait([exchange])  # Unlike a plain `await`, this does not pass a cancellation on.
            except asyncio.CancelledError as error:
                cancellation = error
            if math.isfinite(execution.deadline):
                with suppress(ConnectionError):
                    leash.send(LAST_WORDS)
            leash.shutdown(socket.SHUT_WR)
            response, exit_code = await asyncio.gather(exchange, ending)
        outcome = _read_outcome(response, exit_code)
        if cancellation:
            raise cancellation from (outcome if isinstance(outcome, BaseException) else None)
        if isinstance(outcome, BaseException):
            raise outcome
        return None if outcome is None else msgspec.Raw(outcome)


class _ForkServer:
    """A fork server's process. `ready` ends when it can run attempts, or raises UsageError."""

    def __init__(self, program: Program, concurrency: int) -> None:
        setup = Setup(program, concurrency, read_levels(), tracing_modules(), preload=True)
        self.ready = asyncio.create_task(self._set_up(self._start_process(), setup))

    @property
    def has_ended(self) -> bool:
        """Whether the server has died, or has failed to import the handler."""
        return self.ready.done() and (self._process.returncode is not None or self.ready.exception() is not None)

    def _start_process(self) -> socket.socket:
        """Start the process, and return the socket on which it expects its `Setup`."""
        self._attempts, server_attempts = _socket_pair(socket.SOCK_SEQPACKET)
        channel, server_channel = _socket_pair(socket.SOCK_STREAM)
        with server_attempts, server_channel:
            self._process = _start_server([server_attempts.fileno(), server_channel.fileno()])
        threading.Thread(target=self._process.wait, name="covey-fork-server", daemon=True).start()  # This reaps it.
        return channel

    def _end_process(self) -> None:
        with self._attempts, suppress(OSError):  # It may be closed already.
            self._attempts.shutdown(socket.SHUT_RDWR)  # Unlike closing, this works while a forked child has a copy.

    async def _set_up(self, channel: socket.socket, setup: Setup) -> ContextCarrier:
        report = await _send_setup(channel, setup)
        if report.unshareable:
            message = (
                "each attempt imports the handler %s again, which is slower and runs the code that is then on disk, "
                "because attempts cannot share %s"
            )
            log.warning(message, setup.program.handler_name, ", ".join(report.unshareable))
            self._end_process()
            await _send_setup(self._start_process(), msgspec.structs.replace(setup, preload=False))
        return ContextCarrier(report.variables)

    async def open_attempt(self) -> tuple[socket.socket, socket.socket]:
        """Have a keeper fork a process, and return the channel and the leash."""
        while True:
            channel, remote_channel = _socket_pair(socket.SOCK_STREAM)
            leash, remote_leash = _socket_pair(socket.SOCK_SEQPACKET)
            with remote_channel, remote_leash:
                try:
                    socket.send_fds(self._attempts, [b"!"], [remote_channel.fileno(), remote_leash.fileno()])
                except OSError as error:
                    channel.close()
                    leash.close()
                    if not isinstance(error, BlockingIOError):
                        raise
                else:
                    return channel, leash
            await asyncio.sleep(BUSY_RETRY_SECONDS)

    def close(self) -> None:
        """Let the server and its keepers exit."""
        self.ready.cancel()
        self._end_process()


async def _send_setup(channel: socket.socket, setup: Setup) -> ImportReport:
    """Set up a new fork server, and return its report; raises UsageError."""
    name = setup.program.handler_name
    message = "a new process has been importing the handler %s for %g s; no job starts until it has finished"
    loop = asyncio.get_running_loop()
    warning = loop.call_later(SLOW_IMPORT_SECONDS, log.warning, message, name, SLOW_IMPORT_SECONDS)
    try:
        with channel:
            response = await _exchange(channel, pickle.dumps(setup))
    finally:
        warning.cancel()
    problem = f"a new process cannot import the handler {name}"
    if not response:
        raise UsageError(f"{problem}: it has ended while importing")
    report: ImportReport | PackedError = pickle.loads(response)
    if isinstance(report, PackedError):
        raise UsageError(f"{problem}: {report.name}: {report.text}") from report.unpack()
    return report


def _socket_pair(kind: socket.SocketKind) -> tuple[socket.socket, socket.socket]:
    """Return a socket for the event loop, and its blocking peer."""
    local, remote = socket.socketpair(socket.AF_UNIX, kind)
    local.setblocking(False)
    remote.setblocking(True)  # The program may have set a default timeout.
    return local, remote


def _start_server(descriptors: list[int]) -> subprocess.Popen[bytes]:
    """Start a fork server in a session of its own, where the terminal's signals do not reach a handler's commands."""
    arguments = map(str, [os.getpid(), *descriptors, *sys.path])
    command = [sys.executable, *["-O"] * sys.flags.optimize, "-c", _SERVER_CODE, *arguments]
    environment = os.environ | {IMPORTING_VARIABLE: "1"}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The server unblocks them once it ignores them.
    try:
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, env=environment, pass_fds=descriptors, start_new_session=True
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


async def _exchange(stream: socket.socket, request: bytes) -> bytes:
    """Send a request, and return the response. That is empty or incomplete if the peer has died."""
    loop = asyncio.get_running_loop()
    chunks = []
    with suppress(ConnectionError):
        await loop.sock_sendall(stream, request)
        while chunk := await loop.sock_recv(stream, _RECEIVE_BYTES):
            chunks.append(chunk)
    return b"".join(chunks)


async def _follow_leash(leash: socket.socket) -> int | None:
    """Pass on an attempt's records and progress until it ends. Return its exit code, or None if its keeper has died."""
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while packet := await loop.sock_recv(leash, MAX_RECORD_BYTES):
            message = pickle.loads(packet)
            if isinstance(message, int):
                return message
            if isinstance(message, JobProgress):
                progress(message.message, message.fraction)
            else:
                handle_record(message)
            await asyncio.sleep(0)  # `sock_recv` need not yield, and a handler may log without a pause.
    return None


def _read_outcome(response: bytes, exit_code: int | None) -> bytes | BaseException | None:
    """Return an attempt's encoded result or its exception."""
    stack, _, pickled = response.partition(STACK_END)
    try:
        outcome: bytes | PackedError | None = pickle.loads(pickled)
    except EOFError, pickle.UnpicklingError:
        if stack:
            return InternalError(f"the interrupted handler has not returned. {stack.decode(errors='replace').rstrip()}")
        return _describe_crash(exit_code)
    return outcome.unpack() if isinstance(outcome, PackedError) else outcome


def _describe_crash(exit_code: int | None) -> InternalError:
    """Return the error for a process that has ended without an outcome."""
    if exit_code is None:
        return InternalError("the job's process was lost, because its parent was killed or could not fork")
    if exit_code >= 0:
        return InternalError(f"the job's process exited with status {exit_code} before its handler returned")
    name = next((known.name for known in signal.Signals if known == -exit_code), f"signal {-exit_code}")
    hint = "the kernel's log shows whether it ran out of memory" if -exit_code == signal.SIGKILL else ""
    return InternalError(f"the job's process was killed by {name}", hint)

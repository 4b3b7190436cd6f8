"""`isolate=True`: runs each attempt in a new process. This module is the worker's side, `job_server` the other.

    worker ── fork server ─┬─ keeper ── the attempt's process ── whatever the handler starts
                           └─ keeper ── ...

The worker has threads and sockets, so forking it is unsafe. It starts a new interpreter instead, the *fork server*,
which imports the handler once and forks a *keeper* for each slot. A keeper forks a process for each attempt. It adopts
that process's orphans, so it can end everything that the handler has started, even a daemon.

`multiprocessing`'s fork server does not fit. A program has only one, with one list of modules to import, which the
program may need itself. It also dies of SIGTERM, and its children outlive a worker that is killed.

For each attempt, the worker passes two sockets to whichever keeper is idle:

- The *channel* carries the request to the attempt's process, and the result or the exception back.
- The *leash* carries log records, and finally the exit code, which the keeper sends once nothing is left running.
  The worker shuts down its side to end the attempt. `covey.cancelled` then becomes true, and SIGKILL follows shortly.

Only the worker ends these processes. They ignore SIGTERM and SIGINT, so that a signal to a whole unit drains the jobs.
"""

from __future__ import annotations

import asyncio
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

from .....errors import InternalError, UsageError
from .context import ContextCarrier, VariableName, tracing_modules
from .exceptions import PackedError
from .log_records import MAX_RECORD_BYTES, handle_record, read_levels
from .program import IMPORTING_VARIABLE, Program

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

BUSY_RETRY_SECONDS = 0.01
"""How long to wait while the keepers' socket is full, which takes hundreds of attempts that start at once."""

_RECEIVE_BYTES = 64 * 1024
_SERVER_CODE = (
    "import sys; sys.path[:] = sys.argv[4:]; from covey.components.client.job_server.server import main; main()"
)


class Isolation:
    """Runs a function's attempts in processes; raises UsageError if another process cannot import the function."""

    def __init__(self, function: Callable[..., object], concurrency: int) -> None:
        self._program = Program.describe(function)
        self._concurrency = concurrency
        self._server: _ForkServer | None = None

    async def start(self) -> _ForkServer:
        """Return a fork server that has imported the handler. Start one if there is none, or if it has died."""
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

    async def run(self, job: object, encoded_body: bytes) -> msgspec.Raw | None:
        """Run one attempt, and return its encoded result. Even if cancelled, wait until its processes have ended."""
        server = await self.start()
        request = pickle.dumps((job, encoded_body, server.ready.result().capture()))
        channel, leash = await server.open_attempt()
        with channel, leash:
            ending = asyncio.create_task(_follow_leash(leash))
            try:
                response = await _exchange(channel, request)
            finally:
                leash.shutdown(socket.SHUT_WR)
                exit_code = await ending
        try:
            outcome: bytes | PackedError | None = pickle.loads(response)
        except (EOFError, pickle.UnpicklingError):
            raise _describe_crash(exit_code) from None
        if isinstance(outcome, PackedError):
            raise outcome.unpack()
        return None if outcome is None else msgspec.Raw(outcome)


class _ForkServer:
    """A fork server's process. `ready` ends when it has imported the handler, or raises UsageError."""

    def __init__(self, program: Program, concurrency: int) -> None:
        self._attempts, server_attempts = _socket_pair(socket.SOCK_SEQPACKET)
        setup, server_setup = _socket_pair(socket.SOCK_STREAM)
        with server_attempts, server_setup:
            self._process = _start_server([server_attempts.fileno(), server_setup.fileno()])
        threading.Thread(target=self._process.wait, name="covey-fork-server", daemon=True).start()  # This reaps it.
        self.ready = asyncio.create_task(self._set_up(setup, program, concurrency))

    @property
    def has_ended(self) -> bool:
        """Whether the server has died, or has failed to import the handler."""
        return self.ready.done() and (self._process.returncode is not None or self.ready.exception() is not None)

    async def _set_up(self, setup: socket.socket, program: Program, concurrency: int) -> ContextCarrier:
        with setup:
            response = await _exchange(setup, pickle.dumps((program, concurrency, read_levels(), tracing_modules())))
        problem = f"a new process cannot import the handler {program.handler_name}"
        if not response:
            raise UsageError(f"{problem}: it has ended while importing")
        report: list[VariableName] | PackedError = pickle.loads(response)
        if isinstance(report, PackedError):
            raise UsageError(f"{problem}: {report.name}: {report.text}") from report.unpack()
        return ContextCarrier(report)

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
        with self._attempts, suppress(OSError):  # It may be closed already.
            self._attempts.shutdown(socket.SHUT_RDWR)  # Unlike closing, this works while a forked child has a copy.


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
    """Log an attempt's records until it has ended. Return its exit code, or None if its keeper has died."""
    loop = asyncio.get_running_loop()
    with suppress(ConnectionError):
        while packet := await loop.sock_recv(leash, MAX_RECORD_BYTES):
            message = pickle.loads(packet)
            if isinstance(message, int):
                return message
            handle_record(message)
            await asyncio.sleep(0)  # `sock_recv` need not yield, and a handler may log without a pause.
    return None


def _describe_crash(exit_code: int | None) -> InternalError:
    """Return the error for a process that has ended without an outcome."""
    if exit_code is None:
        return InternalError("the job's process was lost, because its parent was killed or could not fork")
    if exit_code >= 0:
        return InternalError(f"the job's process exited with status {exit_code} before its handler returned")
    name = next((known.name for known in signal.Signals if known == -exit_code), f"signal {-exit_code}")
    hint = "the kernel's log shows whether it ran out of memory" if -exit_code == signal.SIGKILL else ""
    return InternalError(f"the job's process was killed by {name}", hint)

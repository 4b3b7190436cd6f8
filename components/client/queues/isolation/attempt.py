"""The process of one isolated attempt. It gives the handler what it would have on a thread of the worker."""

import asyncio
import faulthandler
import inspect
import logging
import math
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import IO, Any, NoReturn

from covey.bus.rpc.services.execution import CANCELLED_DEADLINE, Execution, thread_execution
from covey.bus.rpc.services.handler_threads import make_harmless
from covey.bus.values.secret_values import SECRET_HEADER, remember_marked
from covey.components.client.queues.job_function import JobFunction
from covey.components.client.queues.results import encode_result
from covey.components.system.prctl import die_with_parent
from covey.controllers.api import progress

from .context import flush_spans
from .exceptions import PackedError
from .import_state import find_files, flush_files
from .log_records import ForwardingHandler
from .progress_sender import ProgressSender
from .runner import INTERRUPT_SIGNAL, LAST_WORDS, STACK_END, JobInterrupted


def run_attempt(
    load: Callable[[], JobFunction],
    server_files: list[IO[Any]],
    close_connections: Callable[[], None],
    channel: socket.socket,
    leash: socket.socket,
) -> None:
    """Read the request, load and call the handler, and send its result or its exception."""
    pid = os.getpid()
    die_with_parent(os.getppid())
    os.setpgid(0, 0)  # A handler that signals its process group must not reach other jobs.
    _reseed_numpy()
    try:
        with channel.makefile("rb") as reader:
            job, encoded_body, context = pickle.load(reader)
    except EOFError, pickle.UnpicklingError:  # The attempt was cancelled while its request was being sent.
        return
    outcome: bytes | PackedError | None
    sender = ProgressSender(leash)
    try:
        with _interruptible(channel):
            function = load()
            logging.root.addHandler(ForwardingHandler(leash))
            context.restore()
            if (
                SECRET_HEADER in job.headers
            ):  # Progress is shortened here, and the worker would miss a part of a secret.
                remember_marked(bytes(encoded_body))
            _watch_for_cancellation(leash, progress.Control(sender.report))
            outcome = _call(function.bind(job, encoded_body), function.limit_result)
    except BaseException as error:
        if os.getpid() != pid:
            raise
        outcome = PackedError.pack(make_harmless(error))
    if os.getpid() != pid:  # The handler has forked, and its child has returned from it.
        return
    sender.flush()
    _deliver_output(close_connections)
    try:
        flush_files([*server_files, *find_files()])
    except OSError as error:
        if not isinstance(outcome, PackedError):  # A job whose writes are lost has not succeeded.
            outcome = PackedError.pack(error)
    signal.signal(INTERRUPT_SIGNAL, signal.SIG_DFL)  # Threads that the handler has left get no further time.
    with suppress(ConnectionError):  # The worker has died or given up.
        channel.sendall(STACK_END + pickle.dumps(outcome))
        channel.shutdown(socket.SHUT_WR)


def _call(call: Callable[[], object], limit: Callable[[object], object] | None) -> bytes | None:
    result = call()
    if inspect.iscoroutine(result):  # A plain decorator has hidden that the handler is async.
        result = asyncio.run(result)
    encoded = encode_result(result, limit)
    return None if encoded is None else bytes(encoded)


def _reseed_numpy() -> None:
    """Keep numpy's global generator from repeating its numbers in each attempt. `random` does this by itself."""
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()


def _watch_for_cancellation(leash: socket.socket, control: progress.Control) -> None:
    """Once the worker shuts down the leash, cancel `control`. Without `LAST_WORDS`, further calls raise Timeout."""
    execution = Execution(math.inf, thread_job=Future())  # Having a `thread_job` marks the handler as a blocking one.
    thread_execution.set(execution)
    progress.current.set(control)

    def watch() -> None:
        packet = b""
        with suppress(OSError):
            packet = leash.recv(len(LAST_WORDS))
        if packet != LAST_WORDS:
            execution.deadline = CANCELLED_DEADLINE
        control.cancel()

    threading.Thread(target=watch, name="covey-cancellation", daemon=True).start()


@contextmanager
def _interruptible(channel: socket.socket) -> Iterator[None]:
    """Let the keeper's signal raise JobInterrupted in the block. It does nothing afterwards.

    Python runs a signal handler only once C code returns, which may be never. `faulthandler` sends the stack at once.
    """

    def interrupt(*_: object) -> NoReturn:
        raise JobInterrupted("the job has timed out or was cancelled")

    signal.signal(INTERRUPT_SIGNAL, interrupt)
    faulthandler.register(INTERRUPT_SIGNAL, channel.fileno(), all_threads=False, chain=True)
    signal.siginterrupt(INTERRUPT_SIGNAL, True)  # `faulthandler` has asked the kernel to resume blocked system calls.
    try:
        yield
    finally:
        faulthandler.unregister(INTERRUPT_SIGNAL)
        signal.signal(INTERRUPT_SIGNAL, signal.SIG_IGN)


def _deliver_output(close_connections: Callable[[], None]) -> None:
    """Deliver what the handler has printed, sent or traced. This process runs no exit hooks, and may soon be killed."""
    thread_execution.set(None)  # These calls must work after a cancellation, too.
    close_connections()
    flush_spans()
    with suppress(OSError, ValueError):
        sys.stdout.flush()

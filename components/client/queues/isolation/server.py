"""The fork server and its keepers. Both adopt orphans."""

import gc
import multiprocessing
import os
import pickle
import select
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import NoReturn

import psutil
from covey.components.client.queues.job_function import JobFunction
from covey.components.system.prctl import adopt_orphans
from covey.config.secrets.secret_variables import remember_secret_variables
from covey.controllers.commands.descendants import kill_descendants
from covey.controllers.commands.pidfd import pidfd_open

from .attempt import run_attempt
from .context import find_variables
from .exceptions import PackedError
from .import_state import Baseline, find_files, flush_files, fork_despite_threads
from .log_records import reset_loggers
from .runner import INTERRUPT_SIGNAL, STOP_SIGNALS, ImportReport, Setup

GRACE_SECONDS = 0.5
"""How long an attempt's process may take to end by itself, before it is interrupted."""

UNWIND_SECONDS = 0.75
"""How long it may then clean up, before it is killed."""

TRACKER_SECONDS = 0.2
"""How long a keeper then waits for a resource tracker. `claims.STOP_SECONDS` must exceed the sum of all three."""

REAP_SECONDS = 1.0
"""Seconds between a keeper's checks for orphans that have exited while the attempt goes on."""

EXIT_SECONDS = 3.0
"""How long the server may outlast its worker. The handler's module may hang in its import, or have left a thread."""

RESTART_SECONDS = 0.1
"""The pause before a keeper that has died is replaced."""


def main(close_connections: Callable[[], None]) -> None:
    """Import the handler, and keep a keeper running for each slot until the worker has finished.

    `close_connections` closes covey's blocking connections, which connect again in a forked child.
    """
    worker_pid, attempts_descriptor, setup_descriptor = map(int, sys.argv[1:4])
    remember_secret_variables()  # An attempt truncates text, after which the worker could not recognize a secret.
    _set_signals()
    adopt_orphans()
    attempts = _take_socket(attempts_descriptor)
    worker = pidfd_open(worker_pid)
    threading.Thread(target=_exit_after_worker, args=(worker, attempts), daemon=True).start()
    with _take_socket(setup_descriptor) as channel, channel.makefile("rb") as reader:
        try:
            setup: Setup = pickle.load(reader)
            if setup.preload:
                load, report = _preload(setup, close_connections)
            else:
                load, report = partial(_load, setup), ImportReport([], [])
            files = find_files()
            flush_files(files)  # Each copy of a buffer would be written.
        except BaseException as error:
            kill_descendants()
            _respond(channel, PackedError.pack(error))
            return
        _respond(channel, report)
    if report.unshareable:  # The worker starts another server, which does not preload.
        kill_descendants()
        return
    gc.freeze()  # A collection in a child would write to, and so copy, the pages of all these objects.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The keepers inherit this mask, but no handler.
    _supervise(_Keeper(partial(run_attempt, load, files, close_connections), attempts, worker), setup.concurrency)


def _preload(setup: Setup, close_connections: Callable[[], None]) -> tuple[Callable[[], JobFunction], ImportReport]:
    """Import the handler for all attempts. Return a function that returns it, and the report for the worker."""
    baseline = Baseline()
    function = _import_handler(setup)
    close_connections()
    report = ImportReport(list(find_variables()), baseline.find_unshareable())
    reset_loggers(setup.levels)  # Until now, the baseline could see the files of the logging handlers.
    return lambda: function, report


def _load(setup: Setup) -> JobFunction:
    """Import the handler for one attempt, in its process."""
    function = _import_handler(setup)
    reset_loggers(setup.levels)
    return function


def _import_handler(setup: Setup) -> JobFunction:
    function = JobFunction(setup.program.load())
    for name in setup.modules:
        import_module(name)
    _set_signals()  # The handler's module may have set its own.
    return function


def _respond(channel: socket.socket, report: ImportReport | PackedError) -> None:
    with suppress(ConnectionError):  # The worker has given up meanwhile.
        channel.sendall(pickle.dumps(report))
        channel.shutdown(socket.SHUT_WR)


def _set_signals() -> None:
    def ignore(*_: object) -> None:
        """Do nothing. Unlike SIG_IGN, a function is inherited neither by commands nor by forks: see `child_signals`."""

    for number in STOP_SIGNALS:
        signal.signal(number, ignore)
        signal.siginterrupt(number, False)  # C code may not expect EINTR.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _take_socket(descriptor: int) -> socket.socket:
    taken = socket.socket(fileno=descriptor)
    taken.set_inheritable(False)
    taken.setblocking(True)  # The handler's module may have set a default timeout.
    return taken


def _wait_for_end(descriptors: Iterable[int], seconds: float) -> bool:
    """Wait until one of these sockets is shut down, or one of these processes exits. Return False after `seconds`."""
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(seconds * 1000))


def _exit_after_worker(worker: int, attempts: socket.socket) -> None:
    """Once the worker has died or finished, let the keepers exit. End this process if it does not follow them."""
    poll = select.poll()
    poll.register(worker, select.POLLIN)
    poll.register(attempts, select.POLLRDHUP)
    poll.poll()
    attempts.shutdown(socket.SHUT_RDWR)  # A forked child of a dead worker may hold the other end open.
    time.sleep(EXIT_SECONDS)
    kill_descendants()
    os._exit(1)


def _supervise(keeper: _Keeper, count: int) -> None:
    """Fork the keepers, and replace those that die. Return when all have finished."""
    started_by_import = {child.pid for child in psutil.Process().children()}
    keepers = {keeper.fork() for _ in range(count)}
    while keepers:
        pid, status = os.wait()
        if pid not in keepers:
            continue
        keepers.remove(pid)
        if status:
            kill_descendants(spared=keepers | started_by_import)  # Its attempt's processes are now children here.
            time.sleep(RESTART_SECONDS)
            keepers.add(keeper.fork())
    kill_descendants()


def _has_children() -> bool:
    """Return whether this process has a child. This costs much less than listing them."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _reap_orphans(attempt_pid: int) -> None:
    """Reap the children that have exited, except the attempt's process, whose exit code is still needed."""
    while (exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and exited.si_pid != attempt_pid:
        os.waitpid(exited.si_pid, 0)


class _Keeper:
    """Runs one attempt after another, each in a new process. `worker` is a pidfd."""

    def __init__(
        self, run: Callable[[socket.socket, socket.socket], None], attempts: socket.socket, worker: int
    ) -> None:
        self._run = run
        self._attempts = attempts
        self._worker = worker

    def fork(self) -> int:
        """Start a keeper's process, and return its id."""
        sys.stdout.flush()  # Each copy of the buffer would be written.
        return fork_despite_threads() or self._main()

    def _main(self) -> NoReturn:
        try:
            adopt_orphans()
            while descriptors := socket.recv_fds(self._attempts, 1, 2)[1]:
                with _take_socket(descriptors[0]) as channel, _take_socket(descriptors[1]) as leash:
                    exit_code = self._keep(channel, leash)
                    with suppress(ConnectionError):  # The worker has died or given up.
                        channel.shutdown(socket.SHUT_RDWR)
                        leash.send(pickle.dumps(exit_code))
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    def _keep(self, channel: socket.socket, leash: socket.socket) -> int | None:
        """Run an attempt, end all its processes, and return its exit code."""
        # Unlike a bare fork, this lets the handler use `multiprocessing`, whose temporary files are removed at exit.
        process = multiprocessing.get_context("fork").Process(target=partial(self._enter_attempt, channel, leash))
        process.start()
        assert process.pid is not None
        attempt = pidfd_open(process.pid)
        while not _wait_for_end([attempt, self._worker, leash.fileno()], REAP_SECONDS):
            _reap_orphans(process.pid)
        if not _wait_for_end([attempt, self._worker], GRACE_SECONDS):
            os.kill(process.pid, INTERRUPT_SIGNAL)
            _wait_for_end([attempt, self._worker], UNWIND_SECONDS)
        os.close(attempt)
        process.kill()
        process.join()
        exit_code = process.exitcode
        process.close()
        if _has_children():
            kill_descendants()
            # The next attempt may create shared memory under a name that the tracker is about to remove.
            psutil.wait_procs(psutil.Process().children(), TRACKER_SECONDS)
        return exit_code

    def _enter_attempt(self, channel: socket.socket, leash: socket.socket) -> None:
        self._attempts.close()
        os.close(self._worker)
        _set_signals()
        self._run(channel, leash)

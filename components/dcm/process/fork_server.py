"""A fork server that lets the nodes and commands of a lab or test run share one import of covey.

`multiprocessing`'s forkserver does not fit: its children cannot outlive the caller, and on Python 3.11 they skip atexit
hooks. The server must not start a thread or create a ZeroMQ context.
"""

from __future__ import annotations

import json
import os
import select
import selectors
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import IO, NamedTuple

from ....controllers.commands.pidfd import pidfd_open

_REQUEST = 1 << 17  # bytes: the words and the environment


class Forked:
    """A forked process, with an interface like `subprocess.Popen`."""

    def __init__(self, report: IO[bytes]) -> None:
        self._report = report
        self._code: int | None = None
        pid = report.readline()
        if not pid:
            raise BrokenPipeError("the fork server has exited")
        self.pid = int(pid)

    def fileno(self) -> int:
        """For `select`: it is readable when the process has ended."""
        return self._report.fileno()

    def poll(self) -> int | None:
        """Return the exit code (negative: the signal that ended it), None while it runs."""
        if self._code is None and select.select([self._report], [], [], 0)[0]:
            self._take()
        return self._code

    def wait(self, timeout: float | None = None) -> int:
        """Wait up to `timeout` seconds and return the exit code. Raises subprocess.TimeoutExpired."""
        if self._code is None and not select.select([self._report], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        if self._code is None:
            self._take()
        return self._code or 0

    def kill(self) -> None:
        """Send SIGKILL, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _take(self) -> None:
        with self._report:  # nothing comes when the parent was killed, and then so was it
            self._code = int(self._report.readline() or -signal.SIGKILL)


class _Origin(NamedTuple):
    """A connection to the server that forked this process."""

    orders: socket.socket
    main: str


_near: _Origin | None = None


class ForkServer:
    """Starts a fork server that lasts until `close` or this process exits. Children die with it unless `outlive`.

    Each child calls `main` ("module:function") in a new session. The server first imports the `prepared` modules. With
    `outlive`, a caller that was itself forked for the same `main` reuses its server.
    """

    def __init__(self, main: str, *prepared: str, outlive: bool = False) -> None:
        self._parent: subprocess.Popen[bytes] | None = None
        if outlive and _near and _near.main == main:
            self._orders = _near.orders
            return
        self._orders, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            fates = "outlive" if outlive else "end"
            words = [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), fates, main, *prepared]
            self._parent = subprocess.Popen(
                words, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], start_new_session=True
            )

    def start(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        output: IO[bytes],
        errors: IO[bytes],
        folder: Path | None = None,
        known: Callable[[int], None] = lambda _: None,
        input: IO[bytes] | None = None,
    ) -> Forked:
        """Fork a process with this command line, environment and working folder. Raises OSError.

        It runs only after `known(pid)` returns. Of the interpreter's startup variables, only `PYTHONPATH` applies.
        """
        report, writes = os.pipe()
        begins, word = os.pipe()
        try:
            order = json.dumps([list(words), dict(environment), str(folder or "")]).encode()
            streams = [output.fileno(), errors.fileno(), *([input.fileno()] if input else [])]
            socket.send_fds(self._orders, [order], [writes, begins, *streams])
        finally:
            os.close(writes)
            os.close(begins)
        told = os.fdopen(report, "rb")
        try:
            with os.fdopen(word, "wb", buffering=0) as begin:
                forked = Forked(told)
                known(forked.pid)
                begin.write(b"!")
        except BaseException:
            told.close()
            raise
        return forked

    def close(self) -> None:
        """Stop the server and the children that do not outlive it."""
        if self._parent:
            self._orders.close()
            self._parent.wait()


class _Server:
    """The server loop: forks on request and reports each child's pid and exit code."""

    def __init__(self, orders: socket.socket, outlived: bool, main: str) -> None:
        global _near
        self._outlived = outlived
        near, self._from_near = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        _near = _Origin(near, main)
        self._selector = selectors.DefaultSelector()
        for each in (orders, self._from_near):
            self._selector.register(each, selectors.EVENT_READ)
        self._running: dict[int, tuple[int, int]] = {}  # by its pidfd: process id, where to report

    def serve(self) -> list[str] | None:
        """Return None in the server at shutdown, and the command line in a child."""
        while True:
            for key, _ in self._selector.select():
                if key.fd in self._running:
                    self._report(key.fd)
                    continue
                asker = key.fileobj
                assert isinstance(asker, socket.socket)
                order, fds, _, _ = socket.recv_fds(asker, _REQUEST, 5)
                if not order:
                    return None
                words, environment, folder = json.loads(order)
                if self._fork(*fds, outlived=self._outlived or asker is self._from_near):
                    if folder:
                        os.chdir(folder)
                    os.environ.clear()
                    os.environ.update(environment)
                    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
                    sys.path[:0] = [path for path in paths if path and path not in sys.path]
                    return list(words)

    def _fork(self, report: int, begins: int, output: int, errors: int, *more: int, outlived: bool) -> bool:
        """Return True in the new process."""
        parent = os.getpid()
        pid = os.fork()
        if pid:
            for fd in (begins, output, errors, *more):
                os.close(fd)
            with suppress(BrokenPipeError):  # who asked has ended meanwhile
                os.write(report, b"%d\n" % pid)
            pidfd = pidfd_open(pid)
            self._running[pidfd] = (pid, report)
            self._selector.register(pidfd, selectors.EVENT_READ)
            return False
        from .child import die_with

        os.setsid()
        if not outlived and not die_with(parent):
            os._exit(1)  # nothing has run yet, so there is nothing to clean up
        for number, fd in zip((1, 2, 0), (output, errors, *more), strict=False):
            os.dup2(fd, number)
        # those of the parent know what its own were: a terminal, say
        sys.stdin, sys.stdout, sys.stderr = (os.fdopen(number, "rw"[number > 0], closefd=False) for number in range(3))
        orders = [key.fileobj for key in self._selector.get_map().values() if isinstance(key.fileobj, socket.socket)]
        self._selector.close()
        for each in orders:
            each.close()
        for pidfd, (_, other) in self._running.items():
            os.close(pidfd)
            os.close(other)
        if not os.read(begins, 1):
            os._exit(1)  # nothing has run yet, so there is nothing to clean up
        for fd in (report, begins, output, errors, *more):
            os.close(fd)
        return True

    def _report(self, pidfd: int) -> None:
        pid, report = self._running.pop(pidfd)
        self._selector.unregister(pidfd)
        os.close(pidfd)
        _, status = os.waitpid(pid, 0)
        with suppress(BrokenPipeError), os.fdopen(report, "wb") as told:
            told.write(b"%d\n" % os.waitstatus_to_exitcode(status))


def _show(words: Sequence[str]) -> None:
    """Have `ps` and /proc/PID/cmdline show this command line, as far as there is room: that of the parent."""
    with suppress(OSError):
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end of proc_pid_stat(5)
        text = "\0".join(words).encode()[: end - start - 1]
        with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
            memory.seek(start)
            memory.write(text.ljust(end - start, b"\0"))


def _main() -> None:
    _, orders, fates, main, *prepared = sys.argv
    module, _, function = main.partition(":")
    from ....plugins.manager import PluginManager
    from .supervisor import share

    for name in (module, *prepared):
        import_module(name)
    share(PluginManager(), {})
    words = _Server(socket.socket(fileno=int(orders)), fates == "outlive", main).serve()
    if words is None:
        return
    sys.argv = words
    _show(words)
    getattr(import_module(module), function)()


if __name__ == "__main__":
    assert __spec__ is not None
    import_module(__spec__.name)._main()  # what is forked knows this module by its name

"""A fork server that lets the nodes and commands of a lab or test run share one import of covey.

`multiprocessing`'s forkserver does not fit: its children cannot outlive the caller.
The server must not start a thread or create a ZeroMQ context.
"""

import gc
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

from covey.components.system.prctl import die_with_parent
from covey.controllers.commands.pidfd import pidfd_open

_MAX_REQUEST_BYTES = 1 << 17  # for the command line and the environment


class ForkedProcess:
    """A forked process, with an interface like `subprocess.Popen`."""

    def __init__(self, report: IO[bytes]) -> None:
        self._report = report
        self._code: int | None = None
        pid = report.readline()
        if not pid:
            raise BrokenPipeError("the fork server has exited")
        self.pid = int(pid)

    def fileno(self) -> int:
        """Return a descriptor for `select`, which becomes readable when the process has ended."""
        return self._report.fileno()

    def poll(self) -> int | None:
        """Return the exit code (negative: the signal that ended it), None while it runs."""
        if self._code is None and select.select([self._report], [], [], 0)[0]:
            self._read_exit_code()
        return self._code

    def wait(self, timeout: float | None = None) -> int:
        """Wait up to `timeout` seconds and return the exit code. Raises subprocess.TimeoutExpired."""
        if self._code is None and not select.select([self._report], [], [], timeout)[0]:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        if self._code is None:
            self._read_exit_code()
        return self._code or 0

    def kill(self) -> None:
        """Send SIGKILL, unless it has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _read_exit_code(self) -> None:
        # An empty report means that the server was killed, and this process with it.
        with self._report:
            self._code = int(self._report.readline() or -signal.SIGKILL)


class _Origin(NamedTuple):
    """A connection to the server that forked this process."""

    connection: socket.socket
    main: str


_origin: _Origin | None = None


class ForkServer:
    """Starts a fork server that lasts until `close` or this process exits. Children die with it unless `outlive`.

    Each child calls `main` ("module:function") in a new session. The server first imports the `prepared` modules, and
    with `nodes` all that a node needs. With `outlive`, a caller that was itself forked for the same `main` reuses its
    server.
    """

    def __init__(self, main: str, *prepared: str, outlive: bool = False, nodes: bool = True) -> None:
        self._parent: subprocess.Popen[bytes] | None = None
        if outlive and _origin and _origin.main == main:
            self._connection = _origin.connection
            return
        self._connection, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_end:
            modes = ["outlive" if outlive else "end", "nodes" if nodes else "clients"]
            argv = [sys.executable, "-P", "-m", __name__, str(server_end.fileno()), *modes, main, *prepared]
            self._parent = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, pass_fds=[server_end.fileno()], start_new_session=True
            )

    def start(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        output: IO[bytes],
        errors: IO[bytes],
        directory: Path | None = None,
        on_forked: Callable[[int], None] = lambda _: None,
        input: IO[bytes] | None = None,
    ) -> ForkedProcess:
        """Fork a process with this command line, environment and working directory. Raises OSError.

        It runs only after `on_forked(pid)` returns. Of the interpreter's startup variables, only `PYTHONPATH` applies.
        """
        report, report_write = os.pipe()
        # The child waits for a byte on this pipe. If the caller fails or dies before writing it, the child exits.
        gate_read, gate_write = os.pipe()
        try:
            request = json.dumps([list(argv), dict(environment), str(directory or "")]).encode()
            streams = [output.fileno(), errors.fileno(), *([input.fileno()] if input else [])]
            socket.send_fds(self._connection, [request], [report_write, gate_read, *streams])
        finally:
            os.close(report_write)
            os.close(gate_read)
        report_file = os.fdopen(report, "rb")
        try:
            with os.fdopen(gate_write, "wb", buffering=0) as gate:
                forked = ForkedProcess(report_file)
                on_forked(forked.pid)
                gate.write(b"!")
        except BaseException:
            report_file.close()
            raise
        return forked

    def close(self) -> None:
        """Stop the server and the children that do not outlive it."""
        if self._parent:
            self._connection.close()
            self._parent.wait()


class _Server:
    """The server loop: forks on request and reports each child's pid and exit code."""

    def __init__(self, connection: socket.socket, outlive: bool, main: str) -> None:
        global _origin
        self._children_outlive = outlive
        child_end, self._from_children = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        _origin = _Origin(child_end, main)
        self._selector = selectors.DefaultSelector()
        for sock in (connection, self._from_children):
            self._selector.register(sock, selectors.EVENT_READ)
        self._running: dict[int, tuple[int, int]] = {}  # by pidfd: the process id and its report pipe

    def serve(self) -> list[str] | None:
        """Return None in the server at shutdown, and the command line in a child."""
        while True:
            for key, _ in self._selector.select():
                if key.fd in self._running:
                    self._report_exit(key.fd)
                    continue
                requester = key.fileobj
                assert isinstance(requester, socket.socket)
                # The descriptors are the report pipe, the gate, standard output, standard error and optionally input.
                request, fds, _, _ = socket.recv_fds(requester, _MAX_REQUEST_BYTES, 5)
                if not request:
                    return None
                argv, environment, directory = json.loads(request)
                # A child reuses this server only if it asked for `outlive` (see `ForkServer`).
                if self._fork(*fds, outlive=self._children_outlive or requester is self._from_children):
                    if directory:
                        os.chdir(directory)
                    os.environ.clear()
                    os.environ.update(environment)
                    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
                    sys.path[:0] = [path for path in paths if path and path not in sys.path]
                    return list(argv)

    def _fork(self, report: int, gate: int, output: int, errors: int, *input_fds: int, outlive: bool) -> bool:
        """Fork a child. Return True in the child and False in the server."""
        parent = os.getpid()
        pid = os.fork()
        if pid:
            for fd in (gate, output, errors, *input_fds):
                os.close(fd)
            # The requester has exited meanwhile.
            with suppress(BrokenPipeError):
                os.write(report, b"%d\n" % pid)
            pidfd = pidfd_open(pid)
            self._running[pidfd] = (pid, report)
            self._selector.register(pidfd, selectors.EVENT_READ)
            return False
        os.setsid()
        if not outlive and not die_with_parent(parent):
            # Nothing has run yet, so there is nothing to clean up.
            os._exit(1)
        for number, fd in zip((1, 2, 0), (output, errors, *input_fds), strict=False):
            os.dup2(fd, number)
        # The inherited stream objects have cached properties of the server's streams, such as being a terminal.
        sys.stdin, sys.stdout, sys.stderr = (os.fdopen(number, "rw"[number > 0], closefd=False) for number in range(3))
        sockets = [key.fileobj for key in self._selector.get_map().values() if isinstance(key.fileobj, socket.socket)]
        self._selector.close()
        for sock in sockets:
            sock.close()
        for pidfd, (_, other) in self._running.items():
            os.close(pidfd)
            os.close(other)
        if not os.read(gate, 1):
            # Nothing has run yet, so there is nothing to clean up.
            os._exit(1)
        for fd in (report, gate, output, errors, *input_fds):
            os.close(fd)
        return True

    def _report_exit(self, pidfd: int) -> None:
        pid, report = self._running.pop(pidfd)
        self._selector.unregister(pidfd)
        os.close(pidfd)
        _, status = os.waitpid(pid, 0)
        with suppress(BrokenPipeError), os.fdopen(report, "wb") as pipe:
            pipe.write(b"%d\n" % os.waitstatus_to_exitcode(status))


def _set_command_line(argv: Sequence[str]) -> None:
    """Make `ps` and /proc/PID/cmdline show this command line, truncated to the length of the server's."""
    with suppress(OSError):
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        start, end = int(fields[45]), int(fields[46])  # arg_start and arg_end of proc_pid_stat(5)
        text = "\0".join(argv).encode()[: end - start - 1]
        with Path("/proc/self/mem").open("r+b", buffering=0) as memory:
            memory.seek(start)
            memory.write(text.ljust(end - start, b"\0"))


def _main() -> None:
    _, descriptor, lifetime, children, main, *prepared = sys.argv
    module, _, function = main.partition(":")
    gc.disable()  # Importing leaves little garbage.
    for name in (module, *prepared):
        import_module(name)
    if children == "nodes":
        from covey.plugins.manager import PluginManager

        from .supervisor import preload_shared

        preload_shared(PluginManager(), {})
    gc.freeze()
    gc.enable()
    argv = _Server(socket.socket(fileno=int(descriptor)), lifetime == "outlive", main).serve()
    if argv is None:
        return
    sys.argv = argv
    _set_command_line(argv)
    getattr(import_module(module), function)()


if __name__ == "__main__":
    assert __spec__ is not None
    # Import this module by its name, because that is how forked children refer to it.
    import_module(__spec__.name)._main()

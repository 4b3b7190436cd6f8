"""Runs the command of `covey lock`, and ends its process group when the lock's deadline passes.

The guard is a separate process in its own process group, so it acts even if `covey lock` is stopped or killed. It
imports only the standard library, and is run as `python guard.py SOCKET GRACE DEADLINE COMMAND...`.

`covey lock` sends it lines: `deadline T` (seconds on CLOCK_BOOTTIME), `signal N` and `stop 0`. The guard responds with
`started PID` and, once the whole group has ended, `exited CODE` or `expired CODE`; or else with `failed ERRNO`.
"""

import contextlib
import ctypes
import os
import select
import signal
import socket
import subprocess
import sys
import time

MAX_WAIT_SECONDS = 0.1
"""Longest wait in seconds. A timeout of `select` does not count the time that the host is suspended."""

MAX_PEEK_BYTES = 65536

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
IGNORED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGTSTP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def now() -> float:
    """Return the time on the clock of lease deadlines."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _prctl(option: int, value: int) -> None:
    ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _foreground_group() -> int | None:
    """Return the foreground process group of standard input, if that is the controlling terminal."""
    try:
        return os.tcgetpgrp(0)
    except OSError:
        return None


def _give_terminal(group: int) -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    with contextlib.suppress(OSError):
        os.tcsetpgrp(0, group)
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


class Guard:
    """One run of a command. The group gets SIGTERM at `deadline`, and SIGKILL `grace` seconds later."""

    def __init__(self, control: socket.socket, grace: float, deadline: float) -> None:
        self._control, self._grace, self._deadline = control, grace, deadline
        self._partial_line = b""
        self._connected = True
        self._kill_at: float | None = None
        self._expired = False
        self._group = 0
        self._exit_code: int | None = None
        self._interactive = False

    def run(self, command: list[str]) -> None:
        """Run the command until its process group is empty, and report how it ended."""
        wakeup, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in (
            signal.SIGCHLD,
            *(ignored for ignored in IGNORED_SIGNALS if signal.getsignal(ignored) is not signal.SIG_IGN),
        ):
            signal.signal(number, lambda *_: None)  # Unlike SIG_IGN, a handler is not inherited.
        _prctl(PR_SET_CHILD_SUBREAPER, 1)  # Reap orphans, or a zombie would keep the group in existence.
        if self._is_past_deadline():
            self._report("expired 0")
            return
        owner_group = os.getpgid(os.getppid())
        self._interactive = _foreground_group() == owner_group
        try:
            # The guard has no threads, so a function may run between fork and exec.
            child = subprocess.Popen(command, process_group=0, close_fds=False, preexec_fn=self._prepare_child)  # noqa: PLW1509
        except OSError as error:
            self._report(f"failed {error.errno}")
        else:
            self._group = child.pid
            self._report(f"started {child.pid}")
            self._supervise(wakeup)
            child.returncode = self._exit_code
        if self._interactive:
            _give_terminal(owner_group)
        self._report(f"{'expired' if self._expired else 'exited'} {self._exit_code}")

    def _prepare_child(self) -> None:
        _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if self._interactive:
            _give_terminal(os.getpid())

    def _supervise(self, wakeup: int) -> None:
        while self._reap():
            if self._exit_code is not None:
                self._terminate()  # Nothing that the command left behind may outlive the lock.
            elif self._kill_at is None and self._is_past_deadline():
                self._expired = True
                self._terminate()
            if self._kill_at is not None and now() >= self._kill_at:
                self._signal_group(signal.SIGKILL)
            left = (self._deadline if self._kill_at is None else self._kill_at) - now()
            sources = [wakeup, self._control.fileno()] if self._connected else [wakeup]
            for ready in select.select(sources, [], [], min(max(left, 0.005), MAX_WAIT_SECONDS))[0]:
                if ready == wakeup:
                    os.read(wakeup, 4096)
                else:
                    self._receive_commands()

    def _is_past_deadline(self) -> bool:
        """Also consider the renewals that arrived while this process was starting or was not scheduled."""
        if now() >= self._deadline:
            with contextlib.suppress(OSError):
                unread = self._partial_line + self._control.recv(MAX_PEEK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                commands = dict(line.decode().split() for line in unread.split(b"\n")[:-1])
                if "deadline" in commands and "stop" not in commands:
                    self._deadline = float(commands["deadline"])
        return now() >= self._deadline

    def _reap(self) -> bool:
        """Collect the children that have ended. Return whether the process group still has members."""
        with contextlib.suppress(ChildProcessError):
            while (waited := os.waitpid(-1, os.WNOHANG | os.WUNTRACED))[0]:
                pid, status = waited
                if not os.WIFSTOPPED(status):
                    self._exit_code = os.waitstatus_to_exitcode(status) if pid == self._group else self._exit_code
                elif self._interactive and os.WSTOPSIG(status) == signal.SIGTSTP:
                    self._signal_group(signal.SIGCONT)  # Ctrl-Z would leave the terminal to a stopped group.
        return self._signal_group(0) or self._exit_code is None

    def _receive_commands(self) -> None:
        try:
            data = self._control.recv(4096)
        except OSError:
            data = b""
        if not data:  # `covey lock` has died.
            self._connected = False
            self._terminate()
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for name, value in (line.decode().split() for line in lines):
            if name == "deadline":
                self._deadline = float(value)
            elif name == "signal":
                self._signal_group(int(value))
            else:
                self._expired = self._expired or self._exit_code is None
                self._terminate()

    def _terminate(self) -> None:
        if self._kill_at is None:
            self._kill_at = min(now(), self._deadline) + self._grace
            self._signal_group(signal.SIGTERM)
            self._signal_group(signal.SIGCONT)

    def _signal_group(self, number: int) -> bool:
        """Signal the process group, and return whether it exists."""
        try:
            os.killpg(self._group, number)
        except ProcessLookupError:
            return False
        except PermissionError:
            pass  # Only another user's processes are left.
        return True

    def _report(self, line: str) -> None:
        with contextlib.suppress(OSError):
            self._control.sendall(f"{line}\n".encode())


if __name__ == "__main__":
    os.set_inheritable(int(sys.argv[1]), False)
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        Guard(connection, float(sys.argv[2]), float(sys.argv[3])).run(sys.argv[4:])

"""Run external commands synchronously, without a shell, with a timeout and bounded output.

Each command has its own process group, which is killed on timeout or excess output. Children of a finished command keep
running, so a command can start a service; a `cat` that outlives this process discards what they print. If this process
dies, a watchdog shell sees its pipe close and kills the unfinished commands. No Python runs between fork and exec,
because other threads may hold locks.
"""

import atexit
import os
import re
import secrets
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from covey.config.secrets.known_secrets import scrub
from covey.controllers.api import progress
from covey.controllers.api.base import Failed, Node, Resource
from covey.errors import Cancelled

from .pidfd import pidfd_open
from .process_tags import tag_command

MAX_OUTPUT_BYTES = 16 * 1024 * 1024
"""The default limit on each of stdout and stderr."""

KILL_WAIT_SECONDS = 0.1
"""How long to wait for a killed command. One that is blocked in the kernel, as on a dead NFS mount, is reaped later."""

_READ_BYTES = 64 * 1024

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The search path if the daemon has no PATH."""

CANCEL_CHECK_SECONDS = 0.1
"""The time between checks for the cancellation of the action that runs a command."""

RUN_VARIABLE = "COVEY_RUN"
"""The environment variable by which the watchdog identifies a command and its children."""

_REFUSED_FORK = re.compile(r": (Cannot fork|fork: (Resource temporarily unavailable|Cannot allocate memory))$", re.M)
"""What dash and bash print in the C locale when they give a command up. No exit code shows this."""

_WATCHDOG_SCRIPT = rf"""
trap '' HUP INT TERM
runs=' '
while read -r sign run; do
    case $sign in
        +) runs="$runs$run " ;;
        -) runs="${{runs%% $run *}} ${{runs#* $run }}" ;;
    esac
done
[ "$runs" = ' ' ] && exit
named=$(printf '%s' "$runs" | sed 's/^ *//; s/ *$//; s/  */\\|/g')
for pause in 0.1 0.3 0; do  # A process may be between fork and exec.
    found=$(grep -ls "{RUN_VARIABLE}=\\($named\\)" /proc/[0-9]*/environ | cut -d / -f 3)
    [ -n "$found" ] && kill -9 $found
    sleep $pause
done
"""


@dataclass(frozen=True)
class CommandResult:
    """A command's exit code (negative for a signal) and output."""

    code: int
    output: str
    errors: str

    @property
    def reason(self) -> str:
        """The exit status and the first line of stderr, or the exception if that is a Python traceback."""
        status = f"terminated by signal {-self.code}" if self.code < 0 else f"exit code {self.code}"
        lines = [line for line in scrub(self.errors).splitlines() if line.strip()]
        if lines[:1] == ["Traceback (most recent call last):"]:
            lines = [line for line in lines[1:] if not line.startswith(" ")]
        return f"{status}: {lines[0].strip()[:200]}" if lines else status


def raise_if_fork_refused(result: CommandResult, program: str) -> None:
    """Raise Failed if a script's shell could not start a command, as at a task limit.

    The script goes on with that command's empty output, and so may overlook an address or a process that is there.
    """
    if _REFUSED_FORK.search(result.errors):
        raise Failed(f"{program} could not start a process", "check the unit's TasksMax and the free memory")


def environment(node: Node, resource: Resource | None = None) -> dict[str, str]:
    """Return a minimal environment that identifies the node and the resource."""
    variables = {name: os.environ[name] for name in ("HOME", "TMPDIR") if name in os.environ}
    path = f"{os.environ.get('PATH') or DEFAULT_PATH}:{Path(sys.executable).parent}"  # So that commands find `covey`.
    variables |= {"PATH": path, "LC_ALL": "C.UTF-8", "COVEY_STATE": node.state}
    variables |= {"COVEY_NODE": str(node.number), "COVEY_NODE_NAME": node.name, "COVEY_CLUSTER": node.cluster}
    if resource is not None:
        variables |= {f"COVEY_KEY_{name}": as_text(value) for name, value in resource.key.items()}
    return variables


def as_text(value: object) -> str:
    """Format a value as one argument: `true`, `5`, `a,b` for a list, or "" for None."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (list, tuple)):
        return ",".join(as_text(item) for item in value)
    return "" if value is None else str(value)


def run_command(
    command: Sequence[str],
    *,
    timeout: float,
    env: Mapping[str, str] | None = None,
    directory: str | Path = "/",
    input: str = "",
    max_output: int = MAX_OUTPUT_BYTES,
    abort: threading.Event | None = None,
) -> CommandResult:
    """Run a command without a shell, in `directory` and with `input` as its standard input. Blocks.

    `env` is the whole environment, by default that of this process. The command is killed if this process dies. Any
    exit code is a result, and processes that the command leaves behind keep running.

    Raises Failed if it cannot start, exceeds `timeout` seconds or prints more than `max_output` bytes on
    stdout or stderr. After a timeout, the error's details have `timed_out`.

    The deadline of the controller's call, cancelling the current action, or setting `abort` from another thread kills
    the command's process group and raises Cancelled. The call's later clean-up commands run normally.
    """
    deadline = time.monotonic() + timeout
    control = progress.current.get()
    cancellable = control is not None and not control.noticed
    with _watchdog.watching() as name:
        try:
            words, variables = tag_command(command, os.environ if env is None else env, directory)
            process = subprocess.Popen(
                words,
                bufsize=0,
                stdin=subprocess.PIPE if input else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=directory,
                env={**variables, RUN_VARIABLE: name},
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or str(error)
            hint = "is it installed, and executable for this user?"
            details = {"unrunnable": True} if isinstance(error, FileNotFoundError | PermissionError) else {}
            raise Failed(f"{command[0]} cannot be started: {reason}", hint, **details) from None
        with closing(_RunningCommand(process, input.encode(), max_output)) as running:
            while not running.ended:
                if (cancellable and progress.cancelled()) or (abort is not None and abort.is_set()):
                    raise Cancelled(f"{command[0]} was killed because it was cancelled")
                running.step(
                    min(deadline, time.monotonic() + CANCEL_CHECK_SECONDS) if cancellable or abort else deadline
                )
                if not running.ended and time.monotonic() >= deadline:
                    text = f"{command[0]} timed out after {timeout:g} s; its process group was killed"
                    raise Failed(text, timed_out=True)
                if running.overflowed:
                    text = f"{command[0]} was killed: its output exceeded {max_output} bytes"
                    raise Failed(text, "reduce its output, or raise the controller's `max_output` option")
            return running.result()


class _Watchdog:
    """Reports running commands to the watchdog shell, restarting the shell if needed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._runs: set[str] = set()
        self._shell: subprocess.Popen[bytes] | None = None
        self._pipe = -1

    @contextmanager
    def watching(self) -> Iterator[str]:
        """Yield a name for a command. Any process with that name in its environment is killed if this process dies."""
        name = secrets.token_hex(8)
        with self._lock:
            if self._shell is None or self._shell.poll() is not None:
                self._start()
            self._runs.add(name)
            self._notify("+", name)
        try:
            yield name
        finally:
            with self._lock:
                self._runs.discard(name)
                self._notify("-", name)

    def stop_if_idle(self) -> None:
        """End the shell unless it has commands to kill. Python warns of a child that is still running at exit."""
        with self._lock:
            if self._shell is not None and not self._runs:
                self._shell.kill()
                self._shell.wait()

    def _start(self) -> None:
        read_end, write_end = os.pipe()
        try:
            shell = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG_SCRIPT],
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": DEFAULT_PATH},
                start_new_session=True,
            )
        except OSError as error:
            os.close(write_end)
            text = f"/bin/sh cannot be started: {error.strerror}"
            raise Failed(text, "it is required to stop commands when the node exits") from None
        finally:
            os.close(read_end)
        if self._shell is not None:
            os.close(self._pipe)
        self._shell, self._pipe = shell, write_end
        for name in self._runs:
            self._notify("+", name)

    def _notify(self, sign: str, name: str) -> None:
        with suppress(BrokenPipeError):  # The next command restarts the shell.
            os.write(self._pipe, f"{sign} {name}\n".encode())


_watchdog = _Watchdog()
atexit.register(_watchdog.stop_if_idle)


class _RunningCommand:
    """The pipes of a started command. `close` kills its process group unless `result` was taken."""

    def __init__(self, process: subprocess.Popen[bytes], input: bytes, max_output: int) -> None:
        assert process.stdout is not None and process.stderr is not None
        self.ended = False
        self._process = process
        self._input = memoryview(input)
        self._max_output = max_output
        self._captured = {process.stdout.fileno(): bytearray(), process.stderr.fileno(): bytearray()}
        self._pidfd = -1
        self._selector = selectors.PollSelector()
        for pipe in self._captured:
            os.set_blocking(pipe, False)
            self._selector.register(pipe, selectors.EVENT_READ)
        if process.stdin is not None:
            os.set_blocking(process.stdin.fileno(), False)
            self._selector.register(process.stdin, selectors.EVENT_WRITE)

    @property
    def overflowed(self) -> bool:
        return max(map(len, self._captured.values())) > self._max_output

    def step(self, deadline: float) -> None:
        """Wait for input, output or the command's exit, at most until this monotonic time, and handle it."""
        if self._pidfd < 0:
            self._pidfd = pidfd_open(self._process.pid)
            self._selector.register(self._pidfd, selectors.EVENT_READ)
        for key, events in self._selector.select(max(0.0, deadline - time.monotonic())):
            self.ended |= key.fd == self._pidfd
            if events & selectors.EVENT_WRITE:
                self._write()
        for pipe in self._open_pipes():  # After the exit, this reads what is buffered without waiting for more.
            self._read(pipe)

    def result(self) -> CommandResult:
        """Return the result of a command that has ended, and let its children continue to print."""
        for pipe in self._open_pipes():
            _drain_in_background(pipe)
        output, errors = (data.decode(errors="replace") for data in self._captured.values())
        return CommandResult(self._process.wait(), output, errors)

    def close(self) -> None:
        process = self._process
        if process.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)  # It is not reaped yet, so its pid cannot have been reused.
            try:
                process.wait(KILL_WAIT_SECONDS)
            except subprocess.TimeoutExpired:
                with suppress(RuntimeError):  # Without a thread, `subprocess` reaps it when a later command starts.
                    threading.Thread(target=process.wait, name="reaper", daemon=True).start()
        for pipe in (process.stdin, process.stdout, process.stderr):
            if pipe is not None:
                pipe.close()
        if self._pidfd >= 0:
            os.close(self._pidfd)

    def _open_pipes(self) -> list[int]:
        return [pipe for pipe in self._captured if pipe in self._selector.get_map()]

    def _read(self, pipe: int) -> None:
        with suppress(BlockingIOError):
            while len(self._captured[pipe]) <= self._max_output:
                chunk = os.read(pipe, _READ_BYTES)
                if not chunk:
                    self._selector.unregister(pipe)
                    return
                self._captured[pipe] += chunk

    def _write(self) -> None:
        pipe = self._process.stdin
        assert pipe is not None
        try:
            self._input = self._input[os.write(pipe.fileno(), self._input) :]
        except BrokenPipeError:
            self._input = self._input[:0]
        if not self._input:
            self._selector.unregister(pipe)
            pipe.close()


def _drain_in_background(pipe: int) -> None:
    """Give a pipe a reader that is independent of this process and ends when the last writer closes it."""
    os.set_blocking(pipe, True)
    with suppress(OSError):  # The command has succeeded even if no process can be started now.
        start_reader(pipe, "exec cat")


def start_reader(pipe: int, script: str, *arguments: str) -> None:
    """Start a shell script that reads a pipe, and is no child of this process. Raises OSError."""
    subprocess.run(
        ["/bin/sh", "-c", f"exec 3<&0; ({script}) <&3 &", "sh", *arguments],  # A background job's stdin is /dev/null.
        stdin=pipe,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        cwd="/",
        env={"PATH": f"{DEFAULT_PATH}:{os.environ.get('PATH') or DEFAULT_PATH}"},
        start_new_session=True,
        check=False,
    )

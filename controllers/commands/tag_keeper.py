"""A script that runs a tagged command beneath a *keeper*, which adopts all that the command leaves behind.

`su` can move a daemon into the cgroup of a login session, and clear its environment. But the daemon stays a descendant
of the keeper, which has the tag and lives as long as it has children.

The arguments are a cgroup or "", and the command. The script's first process is the command's *proxy*: it ends as the
command has ended, and killing it kills the command's process group. Only the standard library is available.
"""

import ctypes
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
"""From linux/prctl.h. Python has no wrapper for it."""

CANNOT_RUN = 126
"""The exit code of a shell for a program that it cannot execute."""


def _spawn(command: list[str]) -> int:
    """Start a command without the changes that Python has made to its own locale variables and signals."""
    entries = Path("/proc/self/environ").read_bytes().split(b"\0")
    env = {name: value for name, _, value in (entry.partition(b"=") for entry in entries) if name}
    signals = (signal.SIGPIPE, signal.SIGXFSZ)
    try:
        return os.posix_spawnp(command[0], command, env, setsid=True, setsigdef=signals)
    except NotImplementedError:  # Python was built for an old C library. The kill needs only a process group.
        return os.posix_spawnp(command[0], command, env, setpgroup=0, setsigdef=signals)


def _run(command: list[str], proxy: socket.socket) -> int:
    """Return the exit code of a command, which is negative for a signal. Reap the orphans that exit meanwhile."""
    child_exited, wake = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    try:
        pid = _spawn(command)
    except OSError as error:
        sys.stderr.write(f"{command[0]} cannot be started: {error.strerror}\n")
        return CANNOT_RUN
    while True:
        exited, status = os.waitpid(-1, os.WNOHANG)
        if exited == pid:
            return os.waitstatus_to_exitcode(status)
        if exited:
            continue
        readable, _, _ = select.select([proxy.fileno(), child_exited], [], [])
        if proxy.fileno() in readable:  # The proxy sends nothing, so it has been killed.
            with suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
            return -signal.SIGKILL
        os.read(child_exited, 1)


def _keep(command: list[str], proxy: socket.socket) -> None:
    os.setpgid(0, 0)  # A timeout kills the proxy's group, but the command may have left a daemon by then.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    code = _run(command, proxy)
    # The keeper must hold neither a mount nor the command's pipes.
    os.chdir("/")
    os.closerange(0, 3)
    with suppress(OSError):
        proxy.sendall(str(code).encode())
    with suppress(ChildProcessError):
        while True:
            os.wait()


def _exit_as(code: int) -> None:
    """End this process as the command has ended: with its exit code, or by the signal `-code` if that is negative."""
    if code < 0:
        with suppress(OSError):  # The action of SIGKILL cannot be set.
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


def main(cgroup: str, command: list[str]) -> None:
    if cgroup:
        with suppress(OSError):  # As for a service's start, an unusable cgroup is no reason to fail.
            Path(cgroup).mkdir(exist_ok=True)
            Path(cgroup, "cgroup.procs").write_text(str(os.getpid()))
    to_keeper, to_proxy = socket.socketpair()
    if os.fork():
        to_proxy.close()
        report = to_keeper.recv(16)
        _exit_as(int(report) if report else -signal.SIGKILL)
    else:
        to_keeper.close()
        _keep(command, to_proxy)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])

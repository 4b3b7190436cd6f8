"""The *keeper*, a process between the supervisor and one copy of an app. It ends all that the copy has started.

It adopts the copy's orphans, so it also finds a daemon that has left its session. It outlives a killed supervisor.

Its standard input is a socket. The supervisor sends a `Launch` as one line, and later a byte to have the copy stopped.
The end of the input means to kill it. The keeper responds with two lines: the copy's process id, and its exit code.
"""

import json
import os
import select
import signal
import socket
import subprocess
from contextlib import suppress
from typing import TypedDict

from covey.components.system.prctl import adopt_orphans, set_process_name
from covey.config.priority import drop_priority
from covey.controllers.commands.descendants import kill_descendants

UMASK = 0o027


class Launch(TypedDict):
    """How to start a copy. It is not passed as arguments, which all users can read. None keeps the keeper's ids."""

    command: list[str]
    environment: dict[str, str]
    uid: int | None
    gid: int | None
    groups: list[int] | None


def _start(launch: Launch) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [*launch["command"], str(os.getpid())],
        env=launch["environment"],
        user=launch["uid"],
        group=launch["gid"],
        extra_groups=launch["groups"],
        umask=UMASK,
        cwd="/",
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )


def _follow(copy: subprocess.Popen[bytes], supervisor: socket.socket, signalled: int) -> int:
    """Return a copy's exit code, which is negative for a signal. Reap the orphans that exit meanwhile."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == copy.pid:
            return os.waitstatus_to_exitcode(status)
        if pid:
            continue
        readable, _, _ = select.select([supervisor.fileno(), signalled], [], [])
        if signalled in readable:
            os.read(signalled, 4096)
        elif supervisor.recv(1):
            os.kill(copy.pid, signal.SIGTERM)
        else:
            return -signal.SIGKILL


def main() -> None:
    """Run one copy."""
    set_process_name("covey:keeper")
    drop_priority()
    adopt_orphans()
    signalled, wake = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    # Only the supervisor decides when a copy ends. Unlike an ignored signal, a handler is not inherited.
    for number in (signal.SIGCHLD, signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    supervisor = socket.socket(fileno=0)
    supervisor.setblocking(True)
    with supervisor.makefile("rb", buffering=0) as requests:  # A buffer could swallow the request to stop.
        launch = json.loads(requests.readline())
    try:
        copy = _start(launch)
    except OSError as error:
        raise SystemExit(f"cannot run {launch['command'][0]} as the app's user: {error.strerror}") from None
    try:
        with suppress(ConnectionError):  # The supervisor has closed the socket.
            supervisor.sendall(b"%d\n" % copy.pid)
            supervisor.sendall(b"%d\n" % _follow(copy, supervisor, signalled))
    finally:
        kill_descendants()


if __name__ == "__main__":
    main()

"""The entry point of workers, and the *keeper*: the parent of a service's own worker.

The keeper adopts the daemons that the worker starts, and lives as long as any of them. A daemon can leave its cgroup
but not the keeper's descendants, so the guard can always find it.

A guard outlives an upgrade and then starts this module of the new release. So its arguments are stable: `FD` for one
keeper, as guards up to version 2 ask, and `--fork FD` for a server that forks workers.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

import covey

from ....config.host.priority import drop_priority
from .model.worker_messages import FORK_OPTION, KEEPER_NAME, SHARED_WORKER

PR_SET_CHILD_SUBREAPER = 36
"""From linux/prctl.h. Python has no wrapper for it."""


def _set_name(name: str) -> None:
    Path("/proc/self/comm").write_text(name)


def _keep(descriptor: int) -> None:
    """Run a worker on a socket, and reap all that it leaves."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    _set_name(KEEPER_NAME)
    if not os.fork():
        _set_name("covey-worker")
        drop_priority()
        from .worker import server  # After the fork, so that a keeper without a fork server stays small.

        server.serve_service(descriptor)
    os.close(descriptor)
    with suppress(ChildProcessError):
        while True:
            os.wait()


def _serve_forks(control: socket.socket) -> None:
    """Fork a worker for each socket that the guard passes, until the guard is gone."""
    from .worker import server

    _set_name("covey-forks")
    covey.StandaloneResources.preload()
    gc.freeze()  # A collection in a worker would write to, and so copy, the pages of all these objects.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while request := server.receive_socket(control):
        kind, descriptor = request
        try:
            is_server = os.fork() != 0
        except OSError:
            is_server = True  # The guard sees the socket close, and asks again for its next step.
        if is_server:
            os.close(descriptor)
            continue
        try:
            control.close()
            os.setsid()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            if kind == SHARED_WORKER:
                _set_name("covey-standby")
                drop_priority()
                server.serve_group(descriptor)
            else:
                _keep(descriptor)
        finally:
            os._exit(0)


def main(arguments: list[str]) -> None:
    """Run a fork server, or detach from the guard and run one keeper."""
    # Only the guard decides when a service stops. Unlike SIG_IGN, a handler is not inherited by commands.
    signal.signal(signal.SIGTERM, lambda *_: None)
    if arguments[0] == FORK_OPTION:
        _serve_forks(socket.socket(fileno=int(arguments[1])))
    elif os.fork():
        os._exit(0)
    else:
        _keep(int(arguments[0]))


if __name__ == "__main__":
    main(sys.argv[1:])

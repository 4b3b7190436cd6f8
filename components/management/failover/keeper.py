"""The entry point of workers, and the *keeper*: the parent of a service's own worker.

The keeper adopts the daemons that the worker starts, and lives as long as any of them. A daemon can leave its cgroup
but not the keeper's descendants, so the guard can always find it.

A guard outlives an upgrade and then starts this module of the new release. So its name and its arguments,
`--fork FD`, are stable.
"""

import gc
import os
import signal
import socket
import sys
from contextlib import suppress

import covey
from covey.components.system.prctl import adopt_orphans, set_process_name
from covey.config.priority import drop_priority

from .model.worker_messages import FORK_OPTION, KEEPER_NAME, SHARED_WORKER
from .worker import server


def _keep(descriptor: int) -> None:
    """Run a worker on a socket, and reap all that it leaves."""
    adopt_orphans()
    set_process_name(KEEPER_NAME)
    if not os.fork():
        set_process_name("covey-worker")
        drop_priority()
        server.serve_service(descriptor)
    os.close(descriptor)
    with suppress(ChildProcessError):
        while True:
            os.wait()


def _serve_forks(control: socket.socket) -> None:
    """Fork a worker for each socket that the guard passes, until the guard is gone."""
    set_process_name("covey-forks")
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
                set_process_name("covey-standby")
                drop_priority()
                server.serve_group(descriptor)
            else:
                _keep(descriptor)
        finally:
            os._exit(0)


def main(arguments: list[str]) -> None:
    """Run a fork server."""
    # Only the guard decides when a service stops. Unlike SIG_IGN, a handler is not inherited by commands.
    signal.signal(signal.SIGTERM, lambda *_: None)
    if arguments[0] != FORK_OPTION:
        sys.exit(f"usage: {FORK_OPTION} FD")
    _serve_forks(socket.socket(fileno=int(arguments[1])))


if __name__ == "__main__":
    main(sys.argv[1:])

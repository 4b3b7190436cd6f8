"""The parent of a service's worker. It adopts the daemons that the worker starts, and lives as long as any of them.

A daemon can leave its cgroup but not this process's descendants, so the guard can always find it.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from .model.worker_messages import KEEPER_NAME

PR_SET_CHILD_SUBREAPER = 36
"""From linux/prctl.h. Python has no wrapper for it."""


def main(descriptor: int) -> None:
    """Detach from the guard, and run a worker on the socket `descriptor`."""
    if os.fork():
        os._exit(0)
    # Only the guard decides when a service stops. Unlike SIG_IGN, a handler is not inherited by commands.
    signal.signal(signal.SIGTERM, lambda *_: None)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    Path("/proc/self/comm").write_text(KEEPER_NAME)
    if not os.fork():
        Path("/proc/self/comm").write_text("covey-worker")
        from .worker import server  # After the fork, so that the keeper stays small.

        server.main(descriptor)
    os.close(descriptor)
    with suppress(ChildProcessError):
        while True:
            os.wait()


if __name__ == "__main__":
    main(int(sys.argv[1]))

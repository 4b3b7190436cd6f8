"""Tells whether the kernel would refuse the threads of a new process.

The way in which a process has ended does not show that, because libzmq aborts if it gets no thread.
"""

import os

from .signal_state import fork

NEEDED_TASKS = 16
"""More than the threads with which the broker or the DCM starts."""


def has_spare_tasks() -> bool:
    """Return whether the kernel allows `NEEDED_TASKS` more processes or threads, by forking that many children.

    Each child exits at once, but counts against all limits until it is reaped.
    """
    pids = []
    try:
        for _ in range(NEEDED_TASKS):
            pid = fork()
            if pid == 0:
                os._exit(0)
            pids.append(pid)
    except OSError:
        return False
    finally:
        for pid in pids:
            os.waitpid(pid, 0)
    return True

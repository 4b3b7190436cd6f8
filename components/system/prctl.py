"""The settings of a process that need prctl(2), for which Python has no wrapper.

A script that runs without covey on its path, such as the guard of `covey lock`, has to make the call itself.
"""

import ctypes
import os
import signal

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_prctl = ctypes.CDLL(None).prctl


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> bool:
    """Have the kernel signal this process when its parent exits. Return whether the parent is still alive."""
    _prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    # No signal comes if the parent exited before that call.
    return os.getppid() == parent


def adopt_orphans() -> None:
    """Become the parent of each descendant whose own parent exits."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def set_process_name(name: str) -> None:
    """Set the name that `ps` shows. The kernel limits it to 15 bytes."""
    _prctl(_PR_SET_NAME, name.encode()[:15], 0, 0, 0)

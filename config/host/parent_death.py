"""Ties the life of a process to that of its parent."""

import ctypes
import os
import signal

_PR_SET_PDEATHSIG = 1
_prctl = ctypes.CDLL(None).prctl


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> bool:
    """Have the kernel signal this process when its parent exits. Return whether the parent is still alive."""
    _prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    # No signal comes if the parent exited before that call.
    return os.getppid() == parent

"""`pidfd_open`, with a fallback for Python builds that use headers older than Linux 5.3, such as conda-forge's."""

import os

_PIDFD_OPEN = 434
"""The number of the system call, on every architecture."""


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. The caller closes it. Raises OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    import ctypes  # Imported here, because most Python builds do not need it.

    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor

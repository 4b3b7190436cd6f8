"""What `/proc` says about the host and its processes."""

import signal
from pathlib import Path


def read_host_boot_id() -> str:
    """Return an id that changes with each boot of the host, but not with a restart of the daemon."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def is_process_killed(pid: int) -> bool:
    """Return whether a process has got SIGKILL, or is gone."""
    try:
        pending = Path(f"/proc/{pid}/status").read_bytes().partition(b"\nShdPnd:")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return True
    return bool(int(pending, 16) & 1 << (signal.SIGKILL - 1))

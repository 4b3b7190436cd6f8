"""Reports readiness, watchdog pings and shutdown to systemd (sd_notify(3)). Send errors are ignored."""

import os
import socket
from contextlib import suppress

PINGS_PER_TIMEOUT = 10
"""A pause of the host may begin just before a ping, so it must be shorter than the timeout less one interval."""

SHUTDOWN_ALLOWANCE_SECONDS = 30.0
"""Time for the rest of the shutdown after an extended stop, as in the unit's `TimeoutStopSec`."""


def notify_systemd(assignment: str) -> None:
    """Send an assignment such as `READY=1` to the socket that NOTIFY_SOCKET names, if there is one."""
    name = os.environ.get("NOTIFY_SOCKET", "")
    if name[:1] in ("/", "@"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.connect("\0" + name[1:] if name[0] == "@" else name)
            manager.send(assignment.encode())


def extend_timeout(seconds: float) -> None:
    """Ask systemd to wait `seconds` from now for a component to stop, and then for the rest of the shutdown."""
    notify_systemd(f"EXTEND_TIMEOUT_USEC={round((seconds + SHUTDOWN_ALLOWANCE_SECONDS) * 1e6)}")


def watchdog_interval() -> float | None:
    """Return the seconds between watchdog pings, or None if the watchdog is off."""
    microseconds = os.environ.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or not int(microseconds):
        return None
    return int(microseconds) / 1e6 / PINGS_PER_TIMEOUT

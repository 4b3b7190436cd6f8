"""Refuses other systems than Linux, where covey would otherwise fail on the first system call that they lack."""

import sys


def unsupported_system() -> str | None:
    """Return why covey cannot run on this operating system, or None if it can."""
    system: str = sys.platform
    if system == "linux":
        return None
    return f"covey runs only on Linux, not on {system}: use a Linux virtual machine or container"

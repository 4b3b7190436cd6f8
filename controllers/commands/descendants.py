"""Ends all descendants of a process that adopts orphans."""

import os
import signal
from collections.abc import Iterable
from contextlib import suppress

import psutil

from .orphans import is_resource_tracker


def kill_descendants(spared: Iterable[int] = ()) -> None:
    """Kill and reap the children that are not `spared`. Their children are then adopted, and are killed in turn.

    A resource tracker is left to free what the others have left, after which it exits by itself.
    """
    skipped = set(spared)
    while children := {child.pid for child in psutil.Process().children()} - skipped:
        skipped.update(filter(is_resource_tracker, children))
        for pid in children - skipped:
            try:
                os.kill(pid, signal.SIGKILL)
            except PermissionError, ProcessLookupError:  # It runs as another user, or another thread has reaped it.
                skipped.add(pid)
        for pid in children - skipped:
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)

"""Ends the processes that a plugin or an app has started without `run_command`, as with `subprocess.run`.

A process that has started its own session is meant to outlive its parent, and is left alone.
"""

import os
import secrets
import signal
from contextlib import suppress
from functools import cache
from pathlib import Path

from .subprocesses import start_reader

OWNER_VARIABLE = "COVEY_OWNER"
"""The environment variable that marks the descendants of a plugin's or an app's process."""

_WATCHDOG_SCRIPT = r"""
mark=$1 session=$2 group=$3 owner=$4
trap '' HUP INT TERM
read -r _
[ -n "$group" ] && kill -9 "-$group"
for pid in $(grep -ls "$mark" /proc/[0-9]*/environ | cut -d / -f 3); do
    [ "$pid" = "$owner" ] && continue  # It has replaced its program.
    [ "$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 4)" = "$session" ] && kill -9 "$pid"
done
"""


@cache
def kill_descendants_at_exit(*, owns_group: bool) -> None:
    """Start a shell that kills this process's descendants once it has ended, however that happens. Raises OSError.

    A descendant may have changed its process group or its environment, so either identifies it. `owns_group` means that
    only descendants share this process's group.
    """
    owner = secrets.token_hex(8)
    group = str(os.getpgrp()) if owns_group else ""
    arguments = f"{OWNER_VARIABLE}={owner}", str(os.getsid(0)), group, str(os.getpid())
    read_end, write_end = os.pipe()
    try:
        start_reader(read_end, _WATCHDOG_SCRIPT, *arguments)
    finally:
        os.close(read_end)
    os.environ[OWNER_VARIABLE] = owner
    # A forked child must not keep the shell waiting. Its own children have no such descriptor, hence the cache.
    os.register_at_fork(after_in_child=cache(lambda: os.close(write_end)))


def kill_descendants_of_thread(task: Path) -> None:
    """Kill what a thread has started, so that a wait for it ends. `task` is the thread's directory in /proc."""
    with suppress(OSError):  # The thread has ended, or the kernel does not list children.
        for pid in map(int, (task / "children").read_text().split()):
            with suppress(OSError):
                if os.getsid(pid) == os.getsid(0):
                    os.kill(pid, signal.SIGSTOP)  # A shell would otherwise go on to its next command.
                    for each in Path(f"/proc/{pid}/task").iterdir():
                        kill_descendants_of_thread(each)
                    os.kill(pid, signal.SIGKILL)

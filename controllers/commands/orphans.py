"""Ends the processes that a plugin or an app has started without `run_command`, as with `subprocess.run`.

A process that has started its own session is meant to outlive its parent, and is left alone.

So is a *resource tracker*, which `multiprocessing` and joblib start. Once all its users have ended, it removes the
semaphores and the shared memory that they have left, and exits.
"""

import os
import re
import secrets
import signal
from contextlib import suppress
from functools import cache
from pathlib import Path

from .subprocesses import start_reader

OWNER_VARIABLE = "COVEY_OWNER"
"""The environment variable that marks the descendants of a plugin's or an app's process."""

_TRACKER_CODE = "^from [a-z_.]*resource_tracker import main"
"""Matches the argument after `-c` in a resource tracker's command line, both in `re` and in grep."""

_WATCHDOG_SCRIPT = r"""
mark=$1 session=$2 group=$3 owner=$4 tracker_code=$5
is_tracker() { tr '\0' '\n' < "/proc/$1/cmdline" | grep -q "$tracker_code"; }
list_members() { [ -n "$group" ] && grep -ls ") . [0-9]* $group [^)]*\$" /proc/[0-9]*/stat | cut -d / -f 3; }
list_marked() { grep -ls "$mark" /proc/[0-9]*/environ | cut -d / -f 3; }
kill_listed() {
    for pid in "$@"; do
        [ "$pid" = "$owner" ] && continue  # It has replaced its program.
        [ "$(sed 's/.*) //' "/proc/$pid/stat" | cut -d ' ' -f 4)" = "$session" ] || continue
        is_tracker "$pid" || kill -9 "$pid"
    done
}
trap '' HUP INT TERM
read -r _
tracker=
for pid in $(list_members); do
    is_tracker "$pid" && tracker=$pid
done
if [ -n "$tracker" ]; then  # A signal to the group cannot spare it, so it first gets up to 5 s to finish.
    kill_listed $(list_members) $(list_marked)
    for _ in $(seq 50); do
        is_tracker "$tracker" && sleep 0.1 || break
    done
fi
[ -n "$group" ] && kill -9 "-$group"
kill_listed $(list_marked)
"""


def is_resource_tracker(pid: int) -> bool:
    """Return whether a process is a resource tracker that is still running."""
    try:
        arguments = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
    except OSError:
        return False
    return any(re.match(_TRACKER_CODE, argument) for argument in arguments)


@cache
def kill_descendants_at_exit(*, owns_group: bool) -> None:
    """Start a shell that kills this process's descendants once it has ended, however that happens. Raises OSError.

    A descendant may have changed its process group or its environment, so either identifies it. `owns_group` means that
    only descendants share this process's group.
    """
    owner = secrets.token_hex(8)
    group = str(os.getpgrp()) if owns_group else ""
    arguments = f"{OWNER_VARIABLE}={owner}", str(os.getsid(0)), group, str(os.getpid()), _TRACKER_CODE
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
                if os.getsid(pid) == os.getsid(0) and not is_resource_tracker(pid):
                    os.kill(pid, signal.SIGSTOP)  # A shell would otherwise go on to its next command.
                    for each in Path(f"/proc/{pid}/task").iterdir():
                        kill_descendants_of_thread(each)
                    os.kill(pid, signal.SIGKILL)

"""Keeps the daemon's raised priority and its protection from the OOM killer away from what it starts.

The systemd unit grants both, and every process inherits them. Giving them up needs no privilege, whereas taking them
does. So the processes that heartbeats, renewals and kills depend on do nothing, and all others call `drop_priority`.
"""

import os
from contextlib import suppress
from pathlib import Path

PROCESSES = Path("/proc")


def drop_priority(pid: int = 0) -> None:
    """Reset a negative nice value and OOM score adjustment of a child, or else of the caller, as far as allowed.

    Positive values stay, since they are a restriction that was put on the whole node. Each thread has its own nice
    value, so call this function before starting threads.
    """
    with suppress(OSError):
        if os.getpriority(os.PRIO_PROCESS, pid) < 0:
            os.setpriority(os.PRIO_PROCESS, pid, 0)
    score_file = PROCESSES / str(pid or "self") / "oom_score_adj"
    with suppress(OSError):
        if int(score_file.read_text()) < 0:
            score_file.write_text("0")

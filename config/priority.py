"""Keeps the daemon's raised priority and its protection from the OOM killer away from what it starts.

The systemd unit grants both, and every process inherits them. Giving them up needs no privilege, whereas taking them
does. So the processes that heartbeats, renewals and kills depend on do nothing, and all others call `drop_priority`.
"""

import os
from contextlib import suppress
from pathlib import Path

OOM_SCORE_FILE = Path("/proc/self/oom_score_adj")


def drop_priority() -> None:
    """Reset a negative nice value and OOM score adjustment to 0, as far as the kernel allows.

    Positive values stay, since they are a restriction that was put on the whole node. Each thread has its own nice
    value, so call this function before starting threads.
    """
    with suppress(OSError):
        if os.getpriority(os.PRIO_PROCESS, 0) < 0:
            os.setpriority(os.PRIO_PROCESS, 0, 0)
    with suppress(OSError):
        if int(OOM_SCORE_FILE.read_text()) < 0:
            OOM_SCORE_FILE.write_text("0")

"""Who besides its owner may access a file that holds a key or a secret."""

from __future__ import annotations

import os
import stat


def shared_with_own_group(status: os.stat_result) -> bool:
    """Whether the file is deliberately readable by a group of this process: 0440, or root's 0640.

    A user's own file with mode 0640 does not count, because that is what a lax umask produces.
    """
    if not status.st_mode & stat.S_IRGRP or status.st_gid not in (os.getegid(), *os.getgroups()):
        return False
    return status.st_uid == 0 != os.geteuid() or (status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWUSR)


def is_exposed(status: os.stat_result) -> bool:
    """Whether others have any access, except that a group of this process may read."""
    allowed = stat.S_IRGRP if shared_with_own_group(status) else 0
    return bool(status.st_mode & (stat.S_IRWXG | stat.S_IRWXO) & ~allowed)

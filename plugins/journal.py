"""Marks lines on standard error with their priority when it leads to systemd's journal; see sd-daemon(3)."""

import logging
import os
import re

_PRIORITIES = ((logging.CRITICAL, 2), (logging.ERROR, 3), (logging.WARNING, 4), (logging.INFO, 6))
"""The lowest log level that has each syslog priority: crit, err, warning and info."""

_DEBUG_PRIORITY = 7

_LINE_END = re.compile("[\n\0]")
"""The characters at which the journal starts a new record."""


def is_connected(descriptor: int = 2) -> bool:
    """Return whether standard error leads to the journal. The variable alone is inherited despite a redirection."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, level: int) -> str:
    """Prefix every line, so that a traceback stays with its message and no text can choose its own priority."""
    priority = next((priority for lowest, priority in _PRIORITIES if level >= lowest), _DEBUG_PRIORITY)
    return "\n".join(f"<{priority}>{line}" for line in _LINE_END.split(text))

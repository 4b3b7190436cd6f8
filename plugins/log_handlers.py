"""Keeps the node's log handlers in place although a plugin configures logging for itself.

`logging.basicConfig(force=True)` removes them, and `dictConfig` also disables the loggers that exist. Neither has a
hook, so `restore` is called after a plugin's code has run and before its printed output is logged.
"""

from __future__ import annotations

import logging
import sys

OWN_LOGGERS = ("covey", "stdout", "stderr")
"""These keep their level if a plugin changes that of the root logger."""

_installed: list[logging.Handler] = []


def install(*handlers: logging.Handler) -> None:
    """Make these the root logger's handlers, at the level `info`."""
    logging.basicConfig(level=logging.INFO, handlers=handlers, force=True)
    for name in OWN_LOGGERS:
        logging.getLogger(name).setLevel(logging.INFO)
    _installed[:] = handlers


def restore() -> None:
    """Undo what would keep records from the node's log. A plugin's handlers stay, unless they would log lines twice."""
    root = logging.getLogger()
    if not _installed or (all(handler in root.handlers for handler in _installed) and not _is_disabled()):
        return
    others = [handler for handler in root.handlers if handler not in _installed and not _prints(handler)]
    root.handlers = [*_installed, *others]  # The old list may be in use for a record.
    for name in list(root.manager.loggerDict):
        logging.getLogger(name).disabled = False


def _is_disabled() -> bool:
    return any(logging.getLogger(name).disabled for name in OWN_LOGGERS)


def _prints(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stdout, sys.stderr)

"""Keeps the node's log handlers in place although a plugin configures logging for itself.

`logging.basicConfig(force=True)` removes them, and `dictConfig` also disables the loggers that exist. Neither has a
hook, so `restore` is called after a plugin's code has run and before its printed output is logged.
"""

import logging
import sys
import threading
from collections.abc import Callable, Iterable
from typing import Literal

OWN_LOGGERS = ("covey", "stdout", "stderr")
"""These keep their level if a plugin changes that of the root logger."""

TRACEBACK = "covey_traceback"
"""The key in a record's `extra` for a traceback that is already formatted."""

SOURCE = "covey_source"
"""The key in a record's `extra` for the name of the app on whose behalf a node logs it."""

_NOT_EXTRA = frozenset({*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "asctime", "message", TRACEBACK, SOURCE})

Level = Literal["debug", "info", "warning", "error", "default"]

_node_level = "info"
_installed: list[logging.Handler] = []
_overrides: dict[str, tuple[int, int]] = {}  # By logger: the level that an operator has set, and the one before.


def install(*handlers: logging.Handler) -> None:
    """Make these the root logger's handlers, at the node's level."""
    logging.basicConfig(handlers=handlers, force=True)
    _installed[:] = handlers
    set_node_level(_node_level)


def read_extra(record: logging.LogRecord) -> dict[str, object]:
    """Return the attributes that `extra=` or a filter has added to a record."""
    return {name: value for name, value in vars(record).items() if name not in _NOT_EXTRA}


def encode_or_explain(encode: Callable[[logging.LogRecord], bytes], record: logging.LogRecord) -> bytes:
    """Encode a record, or else a warning about it. `handleError` would print the current exception's text raw."""
    try:
        return encode(record)
    except Exception as error:  # The message does not match its arguments, or one of them cannot be printed.
        template = f" {record.msg!r}" if isinstance(record.msg, str) else ""
        message = f"cannot format the line{template} from {record.pathname}:{record.lineno}: {error!r}"
        return encode(logging.LogRecord(__name__, logging.WARNING, __file__, 0, message, None, None))


def log_thread_exceptions() -> None:
    """Log the exceptions that end threads, unless the program has a hook for them. Python would print them raw."""

    def log_exception(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_type is not SystemExit:
            name = threading.current_thread().name
            logging.getLogger("threading").error("the thread %s has failed", name, exc_info=failure.exc_value)

    if threading.excepthook is threading.__excepthook__:
        threading.excepthook = log_exception


def node_level() -> str:
    """Return the node file's `log.level`, as this process knows it."""
    return _node_level


def set_node_level(level: str) -> None:
    """Apply the node file's `log.level`.

    A logger whose level an operator has overridden keeps the override, and gets the new level when the override ends.
    """
    global _node_level
    _node_level = level
    if not _installed:  # Logging is not set up yet, or belongs to a test that hosts the node.
        return
    number = logging.getLevelNamesMapping()[level.upper()]
    for name in ("", *OWN_LOGGERS):
        if override := _overrides.get(name):
            operators_level, _ = override  # The second item is the level to restore when the override ends.
            _overrides[name] = operators_level, number
        else:
            _set_level(logging.getLogger(name), number)


def override_level(loggers: Iterable[str], level: Level) -> None:
    """Give loggers a level that the plugin's own configuration cannot change, or with `default` the one they had."""
    for name in loggers:
        logger = logging.getLogger(name)
        _, original = _overrides.pop(name, (0, logger.level))
        _set_level(logger, original if level == "default" else logging.getLevelNamesMapping()[level.upper()])
        if level != "default":
            _overrides[name] = logger.level, original


def restore() -> None:
    """Undo what would keep records from the node's log. A plugin's handlers stay, unless they would log lines twice."""
    for name, (level, _) in list(_overrides.items()):
        if (logger := logging.getLogger(name)).level != level:
            _overrides[name] = level, logger.level
            logger.setLevel(level)
    root = logging.getLogger()
    if not _installed or (all(handler in root.handlers for handler in _installed) and not _is_disabled()):
        return
    others = [handler for handler in root.handlers if handler not in _installed and not _prints(handler)]
    root.handlers = [*_installed, *others]  # The old list may be in use for a record.
    for name in list(root.manager.loggerDict):
        logging.getLogger(name).disabled = False


def _set_level(logger: logging.Logger, level: int) -> None:
    # `setLevel` writes to every logger, which makes a forked process copy the pages that they are on.
    if logger.level != level:
        logger.setLevel(level)


def _is_disabled() -> bool:
    return any(logging.getLogger(name).disabled for name in OWN_LOGGERS)


def _prints(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stdout, sys.stderr)

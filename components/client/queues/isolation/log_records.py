"""Passes an isolated attempt's log records to the worker, whose configuration decides what becomes of them."""

from __future__ import annotations

import logging
import pickle
import socket
import traceback
from typing import Any

from .....config.utilities.known_secrets import scrub
from .exceptions import pack_value, unpack_value

MAX_RECORD_BYTES = 200_000
"""A record is one packet, so that a handler's own children can log at the same time. Linux allows little more."""

MAX_TEXT_BYTES = 64_000
"""A longer message or traceback is truncated."""

PackedRecord = dict[str, Any]


def _all_loggers() -> list[logging.Logger]:
    named = logging.root.manager.loggerDict.copy().values()
    return [logging.root, *(logger for logger in named if isinstance(logger, logging.Logger))]


def read_levels() -> dict[str, int]:
    """Return the levels that this process has set, by logger."""
    return {logger.name: logger.level for logger in _all_loggers() if logger.level or logger is logging.root}


def reset_loggers(levels: dict[str, int]) -> None:
    """Take the worker's levels, and remove the handlers that importing has added. The worker has those too."""
    for logger in _all_loggers():
        logger.handlers.clear()
        logger.propagate = True
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)


class ForwardingHandler(logging.Handler):
    """Sends each record through a socket."""

    def __init__(self, leash: socket.socket) -> None:
        super().__init__()
        self._leash = leash

    def emit(self, record: logging.LogRecord) -> None:
        """Send the record with its message and traceback as text."""
        try:
            fields = vars(record) | {"msg": _shorten(record.getMessage()), "args": None, "exc_info": None}
            if record.exc_info:
                fields["exc_text"] = _shorten("".join(traceback.format_exception(*record.exc_info)).rstrip())
            packet = pickle.dumps(pack_value(fields))
            if len(packet) > MAX_RECORD_BYTES:
                raise ValueError(f"the record has {len(packet)} bytes, and at most {MAX_RECORD_BYTES} are allowed")
            self._leash.send(packet)
        except Exception:
            self.handleError(record)


def _shorten(text: str) -> str:
    return scrub(text).encode(errors="backslashreplace")[:MAX_TEXT_BYTES].decode(errors="ignore")


def handle_record(packed: PackedRecord) -> None:
    """Log a forwarded record in the worker."""
    record = logging.makeLogRecord(unpack_value(packed))
    logger = logging.getLogger(record.name)
    try:
        if logger.isEnabledFor(record.levelno):
            logger.handle(record)
    except Exception:  # A program's filter has failed. That must not end the attempt before its processes.
        traceback.print_exc()

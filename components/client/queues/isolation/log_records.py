"""Passes an isolated attempt's log records to the worker, whose configuration decides what becomes of them."""

import logging
import pickle
import socket
import traceback
from contextlib import suppress
from typing import Any

from covey.config.secrets.known_secrets import scrub, scrub_data
from covey.plugins.log_handlers import encode_or_explain, log_thread_exceptions, read_extra

from .exceptions import pack_value, text_of, unpack_value

MAX_RECORD_BYTES = 200_000
"""A record is one packet, so that a handler's own children can log at the same time. Linux allows little more."""

MAX_TEXT_BYTES = 64_000
"""A longer message or traceback is truncated."""

MAX_SHORTENED_EXTRA_BYTES = 2000
"""In a record that is too large, a longer value in `extra` is replaced by the beginning of its text."""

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
        logger.disabled = False
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    log_thread_exceptions()


class ForwardingHandler(logging.Handler):
    """Sends each record through a socket."""

    def __init__(self, leash: socket.socket) -> None:
        super().__init__()
        self._leash = leash

    def emit(self, record: logging.LogRecord) -> None:
        """Send the record with its message and traceback as text."""
        with suppress(OSError):  # The worker has gone.
            self._leash.send(encode_or_explain(_encode, record))


def _encode(record: logging.LogRecord) -> bytes:
    fields = vars(record) | {"msg": _shorten(record.getMessage()), "args": None, "exc_info": None}
    if record.exc_info:
        fields["exc_text"] = _shorten("".join(traceback.format_exception(*record.exc_info)).rstrip())
    extra = {name: _scrub_value(value) for name, value in read_extra(record).items()}
    packet = _pickle(fields | extra)
    if len(packet) > MAX_RECORD_BYTES:
        large = [name for name, value in extra.items() if len(_pickle(value)) > MAX_SHORTENED_EXTRA_BYTES]
        extra |= {name: _shorten(text_of(extra[name]), MAX_SHORTENED_EXTRA_BYTES) for name in large}
        packet = _pickle(fields | extra)
    if len(packet) > MAX_RECORD_BYTES:
        raise ValueError(f"the record has {len(packet)} bytes, and at most {MAX_RECORD_BYTES} are allowed")
    return packet


def _pickle(value: object) -> bytes:
    return pickle.dumps(pack_value(value))


def _scrub_value(value: object) -> object:
    """Remove the secrets that the handler has registered, because the worker does not know them."""
    try:
        return scrub_data(value)
    except Exception:  # The value contains itself, or has no `repr`.
        return text_of(value)


def _shorten(text: str, max_bytes: int = MAX_TEXT_BYTES) -> str:
    return scrub(text).encode(errors="backslashreplace")[:max_bytes].decode(errors="ignore")


def handle_record(packed: PackedRecord) -> None:
    """Log a forwarded record in the worker."""
    record = logging.makeLogRecord(unpack_value(packed))
    logger = logging.getLogger(record.name)
    try:
        if logger.isEnabledFor(record.levelno):
            logger.handle(record)
    except Exception:  # A program's filter has failed. That must not end the attempt before its processes.
        traceback.print_exc()

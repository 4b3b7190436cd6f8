"""Loggers that remove known secrets by themselves, because a program's own handlers and formatters would not."""

import logging
import traceback

from .known_secrets import scrub


def get_scrubbed_logger(name: str) -> logging.Logger:
    """Return the logger for a module that logs the exceptions of a program's code."""
    logger = logging.getLogger(name)
    logger.addFilter(_scrub_record)
    return logger


def _scrub_record(record: logging.LogRecord) -> bool:
    """Redact a record. If its traceback shows a secret, the record keeps only the redacted text of that."""
    message = record.getMessage()
    if (scrubbed := scrub(message)) != message:
        record.msg, record.args = scrubbed, None
    if record.exc_info:
        text = "".join(traceback.format_exception(*record.exc_info)).rstrip()
        if (scrubbed := scrub(text)) != text:
            record.exc_info, record.exc_text = None, scrubbed
    return True

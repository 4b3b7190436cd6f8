"""Puts what an app prints and logs into the node's log, under the app's name."""

import asyncio
import logging
from collections import deque
from typing import Literal

import msgspec
from covey.bus.text.control_characters import one_line
from covey.config.secrets.known_secrets import scrub
from covey.plugins.log_handlers import SOURCE, TRACEBACK

log = logging.getLogger(__name__)

MAX_LINE_BYTES = 256 * 1024
"""A longer line is dropped, because a part of it could end in the middle of a secret."""

WINDOW_SECONDS = 10.0

MAX_WINDOW_BYTES = 256 * 1024
"""What a copy may add to the log in one window. It shares the log's few megabytes with the node."""

RECORD_OVERHEAD_BYTES = 128

TAIL_LINES = 4
MAX_TAIL_LINE_LENGTH = 220
"""A rollout keeps about 1,000 characters of an error, and the last line matters most."""


class _Record(msgspec.Struct):
    """A line of the app's JSON log. Any other line is a message of the logger `output`."""

    level: Literal["debug", "info", "warning", "error", "critical"]
    logger: str
    message: str
    trace: str = ""


class Output:
    """The output of one copy. `tail` has its last lines, without secrets or control characters."""

    def __init__(self, name: str) -> None:
        self.tail: deque[str] = deque(maxlen=TAIL_LINES)
        self._name = name
        self._window_end = 0.0
        self._window_bytes = 0

    async def follow(self, reader: asyncio.StreamReader) -> None:
        """Log the lines of a reader whose limit is `MAX_LINE_BYTES`, until it ends."""
        is_overlong = False
        while not reader.at_eof():
            try:
                line = await reader.readuntil()
            except asyncio.IncompleteReadError as end:
                line = end.partial
            except asyncio.LimitOverrunError as overrun:
                await reader.readexactly(overrun.consumed)
                is_overlong = True
                continue
            if is_overlong:
                line, is_overlong = b"(a line of over %d bytes is not shown)" % MAX_LINE_BYTES, False
            self.add(line, asyncio.get_running_loop().time())
            await asyncio.sleep(0)  # A full buffer would otherwise keep the loop from supervising.

    def add(self, line: bytes, now: float) -> None:
        """Log one line, unless the copy has used up its share."""
        text = line.decode(errors="replace").rstrip()
        if not text:
            return
        try:
            record = msgspec.json.decode(text, type=_Record)
        except ValueError, RecursionError:
            record = _Record("info", "output", text)
        lines = scrub(f"{record.message}\n{record.trace}").strip("\n").split("\n")
        self.tail.extend(one_line(each[:MAX_TAIL_LINE_LENGTH]) for each in lines[-TAIL_LINES:])
        if now >= self._window_end:
            self._window_end, self._window_bytes = now + WINDOW_SECONDS, 0
        if self._window_bytes >= MAX_WINDOW_BYTES:
            return
        self._window_bytes += len(line) + RECORD_OVERHEAD_BYTES
        self._log(record)
        if self._window_bytes >= MAX_WINDOW_BYTES:
            text = f"too much output; the next {self._window_end - now:.1f} s of it are dropped"
            self._log(_Record("warning", __name__, text))

    def _log(self, entry: _Record) -> None:
        level = logging.getLevelNamesMapping()[entry.level.upper()]
        if log.isEnabledFor(level):
            extra = {SOURCE: self._name, TRACEBACK: entry.trace}
            logger = one_line(scrub(entry.logger)[:MAX_TAIL_LINE_LENGTH])
            log.handle(log.makeRecord(logger, level, "", 0, "%s", (entry.message,), None, extra=extra))

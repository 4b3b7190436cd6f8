"""The default tap view: one line per message, followed by a summary."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ..core.output import Stream, one_line, print_note
from .payload import Payloads

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ...bus.capture.record import CapturedMessage, Record

SHORT = {"request": "req", "reply": "rep", "error": "err", "event": "evt", "control": "ctl"}
ASK_SECONDS = 5.0
"""Minimum interval between requests for missing class descriptions."""

MOST_GAPS = 1000
"""Gaps listed with the summary; the latest are kept."""

_FIELDS = ("node", "direction", "kind", "source", "destination", "topic", "id", "cause", "size")


@dataclass(frozen=True)
class Gap:
    """A time during which a node could not be reached. `reason` is an error code.

    `counted` means that the broker kept the tap, so that the summary includes the messages of this time.
    """

    node: int
    since: float
    until: float
    reason: str
    counted: bool

    def data(self) -> dict[str, Any]:
        """Return the gap as data."""
        return {**vars(self), "since": utc(self.since), "until": utc(self.until)}

    def text(self) -> str:
        """Return the gap as text."""
        times = f"{clock(self.since)} to {clock(self.until)}"
        effect = "its messages follow late, and any losses are counted"
        if not self.counted:
            effect = "messages in that time are missing and not counted"
        return one_line(f"-- gap on node {self.node} from {times} ({self.reason}): {effect} --")


@dataclass
class Summary:
    """Message counts across all tapped brokers."""

    passed: int = 0
    matched: int = 0
    shown: int = 0
    dropped: int = 0
    undecodable: int = 0
    sampled_out: int = 0

    def line(self) -> dict[str, Any]:
        """Return the summary as data."""
        return {"summary": dict(vars(self))}

    def text(self) -> str:
        """Return the summary as text."""
        return (
            f"{self.passed} passed, {self.matched} matched = {self.shown} shown + {self.dropped} dropped "
            f"+ {self.undecodable} undecodable + {self.sampled_out} sampled out"
        )


class View:
    """Prints one line per message, optionally with its payload, up to `most` lines."""

    def __init__(self, stream: Stream, payload: bool = False, most: int | None = None) -> None:
        self.stream = stream
        self.account = Summary()
        self.skews: dict[int, float] = {}
        """The clock offset in milliseconds by which each node's timestamps were corrected."""
        self.lines = 0
        self.broken = False
        """Whether output has failed, e.g. on a full disk."""
        self.payloads = Payloads() if payload else None
        self._most = most
        self._gaps: deque[Gap] = deque(maxlen=MOST_GAPS)
        self._unmarked: dict[int, Gap] = {}  # by node: the gap before its next message
        self._ask_again = 0.0

    @property
    def full(self) -> bool:
        """Whether the line limit has been reached."""
        return self._most is not None and self.lines >= self._most

    async def prepare(self, ask: Callable[[str], Awaitable[dict[int, Any]]]) -> None:
        """Fetch metadata before the first message and periodically; `ask` calls a method on every broker."""
        if self.payloads is None or time.monotonic() < self._ask_again or not self.payloads.wanting:
            return
        self._ask_again = time.monotonic() + ASK_SECONDS
        for classes in (await ask("tap_classes")).values():
            self.payloads.know(classes)

    def told(self, message: CapturedMessage) -> None:
        """Load class descriptions from a recording's segment header."""
        if self.payloads is None:
            return
        from ...bus.capture.capture_file import STATE_TOPIC
        from ...bus.codec import decode_body

        if message.header.topic == STATE_TOPIC:
            self.payloads.know(decode_body(message.body)["classes"])

    def take(self, record: Record) -> None:
        """Process the next message."""
        self.missed(record.lost)
        line, text = self.line(record)
        self.print(line, text)

    def gap(self, gap: Gap) -> None:
        """Report an outage. It is also added to the node's next message and to the summary."""
        self._gaps.append(gap)
        self._unmarked[gap.node] = gap
        self.warn(gap.text())

    def untested(self, count: int) -> None:
        """Report the messages that a body filter could not be applied to."""
        if count:
            self.warn(f"warning: {count} messages did not match because their body was not captured or is malformed")

    def until(self, at: float) -> None:
        """Note that all messages up to `at` have been processed."""

    def close(self, node: int, counters: dict[str, int], lost: int, unwanted: int) -> None:
        """Handle the end of a node's tap; `lost` and `unwanted` count the matches after its last record."""
        self.missed(lost)

    def end(self) -> None:
        """Print any pending output and the summary."""
        gaps = {"gaps": [gap.data() for gap in self._gaps]} if self._gaps else {}
        self.stream.line(self.account.line() | gaps, self.account.text())

    def warn(self, text: str) -> None:
        """Report something that affects the capture, such as a node that cannot be tapped."""
        print_note(text)

    def missed(self, count: int) -> None:
        """Report a gap in the output."""
        if count:
            self.stream.remark(
                f"-- {count} matching messages not shown: this reader was too slow (see --buffer), or a link failed --"
            )

    def look(self, record: Record) -> tuple[dict[str, Any], str]:
        """Count a message; return it as data, with its payload as text if payloads are shown."""
        at = utc(record.at)
        line = {"at": at, **{name: getattr(record, name) for name in _FIELDS}}
        if record.lost:
            line["lost"] = record.lost
        if record.node in self._unmarked and record.at > self._unmarked[record.node].since:
            line["gap"] = self._unmarked.pop(record.node).data()
        if record.node in self.skews:
            line["skew_ms"] = self.skews[record.node]
        if self.payloads is None or record.body is None:
            self.account.shown += 1
            return line, "\n    (payload too large to capture)" if self.payloads and record.size else ""
        contents = self.payloads.read(record)
        line |= {"body": contents.data, **contents.binary}
        if contents.classes:
            line["classes"] = contents.classes
        if contents.problem:
            line["undecodable"] = contents.problem
            self.account.undecodable += 1
        else:
            self.account.shown += 1
        return line, f"\n    {contents.text}"

    def line(self, record: Record) -> tuple[dict[str, Any], str]:
        """Return a message as data and as text, and count it."""
        line, body = self.look(record)
        return line, tap_text(line, record.at) + body

    def print(self, line: dict[str, Any], text: str) -> None:
        """Print a record. Only the line breaks of the layout may be left unescaped in `text`."""
        self.lines += 1
        self.stream.line(line, text.split("\n"))


def utc(at: float) -> str:
    """Format a timestamp as RFC 3339 in UTC."""
    from datetime import UTC, datetime

    return datetime.fromtimestamp(at, UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")


def clock(at: float) -> str:
    """Format a timestamp as local time of day."""
    from datetime import datetime

    return datetime.fromtimestamp(at).astimezone().strftime("%H:%M:%S.%f")[:-3]


def tap_text(line: dict[str, Any], at: float) -> str:
    """Format a message's time, kind, endpoints, topic and size."""
    way = line["source"] + (f" > {line['destination']}" if line["destination"] else "")
    mark = "???" if "undecodable" in line else SHORT.get(line["kind"], line["kind"])
    text = f"{clock(at)} n{line['node']} {line['direction']:<3} {mark}  {way}  {line['topic']}  {line['size']} B"
    if line["kind"] in ("request", "reply", "error"):
        text += f"  id {line['id']}"
    return one_line(text + (f"  cause {line['cause']}" if line["cause"] else ""))

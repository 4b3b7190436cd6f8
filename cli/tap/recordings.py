"""Writes captures to recording files and reads recordings into a view."""

from __future__ import annotations

import sys
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import CoveyError, Refused
from ..core.output import print_note
from .view import Gap, View

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from ...bus.capture.capture_file import RecordedMessage, Segments
    from ...bus.capture.record import CapturedMessage, Record


class RecordingView(View):
    """Writes every message into segments instead of printing it."""

    def __init__(self, segments: Segments, *more: Any, **named: Any) -> None:
        super().__init__(*more, **named)
        self._segments = segments
        self._turning = False

    async def prepare(self, ask: Callable[[str], Awaitable[dict[int, Any]]]) -> None:
        if self._turning or (self._segments.paths and not self._segments.full):
            return
        self._turning = True  # other nodes' messages go on coming meanwhile
        try:
            found = await ask("tap_state")
            if found or not self._segments.paths:  # during an outage, the current segment stays open
                self._segments.open(found)
        except OSError as why:
            raise self._failed(why) from None
        finally:
            self._turning = False

    def take(self, record: Record) -> None:
        if not self._segments.paths:  # it could not be opened, and what was fetched has nowhere to go
            self.account.dropped += 1
            return
        try:
            self._segments.write(record)
        except OSError as why:
            self.account.dropped += 1
            raise self._failed(why) from None
        self.lines += 1
        self.account.shown += 1

    def gap(self, gap: Gap) -> None:
        super().gap(gap)
        if self._segments.paths:
            try:
                self._segments.gap(gap.node, vars(gap))
            except OSError as why:
                raise self._failed(why) from None

    def _failed(self, why: OSError) -> CoveyError:
        self.broken = True
        with suppress(OSError):  # what it still holds has no room either
            self._segments.close()
        if isinstance(why, FileExistsError):  # another recording's, or somebody was quicker
            return Refused(f"{why.filename} already exists", "recordings are never overwritten")
        return CoveyError(f"cannot write {why.filename or self._segments.paths[-1]}: {why.strerror}")

    def close(self, node: int, counters: dict[str, int], lost: int, unwanted: int) -> None:
        if self._segments.paths:
            self._segments.end(node, counters, lost + unwanted)

    def end(self) -> None:
        self._segments.close()
        super().end()
        if self._segments.paths:
            print_note(f"wrote {', '.join(map(str, self._segments.paths))}")


def show(path: str, wanted: dict[str, Any], view: View) -> int:
    """Show a recording's messages, filtered as a live tap would; return the exit code."""
    from .body_filter import RecordedTap

    taps: dict[int, RecordedTap] = {}  # each node's tap has requests and answers of its own
    account = view.account
    lost = 0
    found = messages(path)
    first = list(islice(found, 1))  # fail on an invalid file before printing a summary
    try:
        for seen in chain(first, found):
            if view.full:
                break
            if seen.lost:
                lost += seen.lost
                view.stream.remark(f"-- {seen.lost} messages were not recorded here --")
            if seen.is_metadata:
                _tell(view, seen.message)
                continue
            if seen.message.node not in taps:
                taps[seen.message.node] = RecordedTap(wanted)
            for record in taps[seen.message.node].take(seen.message):
                if view.full:
                    account.dropped += 1
                else:
                    view.take(record)
            view.until(seen.message.at)
    finally:
        for tap in taps.values():
            tap.count(account)
        view.untested(sum(tap.bodies.unreadable for tap in taps.values()))
        view.end()
        if lost:
            view.warn(f"warning: {lost} messages are missing: the recorder was too slow or reached its limit")
    return 0


def _tell(view: View, message: CapturedMessage) -> None:
    """Pass one of the recorder's own events to a view."""
    import msgspec

    from ...bus.capture.capture_file import GAP_TOPIC
    from ...errors import InvalidFile

    if message.header.topic != GAP_TOPIC:
        view.told(message)
        return
    try:
        view.gap(msgspec.msgpack.decode(message.body or b"", type=Gap))
    except (msgspec.DecodeError, ValueError, OverflowError) as problem:
        raise InvalidFile(f"the recording has an invalid gap marker: {problem}") from None


def messages(path: str) -> Iterator[RecordedMessage]:
    """Yield a recording's messages; `-` is standard input. Raises InvalidFile or OSError."""
    from ...bus.capture.capture_file import RecordedMessage, read
    from ...errors import InvalidFile

    something = False
    with sys.stdin.buffer if path == "-" else Path(path).open("rb") as file:
        try:
            for found in read(file):
                something = True
                if isinstance(found, RecordedMessage):
                    yield found
                else:
                    print_note("warning: the recording is truncated or still being written")
        except InvalidFile as problem:
            raise InvalidFile(f"{path}: {problem.message}", problem.hint) from None
    if not something:
        raise InvalidFile(f"{path}: the file has no messages", "record with `covey tap --write FILE`")

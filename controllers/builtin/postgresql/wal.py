"""Positions, timelines and segment files of the write-ahead log, on this node or on the primary."""

import os
import re
from collections.abc import Callable, Collection
from pathlib import Path

COMPARED_BYTES = 32 * 1024
"""How much of two logs is compared to confirm that they are the same up to a position."""

UNENDED = 2**64
"""The end of the current timeline."""

_SEGMENT = re.compile(r"[0-9A-F]{24}")
_HISTORY = re.compile(r"[0-9A-F]{8}\.history")


def parse_lsn(text: str) -> int:
    """Return the offset of a position such as `1/A0`, or 0 for an empty one."""
    high, _, low = (text or "0/0").partition("/")
    return int(high, 16) << 32 | int(low, 16)


def is_log_file(name: str) -> bool:
    """Return whether a file is a segment or a timeline's history. Their names sort in the order of their creation."""
    return bool(_SEGMENT.fullmatch(name) or _HISTORY.fullmatch(name))


def timeline_of(name: str) -> int:
    """Return the timeline of a segment or of a history file."""
    return int(name[:8], 16)


def history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


class Log:
    """The content of a `pg_wal` directory. `read` takes a file's name, an offset and a length."""

    def __init__(self, names: Collection[str], segment_bytes: int, read: Callable[[str, int, int], bytes]) -> None:
        self._segment_bytes = segment_bytes
        self._read = read
        self._histories = {timeline_of(name) for name in filter(_HISTORY.fullmatch, names)}
        found = sorted(filter(_SEGMENT.fullmatch, names))
        segments = [name for name in found if timeline_of(name) <= max(self._histories, default=1)] or found
        self.has_stray_segment = segments != found
        """Whether a promotion was interrupted before it wrote the history of the timeline that it had begun."""
        self._starts = {name: self._start_of(name) for name in segments}
        # Where a timeline begins, its file also has the older timeline's part of the segment, and so replaces that.
        self._files = {start: name for name, start in self._starts.items()}

    @classmethod
    def local(cls, directory: Path, segment_bytes: int) -> Log:
        """Return the log in a directory of this node."""

        def read(name: str, offset: int, length: int) -> bytes:
            with (directory / name).open("rb") as file:
                return os.pread(file.fileno(), length, offset)

        return cls([entry.name for entry in directory.iterdir()], segment_bytes, read)

    def _start_of(self, segment: str) -> int:
        return (int(segment[8:16], 16) << 32) + int(segment[16:], 16) * self._segment_bytes

    def segment_name(self, timeline: int, offset: int) -> str:
        """Return the name of a timeline's segment that has the byte at an offset."""
        return f"{timeline:08X}{offset >> 32:08X}{offset % 2**32 // self._segment_bytes:08X}"

    def ends_before(self, name: str, offset: int) -> bool:
        """Return whether a file is one of this log's segments, and has no byte from an offset on."""
        return name in self._starts and self._starts[name] + self._segment_bytes <= offset

    def timeline(self, offset: int = UNENDED) -> int:
        """Return the timeline of the last byte before an offset."""
        return max((timeline_of(name) for start, name in self._files.items() if start < offset), default=1)

    def target_timeline(self, offset: int) -> int:
        """Return the timeline that a standby at an offset is heading for, as PostgreSQL finds it."""
        timeline = self.timeline(offset)
        while timeline + 1 in self._histories:
            timeline += 1
        return timeline

    def begins_anew(self) -> bool:
        """Return whether the oldest segment begins with a record that has no predecessor, as pg_resetwal writes it."""
        head = self._read(self._files[min(self._files)], 0, 56)
        continued_bytes, previous_record = head[16:20], head[48:56]
        return not any(continued_bytes + previous_record)

    def reaches_back_to(self, offset: int) -> bool:
        """Return whether the log still has the segment of an offset."""
        return min(self._files) <= offset

    def history(self, timeline: int) -> list[tuple[int, int]]:
        """Return a timeline's ancestors and then itself, each with the offset at which it ends."""
        text = self._read(history_name(timeline), 0, 1 << 24).decode(errors="replace") if timeline > 1 else ""
        entries = re.findall(r"^(\d+)\t(\S+)", text, re.MULTILINE)
        return [*((int(number), parse_lsn(end)) for number, end in entries), (timeline, UNENDED)]

    def list_ancestors_files(self, timeline: int, first: str, earlier: Collection[str]) -> list[str]:
        """Return the files of a timeline's ancestors that a recovery reads: from the segment `first` on, and `earlier`.

        They need not exist. The segment in which an ancestor ends is left out, since the next timeline has its copy.
        """
        names, begin = [], 0
        for ancestor, end in self.history(timeline)[:-1]:
            end -= end % self._segment_bytes
            history = history_name(ancestor)
            if history > first or history in earlier:
                names.append(history)
            low, high = self.segment_name(ancestor, begin), self.segment_name(ancestor, end)
            names += [name for name in earlier if low <= name < min(high, first)]
            if high > first:
                starts = range(self._start_of(max(low, first)), end, self._segment_bytes)
                names += [self.segment_name(ancestor, start) for start in starts]
            begin = end
        return sorted(names)

    def agrees_with(self, other: Log, offset: int) -> bool | None:
        """Return whether two logs have the same last bytes before an offset, or None if either lacks their segment.

        A replica receives the first file of a timeline from its beginning. If that was interrupted, only the older
        timeline's file has the bytes, so each of this log's files for the segment counts.
        """
        ours, theirs = self._bytes_before(offset), other._bytes_before(offset)
        return theirs[-1] in ours if ours and theirs else None

    def _bytes_before(self, offset: int) -> list[bytes]:
        """Return the last bytes before an offset from each file of their segment, oldest timeline first."""
        segment = (offset - 1) // self._segment_bytes * self._segment_bytes
        length = min(offset - segment, COMPARED_BYTES)
        names = [name for name, start in self._starts.items() if start == segment]
        return list(filter(None, (self._read(name, offset - segment - length, length) for name in names)))


def fork_offset(ours: list[tuple[int, int]], theirs: list[tuple[int, int]]) -> int:
    """Return the offset up to which two histories agree.

    Two servers that were promoted at the same offset have equal histories but different logs, so also compare those.
    """
    agreed = 0
    for (our_timeline, our_end), (their_timeline, their_end) in zip(ours, theirs, strict=False):
        if our_timeline != their_timeline:
            break
        agreed = min(our_end, their_end)
        if our_end != their_end:
            break
    return agreed


def leads_to(ours: list[tuple[int, int]], theirs: list[tuple[int, int]]) -> bool:
    """Return whether the last timeline of our history is also in theirs, and has the same ancestors there."""
    *ancestors, (timeline, _) = ours
    return theirs[: len(ancestors)] == ancestors and timeline in dict(theirs)

"""Writes captures to recording files and reads recordings into a view."""

import math
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, cast

import click
import msgspec
from covey.bus.capture.capture_file import GAP_TOPIC, RecordedMessage, Segments, read
from covey.bus.capture.record import CapturedMessage, Record, TapCounters
from covey.cli.core.file_arguments import input_name
from covey.cli.core.output import print_note, print_warning
from covey.cli.tap.model.open_requests import OpenRequests
from covey.cli.tap.model.window import Window
from covey.cli.tap.views.view import CallAll, Gap, View
from covey.errors import CoveyError, InvalidFile, NotFound, Refused

from .selection import RecordedTap


class RecordingView(View):
    """Writes every message into segments instead of printing it."""

    summary_verb = "recorded"
    max_merge_seconds = 0.35  # With a fetch's wait, a message is in the file within a second.

    def __init__(self, segments: Segments, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._segments = segments
        self._rotating = False

    async def fetch_context(self, call_all: CallAll) -> None:
        if self._rotating or (self._segments.paths and not self._segments.full):
            return
        self._rotating = True  # Other nodes' messages keep arriving meanwhile.
        try:
            states = await call_all(lambda broker: broker.tap_state())
            if states or not self._segments.paths:  # During an outage, the current segment stays open.
                with self._writing():
                    self._segments.open(states)
        finally:
            self._rotating = False

    def take(self, record: Record) -> None:
        self.report_missed(record.lost)
        if not self._segments.paths:  # The file could not be opened.
            self.summary.dropped += 1
            return
        try:
            self._segments.write(record)
        except OSError as error:
            self.summary.dropped += 1
            raise self._write_error(error) from None
        self.lines += 1
        self.summary.shown += 1

    def gap(self, gap: Gap) -> None:
        super().gap(gap)
        if self._segments.paths:
            with self._writing():
                self._segments.gap(gap.node, vars(gap))

    def until(self, at: float) -> None:
        with self._writing():
            self._segments.flush()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self._write_error(error) from None

    def _write_error(self, error: OSError) -> CoveyError:
        self.output_failed = True
        with suppress(OSError):  # Flushing the buffer may fail for the same reason.
            self._segments.close()
        if isinstance(error, FileExistsError):  # The next segment's name is taken.
            return Refused(f"{error.filename} already exists", "recordings are never overwritten")
        return CoveyError(f"cannot write {error.filename or self._segments.paths[-1]}: {error.strerror}")

    def close(self, node: int, counters: TapCounters, lost: int, left_over: int) -> None:
        if self._segments.paths:
            self._segments.end(node, counters, lost + left_over)

    def end(self) -> None:
        self._segments.close()
        super().end()
        if self._segments.paths:
            print_note(f"wrote {', '.join(map(str, self._segments.paths))}")


def show_recording(
    path: str,
    arguments: dict[str, Any],
    view: View,
    node: str | None = None,
    observe: Callable[[CapturedMessage], None] = lambda message: None,
) -> int:
    """Show a recording's messages, filtered as a live tap would; return the exit code.

    `node` selects one recorded node by name or number. `observe` gets every message, whether or not it matches.
    """
    messages = read_messages(path)
    first = list(islice(messages, 1))  # Fail on an invalid file before printing a summary.
    reader = _Reader({**arguments, "payload": True} if view.prefers_bodies else arguments, view, node)
    try:
        for recorded in chain(first, messages):
            if view.full:
                break
            reader.take(recorded)
            if not recorded.is_metadata:
                observe(recorded.message)
        reader.require_node()
    finally:
        if reader.has_node:
            reader.end()
    return 0


class _Reader:
    """Passes recorded messages to a view, through one tap for each node."""

    def __init__(self, arguments: dict[str, Any], view: View, node: str | None) -> None:
        self._arguments = arguments
        self._view = view
        self._node = node
        self._taps: dict[int, RecordedTap] = {}
        self._recorded_nodes: set[int] = set()
        self._other_requests = OpenRequests(view.processes)
        self._waiting: list[Record] = []
        self._was_holding = False
        self._lost = 0

    def take(self, recorded: RecordedMessage) -> None:
        message, view = recorded.message, self._view
        self._recorded_nodes.add(message.node)
        if recorded.is_metadata:
            view.load_metadata(message)
        if not self._is_selected(message.node):
            self._learn_programs(recorded)
            return
        if self._node is not None:
            view.home_node = message.node
        if recorded.lost:
            self._lost += recorded.lost
            view.report_unrecorded(recorded.lost, message.at)
        if recorded.is_metadata:
            _report_gap(view, message)
            return
        if message.node not in self._taps:
            self._taps[message.node] = RecordedTap(self._arguments, view)
        self._show(self._taps[message.node].take(message), message.at)
        if not self._was_holding:
            view.until(message.at)

    def _learn_programs(self, recorded: RecordedMessage) -> None:
        """Learn the names of another node's programs, which may call the selected node."""
        for record in () if recorded.is_metadata else recorded.message.records:
            self._other_requests.take(record)

    def _is_selected(self, node: int) -> bool:
        return self._node in (None, str(node), self._view.node_names.names.get(node))

    def _show(self, records: list[Record], now: float) -> None:
        """Show matches. While a node's tap holds messages, those of the other nodes wait too, to stay in order."""
        self._waiting += records
        holding = [tap.selection for tap in self._taps.values() if tap.selection.is_holding]
        for selection in holding:
            self._waiting += selection.select([], now)
        if any(selection.is_holding for selection in holding):
            self._was_holding = True
            return
        if self._was_holding:
            self._was_holding = False
            self._waiting.sort(key=lambda record: record.at)
        for record in self._waiting:
            if self._view.full:
                self._view.summary.unread += 1
            else:
                self._view.take(record)
        self._waiting.clear()

    @property
    def has_node(self) -> bool:
        """Whether the selected node, if there is one, has appeared in the recording."""
        return self._node is None or any(map(self._is_selected, self._recorded_nodes))

    def require_node(self) -> None:
        """Raise NotFound unless the recording has the selected node."""
        if not self.has_node:
            names = ", ".join(map(self._view.node_names.node, sorted(self._recorded_nodes)))
            raise NotFound(f"node {self._node} is not in the recording", f"recorded nodes: {names}")

    def end(self) -> None:
        view = self._view
        self._show([], math.inf)
        for tap in self._taps.values():
            tap.add_counts(view.summary)
        view.report_unreadable_bodies(sum(tap.selection.unreadable for tap in self._taps.values()))
        view.end()
        view.report_unidentified_senders()
        if self._lost:
            view.warn(f"warning: {self._lost} messages are missing: the recorder was too slow or reached its limit")


def _report_gap(view: View, message: CapturedMessage) -> None:
    """Pass one of the recorder's own events to a view, if it marks a gap within the view's period."""
    if message.envelope.topic != GAP_TOPIC:
        return
    gap = msgspec.msgpack.decode(message.body, type=Gap)
    if gap.since <= view.window.until and view.window.since <= gap.until:
        view.gap(gap)


def recorded_period(path: str) -> Window:
    """Return the times of a recording's first and last message. What is wrong with the file is left to its reader."""
    first, last = math.inf, -math.inf
    with Path(path).open("rb") as file, suppress(InvalidFile):
        for item in read(file):
            if isinstance(item, RecordedMessage) and not item.is_metadata:
                first = min(first, item.message.at)
                last = max(last, item.message.at)
    return Window(first, last) if first <= last else Window(0.0, 0.0)


@contextmanager
def rereadable(path: str) -> Iterator[str]:
    """Yield the path of a recording that can be read twice. Standard input or a pipe is copied to a private file."""
    if path != "-" and Path(path).is_file():
        yield path
        return
    with click.open_file(path, "rb") as source, tempfile.NamedTemporaryFile(suffix=".pcapng") as copy:
        shutil.copyfileobj(source, copy)
        copy.flush()
        yield copy.name


def read_messages(path: str) -> Iterator[RecordedMessage]:
    """Yield a recording's messages; `-` is standard input. Raises InvalidFile or OSError."""
    has_content = False
    with click.open_file(path, "rb") as file:
        try:
            for item in read(cast(BinaryIO, file)):
                has_content = True
                if isinstance(item, RecordedMessage):
                    yield item
                else:
                    print_warning("the recording is truncated or still being written")
        except InvalidFile as error:
            raise InvalidFile(f"{input_name(path)}: {error.message}", error.hint) from None
    if not has_content:
        raise InvalidFile(f"{input_name(path)}: the file has no messages", "record with `covey tap --write FILE`")

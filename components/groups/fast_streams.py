"""Buffers fast messages per group and view. Pure: no I/O.

A *stream* holds one view's messages, numbered from 1 without gaps, so every node has a prefix of the same sequence. A
poller sees the next view only when the current stream is complete (virtual synchrony). It is told that it missed
messages if they were evicted, or if it received some in this view before this process restarted.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice

from covey.components.interfaces.groups import Cursor

from .messages import UNNUMBERED, Census, Decision, Event, Fast, FastMessage, FastReport
from .replica import Group
from .settings import Settings

MESSAGE_BYTES = 100  # The approximate encoded size of a message without its body.

MAX_MESSAGES_PER_POLL = 500  # The limit applies to each stream.


class Stream:
    """One view's fast messages. `count` is the latest number and `end` the final one, if known.

    `decided_count` is the count when the view ended. It exceeds `end` if no node has the last messages any more.
    """

    def __init__(self, view: int) -> None:
        self.view = view
        self.count = 0
        self.end: int | None = None
        self.decided_count = 0
        self.buffer: deque[FastMessage] = deque()
        self.bytes = 0

    def add(self, messages: Iterable[FastMessage]) -> None:
        """Append the next messages."""
        for message in messages:
            self.buffer.append(message)
            self.bytes += len(message.body)
            self.count += 1

    def evict_oldest(self) -> None:
        """Evict the oldest message."""
        self.bytes -= len(self.buffer.popleft().body)

    def skip_to(self, count: int) -> None:
        """Skip the unavailable messages up to `count`."""
        self.buffer.clear()
        self.bytes = 0
        self.count = count

    @property
    def first(self) -> int:
        """The number of the oldest buffered message."""
        return self.count - len(self.buffer) + 1

    @property
    def complete(self) -> bool:
        """Whether the view has ended and all its messages have arrived."""
        return self.end is not None and self.count >= self.end

    def messages_after(self, number: int) -> list[FastMessage]:
        """Return the buffered messages after `number`."""
        return list(islice(self.buffer, max(0, number + 1 - self.first), None))

    def events(self, number: int) -> tuple[int, list[Event], int]:
        """Return how many messages after `number` are lost, a batch of the rest as events, and their last number.

        A message is lost if it precedes the buffer, because it was evicted or skipped. That count is exact.
        """
        lost = max(0, self.first - 1 - number)
        start = max(number + 1, self.first)
        events = [
            Event("message", start + offset, self.view, (message.sender,), message.body, message.number, fast=True)
            for offset, message in enumerate(self.messages_after(number)[:MAX_MESSAGES_PER_POLL])
        ]
        return lost, events, start + len(events) - 1


class Streams:
    """The streams of all groups on one node."""

    def __init__(self, settings: Settings, session: int) -> None:
        self._settings = settings
        self._session = session
        self._groups: dict[str, dict[int, Stream]] = {}
        self._last_evicted_view: dict[str, int] = {}  # Per group, the newest view whose stream was evicted.
        # Per group and node, the session and number of the last message from that node.
        self._last_sequenced: dict[tuple[str, int], tuple[int, int]] = {}

    # --- updates -------------------------------------------------------------------------------------------------

    def get(self, name: str, view: int) -> Stream:
        """Return a view's stream, or a temporary empty one."""
        return self._groups.get(name, {}).get(view) or Stream(view)

    def _get_or_create(self, name: str, view: int) -> Stream:
        return self._groups.setdefault(name, {}).setdefault(view, Stream(view))

    def store(self, announcement: Fast, skip_gap: bool = False) -> tuple[int, list[FastMessage]] | None:
        """Store new messages, and return the first new number and those messages.

        Returns None if earlier messages are missing, unless `skip_gap` is set.
        """
        views = self._groups.get(announcement.group, {})
        if len(views) >= self._settings.max_fast_views and announcement.view < min(views):
            return 0, []  # The view ended long ago.
        if announcement.first > self.get(announcement.group, announcement.view).count + 1 and not skip_gap:
            return None
        stream = self._get_or_create(announcement.group, announcement.view)
        if announcement.first > stream.count + 1:
            stream.skip_to(announcement.first - 1)
        first = stream.count + 1
        new_messages = list(announcement.messages[first - announcement.first :])
        stream.add(new_messages)
        if announcement.end >= 0:  # It is -1 while the view has not ended.
            stream.end = announcement.end
        for message in new_messages:
            self._last_sequenced[announcement.group, message.sender.node] = (message.session, message.number)
        self._trim(announcement.group)
        return first, new_messages

    def apply_decision(self, decision: Decision) -> None:
        """End the previous view's stream if this decision changes the membership."""
        uses_fast_messages = decision.fast_count >= 0
        if not uses_fast_messages or not decision.changes_view:
            return
        views = self._groups.get(decision.group, {})
        if decision.fast_count or decision.view - 1 in views:
            stream = self._get_or_create(decision.group, decision.view - 1)
            stream.decided_count = decision.fast_count
            stream.end = decision.fast_count if stream.end is None else stream.end
        self._trim(decision.group)

    def end_stream(self, name: str, view: int) -> None:
        """Mark a stream complete at its current length."""
        stream = self._groups[name][view]
        stream.end = stream.count

    def drop(self, name: str) -> None:
        """Discard a group's streams."""
        self._groups.pop(name, None)

    def apply_census(self, census: Census) -> None:
        """Discard the streams of the groups that `census` shows to have been deleted (see `forgetting.py`)."""
        # A group's streams are keyed by view number, so `max(views)` is its latest view.
        self._groups = {
            name: views for name, views in self._groups.items() if not census.is_forgotten(name, max(views))
        }
        self._last_evicted_view = {name: view for name, view in self._last_evicted_view.items() if name in self._groups}
        self._last_sequenced = {
            (name, node): last for (name, node), last in self._last_sequenced.items() if name in self._groups
        }

    def _trim(self, name: str) -> None:
        """Evict a group's oldest streams and messages until its buffers are within their limits."""
        views = self._groups.get(name, {})
        for view in sorted(views)[: -self._settings.max_fast_views]:
            del views[view]
            self._last_evicted_view[name] = view
        excess_count = sum(len(stream.buffer) for stream in views.values()) - self._settings.max_fast_messages
        excess_bytes = sum(stream.bytes for stream in views.values()) - self._settings.max_fast_bytes
        for _, stream in sorted(views.items()):
            while stream.buffer and (excess_count > 0 or excess_bytes > 0):
                excess_count, excess_bytes = excess_count - 1, excess_bytes - len(stream.buffer[0].body)
                stream.evict_oldest()

    # --- queries -------------------------------------------------------------------------------------------------

    def buffered_bytes(self, name: str) -> int:
        """Return the approximate memory of a group's buffered messages."""
        return sum(stream.bytes + MESSAGE_BYTES * len(stream.buffer) for stream in self._groups.get(name, {}).values())

    def last_sequenced(self, name: str, node: int) -> tuple[int, int]:
        """Return session and number of the last message of a node that is known to be sequenced."""
        return self._last_sequenced.get((name, node), (0, 0))

    def cursor(self, group: Group, joined: int | None = None) -> Cursor:
        """Return a poller's starting position: the present, or the view of its join event `joined`."""
        for event in (event for decision in group.recent for event in decision.events):
            if event.sequence == joined:
                return (event.view, 0, self._session)
        return (group.view, self.get(group.name, group.view).count, self._session)

    def merge(self, name: str, cursor: Cursor, events: Iterable[Event]) -> tuple[list[Event], Cursor, int]:
        """Interleave events and fast messages. Return them with the new cursor and the count of lost messages.

        Stops before the first event of a view if the previous view's stream is incomplete. The count is an estimate:
        a gap within a stream counts exactly, but a possible gap of unknown size counts as 1.
        """
        streams = self._groups.get(name, {})
        view, number, session = cursor
        merged: list[Event] = []
        # An evicted stream leaves no record of its length. A position from another session was served before this
        # process restarted, and the messages that followed it may be gone.
        may_have_missed = view <= self._last_evicted_view.get(name, -1) or (number and session != self._session)
        missed = 1 if may_have_missed else 0  # The exact number is unknown.
        for event in events:
            while view < event.view:
                stream = streams.get(view)
                if stream is not None:
                    lost, fast_events, number = stream.events(number)
                    missed += lost
                    merged += fast_events
                    if not stream.complete or number < stream.count:
                        return merged, (view, number, self._session), missed
                    # These were sequenced before the view ended, but a later flush found them on no node.
                    missed += max(0, stream.decided_count - stream.count)
                # Move to the start of the next view that has fast messages, or else to the event's view.
                view = min((v for v in streams if view < v < event.view), default=event.view)
                number = 0
            merged.append(event)
        stream = streams.get(view)
        if stream is not None:
            lost, fast_events, number = stream.events(number)
            missed += lost
            merged += fast_events
        return merged, (view, number, self._session), missed

    def report(self) -> FastReport:
        """Return the length of each stream."""
        return {
            name: tuple((view, stream.count) for view, stream in sorted(views.items()))
            for name, views in sorted(self._groups.items())
            if views
        }

    def catch_up_batch(self, term: int, peer_report: FastReport) -> tuple[list[Fast], bool]:
        """Return up to one batch of what a node with `peer_report` lacks, and whether that is all."""
        batch: list[Fast] = []
        bytes_left = self._settings.max_batch_bytes
        for name in sorted(self._groups):
            counts = dict(peer_report.get(name, ()))
            for _, stream in sorted(self._groups[name].items()):
                if bytes_left < 0:
                    return batch, False
                peer_count = counts.get(stream.view, 0)
                if peer_count < stream.count or stream.end is not None:
                    batch.append(self.build_message(term, name, stream, after=peer_count))
                    bytes_left -= sum(MESSAGE_BYTES + len(message.body) for message in batch[-1].messages)
        return batch, True

    @staticmethod
    def build_message(term: int, name: str, stream: Stream, after: int) -> Fast:
        """Return a message with the contents of a stream beyond `after`."""
        end = -1 if stream.end is None else stream.end
        first = min(max(after + 1, stream.first), stream.count + 1)
        return Fast(term, UNNUMBERED, name, stream.view, first, tuple(stream.messages_after(after)), end)

    def check_invariants(self) -> None:
        """Raise AssertionError if a buffer exceeds its limit."""
        for name, views in self._groups.items():
            assert len(views) <= self._settings.max_fast_views, f"{name}: streams of {len(views)} views"
            buffered = sum(len(stream.buffer) for stream in views.values())
            assert buffered <= self._settings.max_fast_messages, f"{name}: {buffered} fast messages are held"

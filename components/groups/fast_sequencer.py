"""Orders fast messages at the coordinator without writing to the log. Pure: no I/O.

Nodes may have delivered messages that a new coordinator lacks. It therefore starts with a *flush*, as virtual synchrony
calls it: every node reports how many messages it has (`Fetch`), the coordinator collects those that it lacks
(`RecoverFast`), and then it announces those that any node lacks. Until then, groups with fast messages neither sequence
nor change views. The members of a node that does not report in time fail before sequencing resumes. A group's first
fast message marks the group in the log, so that other groups never wait for a flush.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from covey.bus.machine import Message

from .fast_streams import Streams
from .messages import (
    UNNUMBERED,
    Fast,
    FastMessage,
    FastRefused,
    FastReport,
    FastSend,
    Member,
    Outdated,
    RecoverFast,
    RecoverFastResponse,
)
from .replica import Group, Replica
from .settings import Settings

NO_CAUSE = ""
"""The trace id of the flush's messages, which no client request caused."""


class _DeferredSend(NamedTuple):
    node: int
    message: FastSend
    cause: str


class _Recovery(NamedTuple):
    """A request to `node` for the fast messages of one view of a group."""

    group: str
    view: int
    node: int


class Transport(NamedTuple):
    """Callbacks that send a message to one node, a heartbeat to one node, and an announcement to all."""

    send: Callable[[int, Message, str], None]
    heartbeat: Callable[[int, str], None]
    announce: Callable[[Fast, str], None]


class Sequencer:
    """Numbers fast messages once the takeover flush is complete."""

    def __init__(self, settings: Settings, replica: Replica, streams: Streams, transport: Transport) -> None:
        self._settings = settings
        self._replica = replica
        self._streams = streams
        self._transport = transport
        self._term = 0
        # The boot ids of the nodes that have not reported. None means that there is no term or no membership view yet,
        # so the flush can neither finish nor time out. Empty means that no report is outstanding.
        self._awaited: dict[int, str] | None = None
        self._reports: dict[int, FastReport] = {}
        self._pending_recoveries: dict[_Recovery, float] = {}  # When each unanswered `RecoverFast` was last sent.
        # Per group and node, the session and number of the last message that was sequenced or refused.
        self._last_accepted: dict[tuple[str, int], tuple[int, int]] = {}
        self._deferred: dict[str, list[_DeferredSend]] = {}  # Per group, the messages that cannot be sequenced yet.
        self._closed: set[str] = set()  # The groups whose view is about to change.
        self._flush_deadline = 0.0  # When nodes that have not responded are abandoned.
        self.flushed = False  # Set once this node has every fast message that any node in the view has.

    # --- the flush -----------------------------------------------------------------------------------------------

    def start_flush(self, now: float, term: int, nodes: dict[int, str], own_node: int) -> None:
        """Start a term and wait for the reports of all other nodes."""
        self.retire()
        self._term = term
        self._flush_deadline = now + self._settings.flush_timeout
        self._reports[own_node] = self._streams.report()
        self.view_changed(nodes)

    def retire(self) -> None:
        """Stop sequencing."""
        for collection in (self._reports, self._pending_recoveries, self._last_accepted, self._deferred, self._closed):
            collection.clear()
        self._term = 0
        self._awaited = None
        self.flushed = False

    def view_changed(self, nodes: dict[int, str]) -> bool:
        """Await the nodes of the first view, or stop awaiting departed ones. Return whether the flush ends now."""
        if not self._term or not nodes:
            return False
        # The first view fixes whom to wait for, and later views only shrink that set. A node that joins or restarts
        # afterwards has no messages from an earlier coordinator.
        awaited = nodes if self._awaited is None else self._awaited
        self._awaited = {
            node: boot_id
            for node, boot_id in awaited.items()
            if nodes.get(node) == boot_id and node not in self._reports
        }
        self._pending_recoveries = {
            key: sent_at for key, sent_at in self._pending_recoveries.items() if key.node in nodes
        }
        return self._maybe_finish_flush()

    def record_report(self, now: float, node: int, report: FastReport) -> bool:
        """Record a node's report. Return whether this completes the flush."""
        if self.flushed or node in self._reports:
            return False
        self._reports[node] = report
        if self._awaited is not None:
            self._awaited.pop(node, None)
        for name, views in sorted(report.items()):
            for view, count in views:
                if self._is_forgotten(name, view):
                    continue  # The node has yet to learn that this group is forgotten.
                if count > self._streams.get(name, view).count:
                    self._request_messages(now, _Recovery(name, view, node))
        return self._maybe_finish_flush()

    def _is_forgotten(self, name: str, view: int) -> bool:
        """Return whether a view number belongs to an earlier, deleted group of this name (see `forgetting.py`).

        The views of the current group are numbered above its `base`.
        """
        return view <= self._replica.get_or_new(name).base

    def _request_messages(self, now: float, key: _Recovery) -> None:
        name, view, node = key
        self._pending_recoveries[key] = now
        request = RecoverFast(self._term, name, view, after=self._streams.get(name, view).count)
        self._transport.send(node, request, NO_CAUSE)

    def record_recovered(self, node: int, message: RecoverFastResponse) -> bool:
        """Store messages recovered from a node. Return whether this completes the flush."""
        key = _Recovery(message.group, message.view, node)
        if message.term != self._term or self._pending_recoveries.pop(key, None) is None:
            return False
        announcement = Fast(self._term, UNNUMBERED, message.group, message.view, message.first, message.messages)
        if not self._is_forgotten(message.group, message.view):
            self._streams.store(announcement, skip_gap=True)
        return self._maybe_finish_flush()

    def _maybe_finish_flush(self) -> bool:
        """Finish the flush if no report or message is outstanding, and return whether it was finished now.

        This ends the streams of past views and announces every message that some node may lack.
        """
        if self.flushed or self._pending_recoveries or self._awaited is None or self._awaited:
            return False
        self.flushed = True
        for name, views in self._streams.report().items():
            for view, count in views:
                if view < self._replica.get(name).view:
                    self._streams.end_stream(name, view)
                stream = self._streams.get(name, view)
                # The count of the node that has the fewest of this view's messages.
                lowest = min(dict(report.get(name, ())).get(view, 0) for report in self._reports.values())
                if lowest < count or stream.end is not None:
                    message = self._streams.build_message(self._term, name, stream, after=lowest)
                    self._transport.announce(message, NO_CAUSE)
        return True

    def overdue_nodes(self, now: float) -> set[int]:
        """Return the nodes that missed the flush deadline."""
        if self.flushed or self._awaited is None or now < self._flush_deadline:
            return set()
        return self._awaited.keys() | {node for _, _, node in self._pending_recoveries}

    def abandon(self, nodes: set[int], names: Iterable[str]) -> bool:
        """Stop waiting for `nodes` and close the views of groups `names`. Return whether this completes the flush."""
        self._closed.update(names)
        self._awaited = {node: boot_id for node, boot_id in (self._awaited or {}).items() if node not in nodes}
        self._pending_recoveries = {
            key: sent_at for key, sent_at in self._pending_recoveries.items() if key.node not in nodes
        }
        return self._maybe_finish_flush()

    @property
    def deadline(self) -> float | None:
        """When `tick` or `overdue_nodes` must be called next."""
        times = [sent_at + self._settings.retry_interval for sent_at in self._pending_recoveries.values()]
        if self._awaited is not None and not self.flushed:
            times.append(self._flush_deadline)
        return min(times, default=None)

    def tick(self, now: float) -> None:
        """Retry unanswered `RecoverFast` requests."""
        for key, sent_at in sorted(self._pending_recoveries.items()):
            if now >= sent_at + self._settings.retry_interval:
                self._request_messages(now, key)

    # --- sequencing ----------------------------------------------------------------------------------------------

    def handle_send(self, node: int, message: FastSend, cause: str) -> bool:
        """Sequence a node's messages, or defer them. Return whether the group must first be marked in the log."""
        group = self._replica.get(message.group)
        if not self.flushed or not group.fast or group.name in self._closed:
            deferred = self._deferred.setdefault(group.name, [])
            if len(deferred) < self._settings.max_queued_proposals:  # The sender retries a message that does not fit.
                deferred.append(_DeferredSend(node, message, cause))
            return bool(group.members) and not group.fast
        self._sequence(group, node, message, cause)
        return False

    def forget(self, names: set[str]) -> None:
        """Drop what is held for forgotten groups."""
        self._deferred = {name: sends for name, sends in self._deferred.items() if name not in names}
        self._last_accepted = {
            (name, node): last for (name, node), last in self._last_accepted.items() if name not in names
        }

    def close_view(self, name: str) -> int:
        """Stop sequencing in a group's current view and return its message count."""
        self._closed.add(name)
        return self._streams.get(name, self._replica.get(name).view).count

    def resume(self, name: str) -> None:
        """Sequence a group's deferred messages."""
        self._closed.discard(name)
        for deferred in self._deferred.pop(name, ()):
            self.handle_send(*deferred)

    def resume_all(self) -> None:
        """Resume all groups except those whose view is about to change."""
        for name in sorted(self._deferred.keys() - self._closed):
            self.resume(name)

    def _sequence(self, group: Group, node: int, message: FastSend, cause: str) -> None:
        """Number and announce a node's messages in order, skipping duplicates and refusing those of non-members."""
        key = (group.name, node)
        session, last = max(self._last_accepted.get(key, (0, 0)), self._streams.last_sequenced(*key))
        if message.session < session:
            self._transport.send(node, Outdated(group.name, session), cause)
            return
        last = last if message.session == session else 0
        if message.after > last:
            return  # An earlier message was lost, and the sender will resend from there.
        accepted: list[FastMessage] = []
        for number, client, body in message.messages:
            if number <= last:
                continue
            last = number
            member: Member | None = group.members.get((node, message.boot_id, client))
            if member is None:
                self._transport.send(node, FastRefused(group.name, message.session, number), cause)
            else:
                accepted.append(FastMessage(member, message.session, number, body))
        self._last_accepted[key] = (message.session, last)
        if not accepted:  # The sender missed the announcement. A heartbeat reveals the gap to it.
            self._transport.heartbeat(node, cause)
            return
        first = self._streams.get(group.name, group.view).count + 1
        self._transport.announce(Fast(self._term, UNNUMBERED, group.name, group.view, first, tuple(accepted)), cause)

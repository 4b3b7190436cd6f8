"""The client's share of one node's tap: it decides on the messages that the broker has passed.

A filter on a program's name needs to know which client that is. Without a broker's status, only the program's first
response tells, and the calls of its handler come before that. So the messages from an unnamed handler on are *held*
until it has a name, or for a limited time.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

import msgspec
from covey.bus.capture.record import CapturedMessage, Record
from covey.bus.capture.tap import MAX_AWAITED_REQUESTS, Matcher, TapOptions, is_sampled_out
from covey.bus.routine import JOB_TRACE_PREFIX
from covey.cli.tap.filtering.broker_filter import BrokerFilter
from covey.cli.tap.filtering.criteria import Criteria
from covey.cli.tap.filtering.filters import fields_of, reads_payload
from covey.cli.tap.model.handlers import Handlers
from covey.cli.tap.model.jobs import EXCHANGE
from covey.cli.tap.model.open_requests import OpenRequests, request_key
from covey.cli.tap.model.recent import Recent
from covey.cli.tap.model.shown_names import ShownNames
from covey.cli.tap.views.summary import Summary
from covey.cli.tap.views.view import View
from covey.config.expressions.expression import parse

LIVE_HOLD_SECONDS = 1.0
"""How long a live tap holds messages. It fetches the broker's status meanwhile."""

PAST_HOLD_SECONDS = 60.0
MAX_HELD_MESSAGES = 10_000


class NameWait:
    """Learns the names of programs from messages, and holds those whose sender's name is still to come."""

    def __init__(self, view: View, seconds: float) -> None:
        self.held: deque[Record] = deque()
        self._view = view
        self._seconds = seconds
        self._open_requests = OpenRequests(view.processes)
        self._handlers = Handlers(view.processes)
        self._awaited: dict[str, float] = {}  # By client, the time until which its messages are held.

    def take(self, records: list[Record], now: float) -> list[Record]:
        """Add the messages up to `now`, and return those that are ready, in order."""
        for record in records:
            self._open_requests.take(record)
            self._handlers.take(record)
        for record in records:
            if record.source not in self._awaited and self._lacks_name(record):
                self._await_name(record.source, max(record.at, now))
        self.held += records
        ready = []
        while self.held and not self._must_wait(self.held[0], now):
            ready.append(self.held.popleft())
        return ready

    def _lacks_name(self, record: Record) -> bool:
        processes = self._view.processes
        is_workers = (record.topic == EXCHANGE and not record.is_routine) or record.cause.startswith(JOB_TRACE_PREFIX)
        return processes.is_unnamed_handler(record) or (is_workers and processes.is_unidentified(record.source))

    def _await_name(self, client: str, now: float) -> None:
        if len(self._awaited) >= MAX_HELD_MESSAGES:
            self._awaited.clear()
        self._awaited[client] = now + self._seconds
        self._view.request_status(client)

    def _must_wait(self, record: Record, now: float) -> bool:
        if len(self.held) > MAX_HELD_MESSAGES or not self._lacks_name(record):
            return False
        return now < self._awaited.get(record.source, 0.0)


class Selection:
    """Selects one node's messages for a view. `upstream` holds the arguments for the broker.

    If the broker cannot evaluate the whole filter, sampling also happens here, so that only real matches count as
    sampled out. A view that `filters_calls` gets all that the broker has passed.
    """

    def __init__(self, arguments: Mapping[str, Any], view: View, *, is_live: bool = False) -> None:
        self.upstream = dict(arguments)
        self.names_programs = False
        """Whether the filter depends on which client provides which service."""
        self._names_senders = False
        self._view = view
        self._is_live = is_live
        self._filter: str = arguments.get("filter", "")
        self._criteria: Criteria | None = None
        self._pairs = bool(arguments.get("pairs"))
        self._sample = 1
        self._pending_requests: Recent[tuple[int, str, int], bool] = Recent(MAX_AWAITED_REQUESTS)
        self._matched = self._rejected = self._sampled_out = self._lost = 0
        if self._filter:
            self._split_filter()
        self._name_wait = None
        if self.names_programs or view.filters_calls:
            self._name_wait = NameWait(view, LIVE_HOLD_SECONDS if is_live else PAST_HOLD_SECONDS)

    def _split_filter(self) -> None:
        view = self._view
        broker_filter = BrokerFilter(self._filter, view.node_names.names)
        self.names_programs = broker_filter.names_programs
        self._names_senders = self.names_programs and "source" in fields_of(parse(self._filter))
        self._set_upstream_filter(broker_filter)
        if reads_payload(parse(self._filter)):
            self.upstream["payload"] = True
        if not broker_filter.is_exact and not view.filters_calls:
            self._criteria = Criteria(self._filter, ShownNames(view.processes, view.node_names))
            self._sample = self.upstream.pop("sample", 1)

    def narrow_to_known_programs(self) -> None:
        """Let the broker pass fewer messages, now that the view has its status."""
        self._set_upstream_filter(BrokerFilter(self._filter, self._view.node_names.names, self._view.processes))

    def _set_upstream_filter(self, broker_filter: BrokerFilter) -> None:
        if self._view.filters_calls:
            self.upstream["filter"] = broker_filter.for_calls(is_live=self._is_live)
        else:
            self.upstream["filter"] = broker_filter.for_messages()

    @property
    def active(self) -> bool:
        """Whether a part of the filter is evaluated here."""
        return self._criteria is not None

    @property
    def unreadable(self) -> int:
        """The number of messages rejected because their body was not captured or is malformed."""
        return self._criteria.unreadable if self._criteria else 0

    @property
    def is_holding(self) -> bool:
        return bool(self._name_wait and self._name_wait.held)

    def select(self, records: list[Record], now: float) -> list[Record]:
        """Take the messages up to `now`, and return the matches that are ready. An infinite `now` releases all.

        Losses before a rejected record move to the next match.
        """
        if self._name_wait:
            records = self._name_wait.take(records, now)
        for record in records if self._names_senders else ():
            self._view.note_sender(record)
        if not self.active and self._view.window.is_unlimited:
            return records
        selected = []
        for record in records:
            self._lost += record.lost
            if self._accepts(record):
                selected.append(msgspec.structs.replace(record, lost=self._lost))
                self._lost = 0
        return selected

    def add_counts(self, summary: Summary, passed: int, matched: int, sampled_out: int) -> None:
        """Add the upstream counters to a summary, corrected for what was removed here."""
        summary.passed += passed
        summary.matched += matched - self._rejected
        summary.sampled_out += sampled_out + self._sampled_out

    def _accepts(self, record: Record) -> bool:
        if self._view.filters_calls:  # A call within the window keeps its response.
            return record.at in self._view.window or record.kind in ("reply", "error")
        if self._pairs and record.kind != "request":
            is_awaited = self._pending_requests.pop(request_key(record), False)
            self._rejected += not is_awaited
            return is_awaited
        if record.at not in self._view.window or (self._criteria and not self._criteria.matches(record)):
            self._rejected += 1
            return False
        self._matched += 1
        if is_sampled_out(record, self._sample, self._matched):
            self._sampled_out += 1
            return False
        if self._pairs:
            self._pending_requests[request_key(record)] = True
        return True


class RecordedTap:
    """Filters one node's recorded messages as a live tap would."""

    def __init__(self, arguments: Mapping[str, Any], view: View) -> None:
        self.selection = Selection(arguments, view)
        upstream = self.selection.upstream
        if view.filters_calls:  # The calls that do not match still tell the names of the programs.
            upstream = {**upstream, "filter": ""}
        self._envelopes = Matcher(TapOptions(**upstream))

    def take(self, message: CapturedMessage) -> list[Record]:
        """Take the next message, and return the matching items that are ready."""
        return self.selection.select(self._envelopes.take(message), message.at)

    def add_counts(self, summary: Summary) -> None:
        """Add the counters to a summary."""
        self.selection.add_counts(summary, self._envelopes.passed, self._envelopes.matched, self._envelopes.sampled_out)

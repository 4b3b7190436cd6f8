"""Turns messages into entries, in the order in which their calls began.

A call's entry needs its response, so later ones queue up behind it. A call that keeps them too long gets an entry that
says that it is waiting, and another when it ends.
"""

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from covey.bus.capture.record import Record
from covey.bus.streams import is_stream
from covey.components.client.built_in import BUILT_IN

from .calls import GRACE_SECONDS, Call, Calls
from .controller_restarts import ControllerRestarts
from .entries import ActivityEntry, Unanswered, is_action
from .jobs import EXCHANGE, RESPONSE_STEPS, Jobs, JobStep
from .processes import Processes
from .queue_starts import QueueStarts
from .recent import Recent
from .window import Window

LIVE_PATIENCE_SECONDS = 1.0
PAST_PATIENCE_SECONDS = 60.0
"""How long entries queue up behind an unanswered call, by the messages' times."""

MAX_QUEUED_CALLS = 10_000
"""The limit for the queue, and for the unanswered calls that are watched for their timeouts."""


class EntryFilter(Protocol):
    def matches_entry(self, entry: ActivityEntry) -> bool: ...

    def names_sender(self, address: str) -> bool: ...

    def names_controllers(self) -> bool: ...


@dataclass
class Activity:
    """Passes to `show` what began in `window`, matches `filter` and has taken at least `slower` seconds."""

    processes: Processes
    filter: EntryFilter
    show: Callable[[ActivityEntry], None]
    window: Window
    is_live: bool = False
    hides_routine: bool = True
    slower: float = 0.0

    hidden: int = field(default=0, init=False)
    """The number of covey's own steps that were left out."""
    last_loss_at: float = field(default=0.0, init=False)
    """When the tap last lost messages. The response to an earlier request may have been among them."""
    incomplete_until: dict[int, float] = field(default_factory=dict, init=False)
    """The same by node, for losses that no later message has reported yet. It is infinite while a node has no tap."""

    def __post_init__(self) -> None:
        self._calls = Calls()
        self._jobs = Jobs()
        self._queue_starts = QueueStarts()
        self._restarts = ControllerRestarts()
        self._queue: OrderedDict[Call, list[JobStep]] = OrderedDict()
        self._open: Recent[Call, None] = Recent(MAX_QUEUED_CALLS)
        self._next_timeout_check = 0.0

    def take(self, record: Record) -> None:
        """Process the next message."""
        if record.lost:
            self.last_loss_at = record.at
        call = self._calls.take(record)
        if call is None or call.request.at not in self.window:
            return
        if call.is_open:
            self._watch(call)
        else:
            self._open.pop(call, None)
            self._queue_starts.observe(call)
            self._restarts.observe(call)
            self._queue[call] = self._jobs.read(call)
            if any(job.outcome in RESPONSE_STEPS for job in self._queue[call]):
                self._queue.move_to_end(call)  # The job may have been added or cancelled after the worker had asked.
        self._show_ready(record.at)

    def until(self, at: float) -> None:
        """Note that all messages up to `at` have been processed."""
        self._show_ready(at)
        if at >= self._next_timeout_check:
            self._next_timeout_check = at + GRACE_SECONDS
            for call in [call for call in self._open if call.has_timed_out(at)]:
                del self._open[call]
                self._queue[call] = []

    def end(self) -> None:
        """Show all that is still queued."""
        self._show_ready(math.inf)

    def _watch(self, call: Call) -> None:
        """Wait for a call's response, and keep its place in the queue."""
        self._open[call] = None
        # A stream may be open for hours, and gets its entry when it ends.
        if not is_stream(call.request.topic) and not self._is_hidden(call):
            self._queue[call] = []

    def _show_ready(self, now: float) -> None:
        patience = LIVE_PATIENCE_SECONDS if self.is_live else PAST_PATIENCE_SECONDS
        while self._queue:
            call = next(iter(self._queue))
            waited = now - call.request.at if call in self._open else math.inf
            if waited < patience and len(self._queue) <= MAX_QUEUED_CALLS:
                return
            jobs = self._queue.pop(call)
            if waited >= self.slower:  # Otherwise it may yet be fast enough, and is queued again when it ends.
                self._show_call(call, jobs)

    def _show_call(self, call: Call, jobs: list[JobStep]) -> None:
        sender = self.processes.likely_label(call.request.source)
        for entry in filter(self._is_wanted, (ActivityEntry(call, sender, job) for job in jobs)):
            self.show(entry)
        if jobs and self.hides_routine:  # With --routine, or a filter on its real topic, their call is shown too.
            return
        entry = ActivityEntry(call, sender, unanswered=self._describe_unanswered(call))
        if not self._is_wanted(entry):
            return
        has_failed = any(each.has_fault(BUILT_IN) for each in call.messages)
        has_fault = call.is_late or entry.outcome == "no answer" or has_failed
        is_explained = self._queue_starts.explains(call) or self._restarts.explains(call)
        if (is_explained and self.hides_routine) or (self._is_hidden(call) and not has_fault):
            self.hidden += 1
        else:
            self.show(entry)

    def _describe_unanswered(self, call: Call) -> Unanswered:
        if call.request.at <= max(self.last_loss_at, self.incomplete_until.get(call.request.node, 0.0)):
            return "answer unseen"
        return "no answer" if call.has_timed_out(self._next_timeout_check) else "waiting"

    def _is_wanted(self, entry: ActivityEntry) -> bool:
        is_slow = entry.call.is_open or (entry.seconds or 0) >= self.slower
        return is_slow and self.filter.matches_entry(entry)

    def _is_hidden(self, call: Call) -> bool:
        """Whether a call is routine, or a component's step, and the user has not asked for it."""
        # A busy worker's exchange is not routine, but the steps of its jobs stand for it.
        if call.request.topic == EXCHANGE or any(each.is_routine for each in call.messages):
            return self.hides_routine
        if is_action(call.request):  # A component makes the call, but for a user.
            return False
        if call.request.topic.startswith("controller.") and self.filter.names_controllers():
            return False
        source = call.request.source
        return self.hides_routine and self.processes.is_component(source) and not self.filter.names_sender(source)

"""Decide when the responses to alerts run: in order, with retries and reminders. Pure: no I/O.

The durable queue is the alert's record, whose transitions list the responses that are still due. This module keeps one
*lane* for each alert and response, which works on the oldest such transition. A lane moves on only when the record
shows that result, so even after a crash a receiver never sees an older state follow a newer one. Lanes that
wait for the same response are served by severity, and then by age.
"""

import bisect
import heapq
import itertools
import math
from collections import Counter
from collections.abc import Callable, Mapping

import msgspec
from covey.bus.backoff import backoff
from covey.components.management.alerts.definitions import UNRESOLVED, Condition, Record, Response, Result, Transition
from covey.components.management.alerts.messages import ResponsesFinished
from covey.config.expressions.evaluators import parse_timestamp

MAX_CONCURRENT_ATTEMPTS = 4
"""Attempts in flight for each response. Responses share no limit, so a slow one delays only itself."""

RETRY_SECONDS = (1.0, 30.0)
"""The first and the longest delay before a retry."""

MAX_RETRY_AFTER_SECONDS = 300.0
"""The longest pause that a receiver can ask for, so that a wrong value does not hold alerts back for long."""

MAX_RETRIES_PER_SECOND = 10.0
"""The average rate of retries for each response and severity. When many alerts fail, the delay grows accordingly."""

_SEVERITIES = ("critical", "warning", "info")

_QueuePosition = tuple[int, float, int, str]
"""A position in a response's queue: the rank of the severity, the time it was due, a tie-breaker, and the path."""


class Attempt(msgspec.Struct, frozen=True):
    """One run of the response `name`: the body of `Notify("respond")`. `response` is None if it is not defined.

    `reminder` numbers the reminders of a transition from 1. `failures` counts the earlier attempts by this process, and
    `is_last` means that a failure is not retried. `path` is the record's.
    """

    id: str
    name: str
    response: Response | None
    condition: Condition
    record: Record
    transition: Transition
    reminder: int = 0
    failures: int = 0
    is_last: bool = False
    path: str = ""


class _Lane(msgspec.Struct):
    """The delivery of one transition, or of its reminders. `is_obsolete` means that the record was deleted."""

    transition: Transition
    response: Response | None
    reminder: int = 0
    failures: int = 0
    attempt: Attempt | None = None
    is_finished: bool = False
    is_obsolete: bool = False
    position: _QueuePosition | None = None
    failing_severity: str = ""


class DeliveryQueue:
    """Schedules the attempts for a set of records. The caller stores each `Result`, and passes on the new record."""

    def __init__(self, next_id: Callable[[], str], format_time: Callable[[float], str]) -> None:
        self.responses: Mapping[str, Response] = {}
        """The definitions. A change applies to an alert at its next `update`."""
        self._next_id = next_id
        self._format_time = format_time
        self._alerts: dict[str, tuple[Condition, Record]] = {}
        self._lanes: dict[str, dict[str, _Lane]] = {}  # By path and response.
        self._timers: dict[tuple[str, str], float] = {}
        self._timer_heap: list[tuple[float, tuple[str, str]]] = []  # Only entries that match `_timers` are valid.
        self._ready: dict[str, list[_QueuePosition]] = {}  # The lanes that wait for a slot, by response and in order.
        self._arrivals = itertools.count()
        self._running: dict[str, tuple[str, str]] = {}  # The path and response of each attempt.
        self._slots_in_use: Counter[str] = Counter()
        self._failing_lanes: Counter[tuple[str, str]] = Counter()  # By response and severity.
        self._pauses: dict[str, tuple[Response | None, float]] = {}  # The definition that must wait, and until when.

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        while self._timer_heap and self._timers.get(self._timer_heap[0][1]) != self._timer_heap[0][0]:
            heapq.heappop(self._timer_heap)
        return self._timer_heap[0][0] if self._timer_heap else None

    def update(self, now: float, path: str, condition: Condition, record: Record) -> None:
        """Follow a record as it is stored."""
        self._alerts[path] = (condition, record)
        for name in sorted({*condition.responses, *record.oldest_due(), *self._lanes.get(path, ())}):
            self._update_lane(now, path, name)

    def remove(self, path: str) -> None:
        """Forget a record. The results of its attempts in flight will be discarded."""
        self._alerts.pop(path, None)
        for name, lane in list(self._lanes.get(path, {}).items()):
            lane.is_obsolete = True
            if lane.attempt is None:
                self._close_lane(path, name)

    def interrupted_commands(self, now: float, record: Record) -> dict[str, int]:
        """Return the commands in a loaded record that may have ended the previous process, with their transitions.

        A command that is known to fail is exempt during its retry period, so restarts do not use up its attempts.
        """
        return {
            name: transition.number
            for name, transition in record.oldest_due().items()
            if (response := self.responses.get(name)) is not None and response.command
            if name not in record.failures or self._age(now, transition.due_since(name)) >= response.retry_seconds
        }

    def handle_outcome(self, now: float, message: ResponsesFinished) -> tuple[str, Result] | None:
        """End an attempt, and return the record's path with the result to store."""
        if message.id not in self._running:
            return None
        path, name = self._running.pop(message.id)
        self._slots_in_use -= Counter([name])  # This also drops a count of zero.
        lane = self._lanes[path][name]
        attempt, lane.attempt = lane.attempt, None
        assert attempt is not None
        if message.retry_after:
            self._pauses = {other: (paused, end) for other, (paused, end) in self._pauses.items() if end > now}
            until = now + min(message.retry_after, MAX_RETRY_AFTER_SECONDS)
            self._pauses[name] = attempt.response, max(until, self._paused_until(name, attempt.response))
        is_final = not message.failed or attempt.is_last or message.is_permanent
        if lane.is_obsolete:
            self._close_lane(path, name)
        elif not is_final:
            self._schedule_retry(now, path, lane, attempt)
        elif lane.reminder:
            self._close_lane(path, name)
            self._open_reminder_lane(now, path, name, lane.transition, lane.response, lane.reminder + 1)
        else:
            lane.is_finished = True
        if path in self._alerts:
            self._update_lane(now, path, name)
        gave_up = message.failed and is_final and (lane.failures or message.is_permanent)
        outcome = f"gave up: {message.outcome}" if gave_up else message.outcome
        number, at = lane.transition.number, self._format_time(now)
        result = Result(
            name, number, outcome, at, message.node, message.failed, is_final, message.skipped, message.node_name
        )
        return None if lane.is_obsolete else (path, result)

    def tick(self, now: float) -> list[Attempt]:
        """Return the attempts to start."""
        while (deadline := self.deadline) is not None and deadline <= now:
            _, (path, name) = heapq.heappop(self._timer_heap)
            del self._timers[path, name]
            self._enqueue(path, name)
        attempts = []
        for name, positions in list(self._ready.items()):
            while positions and self._slots_in_use[name] < MAX_CONCURRENT_ATTEMPTS:
                *_, path = positions.pop(0)
                lane = self._lanes[path][name]
                lane.position = None
                if (until := self._paused_until(name, lane.response)) > now:
                    self._set_timer(until, path, name)
                else:
                    attempts.append(self._start_attempt(now, path, name))
            if not positions:
                del self._ready[name]
        return attempts

    def check_invariants(self) -> None:
        """Raise AssertionError unless each lane is in exactly one state, and the counters match the lanes."""
        lanes = [(path, name, lane) for path, by_name in self._lanes.items() for name, lane in by_name.items()]
        for path, name, lane in lanes:
            states = ((path, name) in self._timers, lane.position, lane.attempt, lane.is_finished)
            assert sum(map(bool, states)) == 1, f"{path}: the lane of {name} is in the states {states}"
        assert self._slots_in_use == Counter(name for _, name, lane in lanes if lane.attempt)
        assert self._failing_lanes == Counter((name, lane.failing_severity) for _, name, lane in lanes if lane.failures)
        assert sum(map(len, self._ready.values())) == sum(lane.position is not None for _, _, lane in lanes)

    def _update_lane(self, now: float, path: str, name: str) -> None:
        """Give a lane the work that its record calls for. One with an attempt in flight is updated afterwards."""
        condition, record = self._alerts[path]
        response, due = self.responses.get(name), record.oldest_due().get(name)
        lane = self._lanes.get(path, {}).get(name)
        if lane is not None and lane.attempt is not None:
            return
        status = record.status(condition.rules_digest)
        reminds = name in condition.responses and status in UNRESOLVED and response and response.reminds_of(status)
        transition = due or (record.last[-1] if reminds else None)
        if lane is not None:
            is_same_work = transition and (transition.number, not due) == (lane.transition.number, lane.reminder > 0)
            if is_same_work and (lane.is_finished or lane.response == response):
                return
            self._close_lane(path, name)
        if due is not None:
            self._open_lane(now, path, name, _Lane(due, response))
        elif transition is not None:
            resumes = name in record.failures and (lane is None or lane.reminder > 0)
            self._open_reminder_lane(now, path, name, transition, response, 1, resumes)

    def _open_reminder_lane(
        self,
        now: float,
        path: str,
        name: str,
        transition: Transition,
        response: Response | None,
        first: int,
        resumes: bool = False,
    ) -> None:
        """Schedule the next reminder, but none before the number `first`. With `resumes`, retry the latest one.

        Reminders are due at multiples of `repeat` after the transition, so their schedule needs no stored state.
        """
        assert response is not None
        age = self._age(now, transition.at)
        reminder = max(int(age // response.repeat) + (0 if resumes else 1), first)
        self._open_lane(now + reminder * response.repeat - age, path, name, _Lane(transition, response, reminder))

    def _open_lane(self, at: float, path: str, name: str, lane: _Lane) -> None:
        self._lanes.setdefault(path, {})[name] = lane
        self._set_timer(at, path, name)

    def _close_lane(self, path: str, name: str) -> None:
        lane = self._lanes[path].pop(name)
        if lane.failures:
            self._failing_lanes -= Counter([(name, lane.failing_severity)])
        if not self._lanes[path]:
            del self._lanes[path]
        self._timers.pop((path, name), None)
        if lane.position is not None:
            del self._ready[name][bisect.bisect_left(self._ready[name], lane.position)]

    def _enqueue(self, path: str, name: str) -> None:
        lane, (condition, _) = self._lanes[path][name], self._alerts[path]
        at = parse_timestamp(lane.transition.at)
        due_at = at.timestamp() if at else 0.0
        if lane.response is not None:
            due_at += lane.reminder * lane.response.repeat
        lane.position = (_SEVERITIES.index(condition.severity), due_at, next(self._arrivals), path)
        bisect.insort(self._ready.setdefault(name, []), lane.position)

    def _schedule_retry(self, now: float, path: str, lane: _Lane, attempt: Attempt) -> None:
        name = attempt.name
        if not lane.failures:
            lane.failing_severity = attempt.condition.severity
            self._failing_lanes[name, lane.failing_severity] += 1
        if self._paused_until(name, lane.response) > now:
            delay = RETRY_SECONDS[0]  # The pause limits the rate. A back-off would cost the lane its place.
        else:
            failing = self._failing_lanes[name, lane.failing_severity]
            delay = max(backoff(*RETRY_SECONDS, lane.failures), failing / MAX_RETRIES_PER_SECOND)
        lane.failures += 1
        self._set_timer(now + delay, path, name)

    def _paused_until(self, name: str, response: Response | None) -> float:
        """Return when a receiver accepts requests again. That concerns all its alerts, but not a new definition."""
        paused, until = self._pauses.get(name, (None, -math.inf))
        return until if paused == response else -math.inf

    def _set_timer(self, at: float, path: str, name: str) -> None:
        if len(self._timer_heap) > 2 * len(self._timers):  # Cancelled reminders would otherwise stay for days.
            self._timer_heap = sorted((time, key) for key, time in self._timers.items())
        self._timers[path, name] = at
        heapq.heappush(self._timer_heap, (at, (path, name)))

    def _start_attempt(self, now: float, path: str, name: str) -> Attempt:
        lane, (condition, record) = self._lanes[path][name], self._alerts[path]
        response, transition = lane.response, lane.transition
        since = transition.at if lane.reminder else transition.due_since(name)
        is_last = response is None or (
            max(self._age(now, since) - lane.reminder * response.repeat, 0.0) >= response.retry_seconds
        )
        lane.attempt = Attempt(
            self._next_id(), name, response, condition, record, transition, lane.reminder, lane.failures, is_last, path
        )
        self._running[lane.attempt.id] = (path, name)
        self._slots_in_use[name] += 1
        return lane.attempt

    def _age(self, now: float, at: str) -> float:
        """Return the seconds since a time by the wall clock, which unlike `now` continues across restarts."""
        current, then = parse_timestamp(self._format_time(now)), parse_timestamp(at)
        return (current - then).total_seconds() if current and then else 0.0

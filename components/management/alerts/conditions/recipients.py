"""Decide which responses are told what, so that each receiver's open alerts match the records. Pure: no I/O.

A record lists the responses that were given its start. Whenever it is written, the responses that lack the start of an
unresolved alert, or the end of any other, become due. Edits, silences and clearing need no further rules. A response
that has skipped the start outside its time window becomes due again when that opens.

A restore or a forced recovery may lose that list. `SentAlerts` then ends what this node remembers having started. For a
while, an alert is *in doubt* if it is unresolved, or if its start may have been sent without this node remembering it.
The receivers that track alerts are sent the state of each such alert once.
"""

import math
from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from typing import Any

from covey.components.interfaces.conditions import Silence
from covey.components.management.alerts.definitions import (
    COMMAND_RETRY_SECONDS,
    UNRESOLVED,
    Condition,
    Record,
    Response,
    Transition,
)
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.management.alerts.silences import is_silenced, seconds_left
from covey.components.resources.model.health_classes import NODE_HEALTH
from covey.config.fields.time_windows import is_in_window
from covey.controllers.schema.classes import is_cluster_id
from msgspec.structs import replace

DOUBT_SECONDS = 600.0
"""For how long after it has learnt of a recovery a node restates the alerts that are in doubt."""

CLOCK_CHECK_SECONDS = 60.0
"""The longest wait between two checks of the silences' expiry, in case the wall clock is stepped."""

MAX_UNUSED_RESPONSES = 100
"""Removed responses that are kept although no known alert needs them. A record that is read later still may."""

RECOVERED_REASON = "the registry was restored or recovered"
UNSAVED_REASON = "the node could not record its alerts before it restarted"


class Recipients:
    """The responses and silences that apply to the alerts of one `AlertStore`."""

    def __init__(self, format_time: Callable[[float], str]) -> None:
        self.responses: dict[str, Response] = {}
        """The definitions. One that was removed stays, only to send the ends of the alerts that it has open."""
        self.recovered_at = 0
        self.deadline: float | None = None
        """When `follow_clock` must run next."""
        self._format_time = format_time
        self._removed: dict[str, Response] = {}  # In the order of their removal.
        self._silences: list[Silence] = []
        self._open_windows: set[str] = set()  # The responses with `days` or `hours` that may run now.
        self._doubt_until = -math.inf
        self._knows_own_starts = False
        self._knows_all_starts = False
        self._doubted_ids: Mapping[str, frozenset[str]] = {}

    def set_definitions(self, now: float, message: ConditionsChanged, in_use: Collection[str]) -> None:
        """Replace the responses and silences. `in_use` has the responses that are open or due for some alert."""
        self._replace_responses(message.responses, in_use)
        self._silences = list(message.silences)
        self.follow_clock(now)
        if message.recovered_at > self.recovered_at:
            self.recovered_at = message.recovered_at
            self._doubt_until = now + DOUBT_SECONDS
            self._knows_own_starts = message.knows_own_starts
            self._knows_all_starts = message.knows_all_starts
        if message.doubted_ids != self._doubted_ids:
            self._doubted_ids = message.doubted_ids
            if any(message.doubted_ids.values()):
                self._doubt_until = now + DOUBT_SECONDS

    def _replace_responses(self, defined: Mapping[str, Response], in_use: Collection[str]) -> None:
        """Adopt the `defined` responses, but keep removed ones so that they can still report the end of their alerts.

        A removed response runs only on "rearmed", which is an alert's end, and has a limited retry time. Of the removed
        responses that are not `in_use`, only the newest `MAX_UNUSED_RESPONSES` are kept.
        """
        unused = [name for name in self._removed if name not in in_use]
        forgotten = set(unused[:-MAX_UNUSED_RESPONSES])
        self._removed = {
            name: replace(response, on="rearmed", retry_for=min(response.retry_seconds, COMMAND_RETRY_SECONDS))
            for name, response in self.responses.items()
            if name not in defined and name not in forgotten
            if response.runs_on("rearmed")
        }
        self.responses = {**self._removed, **defined}

    def follow_clock(self, now: float) -> bool:
        """Forget the silences that have ended, and note the time windows. Return whether any response may be due."""
        at, count = self._format_time(now), len(self._silences)
        self._silences = [silence for silence in self._silences if seconds_left(silence, at) > 0]
        waits = [min(seconds_left(silence, at), CLOCK_CHECK_SECONDS) for silence in self._silences]
        windows = {name: each for name, each in self.responses.items() if each.days or each.hours}
        was_open, self._open_windows = self._open_windows, set()
        if windows:
            local = datetime.fromisoformat(at).astimezone()
            self._open_windows = {name for name, each in windows.items() if is_in_window(local, each.days, each.hours)}
            waits.append(CLOCK_CHECK_SECONDS - local.second)  # A window begins with a minute.
        self.deadline = now + min(waits) if waits else None
        return len(self._silences) < count or not self._open_windows <= was_open

    def is_in_doubt(self, now: float, condition: Condition, resource_id: str, record: Record | None) -> bool:
        """Return whether a receiver may have been told something about an alert that a recovery has lost."""
        if now >= self._doubt_until or (record is not None and record.recovered_at == self.recovered_at):
            return False
        if not self._tracking(condition):
            return False
        if record is not None and record.is_unresolved:  # The recovery may have lost its end.
            return True
        if condition.cls in self._doubted_ids:
            return resource_id in self._doubted_ids[condition.cls]
        may_have_other_sender = is_cluster_id(resource_id) and condition.cls != NODE_HEALTH
        return not (self._knows_all_starts if may_have_other_sender else self._knows_own_starts)

    def is_silenced(self, record: Record, values: Mapping[str, Any]) -> bool:
        """Return whether a silence covers an alert."""
        return is_silenced(self._silences, record, values)

    def with_transition(self, now: float, record: Record, condition: Condition, transition: Transition) -> Record:
        """Return a record with a new transition, which is due for the responses that it concerns."""
        tracking = self._tracking(condition) if self.is_in_doubt(now, condition, record.id, record) else []
        due = list(record.open_responses)
        if transition.status not in UNRESOLVED:
            due += tracking
        else:
            is_repeated = transition.status == record.status(condition.rules_digest)
            if is_repeated and transition.reason in (RECOVERED_REASON, UNSAVED_REASON):  # It only restates the alert.
                due = [name for name in due if name in tracking]
            elif is_repeated and self.is_silenced(record, transition.values):
                due = []
            due += self._lacking_start(record, condition, transition.values)
        transition = replace(transition, number=record.number + 1, due=tuple(dict.fromkeys(due)), tries=1 if due else 0)
        if now < self._doubt_until:
            record = replace(record, recovered_at=self.recovered_at)
        return record.with_transition(condition.rules_digest, self._without_skipped(transition))

    def reconcile(self, now: float, record: Record, condition: Condition) -> Record:
        """Return a record whose last transition is due for the responses that have not been given its state."""
        if not record.last:
            return record
        if record.is_unresolved:
            record = record.with_severity(condition.severity)
            missing = self._lacking_start(record, condition, record.last[-1].values)
            if not self.is_silenced(record, record.last[-1].values):
                record, redefined = self._note_definitions(record, condition)
                missing = tuple(dict.fromkeys(missing + redefined + self._postponed(now, record, condition)))
        else:
            missing = record.open_responses
            # A response with `on: fired` gets no end, whose delivery would take it off the list.
            awaiting_end = tuple(name for name in record.sent if name in missing or name in record.oldest_due())
            record = replace(record, sent_with={}, sent=awaiting_end)
        return record.with_added_responses(missing, self._format_time(now)) if missing else record

    def _postponed(self, now: float, record: Record, condition: Condition) -> tuple[str, ...]:
        """Return the responses that skipped an alert outside their time windows, and may run now."""
        last, local = record.last[-1], datetime.fromisoformat(self._format_time(now)).astimezone()
        names = self._open_windows.intersection(condition.responses).difference(record.sent, last.due)
        skipped = {name: self.responses[name] for name in sorted(names)}
        return tuple(
            name
            for name, each in skipped.items()
            if last.outcomes.get(name) == each.window_outcome and is_in_window(local, each.days, each.hours)
        )

    def _note_definitions(self, record: Record, condition: Condition) -> tuple[Record, tuple[str, ...]]:
        """Also return the responses that have a new destination, or were changed after they had missed the start."""
        known = [name for name in condition.responses if name in self.responses]
        current = {name: self.responses[name].digests(condition.severity) for name in known}
        redefined = []
        for name, digests in current.items():
            before = record.sent_with.get(name, digests)
            if before == digests or name in record.last[-1].due:
                continue
            has_new_destination = before[0] != digests[0]
            has_missed_start = name in record.failures or name not in record.sent
            if has_new_destination or has_missed_start:
                redefined.append(name)
        return replace(record, sent_with=current), tuple(redefined)

    def for_reminders(self, record: Record, condition: Condition) -> Condition:
        """Return a condition without the responses that must not remind of a silenced alert."""
        if not record.last or not self.is_silenced(record, record.last[-1].values):
            return condition
        # Alertmanager would take the lack of reminders for the alert's end.
        webhooks = {name: self.responses[name].webhook for name in record.open_responses if name in self.responses}
        kept = [name for name, webhook in webhooks.items() if webhook and webhook.format == "alertmanager"]
        return replace(condition, responses=tuple(name for name in condition.responses if name in kept))

    def _lacking_start(self, record: Record, condition: Condition, values: Mapping[str, Any]) -> tuple[str, ...]:
        if self.is_silenced(record, values):
            return ()
        return tuple(name for name in dict.fromkeys(condition.responses) if name not in record.open_responses)

    def _tracking(self, condition: Condition) -> list[str]:
        return [name for name in condition.responses if name in self.responses and self.responses[name].tracks_alerts]

    def _without_skipped(self, transition: Transition) -> Transition:
        return transition.with_outcomes(
            {
                name: f"only when {response.on}"
                for name in transition.due
                if (response := self.responses.get(name)) and not response.runs_on(transition.status)
            }
        )

"""Registry data for conditions: definitions and per-resource records.

Records are written with a revision check, so each transition is recorded once. Older nodes decode every record and
accept only `fired` and `rearmed`, so the other ways in which an alert ends are stored as `rearmed`, with the real
state in a separate field.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any, Literal, get_args

import msgspec

CONDITIONS_PREFIX = "/conditions/"
RESPONSES_PREFIX = "/responses/"
RECORDS_PREFIX = "/firings/"
"""Prefixes of the registry. A record is at `/firings/<evaluating node>/<condition>/<resource id>`."""

DEFINITIONS_GUARD_KEY = "/guards/conditions"
"""Rewritten whenever definitions are added or replaced, so that a transaction can depend on all of them."""

MAX_TRANSITIONS = 10
"""Transitions kept per record. Those with pending responses are never dropped."""

MAX_RESPONSE_ATTEMPTS = 3
"""Maximum attempts per response, so that one that kills the node does not repeat forever."""

ABANDONED_OUTCOME = f"abandoned: interrupted {MAX_RESPONSE_ATTEMPTS} times by a node or Resource Manager exit"

EVERY_CLASS = "*"
"""The `class` of a condition that applies to all resources. Older nodes have no such class, and ignore it."""

StoredStatus = Literal["fired", "rearmed"]
Status = Literal["fired", "rearmed", "gone", "not_evaluable", "cleared"]

UNRESOLVED: tuple[Status, ...] = ("fired", "gone", "not_evaluable")
"""The states of an alert that fired and whose resource has not been seen to recover."""


class Condition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A condition definition. `duration` is in seconds and `samples` is (N, M)."""

    cls: str = msgspec.field(name="class")
    event: str
    select: str = ""
    rearm: str = ""
    duration: float = msgspec.field(name="for", default=0.0)
    samples: tuple[int, int] = (1, 1)
    severity: Literal["critical", "warning", "info"] = "warning"
    responses: tuple[str, ...] = ()
    summary: str = ""

    @property
    def rules_digest(self) -> str:
        """A digest of the evaluation rules. Records with a different digest do not apply."""
        parts = (self.cls, self.event, self.select, self.rearm, self.duration, self.samples)
        return hashlib.blake2b(msgspec.json.encode(parts), digest_size=8).hexdigest()

    def covers(self, cls: str) -> bool:
        """Whether the condition applies to a class."""
        return self.cls in (cls, EVERY_CLASS)


BUILT_IN_CONDITIONS = {
    "resource-unreadable": Condition(
        cls=EVERY_CLASS, event="unreadable()", duration=30.0, summary="A resource cannot be read."
    ),
}
"""Conditions that apply unless one of the same name is defined. They are not stored, so their revision is 0."""


class Response(msgspec.Struct, frozen=True, omit_defaults=True):
    """A response definition with one of `command`, `event` and `log`. `deadline` is in seconds."""

    command: tuple[str, ...] = ()
    event: str = ""
    log: Literal["", "debug", "info", "warning", "error"] = ""
    on: Literal["fired", "rearmed", "both"] = "fired"
    days: str = ""
    hours: str = ""
    deadline: float = 30.0
    summary: str = ""


class Transition(msgspec.Struct, frozen=True, omit_defaults=True):
    """One change of a condition's state for a resource, numbered from 1.

    `values` holds the expressions' inputs, if they caused it, `due` the pending responses, `outcomes` the finished
    ones, and `tries` the number of attempts. `reason` is the read or compile error, if any. `extended_status`
    is the new state if `what` cannot express it.
    """

    number: int
    what: StoredStatus
    at: str
    values: dict[str, Any] = {}
    due: tuple[str, ...] = ()
    outcomes: dict[str, str] = {}
    tries: int = 0
    extended_status: str = msgspec.field(name="why", default="")
    reason: str = ""

    @classmethod
    def to(cls, status: Status, at: str, values: Mapping[str, Any] | None = None, reason: str = "") -> Transition:
        """Return an unnumbered transition to a state."""
        if status == "fired" or status == "rearmed":  # noqa: PLR1714  (narrows the type)
            return cls(0, status, at, dict(values or {}), reason=reason)
        return cls(0, "rearmed", at, extended_status=status, reason=reason)

    @property
    def status(self) -> Status:
        """The state that this transition leads to."""
        return next((status for status in get_args(Status) if status == self.extended_status), self.what)


class Record(msgspec.Struct, frozen=True):
    """A condition's history for one resource. `rules_digest` is the digest of the definition."""

    condition: str
    rules_digest: str = msgspec.field(name="judged")
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    state: StoredStatus = "rearmed"
    last: tuple[Transition, ...] = ()

    @property
    def number(self) -> int:
        """The total number of transitions."""
        return self.last[-1].number if self.last else 0

    def status(self, rules_digest: str) -> Status:
        """Return the state under the definition with digest `rules_digest`. Changing the rules resets it."""
        if self.rules_digest != rules_digest:
            return "rearmed"
        return self.last[-1].status if self.last else self.state

    @property
    def due(self) -> tuple[Transition, ...]:
        """The transitions with pending responses."""
        return tuple(transition for transition in self.last if transition.due)

    def with_transition(self, rules_digest: str, transition: Transition) -> Record:
        """Return the record with a transition appended and the oldest completed ones trimmed."""
        last = (*self.last, transition)
        surplus = max(len(last) - MAX_TRANSITIONS, 0)
        retained = tuple(candidate for index, candidate in enumerate(last) if index >= surplus or candidate.due)
        return msgspec.structs.replace(self, rules_digest=rules_digest, state=transition.what, last=retained)

    def with_outcomes(self, number: int, outcomes: Mapping[str, str]) -> Record:
        """Return the record with response outcomes added."""

        def add_outcomes(transition: Transition) -> Transition:
            due = tuple(name for name in transition.due if name not in outcomes)
            return msgspec.structs.replace(transition, due=due, outcomes={**transition.outcomes, **outcomes})

        return self._with_replaced(
            {transition.number: add_outcomes(transition) for transition in self.last if transition.number == number}
        )

    def with_attempt_counted(self, counted: Collection[int]) -> Record:
        """Count an attempt for each pending transition not in `counted`, or abandon it if it has none left."""
        new = [transition for transition in self.due if transition.number not in counted]
        return self._with_replaced(
            {
                transition.number: msgspec.structs.replace(transition, tries=transition.tries + 1)
                if transition.tries < MAX_RESPONSE_ATTEMPTS
                else msgspec.structs.replace(
                    transition, due=(), outcomes=transition.outcomes | dict.fromkeys(transition.due, ABANDONED_OUTCOME)
                )
                for transition in new
            }
        )

    def _with_replaced(self, replacements: Mapping[int, Transition]) -> Record:
        if not replacements:
            return self
        return msgspec.structs.replace(
            self, last=tuple(replacements.get(transition.number, transition) for transition in self.last)
        )


def record_path(node: int, name: str, condition: Condition, cls: str, identity: str) -> str:
    """Return a record's registry key. `node` is the number of the evaluating node."""
    # Resources of different classes can have the same id.
    return f"{RECORDS_PREFIX}{node}/{name}/{f'{cls}/' if condition.cls == EVERY_CLASS else ''}{identity}"

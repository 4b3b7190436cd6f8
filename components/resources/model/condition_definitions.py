"""Registry data for conditions: definitions and per-resource records.

Records are written with a revision check, so each transition is recorded once. Older nodes decode every record and
accept only `fired` and `rearmed`, so the other ways in which an alert ends are stored as `rearmed` with a `why`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from typing import Any, Literal, get_args

import msgspec

CONDITIONS = "/conditions/"
RESPONSES = "/responses/"
FIRINGS = "/firings/"
"""Prefixes of the registry. A record is at `/firings/<node that watches>/<condition>/<resource id>`."""

GUARD = "/guards/conditions"
"""Rewritten whenever definitions are added or replaced, so that a transaction can depend on all of them."""

KEPT = 10
"""Transitions kept per record. Those with pending responses are never dropped."""

MOST_TRIES = 3
"""Maximum attempts per response, so that one that kills the node does not repeat forever."""

GIVEN_UP = f"abandoned: interrupted {MOST_TRIES} times by a node or Resource Manager exit"

EVERY_CLASS = "*"
"""The `class` of a condition that applies to all resources. Older nodes have no such class, and ignore it."""

What = Literal["fired", "rearmed"]
Status = Literal["fired", "rearmed", "gone", "not_evaluable", "cleared"]

UNRESOLVED: tuple[Status, ...] = ("fired", "gone", "not_evaluable")
"""The states of an alert that fired and whose resource has not been seen to recover."""


class Condition(msgspec.Struct, frozen=True, omit_defaults=True):
    """A condition definition. `lasting` is in seconds and `samples` is (N, M)."""

    cls: str = msgspec.field(name="class")
    event: str
    select: str = ""
    rearm: str = ""
    lasting: float = msgspec.field(name="for", default=0.0)
    samples: tuple[int, int] = (1, 1)
    severity: Literal["critical", "warning", "info"] = "warning"
    responses: tuple[str, ...] = ()
    summary: str = ""

    @property
    def judged(self) -> str:
        """A digest of the evaluation rules. Records with a different digest do not apply."""
        parts = (self.cls, self.event, self.select, self.rearm, self.lasting, self.samples)
        return hashlib.blake2b(msgspec.json.encode(parts), digest_size=8).hexdigest()

    def covers(self, cls: str) -> bool:
        """Whether the condition applies to a class."""
        return self.cls in (cls, EVERY_CLASS)


BUILT_IN = {
    "resource-unreadable": Condition(
        cls=EVERY_CLASS, event="unreadable()", lasting=30.0, summary="A resource cannot be read."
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
    ones, and `tries` the number of attempts. `reason` is the read or compile error, if any.
    """

    number: int
    what: What
    at: str
    values: dict[str, Any] = {}
    due: tuple[str, ...] = ()
    outcomes: dict[str, str] = {}
    tries: int = 0
    why: str = ""
    reason: str = ""

    @classmethod
    def to(cls, status: Status, at: str, values: Mapping[str, Any] | None = None, reason: str = "") -> Transition:
        """Return an unnumbered transition to a state."""
        if status == "fired" or status == "rearmed":  # noqa: PLR1714  (narrows the type)
            return cls(0, status, at, dict(values or {}), reason=reason)
        return cls(0, "rearmed", at, why=status, reason=reason)

    @property
    def status(self) -> Status:
        """The state that this transition leads to."""
        return next((status for status in get_args(Status) if status == self.why), self.what)


class Record(msgspec.Struct, frozen=True):
    """A condition's history for one resource. `judged` is the digest of the definition."""

    condition: str
    judged: str
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    state: What = "rearmed"
    last: tuple[Transition, ...] = ()

    @property
    def number(self) -> int:
        """The total number of transitions."""
        return self.last[-1].number if self.last else 0

    def status(self, judged: str) -> Status:
        """Return the state under the definition with digest `judged`. Changing the rules resets it."""
        if self.judged != judged:
            return "rearmed"
        return self.last[-1].status if self.last else self.state

    @property
    def due(self) -> tuple[Transition, ...]:
        """The transitions with pending responses."""
        return tuple(each for each in self.last if each.due)

    def crossed(self, judged: str, crossing: Transition) -> Record:
        """Return the record with a transition appended and the oldest completed ones trimmed."""
        last = (*self.last, crossing)
        spare = max(len(last) - KEPT, 0)
        kept = tuple(each for at, each in enumerate(last) if at >= spare or each.due)
        return msgspec.structs.replace(self, judged=judged, state=crossing.what, last=kept)

    def responded(self, number: int, outcomes: Mapping[str, str]) -> Record:
        """Return the record with response outcomes added."""

        def told(each: Transition) -> Transition:
            due = tuple(name for name in each.due if name not in outcomes)
            return msgspec.structs.replace(each, due=due, outcomes={**each.outcomes, **outcomes})

        return self._changed({each.number: told(each) for each in self.last if each.number == number})

    def tried(self, counted: Collection[int]) -> Record:
        """Count an attempt for each pending transition not in `counted`, or abandon it after `MOST_TRIES`."""
        new = [each for each in self.due if each.number not in counted]
        return self._changed(
            {
                each.number: msgspec.structs.replace(each, tries=each.tries + 1)
                if each.tries < MOST_TRIES
                else msgspec.structs.replace(each, due=(), outcomes=each.outcomes | dict.fromkeys(each.due, GIVEN_UP))
                for each in new
            }
        )

    def _changed(self, crossings: Mapping[int, Transition]) -> Record:
        if not crossings:
            return self
        return msgspec.structs.replace(self, last=tuple(crossings.get(each.number, each) for each in self.last))


def record_path(place: int, name: str, condition: Condition, cls: str, identity: str) -> str:
    """Return a record's registry key. `place` is the number of the evaluating node."""
    # Resources of different classes can have the same id.
    return f"{FIRINGS}{place}/{name}/{f'{cls}/' if condition.cls == EVERY_CLASS else ''}{identity}"

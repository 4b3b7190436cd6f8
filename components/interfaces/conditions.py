"""The methods and results of `resources` for conditions and responses.

The results that name a node are mutable, because commands fill in `node_name`.
"""

from typing import Annotated, Any, Protocol

import msgspec
from covey.bus.rpc.typed.results import Maybe, Number, Result, Time, one_of
from covey.controllers.schema.key_notation import Key
from msgspec import UNSET

SENT_ALERTS_DIRECTORY = "sent-alerts"

SILENCES_PREFIX = "/silences/"
"""The key of a silence is a digest of its scope. Expired ones are deleted when the next is stored."""

AlertState = Annotated[str, one_of("fired", "rearmed", "gone", "not_evaluable", "cleared")]
ProblemKind = Annotated[
    str, one_of("definition", "expression", "old_release", "no_class", "orphaned", "offline", "unreadable", "unknown")
]


class Defined(Result, frozen=True):
    """The names of the conditions and responses in a file."""

    conditions: list[str]
    responses: list[str]
    warnings: Maybe[list[str]] = UNSET


class Undefined(Result, frozen=True):
    """A condition or response that was removed."""

    name: str


class Problem(msgspec.Struct):
    """Why a condition is not evaluated on some nodes, or on none if `nodes` is empty."""

    kind: ProblemKind
    nodes: list[int]
    reason: str
    hint: str = ""
    node_names: Maybe[list[str]] = UNSET


class FailingResponse(msgspec.Struct):
    """A response whose last attempt on a node failed, for a number of `alerts`."""

    response: str
    node: int
    alerts: int
    since: Time
    reason: str
    node_name: Maybe[str] = UNSET


class ConditionDefinition(Result, frozen=True):
    """A condition as it was defined, without the settings that have their defaults."""

    name: str
    cls: str = msgspec.field(name="class")
    select: Maybe[str] = UNSET
    event: str = ""
    rearm: Maybe[str] = UNSET
    duration: Maybe[Number] = msgspec.field(default=UNSET, name="for")
    samples: Maybe[list[int]] = UNSET
    severity: Maybe[str] = UNSET
    responses: Maybe[list[str]] = UNSET
    summary: Maybe[str] = UNSET
    built_in: Maybe[bool] = UNSET


class ConditionState(ConditionDefinition, frozen=True):
    """A condition and whether it works. `pending` counts the responses that are due."""

    evaluable: bool = True
    problems: list[Problem] = []
    pending: int = 0
    failing: list[FailingResponse] = []


class Alert(msgspec.Struct):
    """An unresolved alert. It has a class if its condition applies to all classes."""

    node: int
    key: dict[str, Any]
    since: Time
    cls: Maybe[str] = msgspec.field(default=UNSET, name="class")
    orphaned: Maybe[bool] = UNSET
    stale: Maybe[bool] = UNSET
    silenced: Maybe[bool] = UNSET
    node_name: Maybe[str] = UNSET


class ConditionSummary(ConditionState, frozen=True, kw_only=True):
    """A condition and its alerts."""

    fired: list[Alert]
    gone: list[Alert] = []


class Failure(Result, frozen=True):
    """Why a response last failed, for which transition and on which node, and since when it has not succeeded."""

    number: int
    node: int
    since: Time
    reason: str


class AlertTransition(Result, frozen=True):
    """A change of an alert's state, with the responses that are still `due` and the `outcomes` of the others."""

    number: int
    what: AlertState
    at: Time
    values: Maybe[dict[str, Any]] = UNSET
    due: Maybe[list[str]] = UNSET
    outcomes: Maybe[dict[str, str]] = UNSET
    tries: Maybe[int] = UNSET
    reason: Maybe[str] = UNSET


class AlertHistory(msgspec.Struct):
    """A condition's recent transitions for one resource."""

    condition: str
    rules_digest: str = msgspec.field(name="judged")
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    state: AlertState
    last: list[AlertTransition]
    failures: dict[str, Failure] = {}
    orphaned: Maybe[bool] = UNSET
    stale: Maybe[bool] = UNSET
    node_name: Maybe[str] = UNSET


class ConditionDetails(ConditionState, frozen=True, kw_only=True):
    """A condition and its history."""

    records: list[AlertHistory]


class ClearedAlert(msgspec.Struct):
    """An alert that an operator has acknowledged."""

    node: int
    cls: str = msgspec.field(name="class")
    key: dict[str, Any]
    node_name: Maybe[str] = UNSET


class Cleared(Result, frozen=True):
    """The alerts of a condition that were cleared."""

    name: str
    cleared: list[ClearedAlert]


class Silence(msgspec.Struct):
    """Holds back the starts of the alerts that match all of `condition`, `node` and `resource`. None matches any."""

    condition: str | None
    node: int | None
    resource: str | None
    reason: str
    since: Time
    until: Time
    node_name: Maybe[str] = UNSET


class Evaluation(msgspec.Struct, kw_only=True):
    """Whether a condition `holds` for a resource (None if unknown) or, in a recording, `what` happened `at` a time."""

    at: Maybe[Time] = UNSET
    what: Maybe[Annotated[str, one_of("fired", "rearmed", "gone")]] = UNSET
    node: int
    key: dict[str, Any]
    holds: Maybe[bool | None] = UNSET
    values: dict[str, Any]
    node_name: Maybe[str] = UNSET


class ResponseDefinition(Result, frozen=True):
    """A response as it was defined, without the settings that have their defaults."""

    name: str
    command: Maybe[list[str]] = UNSET
    webhook: Maybe[dict[str, Any]] = UNSET
    event: Maybe[str] = UNSET
    log: Maybe[str] = UNSET
    on: Maybe[str] = UNSET
    days: Maybe[str] = UNSET
    hours: Maybe[str] = UNSET
    deadline: Maybe[Number] = UNSET
    retry_for: Maybe[Number] = UNSET
    repeat: Maybe[Number] = UNSET
    summary: Maybe[str] = UNSET
    built_in_conditions: Maybe[bool] = UNSET


class ResponseOutcome(msgspec.Struct):
    """How a response to a transition has ended, or that it is still due."""

    at: Time
    condition: str
    what: AlertState
    node: int
    key: dict[str, Any]
    outcome: str
    node_name: Maybe[str] = UNSET


class ResponseDetails(ResponseDefinition, frozen=True, kw_only=True):
    """A response, the conditions that use or inherit it, and its last outcomes, newest first."""

    conditions: list[str]
    last: list[ResponseOutcome]


class ResponseTrial(Result, frozen=True):
    """How the test of a response has ended."""

    name: str
    ended: str
    failed: bool = False


class ConditionMethods(Protocol):
    """The handlers are in `components/management/alerts/rpc/condition_rpc.py` and `silence_rpc.py`."""

    async def condition_define(self, *, text: str, file: str = ...) -> Defined: ...
    async def condition_undefine(self, *, name: str) -> Undefined: ...
    async def condition_ls(self, *, built_in: bool = ...) -> list[ConditionSummary]: ...
    async def condition_show(self, *, name: str) -> ConditionDetails: ...
    async def condition_clear(self, *, name: str, key: Key = ..., of_node: int | None = ...) -> Cleared: ...
    async def condition_silence(
        self,
        *,
        seconds: float,
        reason: str,
        name: str | None = ...,
        of_node: int | None = ...,
        resource: str | None = ...,
    ) -> Silence: ...
    async def condition_unsilence(
        self, *, name: str | None = ..., of_node: int | None = ..., resource: str | None = ...
    ) -> Silence: ...
    async def condition_silences(self) -> list[Silence]: ...
    async def condition_test(
        self, *, name: str, samples: tuple[dict[str, Any], ...] | None = ...
    ) -> list[Evaluation]: ...
    async def response_undefine(self, *, name: str) -> Undefined: ...
    async def response_ls(self) -> list[ResponseDefinition]: ...
    async def response_show(self, *, name: str) -> ResponseDetails: ...
    async def response_test(self, *, name: str) -> ResponseTrial: ...

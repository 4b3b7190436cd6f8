"""Registry data for conditions: definitions and per-resource records.

Records are written with a revision check, so each transition is recorded once. A stored state is `fired` or
`rearmed`. Any other is stored as `rearmed`, with the real state in a separate field.

An alert's *start* is the notification that it has fired, and its *end* the notification that it no longer holds. A
response that was given the start and not yet the end is *open*. One is *due* while it has a transition to deliver.
"""

import hashlib
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Literal, get_args

import msgspec
from covey.components.interfaces.conditions import Failure
from covey.components.resources.model.health_classes import CLUSTER_NODE, NODE_HEALTH
from covey.controllers.schema.classes import CLUSTER_SCOPE
from msgspec.structs import force_setattr, replace

from .models.built_in_conditions import DEFINITIONS

CONDITIONS_PREFIX = "/conditions/"
RESPONSES_PREFIX = "/responses/"
RECORDS_PREFIX = "/firings/"
"""Prefixes of the registry. A record is at `/firings/<evaluating node>/<condition>/<resource id>`."""

CLUSTER_RECORDS_PREFIX = f"{RECORDS_PREFIX}{CLUSTER_SCOPE}/"
"""The records of cluster-wide alerts, which outlive the node that they are about."""

DEFINITIONS_GUARD_KEY = "/guards/conditions"
"""Rewritten whenever definitions are added or replaced, so that a transaction can depend on all of them."""

CLEARED_KEY = "/alerts/cleared"
"""Rewritten whenever alerts are cleared or change their scope, so that the nodes read their records again."""

MAX_TRANSITIONS = 10
"""Transitions kept per record, in addition to older ones with pending responses."""

MAX_PENDING_TRANSITIONS = 16
"""Transitions that can wait for one response to one alert."""

DROPPED_OUTCOME = f"dropped: more than {MAX_PENDING_TRANSITIONS} notifications were waiting"

COMMAND_RETRY_SECONDS = 600.0
"""The default retry period of a command. It is short, because a command may fail after it has had its effect."""

DEFAULT_RETRY_SECONDS = 86_400.0
"""The default retry period of the other responses."""

FAILED_END_RETENTION = timedelta(days=3)
"""How long after its first failure an undelivered end is still reported. It covers a weekend."""

MAX_RESPONSE_ATTEMPTS = 3
"""Maximum interrupted attempts per command, so that one that kills the node does not repeat forever."""

ABANDONED_OUTCOME = f"abandoned: interrupted {MAX_RESPONSE_ATTEMPTS} times by a node or Resource Manager exit"

EVERY_CLASS = "*"
"""The `class` of a condition that applies to all resources."""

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
        return _digest((self.cls, self.event, self.select, self.rearm, self.duration, self.samples))

    def covers(self, cls: str) -> bool:
        """Whether the condition applies to a class."""
        return self.cls in (cls, EVERY_CLASS)


NODE_DOWN = "node-down"

BUILT_IN_CONDITIONS = msgspec.convert(DEFINITIONS, dict[str, Condition])
"""Conditions that apply unless one of the same name is defined. They are not stored, so their revision is 0."""


class SecretFile(msgspec.Struct, frozen=True):
    """A value that each node reads from a private file, and that is therefore not in the registry."""

    file: str


class Webhook(msgspec.Struct, frozen=True, omit_defaults=True):
    """An HTTP request. `body` is a template, or None for the JSON of `format`."""

    url: str | SecretFile
    headers: dict[str, str | SecretFile] = {}
    body: Any = None
    content_type: Literal["application/json", "application/x-www-form-urlencoded", "text/plain"] = "application/json"
    escape: Literal["", "html"] = ""
    format: Literal["covey", "alertmanager", "pagerduty"] = "covey"
    ca_file: str = ""
    routing_key: SecretFile | None = None


def built_in_responses(name: str, cls: str, responses: Mapping[str, Response]) -> list[str]:
    """Return the responses with `built_in_conditions`, if a condition is built in or changes a built-in one."""
    if name not in BUILT_IN_CONDITIONS or BUILT_IN_CONDITIONS[name].cls != cls:
        return []
    return sorted(key for key, response in responses.items() if response.built_in_conditions)


def with_built_in_responses(name: str, condition: Condition, responses: Mapping[str, Response]) -> Condition:
    """Return a condition with its `built_in_responses` added."""
    added = built_in_responses(name, condition.cls, responses)
    return replace(condition, responses=tuple(dict.fromkeys((*condition.responses, *added))))


def built_in_conditions(stored_node_down: Any) -> dict[str, Condition]:
    """Return the built-in conditions, given the registry value of `node-down` or None.

    The critical ones on `NodeHealth` report the states in which `node-down` cannot fire, so they use its responses.
    """
    is_replaced = isinstance(stored_node_down, Mapping) and stored_node_down.get("class") == CLUSTER_NODE
    responses = tuple(stored_node_down.get("responses", ())) if is_replaced else ()
    return BUILT_IN_CONDITIONS | {
        name: replace(condition, responses=responses)
        for name, condition in BUILT_IN_CONDITIONS.items()
        if condition.cls == NODE_HEALTH and condition.severity == "critical"
    }


class Response(msgspec.Struct, frozen=True, omit_defaults=True):
    """A response definition with one of `command`, `webhook`, `event` and `log`. Durations are in seconds."""

    command: tuple[str, ...] = ()
    event: str = ""
    log: Literal["", "debug", "info", "warning", "error"] = ""
    on: Literal["fired", "rearmed", "both"] = "fired"
    days: str = ""
    hours: str = ""
    deadline: float = 30.0
    summary: str = ""
    webhook: Webhook | None = None
    repeat: float = 0.0
    retry_for: float | None = None
    built_in_conditions: bool = False

    @property
    def retry_seconds(self) -> float:
        """For how long after a transition a failed attempt is retried."""
        default = COMMAND_RETRY_SECONDS if self.command else DEFAULT_RETRY_SECONDS
        return default if self.retry_for is None else self.retry_for

    @property
    def window_outcome(self) -> str:
        """The outcome of a notification that is skipped outside the time window."""
        return f"only {self.days} {self.hours}".rstrip()

    def runs_on(self, status: Status) -> bool:
        """Whether a transition to a state triggers the response."""
        return self.on in (status, "both")

    @property
    def tracks_alerts(self) -> bool:
        """Whether its receiver is a program that keeps a set of open alerts, and so ignores any other end."""
        return self.webhook is not None and self.webhook.body is None and self.on == "both"

    def reminds_of(self, status: Status) -> bool:
        """Whether the response repeats while an unresolved alert is in a state."""
        return self.repeat > 0 and self.runs_on(status)

    def digests(self, severity: str) -> tuple[str, str]:
        """Return digests of where a webhook files an alert, and of the whole definition."""
        hook = self.webhook
        files_by_severity = hook is not None and hook.format in ("alertmanager", "pagerduty")
        destination = hook and (hook.url, hook.routing_key, hook.format, files_by_severity and severity)
        return _digest(destination), _digest(self)


class Result(msgspec.Struct, frozen=True):
    """How an attempt to deliver the transition `number`, or a reminder of it, ended. No retry follows a final one."""

    response: str
    number: int
    outcome: str
    at: str
    node: int
    failed: bool = False
    is_final: bool = True
    skipped: bool = False
    node_name: str = ""


class Transition(msgspec.Struct, frozen=True, omit_defaults=True):
    """One change of a condition's state for a resource, numbered from 1.

    `values` holds the expressions' inputs, if they caused it, `due` the pending responses, `outcomes` the finished
    ones, and `tries` the processes that started them. `reason` is the read or compile error, or why the alert ended
    without a recovery. `extended_status` is the new state if `what` cannot express it. `added_at` has the responses
    that became due later than `at`.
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
    added_at: dict[str, str] = {}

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

    def due_since(self, name: str) -> str:
        """Return when a response became due."""
        return self.added_at.get(name, self.at)

    def with_outcomes(self, outcomes: Mapping[str, str]) -> Transition:
        """Return the transition with outcomes for some of the responses that were due."""
        new = {name: outcome for name, outcome in outcomes.items() if name in self.due}
        due = tuple(name for name in self.due if name not in new)
        return replace(self, due=due, outcomes=self.outcomes | new)


class Record(msgspec.Struct, frozen=True):
    """A condition's history for one resource. `rules_digest` is the digest of the definition.

    `failures` has the responses whose last attempt failed. `notified` is read through `open_responses`, and `sent` has
    the responses that really ran for the open alert, despite their time windows. `severity` and `node_name` serve an
    end that outlives the condition or the node. `recovered_at` is the last recovery that the receivers have caught up
    with. `sent_with` has the `Response.digests` with which the open alert was last given to each response.
    `former_severities` are those that the alert has had besides `severity` since it began.
    """

    condition: str
    rules_digest: str = msgspec.field(name="judged")
    cls: str = msgspec.field(name="class")
    id: str
    key: dict[str, Any]
    node: int
    state: StoredStatus = "rearmed"
    last: tuple[Transition, ...] = ()
    failures: dict[str, Failure] = {}
    notified: tuple[str, ...] | None = None
    sent: tuple[str, ...] = ()
    severity: Literal["critical", "warning", "info"] = "warning"
    node_name: str = ""
    recovered_at: int = 0
    sent_with: dict[str, tuple[str, str]] = {}
    former_severities: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        # Releases before 0.4.0 stored no `notified`. They gave every transition to every response.
        if self.notified is None:
            started = (*self.last[-1].due, *self.last[-1].outcomes) if self.last and self.is_unresolved else ()
            force_setattr(self, "notified", started)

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

    @property
    def is_unresolved(self) -> bool:
        """Whether the alert is unresolved under the definition that it was recorded with."""
        return self.status(self.rules_digest) in UNRESOLVED

    @property
    def open_responses(self) -> tuple[str, ...]:
        """The responses that were given the alert's start, and not yet its end."""
        return self.notified or ()

    @property
    def is_settled(self) -> bool:
        """Whether no response waits for a notification or for the alert's end."""
        return not self.open_responses and not self.due

    def oldest_due(self) -> dict[str, Transition]:
        """Return the next transition to deliver for each response that has one."""
        return {name: transition for transition in reversed(self.last) for name in transition.due}

    def current_failures(self, condition: Condition, now: datetime) -> dict[str, Failure]:
        """Return the failures that still matter: a retry is pending, or the receiver lacks the alert's state.

        A later success clears a failure. An end may be the last notification ever, so its failure expires instead.
        """
        due, is_unresolved = self.oldest_due(), self.status(condition.rules_digest) in UNRESOLVED
        return {
            name: failure
            for name, failure in self.failures.items()
            if name in due or (failure.number == self.number and name in condition.responses)
            if name in due or is_unresolved or now < datetime.fromisoformat(failure.since) + FAILED_END_RETENTION
        }

    def with_transition(self, rules_digest: str, transition: Transition) -> Record:
        """Return the record with a transition appended and the oldest completed ones trimmed.

        A full queue keeps its first transition, which may be in flight, and the newest ones.
        """
        last = [*self.last, transition]
        for name in transition.due:
            waiting = [index for index, candidate in enumerate(last) if name in candidate.due]
            for index in waiting[1 : 1 - MAX_PENDING_TRANSITIONS]:
                last[index] = last[index].with_outcomes({name: DROPPED_OUTCOME})
        surplus = max(len(last) - MAX_TRANSITIONS, 0)
        retained = tuple(candidate for index, candidate in enumerate(last) if index >= surplus or candidate.due)
        failures = {name: self.failures[name] for name in self.oldest_due() if name in self.failures}
        return replace(
            self,
            rules_digest=rules_digest,
            state=transition.what,
            last=retained,
            failures=failures,
            notified=self._open_after(transition.status, (*transition.due, *transition.outcomes)),
        )

    def with_severity(self, severity: Literal["critical", "warning", "info"]) -> Record:
        """Return the record of an unresolved alert with its condition's present severity."""
        is_new = not self.sent_with
        former = set() if is_new else {*self.former_severities, self.severity} - {severity}
        return replace(self, severity=severity, former_severities=tuple(sorted(former)))

    def with_end(self, rules_digest: str, at: str, reason: str) -> Record:
        """Return the record with an end that no recovery has caused."""
        end = Transition(self.number + 1, "rearmed", at, due=self.open_responses, tries=1, reason=reason)
        return self.with_transition(rules_digest, end)

    def with_added_responses(self, names: tuple[str, ...], at: str) -> Record:
        """Return the record with its last transition due for further responses."""
        last = self.last[-1]
        last = replace(
            last, due=last.due + names, tries=last.tries or 1, added_at=last.added_at | dict.fromkeys(names, at)
        )
        return replace(self, last=(*self.last[:-1], last), notified=self._open_after(last.status, names))

    def _open_after(self, status: Status, names: Iterable[str]) -> tuple[str, ...]:
        """Return the open responses once some have been given a state."""
        before = set(self.open_responses)
        return tuple(sorted(before.union(names) if status in UNRESOLVED else before.difference(names)))

    def with_result(self, result: Result) -> Record:
        """Return the record with the result of an attempt. Applying it twice changes nothing."""
        failures = dict(self.failures)
        earlier = failures.pop(result.response, None)
        if result.failed:
            since = earlier.since if earlier else result.at
            failures[result.response] = Failure(result.number, result.node, since, result.outcome)
        attempted = [transition for transition in self.last if transition.number == result.number]
        finished = attempted if result.is_final else []
        sent = set(self.sent)
        if any(transition.status not in UNRESOLVED for transition in finished):
            sent.discard(result.response)
        elif not result.skipped and any(transition.status in UNRESOLVED for transition in attempted):
            sent.add(result.response)
        outcomes = {result.response: result.outcome}
        last = tuple(each.with_outcomes(outcomes) if each in finished else each for each in self.last)
        node_name = result.node_name or self.node_name
        return replace(self, last=last, failures=failures, sent=tuple(sorted(sent)), node_name=node_name)

    def with_attempt_counted(self, interrupted: Mapping[str, int]) -> Record:
        """Count another attempt for the interrupted responses, or abandon those that have none left.

        `interrupted` has the number of each one's transition.
        """
        last = []
        for transition in self.last:
            names = [name for name, number in interrupted.items() if number == transition.number]
            if not names:
                last.append(transition)
            elif transition.tries < MAX_RESPONSE_ATTEMPTS:
                last.append(replace(transition, tries=transition.tries + 1))
            else:
                last.append(transition.with_outcomes(dict.fromkeys(names, ABANDONED_OUTCOME)))
        return replace(self, last=tuple(last))


def _digest(value: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(value), digest_size=8).hexdigest()


def record_path(node: int, name: str, condition: Condition, cls: str, identity: str) -> str:
    """Return a record's registry key. `node` is the number of the evaluating node."""
    # Resources of different classes can have the same id.
    return f"{RECORDS_PREFIX}{node}/{name}/{f'{cls}/' if condition.cls == EVERY_CLASS else ''}{identity}"

"""The lifecycle of set, define, undefine and run requests.

Changes to one resource are serialized, and persistent changes complete once they are in the registry. Each request gets
exactly one reply. A late controller response still updates the local state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Literal

import msgspec

from ....bus.machine import Address, Effect, ImpossibleTransition, Notify, Reply, Send
from ....controllers.schema.classes import Action, ClassDescription, resource_id, resource_path
from ....controllers.schema.conformance import (
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    unknown_action_error,
)
from ....controllers.schema.key_notation import key_text
from ....errors import (
    Cancelled,
    CoveyError,
    NoService,
    PluginError,
    ResourceExists,
    ResourceNotFound,
    Timeout,
    from_wire,
)
from ..messages import CallFailed, Change, Changed, ChangeOne, ChangeState
from ..settings import Settings
from .registry_cache import Resource
from .supervision import Supervision
from .validation import checked_answer

State = Literal["waiting", "calling", "writing", "over"]

TRANSITIONS: dict[tuple[State, str], State] = {
    ("waiting", "begun"): "calling",
    ("waiting", "refused"): "over",
    ("calling", "answered"): "writing",
    ("calling", "ran"): "over",
    ("calling", "refused"): "over",
    ("calling", "late"): "over",
    ("writing", "written"): "over",
    ("writing", "late"): "over",
}


class PendingChange(msgspec.Struct):
    """A change in progress. `until` is the deadline of its state and `order` the controller request id."""

    request: int
    cause: str
    question: ChangeOne
    path: str
    key: dict[str, Any]
    order: str
    until: float
    state: State = "waiting"
    values: dict[str, Any] = {}
    warnings: tuple[str, ...] = ()
    announced: bool = False

    def become(self, event: str) -> None:
        """Apply a state transition."""
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise ImpossibleTransition(f"{self.question.what} of {self.path}: '{event}' while {self.state}")
        self.state = after


class Changes:
    """This node's pending changes, in arrival order."""

    def __init__(self, node: int, settings: Settings, next_id: Callable[[], str]) -> None:
        self._node = node
        self._settings = settings
        self._next_id = next_id
        self.ongoing: list[PendingChange] = []
        self._late: dict[str, PendingChange] = {}

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        return min((change.until for change in self.ongoing if change.state != "waiting"), default=None)

    def ask(self, request: int, question: ChangeOne, cause: str, owner: Supervision | None) -> None:
        """Queue a change. Raises CoveyError if it is rejected immediately."""
        description = _description(question.cls, owner)
        if question.what == "define":
            key, values = checked_definition(description, question.values, question.as_text)
            path = resource_path(question.cls, resource_id(self._node, key))
        else:
            path, key, values = resource_path(question.cls, question.id), {}, {}
        self.ongoing.append(PendingChange(request, cause, question, path, key, self._next_id(), 0.0, values=values))

    def withdraw(self, run: str, reason: str) -> list[Effect]:
        """Drop a change that has not started."""
        for change in self.ongoing:
            if change.question.run == run and change.state == "waiting":
                name = change.question.action or change.question.what
                return self._refuse(
                    change, Cancelled(f"{name} was dropped from the queue: {reason}", "nothing was done")
                )
        return []

    def answered(self, now: float, supervision: Supervision, message: Changed | CallFailed) -> list[Effect] | None:
        """Handle a controller response. Returns None if it does not belong to a change."""
        change = next((one for one in self.ongoing if one.order == message.id and one.state == "calling"), None)
        late = self._late.pop(message.id, None)
        if change is None and late is None:
            return None
        if isinstance(message, CallFailed):
            details = {"controller": supervision.name} if message.code == NoService.code else {}
            failure = from_wire(message.code, message.reason, message.hint, details)
            return [] if change is None else self._refuse(change, failure)
        done = change or late
        assert done is not None
        known = supervision.classes.get(done.question.cls)
        if known is None:
            problem = PluginError(f"the controller no longer has a class {done.question.cls}", "the change was applied")
            return [] if change is None else self._refuse(change, problem)
        if done.question.what == "run":
            return self._ran(now, done, supervision, message) if change is not None else []
        self._take_over(now, done, supervision, known.description, message)
        if change is not None:
            change.become("answered")
            change.until = now + self._settings.write_deadline
        return []

    def tick(self, now: float, owner: Callable[[str], Supervision | None]) -> list[Effect]:
        """Start, complete and time out changes."""
        effects: list[Effect] = []
        busy: set[str] = set()
        for change in list(self.ongoing):
            supervision = owner(change.question.cls)
            if change.state == "waiting" and change.path not in busy and not _undiscovered(change, supervision):
                effects += self._begin(now, change, supervision)
            elif change.state == "waiting" and not change.announced:
                effects += self._queue(change, supervision)
            elif change.state == "writing" and (supervision is None or change.path not in supervision.backlog.values):
                change.become("written")
                effects += self._end(change, self._row(now, change, supervision))
            elif change.state in ("calling", "writing") and change.until <= now:
                effects += self._give_up(change)
            if change.state != "over":
                busy.add(change.path)
        return effects

    # --- inside -------------------------------------------------------------------------------------------------

    def _queue(self, change: PendingChange, supervision: Supervision | None) -> list[Effect]:
        """Announce a change that has to wait. An invalid action is refused now, since its caller may be detached."""
        question = change.question
        try:
            description = _description(question.cls, supervision)
            if question.what == "run":
                checked_arguments(description, _action(description, question), question.values, question.as_text)
        except CoveyError as problem:
            return self._refuse(change, problem)
        assert supervision is not None
        return self._announce(change, description, supervision)

    def _announce(self, change: PendingChange, description: ClassDescription, supervision: Supervision) -> list[Effect]:
        change.announced = True
        if not change.question.run:
            return []
        polled = supervision.poller.resources.get(change.path)
        key = change.key if polled is None else polled.resource.key
        action = description.action(change.question.action)
        begun = change.state != "waiting"
        state = ChangeState(change.question.run, begun, supervision.name, key, action.result if action else ())
        return [Notify("change_state", state)]

    def _begin(self, now: float, change: PendingChange, supervision: Supervision | None) -> list[Effect]:
        try:
            description = _description(change.question.cls, supervision)
            assert supervision is not None
            order = self._order(change, description, supervision)
        except CoveyError as problem:
            return self._refuse(change, problem)
        if change.announced:
            order = msgspec.structs.replace(order, recheck=change.question)
        change.become("begun")
        change.until = now + order.deadline + self._settings.change_margin
        call = Send(Address(f"controller.{supervision.name}"), order, change.cause)
        return [call, *self._announce(change, description, supervision)]

    def _order(self, change: PendingChange, description: ClassDescription, supervision: Supervision) -> Change:
        """Check what is asked for against what is there now; raises CoveyError."""
        question = change.question
        polled = supervision.poller.resources.get(change.path)
        deadline = self._settings.change_deadline
        if question.what == "define":
            if polled is not None:
                raise ResourceExists(f"{question.cls} '{key_text(change.key)}' already exists", "nothing was defined")
            arguments = {"cls": question.cls, "key": change.key, "values": change.values}
            return Change(change.order, "define", deadline, arguments)
        if polled is None:
            raise ResourceNotFound(f"there is no {question.cls} with the id {question.id}")
        change.key = polled.resource.key
        arguments = {"cls": question.cls, "key": change.key, "stored": polled.resource.attributes}
        match question.what:
            case "undefine":
                return Change(change.order, "undefine", deadline, arguments)
            case "set":
                change.values = checked_changes(description, question.values, question.as_text)
                return Change(change.order, "set", deadline, {**arguments, "values": change.values})
            case _:
                action = _action(description, question)
                given = checked_arguments(description, action, question.values, question.as_text)
                arguments |= {"name": action.name, "arguments": given} | ({"run": question.run} if question.run else {})
                return Change(
                    change.order, "action", polled.resource.deadline(action.name) or action.deadline, arguments
                )

    def _take_over(
        self,
        now: float,
        change: PendingChange,
        supervision: Supervision,
        description: ClassDescription,
        message: Changed,
    ) -> None:
        """Make what is known what the controller says; the writer then brings it into the registry."""
        if change.question.what == "undefine":
            supervision.undefined(now, change.path, message.at)
            return
        persistent, dynamic, complaints = checked_answer(
            description, message.attributes, message.findings, change.values
        )
        polled = supervision.poller.resources.get(change.path)
        before: Mapping[str, Any] = polled.resource.attributes if polled is not None else {}
        identity = change.path.rpartition("/")[2]
        resource = Resource(change.question.cls, identity, change.key, {**before, **persistent}, description.version)
        change.warnings = (*complaints, *supervision.amend(now, resource, dynamic, change.question.values))

    def _ran(self, now: float, change: PendingChange, supervision: Supervision, message: Changed) -> list[Effect]:
        description = supervision.classes[change.question.cls].description
        action = description.action(change.question.action)
        result: dict[str, Any] = {}
        warnings = [str(found.get("message", found)) for found in message.findings if isinstance(found, Mapping)]
        if action is not None:
            named = {found.get("attribute") for found in message.findings if isinstance(found, Mapping)}
            result, violations = check_result(description, action, message.result)
            warnings += [violation.message for violation in violations if violation.attribute not in named]
            supervision.affected(now, change.path, action.effects)
        change.become("ran")
        change.warnings = tuple(warnings)
        reply = {**self._place(change), "action": change.question.action, "result": result}
        if message.secret_fields:
            reply["secret_fields"] = list(message.secret_fields)
        return self._end(change, reply)

    def _place(self, change: PendingChange) -> dict[str, Any]:
        identity = change.path.rpartition("/")[2]
        return {"class": change.question.cls, "id": identity, "key": change.key, "node": self._node}

    def _row(self, now: float, change: PendingChange, supervision: Supervision | None) -> dict[str, Any]:
        polled = supervision.poller.resources.get(change.path) if supervision is not None else None
        attributes, age = dict(change.key), None
        if polled is not None:
            attributes |= polled.resource.attributes | polled.values
            age = round(polled.age(now), 3)
        return {
            **self._place(change),
            "attributes": attributes,
            "age_s": age,
            **(polled.unknown(now) if polled else {}),
        }

    def _give_up(self, change: PendingChange) -> list[Effect]:
        place = f"{change.question.what} of {change.question.cls} '{key_text(change.key)}'"
        if change.state == "calling":
            self._late[change.order] = change
            while len(self._late) > self._settings.late_changes:
                self._late.pop(next(iter(self._late)))
            problem = Timeout(f"{place}: the controller did not respond", "it may still complete")
        else:
            problem = Timeout(f"{place}: applied on node {self._node} but not in the registry yet", "still retrying")
        change.become("late")
        return self._end(change, problem)

    def _refuse(self, change: PendingChange, problem: CoveyError) -> list[Effect]:
        change.become("refused")
        return self._end(change, problem)

    def _end(self, change: PendingChange, result: Any) -> list[Effect]:
        self.ongoing.remove(change)
        if isinstance(result, dict):
            result["warnings"] = list(change.warnings)
        return [Reply(change.request, result, change.cause)]


def _action(description: ClassDescription, question: ChangeOne) -> Action:
    action = description.action(question.action)
    if action is None:
        raise unknown_action_error(description, question.action)
    return action


def _undiscovered(change: PendingChange, owner: Supervision | None) -> bool:
    """Whether a running controller has yet to say, in its first discovery, if the resource exists."""
    return owner is not None and owner.reachable and not owner.looked and change.path not in owner.poller.resources


def _description(cls: str, owner: Supervision | None) -> ClassDescription:
    if owner is None or cls not in owner.classes:
        raise ResourceNotFound(f"this node has no class '{cls}'", "see `covey resource classes`")
    return owner.classes[cls].description

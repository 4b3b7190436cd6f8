"""The lifecycle of set, define, undefine, restore and run requests.

Changes to one resource are serialized, and persistent changes complete once they are in the registry. Each request gets
exactly one reply. A late controller response still updates the local state.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

import msgspec
from covey.bus.machine import Address, Effect, ImpossibleTransition, Notify, Reply, Send
from covey.bus.messages import Role
from covey.components.interfaces.resources import ActionOutcome
from covey.components.resources.change_roles import require_role
from covey.components.resources.messages import CallFailed, Change, Changed, ChangeRequest, ChangeState
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.settings import Settings
from covey.controllers.packages.unshipped import is_unshipped
from covey.controllers.schema.classes import Action, ClassDescription, resource_path
from covey.controllers.schema.conformance import (
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    unknown_action_error,
)
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import Row
from covey.controllers.schema.values import octal_warnings
from covey.errors import (
    Cancelled,
    CoveyError,
    NoService,
    OtherKey,
    PluginError,
    Refused,
    ResourceExists,
    ResourceNotFound,
    Retry,
    ServiceDied,
    Timeout,
    from_wire,
)
from msgspec import UNSET

from .registry_cache import Resource
from .settling import Values
from .supervision import ControllerSupervisor
from .validation import validate_change_result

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
    """A change in progress. `expires_at` is the deadline of its state and `call_id` the controller request id."""

    request: int
    cause: str
    query: ChangeRequest
    path: str
    key: dict[str, Any]
    call_id: str
    expires_at: float
    state: State = "waiting"
    values: dict[str, Any] = {}
    warnings: tuple[str, ...] = ()
    returned: dict[str, Any] = {}
    announced: bool = False
    is_gone: bool = False
    """Whether the controller has responded that the resource no longer exists."""

    @property
    def resource_id(self) -> str:
        return self.path.rpartition("/")[2]

    def apply_event(self, event: str) -> None:
        """Apply a state transition."""
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise ImpossibleTransition(f"{self.query.what} of {self.path}: '{event}' while {self.state}")
        self.state = after


class ChangeQueue:
    """This node's pending changes, in arrival order."""

    def __init__(self, node: int, settings: Settings, next_id: Callable[[], str], versions: VersionTable) -> None:
        self._node = node
        self._versions = versions
        self._settings = settings
        self._next_id = next_id
        self.pending: list[PendingChange] = []
        self._timed_out: dict[str, PendingChange] = {}

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        return min((change.expires_at for change in self.pending if change.state != "waiting"), default=None)

    def submit(self, request: int, query: ChangeRequest, cause: str, owner: ControllerSupervisor | None) -> None:
        """Queue a change. Raises CoveyError if it is rejected immediately."""
        description = _require_description(query.cls, owner)
        if query.what == "define":
            key, values = checked_definition(description, query.values, query.as_text)
            path = resource_path(query.cls, description.id_of(self._node, key))
        else:
            path, key, values = resource_path(query.cls, query.id), {}, {}
        self.pending.append(PendingChange(request, cause, query, path, key, self._next_id(), 0.0, values=values))

    def withdraw(self, run: str, reason: str) -> list[Effect]:
        """Drop a change that has not started."""
        for change in self.pending:
            if change.query.run == run and change.state == "waiting":
                name = change.query.action or change.query.what
                return self._refuse(
                    change, Cancelled(f"{name} was dropped from the queue: {reason}", "nothing was done")
                )
        return []

    def handle_response(
        self, now: float, supervisor: ControllerSupervisor, message: Changed | CallFailed
    ) -> list[Effect] | None:
        """Handle a controller response. Returns None if it does not belong to a change."""
        change = next(
            (pending for pending in self.pending if pending.call_id == message.id and pending.state == "calling"), None
        )
        timed_out = self._timed_out.pop(message.id, None)
        if change is None and timed_out is None:
            return None
        if isinstance(message, CallFailed):
            return [] if change is None else self._handle_failure(now, change, supervisor, message)
        target = change or timed_out
        assert target is not None
        local_class = supervisor.classes.get(target.query.cls)
        if local_class is None:
            error = PluginError(f"the controller no longer has a class {target.query.cls}", "the change was applied")
            return [] if change is None else self._refuse(change, error)
        if target.query.what == "run":
            return self._finish_action(now, target, supervisor, message) if change is not None else []
        if target.query.cls in supervisor.role.unlisted:  # The term in which it began is over.
            return [] if change is None else self._refuse(change, _unstored_error(change))
        self._apply_result(now, target, supervisor, local_class.description, message)
        if change is not None:
            change.apply_event("answered")
            change.expires_at = now + self._settings.write_deadline
        return []

    def _handle_failure(
        self, now: float, change: PendingChange, supervisor: ControllerSupervisor, message: CallFailed
    ) -> list[Effect]:
        details: dict[str, Any] = {}
        if message.code == NoService.code:
            details["controller"] = supervisor.name
        if message.is_unavailable:
            details["unavailable"] = True
        if message.retry_after:
            details["after"] = message.retry_after
            supervisor.pause(now, [change.query.cls], message.retry_after, message.reason)
        elif message.code == OtherKey.code:
            supervisor.discover_since(now, now)
        elif not message.is_unavailable:
            _expect_despite_failure(now, change, supervisor, has_timed_out=message.code == Timeout.code)
        is_missing = message.is_unavailable and message.code == NoService.code
        if is_missing or message.code == ServiceDied.code:
            supervisor.handle_gone(now, message.reason)
        return self._refuse(change, from_wire(message.code, message.reason, message.hint, details))

    def tick(self, now: float, owner: Callable[[str], ControllerSupervisor | None]) -> list[Effect]:
        """Start, complete and time out changes."""
        effects: list[Effect] = []
        busy: set[str] = set()
        for change in list(self.pending):
            supervisor = owner(change.query.cls)
            is_next = change.state == "waiting" and change.path not in busy
            if change.state == "writing" and supervisor and change.query.cls in supervisor.role.standby:
                change.apply_event("late")
                effects += self._finish(change, _unstored_error(change))
            elif is_next and not _awaits_first_discovery(change, supervisor):
                effects += self._start(now, change, supervisor)
            elif change.state == "waiting" and not change.announced:
                effects += self._announce_queued(change, supervisor)
            elif change.state == "writing" and (supervisor is None or change.path not in supervisor.backlog.values):
                change.apply_event("written")
                effects += self._finish(change, self._build_row(now, change, supervisor))
            elif change.state == "writing" and change.expires_at <= now and _may_succeed_unstored(change, supervisor):
                change.apply_event("late")
                effects += self._finish(change, self._build_row(now, change, supervisor))
            elif change.state in ("calling", "writing") and change.expires_at <= now:
                if change.state == "calling" and supervisor is not None:
                    _expect_despite_failure(now, change, supervisor, has_timed_out=True)
                effects += self._time_out(change)
            if change.state != "over":
                busy.add(change.path)
        return effects

    def _announce_queued(self, change: PendingChange, supervisor: ControllerSupervisor | None) -> list[Effect]:
        """Announce a change that has to wait. An invalid action is refused now, since its caller may be detached."""
        query = change.query
        try:
            description = _require_description(query.cls, supervisor)
            if query.what == "run":
                checked_arguments(description, _require_action(description, query), query.values, query.as_text)
        except CoveyError as error:
            return self._refuse(change, error)
        assert supervisor is not None
        return self._announce(change, description, supervisor)

    def _announce(
        self, change: PendingChange, description: ClassDescription, supervisor: ControllerSupervisor
    ) -> list[Effect]:
        change.announced = True
        if not change.query.run:
            return []
        polled = supervisor.poller.resources.get(change.path)
        key = change.key if polled is None else polled.resource.key
        action = description.action(change.query.action)
        begun = change.state != "waiting"
        state = ChangeState(change.query.run, begun, supervisor.name, key, action.result if action else ())
        return [Notify("change_state", state)]

    def _start(self, now: float, change: PendingChange, supervisor: ControllerSupervisor | None) -> list[Effect]:
        try:
            description = _require_description(change.query.cls, supervisor)
            assert supervisor is not None
            self._require_authority(change.query.cls, supervisor)
            message = self._build_call(change, description, supervisor)
        except CoveyError as error:
            return self._refuse(change, error)
        change.warnings = tuple(_octal_warnings(description, change.query))
        recheck = change.query if change.announced else None
        message = msgspec.structs.replace(message, recheck=recheck, run=change.query.run)
        change.apply_event("begun")
        change.expires_at = now + message.deadline + self._settings.change_margin
        call = Send(Address(f"controller.{supervisor.name}"), message, change.cause)
        return [call, *self._announce(change, description, supervisor)]

    def _require_authority(self, cls: str, supervisor: ControllerSupervisor) -> None:
        """Raise CoveyError if another node may be changing the resources of a class, or has changed them unseen."""
        if dispute := self._versions.disputes.get(cls):
            raise Refused(dispute, "nothing was done; install the same version of its controller on all nodes")
        if cls in supervisor.role.unlisted:
            hint = f"nothing was done; see `covey plugin why {supervisor.name}`"
            raise Retry(supervisor.listing_problem(cls), hint, unavailable=True)

    def _build_call(
        self, change: PendingChange, description: ClassDescription, supervisor: ControllerSupervisor
    ) -> Change:
        """Validate the change against the current resource, and return the controller call. Raises CoveyError."""
        query = change.query
        polled = supervisor.poller.resources.get(change.path)
        require_role(query, description)  # The class may have changed while the request was queued.
        deadline = max(description.change_deadline or self._settings.change_deadline, self._settings.min_deadline)
        if query.what == "define":
            if supervisor.absences.is_in_doubt(change.path):
                message = f"{query.cls} '{key_text(change.key)}' may still exist, although it is no longer listed"
                raise ResourceExists(message, "nothing was defined; try again after the class's `settle` time")
            if polled is not None and not is_unshipped(description, polled.resource.attributes):
                raise ResourceExists(f"{query.cls} '{key_text(change.key)}' already exists", "nothing was defined")
            arguments: dict[str, Any] = {"cls": query.cls, "key": change.key, "values": change.values}
            return Change(change.call_id, "define", deadline, arguments)
        if query.what == "restore":  # The resource need not exist.
            change.key = query.values
            stored = polled.resource.attributes if polled else None
            arguments = {"cls": query.cls, "key": change.key, "point": query.action, "stored": stored}
            return Change(change.call_id, "restore", description.copy_deadline, arguments)
        has_key = query.values.keys() == set(description.key)
        if polled is None and query.what == "undefine" and has_key:
            change.key = query.values
            return Change(change.call_id, "undefine", deadline, {"cls": query.cls, "key": change.key})
        if polled is None:
            raise ResourceNotFound(f"there is no {query.cls} with the id {query.id}")
        change.key = polled.resource.key
        arguments = {"cls": query.cls, "key": change.key, "stored": polled.resource.attributes}
        match query.what:
            case "undefine":
                _require_removable(description, polled.resource.attributes, change.key, is_declared=has_key)
                return Change(change.call_id, "undefine", deadline, arguments)
            case "set":
                change.values = checked_changes(description, query.values, query.as_text)
                return Change(change.call_id, "set", deadline, {**arguments, "values": change.values})
            case _:
                action = _require_action(description, query)
                action_arguments = checked_arguments(description, action, query.values, query.as_text)
                arguments |= {"name": action.name, "arguments": action_arguments}
                if query.run:
                    arguments["run"] = query.run
                if query.role is not None and query.role < Role.ADMIN:
                    arguments["below_admin"] = True
                if query.process_tag:
                    arguments["process_tag"] = query.process_tag
                deadline = max(polled.resource.deadline(action.name) or action.deadline, self._settings.min_deadline)
                return Change(change.call_id, "action", deadline, arguments)

    def _apply_result(
        self,
        now: float,
        change: PendingChange,
        supervisor: ControllerSupervisor,
        description: ClassDescription,
        message: Changed,
    ) -> None:
        """Apply the controller's result to the local state, from which the writer updates the registry."""
        is_restore = change.query.what == "restore"
        if change.query.what == "undefine" or (is_restore and message.attributes is None):
            change.is_gone = True
            supervisor.handle_undefined(now, change.path, message.at)
            supervisor.expect(now, change.query.cls, change.path, None)
            return
        persistent, dynamic, warnings = validate_change_result(
            description, message.attributes, message.findings, change.values
        )
        change.returned = persistent | dynamic
        polled = supervisor.poller.resources.get(change.path)
        before: Mapping[str, Any] = polled.resource.attributes if polled is not None else {}
        attributes = {**before, **persistent}
        resource = Resource(change.query.cls, change.resource_id, change.key, attributes, description.version)
        names = _writable_among(description, persistent) if is_restore else change.query.values
        change.warnings += (*warnings, *supervisor.apply_change(now, resource, dynamic, names))
        changed = map(description.current_name, names)
        expected = {name: change.returned[name] for name in changed if name in change.returned}
        supervisor.expect(now, change.query.cls, change.path, expected)

    def _finish_action(
        self, now: float, change: PendingChange, supervisor: ControllerSupervisor, message: Changed
    ) -> list[Effect]:
        description = supervisor.classes[change.query.cls].description
        action = description.action(change.query.action)
        result: dict[str, Any] = {}
        findings = [finding for finding in message.findings if isinstance(finding, Mapping)]
        warnings = [str(finding.get("message", finding)) for finding in findings]
        if action is not None:
            reported_attributes = {finding.get("attribute") for finding in findings}
            result, violations = check_result(description, action, message.result)
            warnings += [
                violation.message for violation in violations if violation.attribute not in reported_attributes
            ]
            supervisor.refresh_after_action(now, change.path, action.effects)
        change.apply_event("ran")
        outcome = ActionOutcome(
            cls=change.query.cls,
            id=change.resource_id,
            key=change.key,
            node=self._node,
            action=change.query.action,
            result=result,
            secret_fields=list(message.secret_fields) or UNSET,
            warnings=[*change.warnings, *warnings],
        )
        return self._finish(change, outcome)

    def _build_row(self, now: float, change: PendingChange, supervisor: ControllerSupervisor | None) -> Row:
        polled = supervisor.poller.resources.get(change.path) if supervisor is not None else None
        identity = (change.query.cls, change.resource_id, change.key, self._node)
        warnings = list(change.warnings)
        if change.query.what == "restore":  # Its caller compares the controller's response with a later discovery.
            return Row(*identity, change.key | change.returned, None if change.is_gone else 0.0, warnings=warnings)
        if polled is None:
            return Row(*identity, dict(change.key), None, warnings=warnings)
        attributes = change.key | polled.attributes
        if not change.query.run:  # A declaration's normal form is what the controller returned, and not a later read.
            attributes |= change.returned
        return Row(*identity, attributes, round(polled.age(now), 3), **polled.unknown_fields(now), warnings=warnings)

    def _time_out(self, change: PendingChange) -> list[Effect]:
        subject = f"{change.query.what} of {change.query.cls} '{key_text(change.key)}'"
        if change.state == "calling":
            self._timed_out[change.call_id] = change
            while len(self._timed_out) > self._settings.max_late_changes:
                self._timed_out.pop(next(iter(self._timed_out)))
            error = Timeout(f"{subject}: the controller did not respond", "it may still complete")
        else:
            error = Timeout(f"{subject}: applied on its node but not in the registry yet", "still retrying")
        change.apply_event("late")
        return self._finish(change, error)

    def _refuse(self, change: PendingChange, error: CoveyError) -> list[Effect]:
        change.apply_event("refused")
        return self._finish(change, error)

    def _finish(self, change: PendingChange, result: Row | ActionOutcome | CoveyError) -> list[Effect]:
        self.pending.remove(change)
        return [Reply(change.request, result, change.cause)]


def was_unavailable(error: CoveyError) -> bool:
    """Return whether a change has not begun, because its controller was stopping or not running."""
    return "unavailable" in error.details


def _expect_despite_failure(
    now: float, change: PendingChange, supervisor: ControllerSupervisor, *, has_timed_out: bool
) -> None:
    """A change that has failed may have reached the backend, so it is too early to repeat or to undo it."""
    if has_timed_out and change.query.what != "run":
        supervisor.note_timeout(now, change.path)
    expected: dict[str, Values] = {"define": {}, "set": change.values, "undefine": None}
    if change.query.what in expected:
        supervisor.expect(now, change.query.cls, change.path, expected[change.query.what])


def _may_succeed_unstored(change: PendingChange, supervisor: ControllerSupervisor | None) -> bool:
    """Return whether a change that the controller has made may be reported as a success before the registry has it.

    This is allowed only for a change that a declaration has caused, which is one without a `run` id. The node verifies
    such a change by its own discovery, and reporting an error would cause the change to be undone.

    It is never allowed for a cluster-scoped class. Only one node at a time may change such a class, and only the
    registry write proves that this node still had that right.
    """
    local_class = supervisor.classes.get(change.query.cls) if supervisor else None
    is_from_declaration = not change.query.run
    return is_from_declaration and local_class is not None and not local_class.description.cluster_scoped


def _unstored_error(change: PendingChange) -> Timeout:
    """Return the error for a change that was made, but whose node has stopped acting before it was stored."""
    subject = f"{change.query.what} of {change.query.cls} '{key_text(change.key)}'"
    message = f"{subject}: applied, but its node stopped being the actor before that was in the registry"
    return Timeout(message, "the next actor discovers the result; check it, and repeat the change if necessary")


def _writable_among(description: ClassDescription, values: Mapping[str, Any]) -> list[str]:
    return [attribute.name for attribute in description.attributes if attribute.writable and attribute.name in values]


def _require_action(description: ClassDescription, query: ChangeRequest) -> Action:
    action = description.action(query.action)
    if action is None:
        raise unknown_action_error(description, query.action)
    return action


def _octal_warnings(description: ClassDescription, query: ChangeRequest) -> Iterator[str]:
    action = description.action(query.action)
    for name, value in query.values.items():
        field = action.argument(name) if action else description.attribute(description.current_name(name))
        yield from octal_warnings(value, field)


def _require_removable(
    description: ClassDescription, attributes: Mapping[str, Any], key: Mapping[str, Any], *, is_declared: bool
) -> None:
    """Raise Refused for a plugin that would remain. A declaration may repeat a removal whose outcome is unknown."""
    if is_unshipped(description, attributes) and not is_declared:
        hint = "uninstall it with pip and run `covey reload`, or stop it with `covey plugin block`"
        raise Refused(f"the cluster has not shipped the plugin {key_text(key)}", hint)


def _awaits_first_discovery(change: PendingChange, owner: ControllerSupervisor | None) -> bool:
    """Return whether the resource may still turn up in the first discovery of its running controller."""
    if owner is not None and owner.is_taking_over(change.query.cls):
        return True
    return (
        owner is not None
        and owner.reachable
        and not owner.has_attempted_discovery
        and change.path not in owner.poller.resources
    )


def _require_description(cls: str, owner: ControllerSupervisor | None) -> ClassDescription:
    if owner is None or cls not in owner.classes:
        raise ResourceNotFound(f"this node has no class '{cls}'", "see `covey resource classes`")
    return owner.classes[cls].description

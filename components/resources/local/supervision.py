"""Supervision of one controller: its state, calls, timeouts and backoff.

At most one describe or discover call is in flight. A call that times out counts as failed, but its late response is
accepted, and the next call waits up to twice the timeout for it. Read errors fail the controller only if every resource
fails. A discovery that fails for some classes is applied to the others, and retried like one that failed.
A discovery calls the backend about every class, so it waits while any class is paused, unless an operator asks for it.

A controller is *expected* from its start, or from an exit after it has worked, until its first discovery ends. It must
appear within `appear_deadline`, and its calls have their own deadlines. Further exits do not extend that time.
"""

from collections.abc import Callable, Collection, Mapping
from enum import Enum, auto
from typing import Any, Literal, NamedTuple

from covey.bus.machine import Address, Effect, ImpossibleTransition, Notify, Send
from covey.components.resources.messages import (
    AwaitReports,
    CallFailed,
    Describe,
    Described,
    Discover,
    Discovered,
    ReadResult,
    Reported,
    Term,
)
from covey.components.resources.settings import Settings
from covey.controllers.schema.catalog import Catalog
from covey.controllers.schema.queries import ControllerSummary
from covey.errors import CycleError, Gone, PluginError, Timeout

from .outstanding import OutstandingCalls
from .polling import Poller
from .registry_cache import Resource
from .resource_table import ResourceTable, StoredListing, StoredValue
from .settling import Values
from .validation import MAX_FAILURE_LENGTH, LocalClass, decode_classes, validate_read

State = Literal["starting", "discovering", "running", "failed"]
"""A controller is *starting* until it has described its classes and the dependencies of its first discovery are ready.

It has *failed* if its last call or a background task has, or if no resource is readable.
"""
Outcome = Literal["done", "failed"]

TRANSITIONS: dict[tuple[State, str], State] = {
    ("starting", "appeared"): "starting",
    ("starting", "described"): "discovering",
    ("starting", "failed"): "failed",
    ("starting", "yielded"): "running",
    ("discovering", "appeared"): "starting",
    ("discovering", "discovered"): "running",
    ("discovering", "failed"): "failed",
    ("running", "appeared"): "starting",
    ("running", "described"): "discovering",  # It had yielded its classes, and the other controller has dropped them.
    ("running", "due"): "discovering",
    ("running", "failed"): "failed",
    ("running", "unreadable"): "failed",
    ("running", "yielded"): "running",
    ("failed", "appeared"): "starting",
    ("failed", "described"): "discovering",
    ("failed", "due"): "discovering",
    ("failed", "discovered"): "running",
    ("failed", "recovered"): "running",
    ("failed", "failed"): "failed",
    ("failed", "yielded"): "running",
}

PROCESS_DOWN_CODES = ("bus.no_service", "bus.service_died", "bus.connection_lost")
"""Errors that mean the controller's process is down. The DCM restarts it."""

NOT_DISCOVERED = "its first discovery has not finished"

DOUBTFUL_READ_PAUSE_SECONDS = 30.0
"""When a resource that seems to be gone is read again, if it has no poll interval."""

METHOD_BY_CALL_KIND = {"describe": "classes", "discover": "discover"}
"""The RPC method for each kind of call."""


class Stage(Enum):
    """How far a controller's process has come. Unlike `State`, it goes back only if the process exits or restarts."""

    NOT_STARTED = auto()  # The DCM could not start it, so it is not called.
    UNDESCRIBED = auto()  # Its classes have not been accepted yet.
    AWAITING_DEPENDENCIES = auto()  # It is described, and is not called until `start_first_discovery`.
    FIRST_DISCOVERY = auto()  # Discoveries have begun, but none was applied, except from the controller's cache.
    DISCOVERED = auto()  # A discovery was applied, although later ones may have failed.


class NextCall(Enum):
    """Why the next describe or discover call is made."""

    SCHEDULED = auto()  # It is made at `next_call_at`, or when the last pause ends.
    FOLLOW_UP = auto()  # The discovery in flight may be outdated, so another is due as soon as it is applied.
    REFRESH = auto()  # An operator has asked for it, so no pause holds it back.


class Call(NamedTuple):
    """A call in flight."""

    id: str
    kind: Literal["describe", "discover"]
    expires_at: float
    timeout: float


class ControllerSupervisor:
    """The state of one local controller.

    `attempt` counts the describe and discover calls. `finished_attempt` is the last one that failed or whose discovery
    is in the registry, and `outcome` says which. `overdue_call` has timed out, but may still respond.
    """

    def __init__(
        self,
        name: str,
        node: int,
        settings: Settings,
        next_id: Callable[[], str],
        poller: Poller,
        stored: StoredValue,
        list_stored: StoredListing,
    ) -> None:
        self.name = name
        self.state: State = "starting"
        self.reason = ""
        self.classes: dict[str, LocalClass] = {}
        self.options_digest = ""  # Identifies the options with which the controller has described those classes.
        self.poller = poller
        self._table = ResourceTable(node, settings.max_resources, poller, stored, list_stored)
        self.backlog = self._table.backlog
        self.role = self._table.role
        self.recent_changes = self._table.recent_changes
        self.absences = self._table.absences
        self.outstanding = OutstandingCalls()
        self.discover_deadline = settings.discover_deadline
        self.progress_at = float("-inf")
        self.listed_at = float("-inf")  # When the last discovery that was applied began.
        self.attempt = 0
        self.finished_attempt = 0
        self.outcome: Outcome | None = None
        self.failures = 0
        self.call: Call | None = None
        self.overdue_call: Call | None = None
        self.next_call_at: float | None = None
        self._settings = settings
        self._next_id = next_id
        self._stage = Stage.UNDESCRIBED
        self._next_call = NextCall.SCHEDULED
        self._last_event = ""  # The event in `TRANSITIONS` that has led to the state.
        self._last_report: dict[str, Any] = {}
        self._restart_deadline: float | None = None  # Set after its process has exited.
        self._expected_by: float | None = None  # When an expected controller must have appeared.
        self._effects: list[Effect] = []
        self._unwritten_attempt = 0  # The attempt whose discovery is in the backlog, or 0.
        self._listing_failure = ""  # The error of a call, or the exit, since the last discovery that was applied.
        self._call_started_at = float("-inf")
        self._pushes = False
        self._setup_hooks = 0
        self._first_attempt_of_term = 0
        self._task_failure = ""  # Why background tasks are down. Discoveries and reads go on meanwhile.
        self._hang_reason = ""  # The last timeout that the controller itself reported, with the line where it hung.
        self._report_poll_id = ""
        self._next_report_poll_at: float | None = None

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [self._next_allowed_call_at, self.call.expires_at if self.call else None, self._next_report_poll_at]
        if self.reachable:  # Requested reads wait until the controller is reachable.
            times.append(self.poller.deadline)
        return min((time for time in times if time is not None), default=None)

    @property
    def has_attempted_discovery(self) -> bool:
        """Whether a discovery has succeeded or failed since the controller appeared."""
        return self.outcome is not None or self._unwritten_attempt > 0

    @property
    def undiscovered(self) -> Mapping[str, str]:
        """The error of each class that the last discovery left out, with "" for those that are not described."""
        return self._table.undiscovered if self._stage is Stage.DISCOVERED else {}

    @property
    def has_discovered(self) -> bool:
        """Whether a discovery has been applied since the controller appeared."""
        return self.state == "running" or self._stage is Stage.DISCOVERED

    @property
    def reachable(self) -> bool:
        """Whether the controller is running and can be asked to read."""
        return self._stage not in (Stage.NOT_STARTED, Stage.UNDESCRIBED)

    @property
    def awaits_dependencies(self) -> bool:
        """Whether the first discovery waits for other controllers."""
        return self._stage is Stage.AWAITING_DEPENDENCIES

    @property
    def is_expected(self) -> bool:
        """Whether the controller is starting or restarting, and has missed no deadline."""
        return self._expected_by is not None

    @property
    def confirms_absences(self) -> bool:
        """Whether a missing resource may need a second discovery before it counts as gone (see `absences.py`).

        That is so if any class has a `settle` time. The caller must then delay discoveries until the node has loaded
        its stored resources from the registry, because those show which resources a discovery has missed.
        """
        return bool(self._table.settle_by_class)

    def is_duplicate(self, path: str) -> bool:
        """Whether the last discovery has listed several objects with a resource's key."""
        return path in self._table.duplicates

    def has_listed(self, cls: str) -> bool:
        """Whether the resources of a class are current, so that one that is missing is gone."""
        if cls in self.role.unlisted:
            return False
        if self.undiscovered:
            return cls in self.classes and cls not in self.undiscovered
        return self.state == "running"

    def listing_problem(self, cls: str) -> str:
        """Return why the last discovery of a class failed or may lack a resource, or ""."""
        if cls in self.role.standby:
            return f"controller {self.name}: this node is not the actor"
        if pause := self.poller.pauses.get(cls):
            return f"controller {self.name}: {pause.reason}"
        if reason := self._listing_failure or self.undiscovered.get(cls):
            return f"controller {self.name}: {reason}"
        if self._stage is not Stage.DISCOVERED or cls in self.role.unlisted:
            return f"controller {self.name}: {NOT_DISCOVERED}"
        if cls in self._table.incomplete_classes:
            return f"controller {self.name}: the last discovery of {cls} was partial"
        return ""

    def is_taking_over(self, cls: str) -> bool:
        """Whether this node has become the actor of a class, and its first discovery has neither ended nor failed."""
        if cls not in self.role.unlisted or cls in self.role.standby:
            return False
        return self.finished_attempt < self._first_attempt_of_term

    @property
    def fails_as_actor(self) -> bool:
        """Whether a class of the present term cannot be discovered, or none of the term's resources can be read."""
        classes = self.role.classes - self.role.standby
        if not classes.isdisjoint(self.poller.pauses):
            return False  # The backend has responded, and the next actor would not know that it wants a pause.
        if self._listing_failure or not classes.isdisjoint(self._table.undiscovered):
            return True
        own = (each for each in self.poller.resources.values() if each.resource.cls in classes)
        failures = [each.failures for each in own if each.poll_interval is not None]
        return bool(failures) and all(failures)

    def begin_term(self, now: float, term: Term) -> None:
        """Begin to act for the cluster-scoped classes, with a discovery."""
        if self.reachable:
            self.role.begin_term(term)
            self._first_attempt_of_term = self.attempt + 1
            self._rediscover(now)

    def end_term(self, now: float) -> None:
        """Stop acting. A discovery follows, since the failures of the term no longer concern this node."""
        if self.role.term is not None:
            self._table.end_term()
            self._rediscover(now)

    def failure_of(self, resource: Resource) -> str:
        """Return the failure of the controller if it concerns this resource, or ""."""
        if self.state != "failed":
            return ""
        return self._table.failure_of(resource) if self.undiscovered else self.reason

    def status(self) -> ControllerSummary:
        return ControllerSummary(
            name=self.name,
            state="failed" if self._task_failure else self.state,
            reason="; ".join(filter(None, (self._task_failure, self.reason))),
            classes=sorted(self.classes),
            resources=len(self.poller.resources),
        )

    def handle_appeared(self, now: float) -> None:
        """Restart discovery after the service registers. Known resources remain in the meantime."""
        if self.state == "starting" and self.call is not None:
            return
        if self._stage is Stage.DISCOVERED:  # It has restarted, and its exit went unnoticed.
            self._expected_by = now + self._settings.appear_deadline
        self._begin_start()
        self.next_call_at = now

    def _begin_start(self) -> None:
        self._apply_event("appeared")
        self._listing_failure = ""
        self._unwritten_attempt = 0  # The backlog itself stays valid until the next discovery.
        self.call = self.overdue_call = self.outcome = None
        self._forget_process()

    def handle_started(self, now: float) -> None:
        """Start the timeout for the service to register."""
        self._begin_start()
        self.next_call_at = self._expected_by = now + self._settings.appear_deadline

    def handle_gone(self, now: float, reason: str, is_blocked: bool = False) -> None:
        """Mark the controller as failed. Retry with backoff, in case its return is missed."""
        if self.reachable or self.state == "starting":
            self._fail(now, reason, process_down=True)
        if is_blocked:
            self._expected_by = None

    def handle_not_started(self, reason: str) -> None:
        """Record that the DCM could not start the controller. No calls are made until it appears."""
        self._apply_event("failed")
        self._stage = Stage.NOT_STARTED
        self.reason = reason
        self.outcome = "failed"

    def refresh(self, now: float) -> int:
        """Read all resources and start a discovery unless one is in flight. Return the attempt to wait for."""
        self.poller.read_all(now)
        if self.call is not None or self.overdue_call is not None or self._stage is Stage.NOT_STARTED:
            return self.attempt
        if not self.awaits_dependencies:
            self.next_call_at = now
            self._next_call = NextCall.REFRESH
        return self.attempt + 1

    def rediscover(self, now: float) -> None:
        """Discover again, because resources are known to have changed."""
        if self._stage is not Stage.NOT_STARTED:
            self._rediscover(now)

    def pause(self, now: float, classes: Collection[str], seconds: float, reason: str) -> None:
        """Make no call of covey's own about some classes for a while."""
        for cls in classes:
            self.poller.pause(cls, now + seconds, reason)

    def discover_since(self, now: float, since: float) -> None:
        """Make sure that a discovery begins at or after `since`."""
        if self.reachable and self._call_started_at < since:
            self._rediscover(now)

    def handle_described(self, now: float, message: Described, catalog: Catalog) -> bool:
        """Register the classes and return whether that succeeded. Discovery does not start yet."""
        if not self._finish_call(message.id, "describe"):
            return False
        try:
            classes = decode_classes(self.name, message.classes, self._settings)
        except ValueError as error:
            self._fail(now, f"invalid class descriptions: {error}")
            return False
        try:
            catalog.add(self.name, [local_class.description for local_class in classes.values()])
        except (PluginError, CycleError) as error:
            self._fail(now, error.message)
            return False
        self.classes = self.poller.classes = classes
        self.options_digest = message.options_digest
        self.role.set_classes([name for name, each in classes.items() if each.description.cluster_scoped])
        self._table.end_term()  # A class may have belonged to this node until now.
        self.discover_deadline = max(
            message.discover_deadline or self._settings.discover_deadline, self._settings.min_deadline
        )
        self.poller.single_threaded = message.single_threaded
        self._pushes = message.pushes
        self._setup_hooks = message.setup_hooks
        self._stage = Stage.AWAITING_DEPENDENCIES
        self._restart_deadline = None
        self.next_call_at = None
        return True

    def yield_classes(self, message: Described, reason: str) -> None:
        """Leave the described classes to another controller. This one then runs without classes, and is not called."""
        if self._finish_call(message.id, "describe"):
            self._apply_event("yielded")
            self._expected_by = None
            self.reason, self.outcome, self.finished_attempt = reason, "done", self.attempt

    def start_first_discovery(self, now: float) -> None:
        """Start the discovery that was waiting for dependencies."""
        self._stage = Stage.FIRST_DISCOVERY
        self._apply_event("described")
        self._start_call(now, "discover")

    def handle_discovered(self, now: float, message: Discovered) -> None:
        """Validate a page of a discovery. After the last one, apply it and queue it for the registry."""
        call = self.call or self.overdue_call
        if call is None or (call.id, call.kind) != (message.id, "discover"):
            return
        self.progress_at = now
        count, limit = self._table.discovered_count + len(message.found), self._settings.max_resources
        if count > limit:
            self._fail(now, f"found {count} resources, the limit is {limit}; nothing was stored")
            return
        if message.cached:  # It is from before this node's term.
            self.role.ignored = self.role.classes
        self._table.add_page(message.found, message.findings)
        if message.more:
            if self.call is not None:
                self.call = call._replace(expires_at=max(call.expires_at, now + self._settings.discover_deadline))
            return
        self._finish_discovery(now, message)

    def _finish_discovery(self, now: float, message: Discovered) -> None:
        """Apply a complete discovery, and schedule the next one."""
        self.call = self.overdue_call = None
        self.reason = self._table.end_discovery(now, message.at, self._call_started_at)
        if not message.cached:
            self.outstanding.compare(self._call_started_at, message.outstanding)
        self._unwritten_attempt = self.attempt
        intervals = [
            local_class.discover_every for local_class in self.classes.values() if local_class.discover_every > 0
        ]
        if failed := self._table.undiscovered:
            self._apply_event("failed")
            self.reason = "; ".join(dict.fromkeys(failed.values()))
            self.failures += 1
            if failed.keys() & self.classes.keys():  # A retry cannot help a class that is not described.
                intervals.append(self._settings.backoff(self.failures))
        else:
            self._apply_event("discovered")
            self.failures = 0
        if self._next_call is NextCall.FOLLOW_UP or message.cached:
            intervals.append(0.0)
        self.next_call_at = now + min(intervals) if intervals else None
        self._look_again(now)
        for path in sorted(self.recent_changes.settling_paths()):  # A change of a dynamic attribute shows in a read.
            self.poller.request_read(path)
        if not message.cached:
            self._stage = Stage.DISCOVERED
            self.listed_at = self._call_started_at
            self._listing_failure = ""
            self._expected_by = None
        if self._pushes and self._stage is Stage.DISCOVERED and not self._report_poll_id:
            self._next_report_poll_at = now

    def apply_change(
        self, now: float, resource: Resource, values: Mapping[str, Any], names: Collection[str]
    ) -> list[str]:
        """Apply a set or define of the attributes `names`, queue it for the registry, and return warnings."""
        polled = self.poller.resources.get(resource.path)
        # A discovery in flight has older data, and `reason` may mention an unapplied value that this change replaces.
        if self._discovering or (polled is not None and polled.resource.unapplied):
            self._rediscover(now)
        return self._table.apply_change(now, resource, values, names)

    def expect(self, now: float, cls: str, path: str, values: Values) -> None:
        """Give a change the `settle` time of its class to appear."""
        if cls in self.classes and (settle := self.classes[cls].description.settle):
            self.recent_changes.expect(now, path, values, settle)
            if values is None:
                self.absences.forget(path)
            self._look_again(now)

    def note_timeout(self, now: float, path: str) -> None:
        """Note that a change has timed out, and discover until its call has returned."""
        self.outstanding.note_timeout(now, path)
        self._look_again(now)

    def _look_again(self, now: float) -> None:
        """Schedule a discovery if a change has yet to appear, an absence to be confirmed, or a call to return."""
        for awaited in (self.recent_changes, self.absences, self.outstanding):
            if (look_at := awaited.next_look_at(now)) is not None:
                self._rediscover(now, max(look_at - now, 0.0))

    def handle_undefined(self, now: float, path: str, at: str) -> None:
        """Remove a resource together with the values that were set."""
        self._table.remove(now, path, at, undefined=True)
        if self._discovering:
            self._rediscover(now)

    def handle_reported(self, now: float, message: Reported) -> None:
        """Apply what the controller pushed."""
        if message.id != self._report_poll_id:
            return
        self._report_poll_id, self._next_report_poll_at = "", now + self._settings.report_pause
        self._task_failure = message.task_failure[:MAX_FAILURE_LENGTH]
        warning = self._table.apply_reports(now, message)
        self.reason = self.reason or warning
        if message.lost:
            self._rediscover(now)

    def refresh_after_action(self, now: float, path: str, effects: Collection[str]) -> None:
        """Read or rediscover the attributes that an action may have changed."""
        polled = self.poller.resources.get(path)
        if polled is None or not effects:
            return
        self.poller.request_read(path, force_new=True)
        declared = [self.classes[polled.resource.cls].description.attribute(name) for name in effects]
        if any(attribute is not None and attribute.kind == "persistent" for attribute in declared):
            self._rediscover(now)

    def handle_backlog_progress(self, now: float, progress: bool) -> None:
        """Finish the attempt if its discovery is fully stored. `progress` means that more of it was stored."""
        if progress:
            self.progress_at = now
        if self._unwritten_attempt and not self.backlog.awaited:
            if self._unwritten_attempt >= self.finished_attempt:
                self.finished_attempt = self._unwritten_attempt
                self.outcome = "failed" if self._table.undiscovered else "done"
            self._unwritten_attempt = 0

    def handle_read_result(self, now: float, message: ReadResult) -> None:
        """Handle a read response."""
        polled = self.poller.resource_of_read(message.id)
        local_class = self.classes.get(polled.resource.cls) if polled is not None else None
        if local_class is None:
            self.poller.handle_read_failure(now, message.id, "the resource no longer exists")
            return
        reading = validate_read(local_class, message.attributes, message.findings)
        self.poller.handle_read_result(now, message.id, reading)
        self.reason = self.reason or reading.warning

    def handle_call_failure(self, now: float, message: CallFailed) -> None:
        process_down = message.code in PROCESS_DOWN_CODES
        is_resource_gone = message.code == Gone.code and self._stage is Stage.DISCOVERED
        call = self.call or self.overdue_call
        if message.retry_after:
            self.pause(now, self._classes_of_call(message.id), message.retry_after, message.reason)
        if call is not None and message.id == call.id and message.code == Timeout.code:
            self._hang_reason = _failure_reason(call, message.reason)
        if self.call is not None and message.id == self.call.id:
            reason = message.reason if process_down else _failure_reason(self.call, message.reason)
            self._fail(now, reason, process_down)
        elif self.overdue_call is not None and message.id == self.overdue_call.id:
            # The call already counted as failed at its deadline, and the next attempt no longer has to wait for it.
            # The controller's own error is more useful, because it names the line where the call hung.
            self.reason = _failure_reason(self.overdue_call, message.reason)
            self.overdue_call = None
            self.next_call_at = now + self._settings.backoff(self.failures)
        elif message.id == self._report_poll_id:  # Reports may have been lost with the response.
            self._report_poll_id = ""
            if process_down:
                self.handle_gone(now, message.reason)
            else:
                self._next_report_poll_at = now + self._settings.backoff_first
                self._rediscover(now, self._settings.backoff_first)
        elif is_resource_gone and (polled := self.poller.resource_of_read(message.id)):
            self._handle_gone_resource(now, polled.resource.path, message)
        else:
            self.poller.handle_read_failure(now, message.id, message.reason)
            if process_down:
                self.handle_gone(now, message.reason)

    def _classes_of_call(self, call_id: str) -> Collection[str]:
        """Return the classes that a discovery or a read is about."""
        call = self.call or self.overdue_call
        if call is not None and call.id == call_id:
            return self.classes.keys()
        polled = self.poller.resource_of_read(call_id)
        return [polled.resource.cls] if polled else []

    def _handle_gone_resource(self, now: float, path: str, message: CallFailed) -> None:
        """Remove a resource whose read has raised Gone, unless the backend may only be late."""
        if self.recent_changes.is_recent(now, path):
            self.poller.postpone_read(message.id, now + self._settings.backoff_first)
            return
        if self.poller.is_read_outdated(message.id):
            self.poller.discard_read(message.id)
            return
        was_in_doubt = self.absences.is_in_doubt(path)
        self.absences.note_missing(now, path)
        if not self.absences.is_in_doubt(path):
            self._table.remove(now, path, self.poller.format_time(now))
            self.poller.discard_read(message.id)
            return
        # Discoveries decide whether it is gone. Until then, its last values must not pass for current ones.
        polled = self.poller.resources[path]
        self.poller.mark_one_unreadable(now, polled, "it seems to be gone, which is not confirmed yet")
        self.poller.postpone_read(message.id, now + (polled.poll_interval or DOUBTFUL_READ_PAUSE_SECONDS))
        if not was_in_doubt:
            self._look_again(now)

    def tick(self, now: float) -> list[Effect]:
        """Expire overdue calls, start those that are due, and return the effects."""
        if self.call is not None and self.call.expires_at <= now:
            call = self.call
            reason = f"{METHOD_BY_CALL_KIND[call.kind]}: timed out after {call.timeout:g} s"
            hung_before = bool(self._hang_reason) and self.reason == self._hang_reason
            self._fail(now, self._hang_reason if hung_before else reason)
            self.overdue_call = call
            self.next_call_at = now + 2 * call.timeout
        self.poller.end_expired_pauses(now)
        call_at = self._next_allowed_call_at
        if self.call is None and call_at is not None and call_at <= now:
            if self.reachable:
                self._apply_event("due")
            self._start_call(now, "discover" if self.reachable else "describe")
        if self._next_report_poll_at is not None and self._next_report_poll_at <= now:
            self._report_poll_id, self._next_report_poll_at = self._next_id(), None
            self._effects.append(Send(Address(f"controller.{self.name}"), AwaitReports(self._report_poll_id)))
        reads = self.poller.tick(now) if self.reachable else []
        self._update_state_from_reads()
        effects = [*self._effects, *reads, *self._report_state()]
        self._effects.clear()
        return effects

    @property
    def _next_allowed_call_at(self) -> float | None:
        """When the next describe or discover call is due, and no pause holds it back."""
        if self.next_call_at is None or self._next_call is NextCall.REFRESH:
            return self.next_call_at
        return max([self.next_call_at, *(pause.until for pause in self.poller.pauses.values())])

    @property
    def _discovering(self) -> bool:
        call = self.call or self.overdue_call
        return call is not None and call.kind == "discover"

    def _rediscover(self, now: float, delay: float = 0.0) -> None:
        if self.call is not None or self.overdue_call is not None:
            self._next_call = NextCall.FOLLOW_UP
        elif not self.awaits_dependencies:
            self.next_call_at = now + delay if self.next_call_at is None else min(self.next_call_at, now + delay)

    def _forget_process(self) -> None:
        self._stage = Stage.UNDESCRIBED
        self._task_failure = ""
        self._report_poll_id, self._next_report_poll_at = "", None
        self.poller.stop()
        self._table.end_term()

    def _apply_event(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise ImpossibleTransition(f"controller {self.name}: '{event}' while {self.state} ({self.reason})")
        self.state = after
        self._last_event = event

    def _start_call(self, now: float, kind: Literal["describe", "discover"]) -> None:
        deadlines = {"describe": self._settings.describe_deadline, "discover": self.discover_deadline}
        if self._stage is not Stage.DISCOVERED:  # The set-up hooks run first, and the controller times each itself.
            deadlines["discover"] += self._setup_hooks * self.discover_deadline
        self.attempt += 1
        self._call_started_at = now
        self.call = Call(self._next_id(), kind, now + deadlines[kind], deadlines[kind])
        self.overdue_call = None
        self.next_call_at = None
        self._next_call = NextCall.SCHEDULED
        self._table.begin_discovery()
        message = Describe(self.call.id) if kind == "describe" else Discover(self.call.id, self.call.timeout)
        self._effects.append(Send(Address(f"controller.{self.name}"), message))

    def _finish_call(self, response_id: str, kind: str) -> bool:
        """End the current or overdue call if the response belongs to it, and return whether it does."""
        call = self.call or self.overdue_call
        if call is None or call.id != response_id or call.kind != kind:
            return False
        self.call = self.overdue_call = None
        return True

    def _fail(self, now: float, reason: str, process_down: bool = False) -> None:
        self._apply_event("failed")
        self.reason = self._listing_failure = reason
        self.call = self.overdue_call = None
        self.failures += 1
        self.next_call_at = now + self._settings.backoff(self.failures)
        self._update_expectation(now, process_down)
        if process_down and self.reachable:
            self._restart_deadline = now + self._settings.appear_deadline
        elif not process_down or (self._restart_deadline is not None and self._restart_deadline <= now):
            self._restart_deadline = None
        if process_down:
            self._forget_process()
        self.poller.mark_unreadable(now, reason, except_polled=self._stage is Stage.DISCOVERED)
        self.finished_attempt = self.attempt
        self.outcome = "failed"

    def _update_expectation(self, now: float, process_down: bool) -> None:
        """Decide whether the controller is expected after a failure, and if so, call it by its deadline."""
        if process_down and self._stage is Stage.DISCOVERED:
            self._expected_by = now + self._settings.appear_deadline
        if self._expected_by is None:
            return
        if not process_down or self._expected_by <= now:
            self._expected_by = None
        elif self.next_call_at is not None:
            self.next_call_at = min(self.next_call_at, self._expected_by)

    def _update_state_from_reads(self) -> None:
        if self.state == "running" and self.poller.all_reads_failing:
            self._apply_event("unreadable")
            self.reason = self.poller.reason
        elif self._last_event == "unreadable" and not self.poller.all_reads_failing:
            self._apply_event("recovered")
            self.reason = ""

    def _report_state(self) -> list[Effect]:
        """Report a changed state to the DCM. A failed controller stays failed until a discovery succeeds."""
        recovering = self.state == "discovering" and self._last_report.get("state") == "failed"
        if self.state == "starting" or recovering or self.awaits_dependencies:
            return []
        state = "failed" if self.state == "failed" or self._task_failure else "running"
        reason = self.status().reason or ("" if state == "failed" else self.poller.reason)
        report: dict[str, Any] = {"name": self.name, "state": state, "reason": reason, "classes": sorted(self.classes)}
        if self._restart_deadline is not None:
            report["exited"] = True
        if report == self._last_report:
            return []
        self._last_report = report
        return [Notify("plugin_state", report)]


def _failure_reason(call: Call, reason: str) -> str:
    return f"discover: {reason.removeprefix('discover: ')}" if call.kind == "discover" else reason

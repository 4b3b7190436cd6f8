"""Supervision of one controller: its state, calls, timeouts and backoff.

At most one describe or discover call is in flight. A call that times out counts as failed, but its late response is
accepted, and the next call waits up to twice the timeout for it. Read errors fail the controller only if every resource
fails. A discovery that fails for some classes is applied to the others, and retried like one that failed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal, NamedTuple

from ....bus.machine import Address, Effect, ImpossibleTransition, Notify, Send
from ....controllers.schema.catalog import Catalog
from ....errors import CycleError, Gone, PluginError
from ..messages import AwaitReports, CallFailed, Describe, Described, Discover, Discovered, Reported, Values
from ..settings import Settings
from .polling import Poller
from .registry_cache import Resource
from .resource_table import ResourceTable, StoredValue
from .validation import KnownClass, checked_values, known_classes

State = Literal["starting", "discovering", "running", "failed"]
Outcome = Literal["done", "failed"]

TRANSITIONS: dict[tuple[State, str], State] = {
    ("starting", "appeared"): "starting",
    ("starting", "described"): "discovering",
    ("starting", "failed"): "failed",
    ("discovering", "appeared"): "starting",
    ("discovering", "discovered"): "running",
    ("discovering", "failed"): "failed",
    ("running", "appeared"): "starting",
    ("running", "due"): "discovering",
    ("running", "failed"): "failed",
    ("failed", "appeared"): "starting",
    ("failed", "described"): "discovering",
    ("failed", "due"): "discovering",
    ("failed", "discovered"): "running",
    ("failed", "recovered"): "running",
    ("failed", "failed"): "failed",
}

GONE_CODES = ("bus.no_service", "bus.service_died", "bus.connection_lost")
"""Errors that mean the controller's process is down. The DCM restarts it."""

CALLED = {"describe": "classes", "discover": "discover"}
"""The RPC method for each kind of call."""


class Call(NamedTuple):
    """A call in flight."""

    id: str
    what: Literal["describe", "discover"]
    until: float
    limit: float


class Supervision:
    """The state of one local controller."""

    def __init__(
        self, name: str, node: int, settings: Settings, next_id: Callable[[], str], poller: Poller, stored: StoredValue
    ) -> None:
        self.name = name
        self.state: State = "starting"
        self.reason = ""
        self.classes: dict[str, KnownClass] = {}
        self.poller = poller
        self._table = ResourceTable(node, settings.most_resources, poller, stored)
        self.backlog = self._table.backlog
        self.discover_deadline = settings.discover_deadline
        self.progress_at = float("-inf")
        self.attempt = 0
        self.settled = 0
        self.outcome: Outcome | None = None
        self.held = False
        self.failures = 0
        self.call: Call | None = None
        self.overdue: Call | None = None
        self.due: float | None = None
        self._settings = settings
        self._next_id = next_id
        self._expected = True
        self._described = False
        self._reading_failed = False
        self._reported: tuple[str, str, tuple[str, ...], bool] | None = None
        self._back_by: float | None = None  # after its process exited: until when a restart may take
        self._orders: list[Effect] = []
        self._again = False  # another discovery must follow the one in flight
        self._unwritten = 0  # the attempt whose discovery is in the backlog
        self._discovered = False  # since the controller appeared
        self._pushes = False
        self._listening = ""  # the id of the call that waits for reports
        self._listen_at: float | None = None

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [self.due, self.call.until if self.call else None, self._listen_at]
        if self._described:  # until then nothing is read, whatever is wanted
            times.append(self.poller.deadline)
        return min((time for time in times if time is not None), default=None)

    @property
    def looked(self) -> bool:
        """Whether a discovery has succeeded or failed since the controller appeared."""
        return self.outcome is not None or self._unwritten > 0

    @property
    def undiscovered(self) -> Mapping[str, str]:
        """The error of each class that the last discovery left out, with "" for those that are not described."""
        return self._table.undiscovered if self._discovered else {}

    @property
    def has_discovered(self) -> bool:
        """Whether a discovery has been applied since the controller appeared."""
        return self.state == "running" or self._discovered

    @property
    def reachable(self) -> bool:
        """Whether the controller is running and can be asked to read."""
        return self._described

    def has_listed(self, cls: str) -> bool:
        """Whether the resources of a class are current, so that one that is missing is gone."""
        if self.undiscovered:
            return cls in self.classes and cls not in self.undiscovered
        return self.state == "running"

    def standing(self) -> dict[str, object]:
        """Return the controller's status as plain data."""
        return {
            "name": self.name,
            "state": self.state,
            "reason": self.reason,
            "classes": sorted(self.classes),
            "resources": len(self.poller.resources),
        }

    # --- what happened --------------------------------------------------------------------------------------

    def appeared(self, now: float) -> None:
        """Restart discovery after the service registers. Known resources remain in the meantime."""
        if self.state == "starting" and self.call is not None:
            return
        self._become("appeared")
        self._expected = True
        self._described = self.held = self._reading_failed = False
        self._unwritten = 0  # the backlog stays true until something else is found
        self.call = self.overdue = self.outcome = None
        self._stop()
        self.due = now

    def started(self, now: float) -> None:
        """Start the timeout for the service to register."""
        self.due = now + self._settings.appear_deadline

    def gone(self, now: float, reason: str) -> None:
        """Mark the controller as failed. Retry with backoff, in case its return is missed."""
        if self._described or self.state == "starting":
            self._fail(now, reason, absent=True)

    def not_started(self, reason: str) -> None:
        """Record that the DCM could not start the controller. No calls are made until it appears."""
        self._become("failed")
        self._expected = False
        self.reason = reason
        self.outcome = "failed"

    def refresh(self, now: float) -> int:
        """Read all resources and start a discovery unless one is in flight. Return the attempt to wait for."""
        self.poller.read_all(now)
        if self.call is not None or self.overdue is not None or not self._expected:
            return self.attempt
        if not self.held:
            self.due = now
        return self.attempt + 1

    def described(self, now: float, message: Described, catalog: Catalog) -> bool:
        """Register the classes and return whether that succeeded. The first discovery waits for `discover`."""
        if not self._answers(message.id, "describe"):
            return False
        try:
            classes = known_classes(self.name, message.classes, self._settings)
        except ValueError as problem:
            self._fail(now, f"invalid class descriptions: {problem}")
            return False
        try:
            catalog.add(self.name, [known.description for known in classes.values()])
        except (PluginError, CycleError) as problem:
            self._fail(now, problem.message)
            return False
        self.classes = self.poller.classes = classes
        self.discover_deadline = message.discover_deadline or self._settings.discover_deadline
        self.poller.single_threaded = message.single_threaded
        self._pushes = message.pushes
        self._described = self.held = True
        self._back_by = None
        self.due = None
        return True

    def discover(self, now: float) -> None:
        """Start the discovery that was waiting for dependencies."""
        self.held = False
        self._become("described")
        self._begin(now, "discover")

    def discovered(self, now: float, message: Discovered) -> None:
        """Validate a page of a discovery. After the last one, apply it and queue it for the registry."""
        call = self.call or self.overdue
        if call is None or (call.id, call.what) != (message.id, "discover"):
            return
        self.progress_at = now
        count, most = self._table.found_so_far + len(message.found), self._settings.most_resources
        if count > most:
            self._fail(now, f"found {count} resources, the limit is {most}; nothing was stored")
            return
        self._table.add_page(message.found, message.findings)
        if message.more:
            if self.call is not None:
                self.call = call._replace(until=max(call.until, now + self._settings.discover_deadline))
            return
        self.call = self.overdue = None
        self.reason = self._table.end_discovery(now, message.at)
        self._unwritten = self.attempt
        self._reading_failed = False
        every = [known.discover_every for known in self.classes.values() if known.discover_every > 0]
        if failed := self._table.undiscovered:
            self._become("failed")
            self.reason = "; ".join(failed.values())
            self.failures += 1
            if failed.keys() & self.classes.keys():  # a retry does not change which classes are described
                every.append(self._settings.backoff(self.failures))
        else:
            self._become("discovered")
            self.failures = 0
        self.due = now if self._again or message.remembered else now + min(every) if every else None
        self._discovered |= not message.remembered
        if self._pushes and self._discovered and not self._listening:
            self._listen_at = now

    def amend(self, now: float, resource: Resource, values: Mapping[str, Any], given: Collection[str]) -> list[str]:
        """Apply a set or define of the attributes `given`, queue it for the registry, and return warnings."""
        polled = self.poller.resources.get(resource.path)
        if self._discovering or (
            polled is not None and polled.resource.unapplied
        ):  # `reason` may name a value that is set now
            self._rediscover(now)
        return self._table.amend(now, resource, values, given)

    def undefined(self, now: float, path: str, at: str) -> None:
        """Remove a resource together with the values that were set."""
        self._table.remove(now, path, at, undefined=True)
        self._again |= self._discovering

    def reported(self, now: float, message: Reported) -> None:
        """Apply what the controller pushed."""
        if message.id != self._listening:
            return
        self._listening, self._listen_at = "", now + self._settings.report_pause
        complaint = self._table.reported(now, message)
        self.reason = self.reason or complaint
        if message.lost:
            self._rediscover(now)

    def affected(self, now: float, path: str, effects: Collection[str]) -> None:
        """Read or rediscover the attributes that an action may have changed."""
        polled = self.poller.resources.get(path)
        if polled is None or not effects:
            return
        self.poller.want(path, anew=True)
        declared = [self.classes[polled.resource.cls].description.attribute(name) for name in effects]
        if any(one is not None and one.kind == "persistent" for one in declared):
            self._rediscover(now)

    def written(self, now: float, progress: bool) -> None:
        """Note that the backlog was compared with the registry. `progress`: more of the discovery is stored."""
        if progress:
            self.progress_at = now
        if self._unwritten and not self.backlog.awaited:
            if self._unwritten >= self.settled:
                self.settled, self.outcome = self._unwritten, "failed" if self._table.undiscovered else "done"
            self._unwritten = 0

    def values(self, now: float, message: Values) -> None:
        """Handle a read response."""
        polled = self.poller.asked_about(message.id)
        known = self.classes.get(polled.resource.cls) if polled is not None else None
        if known is None:
            self.poller.failed(now, message.id, "the resource no longer exists")
            return
        reading = checked_values(known, message.attributes, message.findings)
        self.poller.answered(now, message.id, reading)
        self.reason = self.reason or reading.complaint

    def call_failed(self, now: float, message: CallFailed) -> None:
        """Handle a failed call."""
        absent = message.code in GONE_CODES
        if self.call is not None and message.id == self.call.id:
            self._fail(now, message.reason if absent else _because(self.call, message.reason), absent=absent)
        elif self.overdue is not None and message.id == self.overdue.id:
            # It was judged at its deadline; now that it has ended, the next try need not wait for it. The controller's
            # own process may have stopped it, and then it knows the line where it hung.
            self.reason = _because(self.overdue, message.reason)
            self.overdue = None
            self.due = now + self._settings.backoff(self.failures)
        elif message.id == self._listening:  # reports may have been lost with the response
            self._listening = ""
            if absent:
                self.gone(now, message.reason)
            else:
                self._listen_at = now + self._settings.backoff_first
                self._rediscover(now, self._settings.backoff_first)
        elif message.code == Gone.code and self._discovered and (polled := self.poller.asked_about(message.id)):
            if not self.poller.outdated(message.id):
                self._table.remove(now, polled.resource.path, self.poller.moment(now))
            self.poller.dismiss(message.id)
        else:
            self.poller.failed(now, message.id, message.reason)
            if absent:
                self.gone(now, message.reason)

    def tick(self, now: float) -> list[Effect]:
        """Expire overdue calls, start those that are due, and return the effects."""
        if self.call is not None and self.call.until <= now:
            call = self.call
            reason = f"{CALLED[call.what]}: timed out after {call.limit:g} s"
            self._fail(now, self.reason if self.reason.startswith(reason) else reason)  # keep where it hung before
            self.overdue = call
            self.due = now + 2 * call.limit
        if self.call is None and self.due is not None and self.due <= now:
            if self._described:
                self._become("due")
            self._begin(now, "discover" if self._described else "describe")
        if self._listen_at is not None and self._listen_at <= now:
            self._listening, self._listen_at = self._next_id(), None
            self._orders.append(Send(Address(f"controller.{self.name}"), AwaitReports(self._listening)))
        reads = self.poller.tick(now) if self._described else []
        self._judge_reads()
        effects = [*self._orders, *reads, *self._report()]
        self._orders.clear()
        return effects

    # --- what follows ---------------------------------------------------------------------------------------

    @property
    def _discovering(self) -> bool:
        call = self.call or self.overdue
        return call is not None and call.what == "discover"

    def _rediscover(self, now: float, delay: float = 0.0) -> None:
        if self.call is not None or self.overdue is not None:
            self._again = True
        elif not self.held:
            self.due = now + delay if self.due is None else min(self.due, now + delay)

    def _stop(self) -> None:
        self._discovered = False
        self._listening, self._listen_at = "", None
        self.poller.stop()

    def _become(self, event: str) -> None:
        after = TRANSITIONS.get((self.state, event))
        if after is None:
            raise ImpossibleTransition(f"controller {self.name}: '{event}' while {self.state} ({self.reason})")
        self.state = after

    def _begin(self, now: float, what: Literal["describe", "discover"]) -> None:
        deadlines = {"describe": self._settings.describe_deadline, "discover": self.discover_deadline}
        self.attempt += 1
        self.call = Call(self._next_id(), what, now + deadlines[what], deadlines[what])
        self.overdue = None
        self.due = None
        self._again = False
        self._table.begin_discovery()
        order = Describe(self.call.id) if what == "describe" else Discover(self.call.id, self.call.limit)
        self._orders.append(Send(Address(f"controller.{self.name}"), order))

    def _answers(self, answer: str, what: str) -> bool:
        """Whether `answer` is that of the call under way, or of the overdue one; either is then over."""
        call = self.call or self.overdue
        if call is None or call.id != answer or call.what != what:
            return False
        self.call = self.overdue = None
        return True

    def _fail(self, now: float, reason: str, absent: bool = False) -> None:
        self._become("failed")
        self.reason = reason
        self.call = self.overdue = None
        self.failures += 1
        self.due = now + self._settings.backoff(self.failures)
        self._reading_failed = False
        if absent and self._described:
            self._back_by = now + self._settings.appear_deadline
        elif not absent or (self._back_by is not None and self._back_by <= now):
            self._back_by = None
        if absent:
            self._described = self.held = False
            self._stop()
        self.poller.unavailable(now, reason, but_polled=self._discovered)
        self.settled = self.attempt
        self.outcome = "failed"

    def _judge_reads(self) -> None:
        if self.state == "running" and self.poller.all_fail:
            self._become("failed")
            self.reason = self.poller.reason
            self._reading_failed = True
        elif self.state == "failed" and self._reading_failed and not self.poller.all_fail:
            self._become("recovered")
            self.reason = ""
            self._reading_failed = False

    def _report(self) -> list[Effect]:
        """Tell when the controller runs or fails. One that failed counts as failed until a discovery succeeded."""
        healing = self.state == "discovering" and self._reported is not None and self._reported[0] == "failed"
        if self.state == "starting" or healing or self.held:
            return []
        state = "failed" if self.state == "failed" else "running"
        reason = self.reason or ("" if state == "failed" else self.poller.reason)
        report = (state, reason, tuple(sorted(self.classes)), self._back_by is not None)
        if report == self._reported:
            return []
        self._reported = report
        body = {"name": self.name, "state": report[0], "reason": report[1], "classes": list(report[2])}
        return [Notify("plugin_state", body | ({"exited": True} if report[3] else {}))]


def _because(call: Call, reason: str) -> str:
    return f"discover: {reason}" if call.what == "discover" and not reason.startswith("discover") else reason

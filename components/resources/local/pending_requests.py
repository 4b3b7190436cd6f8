"""Pending discovery and fresh-read requests. Each gets one reply, with partial results on timeout."""

from collections.abc import Collection, Mapping

import msgspec
from covey.bus.machine import Effect, Reply
from covey.components.interfaces.resources import DiscoveryOutcome
from covey.components.resources.messages import DiscoverAll, LocalDeadline, ReadLocal, SelectLocal
from covey.components.resources.model.rows import DynamicValues, add_state, sort_rows
from covey.components.resources.model.set_values import format_unapplied
from covey.components.resources.settings import Settings
from covey.controllers.schema.catalog import Catalog
from covey.controllers.schema.classes import resource_path
from covey.controllers.schema.queries import LocalSelection, Row
from covey.controllers.schema.selection import compile_selection
from covey.errors import CoveyError
from msgspec import UNSET

from .supervision import ControllerSupervisor

LATE_DISCOVERY_REASON = (
    "discovery is still pending; if this persists, check that the registry is writable (`covey registry status`)"
)

STALE_VALUES_REASON = "not read in time; these are the values of the last poll"

MAX_REASONS = 20
"""Maximum distinct read errors that a listing reports as warnings for each node."""

PROGRESS_TIMEOUT_SECONDS = 10.0
"""Seconds that a request with `extend_on_progress` waits after the last page or transaction of a discovery."""


class DiscoverWaiter(msgspec.Struct):
    """A discovery request. `attempts` maps controllers to the awaited attempt; None waits for the first."""

    request: int
    expires_at: float
    cause: str
    attempts: dict[str, int] | None = None
    extend_on_progress: bool = False

    def is_done(self, supervisor: ControllerSupervisor) -> bool:
        """Whether this controller has finished."""
        if self.attempts is None:
            return supervisor.outcome is not None
        return supervisor.finished_attempt >= self.attempts.get(supervisor.name, 0)


class ReadWaiter(msgspec.Struct):
    """A fresh-read request and the paths it is still waiting for."""

    request: int
    expires_at: float
    cause: str
    query: ReadLocal | SelectLocal
    pending_paths: list[str]
    requested_paths: tuple[str, ...]

    def is_done(self, owner: ControllerSupervisor | None) -> bool:
        """Whether all reads have finished. Stops at the first pending one, since there may be thousands."""
        while self.pending_paths and not (owner is not None and _is_pending(owner, self.pending_paths[-1])):
            self.pending_paths.pop()
        return not self.pending_paths


def _is_pending(owner: ControllerSupervisor, path: str) -> bool:
    """Return whether the read has not ended or, if the resource is gone, that is not in the registry yet."""
    return owner.poller.is_read_pending(path) if path in owner.poller.resources else path in owner.backlog.values


class PendingRequests:
    """The discovery and fresh-read requests that await their replies."""

    def __init__(self, node: int, controllers: Mapping[str, ControllerSupervisor], catalog: Catalog) -> None:
        self._node = node
        self._controllers = controllers
        self._catalog = catalog
        self.discovery_waiters: list[DiscoverWaiter] = []
        self.read_waiters: list[ReadWaiter] = []

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [waiter.expires_at for waiter in self.discovery_waiters]
        return min(times + [waiter.expires_at for waiter in self.read_waiters], default=None)

    def owner(self, cls: str) -> ControllerSupervisor | None:
        """Return the local controller that provides a class."""
        return self._controllers.get(self._catalog.owner(cls))

    def add_discovery_request(self, now: float, request: int, query: DiscoverAll, cause: str) -> None:
        """Wait for every controller's discovery, starting a new one if the request asks for that."""
        if query.changed_class and (owner := self.owner(query.changed_class)):
            owner.rediscover(now)
        attempts = None
        if query.rediscover and self._controllers:
            attempts = {name: supervisor.refresh(now) for name, supervisor in sorted(self._controllers.items())}
        self.discovery_waiters.append(
            DiscoverWaiter(request, now + query.wait, cause, attempts, query.extend_on_progress)
        )

    def add_read_request(self, now: float, request: int, query: ReadLocal | SelectLocal, cause: str) -> None:
        """Start the requested reads and wait for them."""
        owner = self.owner(query.cls)
        paths_to_read = [
            path
            for path in _requested_paths(owner, query)
            if owner is not None and owner.poller.request_fresh_read(path)
        ]
        self.read_waiters.append(
            ReadWaiter(request, now + query.wait, cause, query, paths_to_read, tuple(paths_to_read))
        )

    def max_duration(self, settings: Settings, query: LocalDeadline) -> float:
        """Return the seconds that an action, fresh reads or the discoveries may take."""
        if query.cls:
            return _max_resource_duration(settings, self.owner(query.cls), query)
        return max(
            [settings.discover_deadline, *(supervisor.discover_deadline for supervisor in self._controllers.values())]
        )

    def tick(self, now: float, controllers_listed: bool) -> list[Effect]:
        """Reply to finished or expired requests. `controllers_listed` means that the set of controllers is known."""
        effects: list[Effect] = []
        for discover in list(self.discovery_waiters):
            late = {name for name, supervisor in self._controllers.items() if not discover.is_done(supervisor)}
            if discover.extend_on_progress:
                extensions = [self._controllers[name].progress_at + PROGRESS_TIMEOUT_SECONDS for name in late]
                discover.expires_at = max([discover.expires_at, *extensions])
            if (controllers_listed and not late) or discover.expires_at <= now:
                self.discovery_waiters.remove(discover)
                effects.append(Reply(discover.request, self._discovery_outcomes(late), discover.cause))
        for read in list(self.read_waiters):
            owner = self.owner(read.query.cls)
            if read.is_done(owner) or read.expires_at <= now:
                self.read_waiters.remove(read)
                late = {path for path in read.pending_paths if owner is not None and owner.poller.is_read_pending(path)}
                result = build_response(now, self._node, owner, read.query, late)
                if owner is not None and isinstance(result, list):
                    gone = [path for path in read.requested_paths if path not in owner.poller.resources]
                    result += [_gone_values(now, owner, path) for path in gone]
                effects.append(Reply(read.request, result, read.cause))
        return effects

    def _discovery_outcomes(self, late: set[str]) -> list[DiscoveryOutcome]:
        return [
            DiscoveryOutcome(name, "late", supervisor.reason or LATE_DISCOVERY_REASON)
            if name in late or supervisor.outcome is None
            else DiscoveryOutcome(name, supervisor.outcome, supervisor.reason)
            for name, supervisor in sorted(self._controllers.items())
        ]


def _requested_paths(owner: ControllerSupervisor | None, query: ReadLocal | SelectLocal | LocalDeadline) -> list[str]:
    if owner is None:
        return []
    resources = owner.poller.resources
    if query.ids:
        return sorted({resource_path(query.cls, identity) for identity in query.ids} & resources.keys())
    return sorted(path for path, polled in resources.items() if polled.resource.cls == query.cls)


def _max_resource_duration(settings: Settings, owner: ControllerSupervisor | None, query: LocalDeadline) -> float:
    """Return the longest timeout of an action or, without one, how long fresh reads may take to begin and end."""
    resources = [owner.poller.resources[path] for path in _requested_paths(owner, query)] if owner is not None else []
    if owner is None or not resources or query.cls not in owner.classes:
        return settings.read_deadline
    if query.action:
        declared = owner.classes[query.cls].description.action(query.action)
        default = declared.deadline if declared is not None else settings.change_deadline
        return max(settings.min_deadline, *(polled.resource.deadline(query.action) or default for polled in resources))
    timeouts = [owner.poller.read_deadline(polled) for polled in resources]
    if not owner.reachable:
        return settings.read_deadline
    queued = (len(resources) - 1) // settings.max_concurrent_reads * settings.slow_read_threshold
    if owner.poller.single_threaded:
        queued = sum(timeouts) - max(timeouts)
    return max(timeouts) + min(queued, settings.max_fresh_queue_wait)


def build_response(
    now: float,
    node: int,
    owner: ControllerSupervisor | None,
    query: ReadLocal | SelectLocal,
    late: Collection[str] = (),
) -> list[DynamicValues] | LocalSelection | CoveyError:
    """Build a response from cached values, or return a CoveyError for an invalid expression.

    `late` has the paths whose fresh read has not ended.
    """
    if isinstance(query, ReadLocal):
        return [_resource_values(now, owner, path, path in late) for path in _requested_paths(owner, query)]
    if owner is None or query.cls not in owner.classes:
        return LocalSelection([], [])
    try:
        predicate = compile_selection(owner.classes[query.cls].description, query.select)
    except CoveyError as error:
        return error
    if query.cls in owner.role.standby:
        return LocalSelection([], [], undiscovered=True, standby=True)
    selectable = _requested_paths(owner, query)
    if not selectable and not owner.has_listed(query.cls):
        return LocalSelection([], [owner.reason] if owner.reason else [], undiscovered=True)
    items = []
    reasons: set[str] = set()
    for path in selectable:
        polled = owner.poller.resources[path]
        resource = polled.resource
        reasons.update(_reason_and_warning(owner, path, path in late))
        attributes = {**resource.key, **resource.attributes, **polled.values}
        if predicate(attributes, polled.unreadable):
            values = _resource_values(now, owner, path, path in late)
            row = Row(resource.cls, resource.id, resource.key, node, attributes, values.age_s)
            add_state(row, values)
            items.append(row)
    is_partial = query.cls in owner.undiscovered
    return LocalSelection(sort_rows(items), sorted(reasons - {""})[:MAX_REASONS], partial=is_partial or UNSET)


def _reason_and_warning(owner: ControllerSupervisor, path: str, late: bool) -> tuple[str, str]:
    """Return what is wrong with a resource's values, and with the list of its class. Either may be empty."""
    polled = owner.poller.resources[path]
    resource = polled.resource
    failure = owner.failure_of(resource)
    reason = polled.reason or failure or (STALE_VALUES_REASON if late else "")
    if unapplied := format_unapplied(resource.cls, resource.version, resource.unapplied):
        reason = f"{reason}; {unapplied}" if reason else unapplied
    partial = "" if failure else owner.undiscovered.get(resource.cls)
    return reason, f"the list is partial: {partial}" if partial else ""


def _resource_values(now: float, owner: ControllerSupervisor | None, path: str, late: bool) -> DynamicValues:
    assert owner is not None
    polled = owner.poller.resources[path]
    resource = polled.resource
    reason, warning = _reason_and_warning(owner, path, late)
    fields = polled.unknown_fields(now)
    fields["reason"] = reason
    return DynamicValues(
        **fields,
        unapplied=dict(resource.unapplied) if resource.unapplied else UNSET,
        warning=warning or UNSET,
        id=resource.id,
        attributes=polled.values,
        age_s=round(polled.age(now), 3),
    )


def _gone_values(now: float, owner: ControllerSupervisor, path: str) -> DynamicValues:
    """Return the entry for a resource that turned out to be gone, which the registry may not know yet."""
    since = owner.poller.format_time(now)
    return DynamicValues(id=path.rpartition("/")[2], attributes={}, age_s=None, reason="", gone=True, since=since)

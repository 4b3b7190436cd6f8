"""The Resource Manager's state machine. Pure: no I/O.

It keeps the registry in sync with the local controllers and tracks the cluster's classes. Wall-clock timestamps arrive
inside messages.

Invariants: 1. A controller is discovering exactly when a discovery call is in flight. 2. A class has one controller. 3.
Reads in flight stay within the limit. 4. Only this node's resources are written. 5. No request is pending twice.
"""

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, Protocol

import msgspec
from covey.bus.machine import Abandoned, Address, Asked, Effect, Notify, Received, Reply, Send
from covey.components.interfaces.resources import ClassListing
from covey.controllers.schema.catalog import YIELDING_CLASSES, Catalog, Versions
from covey.controllers.schema.selection import compile_selection
from covey.errors import CoveyError

from .local.changes import ChangeQueue
from .local.pending_requests import PendingRequests, build_response
from .local.polling import PolledResource, Poller
from .local.registry_writer import RegistryWriter
from .local.supervision import ControllerSupervisor
from .local.watch_buffer import WatchBuffer
from .messages import (
    SERVICE,
    BuiltinClassesLoaded,
    CallFailed,
    Changed,
    ChangeRequest,
    ClassesDeclared,
    ClassVersions,
    ControllerAppeared,
    ControllerEntry,
    ControllerGone,
    ControllerRemoved,
    ControllersListed,
    ControllerStarted,
    DescribeClass,
    Described,
    DiscoverAll,
    DiscoverClass,
    Discovered,
    IntervalsConfigured,
    ListClasses,
    ListControllers,
    LocalDeadline,
    MembersChanged,
    ReadLocal,
    ReadResult,
    RegistryOpened,
    Reported,
    RequestVersions,
    SelectLocal,
    StoredItems,
    TermBegun,
    TermEnded,
    VersionsBroadcast,
    WatchLocal,
    Withdrawn,
    Written,
)
from .model.class_table import VersionTable
from .settings import Settings

CONTROLLER_SERVICE_PREFIX = "controller."

STEP_CLASSES_REPORTED, STEP_RESOURCES_STORED, STEP_ALL_READY = 22, 23, 24
"""Steps of the boot log."""


class Follower(Protocol):
    """A state machine that follows this node's resources, and is stepped together with them. Alerts are one."""

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""

    def handle(self, now: float, input: object) -> None:
        """Process a response of the registry or a local event, if it is the follower's own."""

    def queue_sample(self, kind: str, polled: PolledResource) -> None:
        """Note that a resource has appeared, was read or is gone."""

    def reload(self, now: float) -> None:
        """Read the follower's own registry keys again."""

    def tick(self, now: float) -> list[Effect]:
        """Act on the samples and on expired timers."""

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""


class ResourcesMachine:
    """Decides which controller calls and registry writes to make."""

    def __init__(
        self, node: int, token: str, settings: Settings | None = None, format_time: Callable[[float], str] = str
    ) -> None:
        """`token` prefixes request ids and must be unique per run. `format_time` formats a monotonic time."""
        self.node = node
        self.settings = settings or Settings()
        self.controllers: dict[str, ControllerSupervisor] = {}
        self._unstarted: dict[str, ControllerSupervisor] = {}
        self.installed_controllers = ChainMap(self.controllers, self._unstarted)
        """Includes those that were never started, whose stored resources can still have alerts."""
        self.versions = VersionTable()
        self.catalog = Catalog()
        self.pending_requests = PendingRequests(node, self.controllers, self.catalog)
        self.writer = RegistryWriter(node, self.settings, self.next_id)
        self.changes = ChangeQueue(node, self.settings, self.next_id, self.versions)
        self.watch_buffer = WatchBuffer(node, token, self.settings)
        self.followers: list[Follower] = []
        self._token = token
        self.format_time = format_time
        self._last_id = 0
        self._is_tick_due = False
        self._controllers_listed = False
        self._yielding_controllers: set[str] = set()  # Those that wait for the others.
        self._builtin_versions: Versions = {}
        self._broadcast_versions: Versions | None = None
        self._published_versions: Versions = {}
        self._request_versions_at: float | None = None
        self._version_request_fanout = 1
        self._reported_steps: list[int] = []
        self._declared_classes: dict[str, tuple[float, str, bool] | None] = {}  # What was last announced.
        self._candidacies: dict[str, frozenset[str]] = {}  # Likewise.
        self._rescoped: set[str] = set()  # The controllers whose discovery needs what an actor has stored until now.

    @property
    def deadline(self) -> float | None:
        """The monotonic time at which `step` must next be called, even without input."""
        if self._is_tick_due:
            return 0.0  # The driver then steps once, after the inputs that have already arrived.
        times = [supervisor.deadline for supervisor in self.controllers.values()]
        times += [
            self.writer.deadline,
            self.pending_requests.deadline,
            self.changes.deadline,
            self.watch_buffer.deadline,
            *(follower.deadline for follower in self.followers),
            self._request_versions_at,
        ]
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Process one input and any expired timers."""
        effects: list[Effect] = []
        match input:
            case None:
                pass
            case Received(source, message) if source.service.startswith(CONTROLLER_SERVICE_PREFIX):
                supervisor = self.controllers.get(source.service.removeprefix(CONTROLLER_SERVICE_PREFIX))
                if supervisor is not None:
                    effects += self._handle_controller_message(now, supervisor, message)
            case Received(source, message):
                effects += self._handle_message(now, source, message)
            case Withdrawn(run, reason):
                effects += self.changes.withdraw(run, reason)
            case TermBegun() | TermEnded():
                self._handle_takeover(now, input)
            case Abandoned(request):
                self.watch_buffer.remove_watcher(request)
            case Asked():
                try:
                    effects += self._handle_request(now, input)
                except CoveyError as error:
                    effects.append(Reply(input.request, error, input.cause))
            case _:
                effects += self._handle_event(now, input)
        match input:
            # A request with a run id does not wait, because its submitter reads the run's state right after this step.
            case Asked(question=ChangeRequest(run="")) | Received(message=Changed() | ReadResult()):
                self._is_tick_due = True  # These come in bursts, which share one pass over all that is pending.
                return effects
        return effects + self._tick(now)

    def _tick(self, now: float) -> list[Effect]:
        self._is_tick_due = False
        self._release_yielding_controllers(now)
        effects = self.writer.tick(now)
        for follower in self.followers:  # They come before the controllers, because they may request a read.
            effects += follower.tick(now)
        for _, supervisor in sorted(self.controllers.items()):
            effects += supervisor.tick(now)
            effects += self.writer.write_backlog(now, supervisor)
        for _, supervisor in sorted(self.controllers.items()):
            if supervisor.awaits_dependencies and self._may_discover(supervisor):
                supervisor.start_first_discovery(now)
                effects += supervisor.tick(now)
        effects += self.changes.tick(now, self.pending_requests.owner)
        effects += self._report_boot_steps()
        effects += self._request_missing_versions(now)
        effects += self.pending_requests.tick(now, self._controllers_listed)
        effects += self.watch_buffer.tick(now)
        effects += self._announce_observations()
        effects += self._announce_candidacies()
        return effects

    def may_have_class(self, cls: str) -> bool:
        """Return whether this node has a class, or may get it from a controller that is not running."""
        silent = [each for each in (self.controllers | self._unstarted).values() if not each.classes]
        return (
            not self._controllers_listed
            or self.pending_requests.owner(cls) is not None
            or any(supervisor.state == "starting" for supervisor in silent)
            or any(resource.cls == cls for supervisor in silent for resource in self.writer.resources(supervisor.name))
        )

    def expects_controller(self, cls: str) -> bool:
        """Return whether the controller of a class is expected. Any controller may bring a class that none has."""
        if (owner := self.pending_requests.owner(cls)) is not None:
            return owner.is_expected or owner.is_taking_over(cls)
        return not self._controllers_listed or any(each.is_expected for each in self.controllers.values())

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for name, supervisor in sorted(self.controllers.items()):
            discovering = supervisor.call is not None and supervisor.call.kind == "discover"
            assert discovering == (supervisor.state == "discovering"), f"1: {name} is {supervisor.state}"
            for cls in supervisor.classes:
                assert self.catalog.owner(cls) == name, f"2: {cls} belongs to {self.catalog.owner(cls)} and {name}"
            assert supervisor.poller.slots_in_use <= self.settings.max_concurrent_reads, f"3: too many reads at {name}"
        for write in self.writer.writes.values():
            for path, value in write.transaction.puts:
                assert value["node"] == self.node, f"4: {path} is written for node {value['node']}"
        for follower in self.followers:
            follower.check_invariants()
        requests = [waiter.request for waiter in self.pending_requests.discovery_waiters]
        requests += [waiter.request for waiter in self.pending_requests.read_waiters]
        requests += [change.request for change in self.changes.pending]
        requests += [watcher.request for watcher in self.watch_buffer.waiting]
        assert len(requests) == len(set(requests)), "5: a request is pending twice"

    def _handle_event(self, now: float, event: object) -> list[Effect]:
        match event:
            case RegistryOpened():
                self.writer.reload(now)
            case IntervalsConfigured(poll, discovery):
                self.settings = msgspec.structs.replace(
                    self.settings, poll_intervals=poll, discovery_intervals=discovery
                )
            case BuiltinClassesLoaded(classes):
                self._builtin_versions = classes
                self.catalog.reserve({cls: version for cls, version in classes.items() if cls not in YIELDING_CLASSES})
                return self._announce_versions()
            case ControllersListed(entries):
                self._add_controllers(now, entries)
            case ControllerStarted() | ControllerAppeared() | ControllerGone() | ControllerRemoved():
                return self._handle_controller_event(now, event)
            case MembersChanged(nodes, missed):
                self._set_members(now, nodes, missed)
            case VersionsBroadcast(node, classes):
                self.versions.set_versions(node, classes)
                return [Notify("publish_classes")]
            case ClassesDeclared(names):
                self._declared_classes = dict.fromkeys(sorted(names))
            case DiscoverClass(cls, since):
                if (supervisor := self.pending_requests.owner(cls)) is not None:
                    supervisor.discover_since(now, since)
            case _:
                for follower in self.followers:
                    follower.handle(now, event)
        return []

    def _handle_takeover(self, now: float, event: TermBegun | TermEnded) -> None:
        match event:
            case TermBegun(term, items) if term.controller in self.controllers:
                self.writer.adopt(now, term.classes, items)
                stored = self.writer.resources(term.controller)
                self.watch_buffer.begin_takeover(now, [each for each in stored if each.cls in term.classes])
                self.controllers[term.controller].begin_term(now, term)
            case TermEnded(name) if name in self.controllers:
                self.controllers[name].end_term(now)

    def _handle_controller_event(
        self, now: float, event: ControllerStarted | ControllerAppeared | ControllerGone | ControllerRemoved
    ) -> list[Effect]:
        match event:
            case ControllerAppeared(name) if self._controllers_listed:  # Otherwise `ControllersListed` will include it.
                self._handle_appeared(now, self._ensure_supervisor(name))
            case ControllerStarted(name) if self._controllers_listed:
                self._ensure_supervisor(name).handle_started(now)
            case ControllerGone(name, reason, is_blocked) if name in self.controllers:
                self.controllers[name].handle_gone(now, reason, is_blocked)
            case ControllerGone(name, reason) if name not in self._unstarted:
                self._unstarted[name] = self._new_supervisor(name)
                self._unstarted[name].handle_not_started(reason)
            case ControllerRemoved(name) if name in self._unstarted:
                del self._unstarted[name]
            case ControllerRemoved(name) if name in self.controllers:  # Its resources and alerts become orphans.
                del self.controllers[name]
                self.writer.abandon(now, name)
                self.catalog.add(name, ())
                return self._announce_versions()
        return []

    def _add_controllers(self, now: float, entries: Iterable[ControllerEntry]) -> None:
        self._controllers_listed = True
        for entry in entries:
            supervisor = self._ensure_supervisor(entry.name)
            if entry.state == "running":
                self._handle_appeared(now, supervisor)
            elif entry.state == "starting":
                supervisor.handle_started(now)
            else:
                supervisor.handle_not_started(entry.reason)

    def _handle_appeared(self, now: float, supervisor: ControllerSupervisor) -> None:
        if self._may_yield(supervisor):
            self._yielding_controllers.add(supervisor.name)
        else:
            supervisor.handle_appeared(now)

    def _find_yielding_class(self, supervisor: ControllerSupervisor) -> str | None:
        """Return the one of `YIELDING_CLASSES` that belongs to this built-in controller, if any."""
        built_in = (cls for cls in YIELDING_CLASSES if cls in self._builtin_versions)
        return next((cls for cls in built_in if self._builtin_versions[cls][2] == supervisor.name), None)

    def _may_yield(self, supervisor: ControllerSupervisor) -> bool:
        """Return whether this is a built-in controller of `YIELDING_CLASSES` that does not have its class yet."""
        return not supervisor.classes and self._find_yielding_class(supervisor) is not None

    def _release_yielding_controllers(self, now: float) -> None:
        """Start those built-in controllers after the others report their classes, as one may have the same name."""
        if not self._yielding_controllers:
            return
        others = [each for each in self.controllers.values() if not self._may_yield(each)]
        if not any(each.state == "starting" and not each.reachable for each in others):
            waiting, self._yielding_controllers = self._yielding_controllers, set()
            for supervisor in self.controllers.values():
                if supervisor.name in waiting and self._may_yield(supervisor):
                    supervisor.handle_appeared(now)

    def _explain_yield(self, built_in: ControllerSupervisor) -> str:
        """Say which controller has a built-in one's class, or is down and has stored resources of it, or return ""."""
        cls = self._find_yielding_class(built_in)
        assert cls is not None
        silent = [name for name, each in (self.controllers | self._unstarted).items() if not each.classes]
        owners = [name for name in silent if any(each.cls == cls for each in self.writer.resources(name))]
        owner = self.catalog.owner(cls) or next((name for name in owners if name != built_in.name), "")
        return owner and f"the class {cls} belongs to the controller '{owner}'"

    def _handle_controller_message(self, now: float, supervisor: ControllerSupervisor, message: Any) -> list[Effect]:
        if isinstance(message, Changed | CallFailed):
            effects = self.changes.handle_response(now, supervisor, message)
            if effects is not None:
                return effects
        match message:
            case Described() if self._may_yield(supervisor) and (reason := self._explain_yield(supervisor)):
                supervisor.yield_classes(message, reason)
            case Described():
                cluster_classes = supervisor.role.classes
                if supervisor.handle_described(now, message, self.catalog):
                    if cluster_classes - supervisor.role.classes:  # An actor has replaced this node's own entries.
                        self.writer.reload(now)
                        self._rescoped.add(supervisor.name)
                    return self._announce_versions()
            case Discovered():
                supervisor.handle_discovered(now, message)
                if listed := [cls for cls in supervisor.role.classes if not supervisor.listing_problem(cls)]:
                    self.watch_buffer.end_takeover(now, listed)
            case Reported():
                supervisor.handle_reported(now, message)
            case ReadResult():
                supervisor.handle_read_result(now, message)
            case CallFailed():
                supervisor.handle_call_failure(now, message)
        return []

    def _handle_message(self, now: float, source: Address, message: Any) -> list[Effect]:
        for follower in self.followers:
            follower.handle(now, message)
        match message:
            case StoredItems():
                return self.writer.handle_stored_items(message)
            case Written():
                self.writer.handle_write_result(now, message)
            case CallFailed():
                self.writer.handle_call_failure(now, message)
            case RequestVersions(everyone) if self._broadcast_versions is not None:
                # Group events are ordered: after the requester's join, this node has every broadcast that it missed.
                others = self.versions.current_groups() if everyone and source.node in self.versions.nodes else ()
                return [Send(Address(SERVICE, source.node), ClassVersions(self.node, self._broadcast_versions, others))]
            case ClassVersions(node, classes, others):
                self.versions.fill_awaited([(classes, [node]), *others], self.node)
                return [Notify("publish_classes")]
        return []

    def _handle_request(self, now: float, request: Asked) -> list[Effect]:
        query = request.question
        result: Any
        match query:
            case DiscoverAll(_, rediscover):
                if rediscover:
                    self._reload_stored(now)
                self.pending_requests.add_discovery_request(now, request.request, query, request.cause)
                return []
            case LocalDeadline():
                result = self.pending_requests.max_duration(self.settings, query)
            case ReadLocal(cls) | SelectLocal(cls):
                if isinstance(query, SelectLocal):
                    compile_selection(self.catalog.get(cls), query.select)  # Reject it before any read starts.
                if query.fresh:
                    self.pending_requests.add_read_request(now, request.request, query, request.cause)
                    return []
                result = build_response(now, self.node, self.pending_requests.owner(cls), query)
            case WatchLocal(cls, select):
                description = self.catalog.get(cls)
                predicate = compile_selection(description, select) if select else None
                self.watch_buffer.add_watcher(now, request.request, request.cause, query, predicate)
                return []
            case ChangeRequest(_, cls):
                self.changes.submit(request.request, query, request.cause, self.pending_requests.owner(cls))
                return []
            case DescribeClass(cls):
                result = self.catalog.get(cls)
            case ListClasses():
                result = ClassListing(self.versions.rows(), self.versions.differences(), self.versions.reported_nodes)
            case ListControllers():
                result = [supervisor.status() for _, supervisor in sorted(self.controllers.items())]
            case _:
                raise TypeError(f"unexpected Resource Manager request {type(query).__name__}")
        return [Reply(request.request, result, request.cause)]

    def _reload_stored(self, now: float) -> None:
        self.writer.reload(now)
        for follower in self.followers:
            follower.reload(now)

    def _ensure_supervisor(self, name: str) -> ControllerSupervisor:
        if name not in self.controllers:
            self._unstarted.pop(name, None)
            self.controllers[name] = self._new_supervisor(name)
        return self.controllers[name]

    def _new_supervisor(self, name: str) -> ControllerSupervisor:
        poller = Poller(name, self.settings, self.next_id, self._on_resource_event, self.format_time)
        list_stored = partial(self.writer.resources, name)
        return ControllerSupervisor(
            name, self.node, self.settings, self.next_id, poller, self.writer.last_value, list_stored
        )

    def _on_resource_event(self, now: float, kind: str, polled: PolledResource, names: Collection[str]) -> None:
        for follower in self.followers:
            follower.queue_sample(kind, polled)
        if kind != "same":
            self.watch_buffer.record_change(now, kind, polled, names)
        cls = polled.resource.cls
        if cls in self._declared_classes and (kind in ("appeared", "gone") or self._any_writable(cls, names)):
            self._declared_classes[cls] = None

    def _any_writable(self, cls: str, names: Collection[str]) -> bool:
        supervisor = self.pending_requests.owner(cls)
        attributes = supervisor.classes[cls].description.attributes if supervisor else ()
        return any(attribute.writable and attribute.name in names for attribute in attributes)

    def _announce_observations(self) -> list[Effect]:
        """Announce each declared class whose discovery has ended or failed, or whose resources have changed."""
        effects: list[Effect] = []
        for cls, announced in self._declared_classes.items():
            supervisor = self.pending_requests.owner(cls)
            listing = (supervisor.listed_at, self.listing_problem(supervisor, cls)) if supervisor else (0.0, "absent")
            observed = (*listing, self.expects_controller(cls))
            if observed != announced:
                self._declared_classes[cls] = observed
                effects.append(Notify("class_observed", cls))
        return effects

    def _announce_candidacies(self) -> list[Effect]:
        """Announce each controller for which the set of classes that this node could act for has changed."""
        before = self._candidacies
        self._candidacies = {
            name: supervisor.role.classes.difference(self.versions.disputes)
            for name, supervisor in self.controllers.items()
            if supervisor.role.classes and supervisor.reachable
        }
        changed = sorted(name for name in before | self._candidacies if before.get(name) != self._candidacies.get(name))
        return [Notify("candidacy", (name, self._candidacies.get(name, frozenset()))) for name in changed]

    def listing_problem(self, supervisor: ControllerSupervisor, cls: str) -> str:
        """Return why this node must not act on what it has discovered of a class, or ""."""
        return self.versions.disputes.get(cls) or supervisor.listing_problem(cls)

    def _may_discover(self, supervisor: ControllerSupervisor) -> bool:
        """Return whether the controllers that this one depends on have attempted a discovery.

        A dependency that no controller provides stops blocking once every controller has its classes or has failed.
        """
        needs_stored = supervisor.name in self._rescoped or supervisor.confirms_absences
        if needs_stored and self.writer.is_loading:
            return False
        self._rescoped.discard(supervisor.name)
        owners, missing = self.catalog.awaited(supervisor.name)
        awaited = [self.controllers[name] for name in owners]
        if missing:
            awaited += [other for other in self.controllers.values() if not other.classes]
        return all(other.has_attempted_discovery for other in awaited)

    def _announce_versions(self) -> list[Effect]:
        """After a change, send this node's class versions to its peers and the descriptions to its broker.

        During the boot, the broadcast also includes the built-in classes of controllers that have not started yet.
        """
        effects: list[Effect] = []
        described = self.catalog.versions()
        if described != self._published_versions:
            self._published_versions = described
            effects.append(Notify("publish_classes"))
        own = described if STEP_ALL_READY in self._reported_steps else {**self._builtin_versions, **described}
        if own != self._broadcast_versions:
            self._broadcast_versions = own
            self.versions.set_versions(self.node, own)
            effects.append(Notify("broadcast_versions", own))
        return effects

    def _set_members(self, now: float, nodes: tuple[int, ...], missed: bool) -> None:
        # The table has this node as soon as it knows its own classes, which may be before its first view.
        had_peers = any(node != self.node for node in self.versions.nodes)
        self.versions.set_members(nodes, missed)
        if self.node in nodes and self._broadcast_versions is not None:  # It may have left and joined again.
            self.versions.set_versions(self.node, self._broadcast_versions)
        if self._request_versions_at is None:
            # Earlier members broadcast before this node joined. A later one is about to, so give it time.
            self._request_versions_at = now + self.settings.versions_delay(len(nodes)) if had_peers else now

    def _request_missing_versions(self, now: float) -> list[Effect]:
        if self._request_versions_at is None or self._request_versions_at > now:
            return []
        awaited = [node for node in self.versions.awaited_nodes if node != self.node]
        self._request_versions_at = now + self.settings.versions_delay(len(self.versions.nodes)) if awaited else None
        if len(awaited) <= self.settings.max_direct_version_requests:
            self._version_request_fanout = 1
            return [Send(Address(SERVICE, node), RequestVersions()) for node in awaited]
        # Ask more peers in each round, because those asked so far may be down.
        targets = awaited[: self._version_request_fanout]
        self._version_request_fanout = 4 * len(targets)
        return [Send(Address(SERVICE, node), RequestVersions(everyone=True)) for node in targets]

    def _report_boot_steps(self) -> list[Effect]:
        """Report each of the last three boot steps once.

        The first two are done as soon as one controller reaches them. If none does, they fail just before the third.
        """
        if STEP_ALL_READY in self._reported_steps or not self._controllers_listed:
            return []
        controllers = sorted(self.controllers.items())
        done = [name for name, supervisor in controllers if supervisor.outcome == "done"]
        described = [name for name, supervisor in controllers if supervisor.classes or name in done]
        failed = [name for name, supervisor in controllers if supervisor.outcome == "failed"]
        settled = len(done) + len(failed) == len(controllers)
        empty_outcome = "failed" if controllers else "done"
        empty_event = "no controller reached this step" if controllers else "no controller is configured"
        effects: list[Effect] = []
        for step, names, achievement in (
            (STEP_CLASSES_REPORTED, described, "reported its classes"),
            (STEP_RESOURCES_STORED, done, "stored its resources"),
        ):
            if step not in self._reported_steps and (names or settled):
                self._reported_steps.append(step)
                event, outcome = (f"{names[0]} {achievement}", "done") if names else (empty_event, empty_outcome)
                effects.append(Notify("boot_step", {"step": step, "event": event, "how": outcome}))
        if settled:
            self._reported_steps.append(STEP_ALL_READY)
            event = f"{len(done)} of {len(controllers)} controllers ready" if controllers else empty_event
            event += f", failed: {', '.join(failed)}" if failed else ""
            outcome = "done" if done or not controllers else "failed"
            effects.append(Notify("boot_step", {"step": STEP_ALL_READY, "event": event, "how": outcome}))
            effects += self._announce_versions()
        return effects

    def next_id(self) -> str:
        """Return a new id for a call to a controller or to the registry."""
        self._last_id += 1
        return f"{self._token}-{self._last_id}"

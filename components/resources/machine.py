"""The Resource Manager's state machine. Pure: no I/O.

It keeps the registry in sync with the local controllers and tracks the cluster's classes. Wall-clock timestamps arrive
inside messages.

Invariants: 1. A controller is discovering exactly when a discovery call is in flight. 2. A class has one controller. 3.
Reads in flight stay within the limit. 4. Only this node's resources are written. 5. No request is pending twice.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable
from typing import Any

from ...bus.machine import Address, Asked, Effect, Notify, Received, Reply, Send
from ...controllers.schema.catalog import Catalog, Versions
from ...controllers.schema.classes import to_wire
from ...controllers.schema.selection import compile_selection
from ...errors import CoveyError
from .conditions.transitions import AlertTracker
from .local.changes import Changes
from .local.pending_requests import Waiters, answer
from .local.polling import Polled, Poller
from .local.registry_writer import Writer
from .local.supervision import Supervision
from .local.watch_buffer import WatchBuffer
from .messages import (
    SERVICE,
    AskVersions,
    CallFailed,
    Changed,
    ChangeOne,
    ClassesKnown,
    ClassVersions,
    ConditionsKnown,
    ControllerAppeared,
    ControllerGone,
    ControllerRemoved,
    ControllersListed,
    DescribeClass,
    Described,
    DiscoverAll,
    Discovered,
    Entry,
    Fact,
    ListClasses,
    ListControllers,
    LocalDeadline,
    MembersChanged,
    Opened,
    ReadLocal,
    Reported,
    Responded,
    SelectLocal,
    Stored,
    Values,
    WatchLocal,
    Withdrawn,
    Written,
)
from .model.class_table import VersionTable
from .settings import Settings

CONTROLLER = "controller."


class ResourcesMachine:
    """Decides which controller calls and registry writes to make."""

    def __init__(
        self, node: int, token: str, settings: Settings | None = None, moment: Callable[[float], str] = str
    ) -> None:
        """`token` prefixes request ids and must be unique per run. `moment` formats a monotonic time."""
        self.node = node
        self.settings = settings or Settings()
        self.controllers: dict[str, Supervision] = {}
        self._stopped: dict[str, Supervision] = {}  # never started: they matter only to the alerts of their resources
        self.versions = VersionTable()
        self.catalog = Catalog()
        self.waiters = Waiters(node, self.controllers, self.catalog)
        self.writer = Writer(node, self.settings, self._next_id)
        self.changes = Changes(node, self.settings, self._next_id)
        self.news = WatchBuffer(node, token, self.settings)
        self.crossings = AlertTracker(
            node, self.settings, self._next_id, ChainMap(self.controllers, self._stopped), self.writer.resources, moment
        )
        self._token = token
        self._moment = moment
        self._count = 0
        self._listed = False
        self._known: Versions = {}
        self._told: Versions | None = None
        self._described: Versions = {}
        self._ask_versions_at: float | None = None
        self._ask_count = 1
        self._steps: list[int] = []

    @property
    def deadline(self) -> float | None:
        """The monotonic time at which `step` must next be called, even without input."""
        times = [supervision.deadline for supervision in self.controllers.values()]
        times += [
            self.writer.deadline,
            self.waiters.deadline,
            self.changes.deadline,
            self.news.deadline,
            self.crossings.deadline,
            self._ask_versions_at,
        ]
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Process one input and any expired timers."""
        effects: list[Effect] = []
        match input:
            case None:
                pass
            case Received(source, message) if source.service.startswith(CONTROLLER):
                supervision = self.controllers.get(source.service.removeprefix(CONTROLLER))
                if supervision is not None:
                    effects += self._heard_controller(now, supervision, message)
            case Received(source, message):
                effects += self._heard(now, source, message)
            case Withdrawn(run, reason):
                effects += self.changes.withdraw(run, reason)
            case Asked():
                try:
                    effects += self._asked(now, input)
                except CoveyError as refused:
                    effects.append(Reply(input.request, refused, input.cause))
            case _:
                effects += self._happened(now, input)
        effects += self.writer.tick(now)
        effects += self.crossings.tick(now)  # before the controllers: it may want a resource to be read
        for _, supervision in sorted(self.controllers.items()):
            effects += supervision.tick(now)
            effects += self.writer.write(now, supervision)
        for _, supervision in sorted(self.controllers.items()):
            if supervision.held and self._may_discover(supervision):
                supervision.discover(now)
                effects += supervision.tick(now)
        effects += self.changes.tick(now, self.waiters.owner)
        effects += self._boot_steps()
        effects += self._ask_versions(now)
        effects += self.waiters.tick(now, self._listed)
        effects += self.news.tick(now)
        return effects

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        for name, supervision in sorted(self.controllers.items()):
            discovering = supervision.call is not None and supervision.call.what == "discover"
            assert discovering == (supervision.state == "discovering"), f"1: {name} is {supervision.state}"
            for cls in supervision.classes:
                assert self.catalog.owner(cls) == name, f"2: {cls} belongs to {self.catalog.owner(cls)} and {name}"
            assert supervision.poller.under_way <= self.settings.reads_at_once, f"3: too many reads at {name}"
        for write in self.writer.writes.values():
            for path, value in write.transaction.puts:
                assert value["node"] == self.node, f"4: {path} is written for node {value['node']}"
        self.crossings.check()
        requests = [waiter.request for waiter in self.waiters.discovers]
        requests += [waiter.request for waiter in self.waiters.reads]
        requests += [change.request for change in self.changes.ongoing]
        requests += [watcher.request for watcher in self.news.waiting]
        assert len(requests) == len(set(requests)), "5: a request is pending twice"

    # --- inputs ---------------------------------------------------------------------------------------------

    def _happened(self, now: float, fact: Fact) -> list[Effect]:
        match fact:
            case Opened():
                self.writer.reload(now)
            case ClassesKnown(classes):
                self._known = classes
                self.catalog.reserve(classes)
                return self._tell_versions()
            case ControllersListed(entries):
                self._expect(now, entries)
            case ControllerAppeared() | ControllerGone() | ControllerRemoved():
                return self._controller_event(now, fact)
            case MembersChanged(nodes):
                first = not self.versions.nodes
                self.versions.members(nodes)
                if self._ask_versions_at is None:
                    # Those who were here before us have told before we came; a newcomer is about to tell.
                    self._ask_versions_at = now if first else now + self.settings.ask_again
            case ConditionsKnown():
                self.crossings.defined(now, fact)
            case Responded():
                self.crossings.responded(fact)
            case _:
                raise TypeError(f"unexpected Resource Manager input {type(fact).__name__}")
        return []

    def _controller_event(
        self, now: float, event: ControllerAppeared | ControllerGone | ControllerRemoved
    ) -> list[Effect]:
        match event:
            case ControllerAppeared(name) if self._listed:  # otherwise the list will name it
                self._supervision(name).appeared(now)
            case ControllerGone(name, reason) if name in self.controllers:
                self.controllers[name].gone(now, reason)
            case ControllerGone(name, reason) if name not in self._stopped:
                self._stopped[name] = self._new_supervision(name)
                self._stopped[name].not_started(reason)
            case ControllerRemoved(name) if name in self._stopped:
                del self._stopped[name]
            case ControllerRemoved(name) if name in self.controllers:  # its resources and alerts remain as orphans
                del self.controllers[name]
                self.writer.abandon(now, name)
                self.catalog.add(name, ())
                return self._tell_versions()
        return []

    def _expect(self, now: float, entries: Iterable[Entry]) -> None:
        self._listed = True
        for entry in entries:
            supervision = self._supervision(entry.name)
            if entry.state == "running":
                supervision.appeared(now)
            elif entry.state == "starting":
                supervision.started(now)
            else:
                supervision.not_started(entry.reason)

    def _heard_controller(self, now: float, supervision: Supervision, message: Any) -> list[Effect]:
        if isinstance(message, Changed | CallFailed):
            effects = self.changes.answered(now, supervision, message)
            if effects is not None:
                return effects
        match message:
            case Described():
                if supervision.described(now, message, self.catalog):
                    return self._tell_versions()
            case Discovered():
                supervision.discovered(now, message)
            case Reported():
                supervision.reported(now, message)
            case Values():
                supervision.values(now, message)
            case CallFailed():
                supervision.call_failed(now, message)
        return []

    def _heard(self, now: float, source: Address, message: Any) -> list[Effect]:
        match message:
            case Stored():
                self.crossings.loaded(message)
                return self.writer.loaded(message)
            case Written():
                self.crossings.wrote(now, message)
                self.writer.written(now, message)
            case CallFailed():
                self.crossings.failed(now, message)
                self.writer.failed(now, message)
            case AskVersions(everyone) if self._told is not None:
                # once the asker's join has arrived here, so has every broadcast that it missed
                others = self.versions.grouped() if everyone and source.node in self.versions.nodes else ()
                return [Send(Address(SERVICE, source.node), ClassVersions(self.node, self._told, others))]
            case ClassVersions(node, classes, others):
                self.versions.told(node, classes)
                self.versions.fill(others, self.node)
                return [Notify("describe_classes")]
        return []

    def _asked(self, now: float, asked: Asked) -> list[Effect]:
        question = asked.question
        result: Any
        match question:
            case DiscoverAll(_, again):
                if again:
                    self.writer.reload(now)
                    self.crossings.reload(now)
                self.waiters.discover(now, asked.request, question, asked.cause)
                return []
            case LocalDeadline():
                result = self.waiters.longest(self.settings, question)
            case ReadLocal(cls) | SelectLocal(cls):
                if isinstance(question, SelectLocal):
                    compile_selection(
                        self.catalog.get(cls), question.select
                    )  # refused at once, before anything is read
                if question.fresh:
                    self.waiters.read(now, asked.request, question, asked.cause)
                    return []
                result = answer(now, self.node, self.waiters.owner(cls), question)
            case WatchLocal(cls, select):
                description = self.catalog.get(cls)
                chosen = compile_selection(description, select) if select else None
                self.news.ask(now, asked.request, asked.cause, question, chosen)
                return []
            case ChangeOne(_, cls):
                self.changes.ask(asked.request, question, asked.cause, self.waiters.owner(cls))
                return []
            case DescribeClass(cls):
                result = to_wire(self.catalog.get(cls))
            case ListClasses():
                result = {
                    "items": self.versions.rows(),
                    "warnings": self.versions.differences(),
                    "told": self.versions.tellers,
                }
            case ListControllers():
                result = [found.standing() for _, found in sorted(self.controllers.items())]
            case _:
                raise TypeError(f"unexpected Resource Manager request {type(question).__name__}")
        return [Reply(asked.request, result, asked.cause)]

    # --- what follows ---------------------------------------------------------------------------------------

    def _supervision(self, name: str) -> Supervision:
        if name not in self.controllers:
            self._stopped.pop(name, None)
            self.controllers[name] = self._new_supervision(name)
        return self.controllers[name]

    def _new_supervision(self, name: str) -> Supervision:
        poller = Poller(name, self.settings, self._next_id, self._tell, self._moment)
        return Supervision(name, self.node, self.settings, self._next_id, poller, self.writer.value)

    def _tell(self, now: float, what: str, polled: Polled, names: Collection[str]) -> None:
        self.crossings.tell(what, polled)
        if what != "same":
            self.news.tell(now, what, polled, names)

    def _may_discover(self, supervision: Supervision) -> bool:
        """Whether what the controller's classes depend on has been looked for; a class that nobody brings is no
        obstacle, once every controller has said what it brings or has failed."""
        owners, missing = self.catalog.awaited(supervision.name)
        awaited = [self.controllers[name] for name in owners]
        if missing:
            awaited += [found for found in self.controllers.values() if not found.classes]
        return all(found.looked for found in awaited)

    def _tell_versions(self) -> list[Effect]:
        """Tell the peers which classes this node has, and the broker what they are, when that changed.

        Until the boot is over, what the description files say counts for controllers that have not spoken yet: for the
        peers, who need the versions alone.
        """
        effects: list[Effect] = []
        described = self.catalog.versions()
        if described != self._described:
            self._described = described
            effects.append(Notify("describe_classes"))
        own = described if 24 in self._steps else {**self._known, **described}
        if own != self._told:
            self._told = own
            self.versions.told(self.node, own)
            effects.append(Notify("tell_classes", own))
        return effects

    def _ask_versions(self, now: float) -> list[Effect]:
        if self._ask_versions_at is None or self._ask_versions_at > now:
            return []
        untold = [node for node in self.versions.untold if node != self.node]
        self._ask_versions_at = now + self.settings.ask_again if untold else None
        if len(untold) <= self.settings.ask_directly:
            self._ask_count = 1
            return [Send(Address(SERVICE, node), AskVersions()) for node in untold]
        asked = untold[: self._ask_count]  # more in each round: those asked may be down, or of an older release
        self._ask_count = 4 * len(asked)
        return [Send(Address(SERVICE, node), AskVersions(everyone=True)) for node in asked]

    def _boot_steps(self) -> list[Effect]:
        """Say once each: the first controller has its classes (22), one has written (23), all are ready (24).

        Where no controller ever gets there, 22 and 23 are said to have failed just before 24.
        """
        if 24 in self._steps or not self._listed:
            return []
        controllers = sorted(self.controllers.items())
        done = [name for name, found in controllers if found.outcome == "done"]
        described = [name for name, found in controllers if found.classes or name in done]
        failed = [name for name, found in controllers if found.outcome == "failed"]
        settled = len(done) + len(failed) == len(controllers)
        how = "failed" if controllers else "done"
        nothing = "no controller reached this step" if controllers else "no controller is configured"
        effects: list[Effect] = []
        for step, there, what in ((22, described, "reported its classes"), (23, done, "stored its resources")):
            if step not in self._steps and (there or settled):
                self._steps.append(step)
                event, outcome = (f"{there[0]} {what}", "done") if there else (nothing, how)
                effects.append(Notify("boot_step", {"step": step, "event": event, "how": outcome}))
        if settled:
            self._steps.append(24)
            event = f"{len(done)} of {len(controllers)} controllers ready" if controllers else nothing
            event += f", failed: {', '.join(failed)}" if failed else ""
            outcome = "done" if done or not controllers else "failed"
            effects.append(Notify("boot_step", {"step": 24, "event": event, "how": outcome}))
            effects += self._tell_versions()
        return effects

    def _next_id(self) -> str:
        self._count += 1
        return f"{self._token}-{self._count}"

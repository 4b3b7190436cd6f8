"""Pending discovery and fresh-read requests. Each gets one reply, with partial results on timeout."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from ....bus.machine import Effect, Reply
from ....controllers.schema.catalog import Catalog
from ....controllers.schema.classes import resource_path
from ....controllers.schema.selection import compile_selection
from ....errors import CoveyError
from ..messages import DiscoverAll, LocalDeadline, ReadLocal, SelectLocal
from ..model.rows import ordered, remarks
from ..model.set_values import unapplied_text
from ..settings import Settings
from .supervision import Supervision

LATE = "discovery is still pending; if this persists, check that the registry is writable (`covey registry status`)"

NOT_FRESH = "not read in time; these are the values of the last poll"

MOST_REASONS = 20
"""Maximum distinct read errors that a listing reports as warnings for each node."""

PATIENCE = 10.0
"""Seconds that a patient request waits after the last page or transaction of a discovery."""


class DiscoverWaiter(msgspec.Struct):
    """A discovery request. `attempts` maps controllers to the awaited attempt; None waits for the first."""

    request: int
    until: float
    cause: str
    attempts: dict[str, int] | None = None
    patient: bool = False

    def done(self, supervision: Supervision) -> bool:
        """Whether this controller has finished."""
        if self.attempts is None:
            return supervision.outcome is not None
        return supervision.settled >= self.attempts.get(supervision.name, 0)


class ReadWaiter(msgspec.Struct):
    """A fresh-read request and the paths it is still waiting for."""

    request: int
    until: float
    cause: str
    question: ReadLocal | SelectLocal
    left: list[str]
    wanted: tuple[str, ...]

    def done(self, owner: Supervision | None) -> bool:
        """Whether all reads have finished. Stops at the first pending one, since there may be thousands."""
        while self.left and not (owner is not None and _is_pending(owner, self.left[-1])):
            self.left.pop()
        return not self.left


def _is_pending(owner: Supervision, path: str) -> bool:
    """Whether a read has yet to end or, if the resource is gone, the registry has yet to say so."""
    return owner.poller.waiting(path) if path in owner.poller.resources else path in owner.backlog.values


class Waiters:
    """The pending requests."""

    def __init__(self, node: int, controllers: Mapping[str, Supervision], catalog: Catalog) -> None:
        self._node = node
        self._controllers = controllers
        self._catalog = catalog
        self.discovers: list[DiscoverWaiter] = []
        self.reads: list[ReadWaiter] = []

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [waiter.until for waiter in self.discovers]
        return min(times + [waiter.until for waiter in self.reads], default=None)

    def owner(self, cls: str) -> Supervision | None:
        """Return the controller of this node that has a class."""
        return self._controllers.get(self._catalog.owner(cls))

    def discover(self, now: float, request: int, question: DiscoverAll, cause: str) -> None:
        """Wait for every controller's discovery; begin one first if `again`."""
        attempts = None
        if question.again and self._controllers:
            attempts = {name: found.refresh(now) for name, found in sorted(self._controllers.items())}
        self.discovers.append(DiscoverWaiter(request, now + question.wait, cause, attempts, question.patient))

    def read(self, now: float, request: int, question: ReadLocal | SelectLocal, cause: str) -> None:
        """Start the requested reads and wait for them."""
        owner = self.owner(question.cls)
        wanted = [path for path in paths(owner, question) if owner is not None and owner.poller.want(path)]
        self.reads.append(ReadWaiter(request, now + question.wait, cause, question, wanted, tuple(wanted)))

    def longest(self, settings: Settings, question: LocalDeadline) -> float:
        """Return the seconds that an action, fresh reads or the discoveries may take."""
        if question.cls:
            return _local_deadline(settings, self.owner(question.cls), question)
        return max([settings.discover_deadline, *(one.discover_deadline for one in self._controllers.values())])

    def tick(self, now: float, listed: bool) -> list[Effect]:
        """Reply to finished or expired requests. `listed` means that the set of controllers is known."""
        effects: list[Effect] = []
        for discover in list(self.discovers):
            late = {name for name, found in self._controllers.items() if not discover.done(found)}
            if discover.patient:
                discover.until = max(
                    [discover.until, *(self._controllers[name].progress_at + PATIENCE for name in late)]
                )
            if (listed and not late) or discover.until <= now:
                self.discovers.remove(discover)
                effects.append(Reply(discover.request, self._outcomes(late), discover.cause))
        for read in list(self.reads):
            owner = self.owner(read.question.cls)
            if read.done(owner) or read.until <= now:
                self.reads.remove(read)
                late = {path for path in read.left if owner is not None and owner.poller.waiting(path)}
                result = answer(now, self._node, owner, read.question, late)
                if owner is not None and isinstance(read.question, ReadLocal):
                    result += [_gone(now, owner, path) for path in read.wanted if path not in owner.poller.resources]
                effects.append(Reply(read.request, result, read.cause))
        return effects

    def _outcomes(self, late: set[str]) -> list[dict[str, Any]]:
        return [
            {"name": name, "state": "late", "reason": found.reason or LATE}
            if name in late
            else {"name": name, "state": found.outcome, "reason": found.reason}
            for name, found in sorted(self._controllers.items())
        ]


def paths(owner: Supervision | None, question: ReadLocal | SelectLocal | LocalDeadline) -> list[str]:
    """Return the sorted paths of the requested resources."""
    if owner is None:
        return []
    resources = owner.poller.resources
    if question.ids:
        return sorted({resource_path(question.cls, identity) for identity in question.ids} & resources.keys())
    return sorted(path for path, polled in resources.items() if polled.resource.cls == question.cls)


def _local_deadline(settings: Settings, owner: Supervision | None, question: LocalDeadline) -> float:
    """Return the longest timeout of an action or, without one, how long fresh reads may take to begin and end."""
    found = [owner.poller.resources[path] for path in paths(owner, question)] if owner is not None else []
    if owner is None or not found or question.cls not in owner.classes:
        return settings.read_deadline
    if question.action:
        declared = owner.classes[question.cls].description.action(question.action)
        default = declared.deadline if declared is not None else settings.change_deadline
        return max(polled.resource.deadline(question.action) or default for polled in found)
    limits = [owner.poller.read_deadline(polled) for polled in found]
    if not owner.reachable:
        return settings.read_deadline
    queued = (len(found) - 1) // settings.reads_at_once * settings.slow_read
    if owner.poller.single_threaded:
        queued = sum(limits) - max(limits)
    return max(limits) + min(queued, settings.fresh_queue)


def answer(
    now: float, node: int, owner: Supervision | None, question: ReadLocal | SelectLocal, late: Collection[str] = ()
) -> Any:
    """Build a response from cached values, or return a CoveyError for an invalid expression.

    `late` has the paths whose fresh read has not ended.
    """
    if isinstance(question, ReadLocal):
        return [_values(now, owner, path, path in late) for path in paths(owner, question)]
    if owner is None or question.cls not in owner.classes:
        return {"items": [], "reasons": []}
    try:
        chosen = compile_selection(owner.classes[question.cls].description, question.select)
    except CoveyError as problem:
        return problem
    selectable = paths(owner, question)
    if not selectable and not owner.has_listed(question.cls):
        return {"items": [], "reasons": [owner.reason] if owner.reason else [], "undiscovered": True}
    items = []
    reasons = set()
    for path in selectable:
        resource = owner.poller.resources[path].resource
        found = _values(now, owner, path, path in late)
        reasons.add(found["reason"])
        attributes = {**resource.key, **resource.attributes, **found["attributes"]}
        if chosen(attributes, owner.poller.resources[path].unreadable):
            row = {"class": resource.cls, "id": resource.id, "key": resource.key, "node": node}
            items.append(row | {"attributes": attributes, "age_s": found["age_s"]} | remarks(found))
    return {"items": ordered(items), "reasons": sorted(reasons - {""})[:MOST_REASONS]}


def _values(now: float, owner: Supervision | None, path: str, late: bool) -> dict[str, Any]:
    """Return `{id, attributes, age_s, reason}` of one resource, and its other `rows.REMARKS`."""
    assert owner is not None
    polled = owner.poller.resources[path]
    resource = polled.resource
    failed = owner.state == "failed" and not owner.has_listed(resource.cls)
    reason = polled.reason or (owner.reason if failed else NOT_FRESH if late else "")
    unapplied = unapplied_text(resource.cls, resource.version, resource.unapplied)
    return {
        **polled.unknown(now),
        **({"unapplied": resource.unapplied} if unapplied else {}),
        "id": polled.resource.id,
        "attributes": polled.values,
        "age_s": round(polled.age(now), 3),
        "reason": "; ".join(filter(None, (reason, unapplied))),
    }


def _gone(now: float, owner: Supervision, path: str) -> dict[str, Any]:
    """Return the answer for a resource that turned out to be gone, which the registry may not know yet."""
    since = owner.poller.moment(now)
    return {"id": path.rpartition("/")[2], "attributes": {}, "age_s": None, "reason": "", "gone": True, "since": since}

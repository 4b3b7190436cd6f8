"""Schedule reads of a controller's dynamic attributes and cache their values.

Reads are aligned to multiples of the poll interval, so an idle node sleeps in between. Each resource has at most one
read in flight and backs off separately. Concurrent reads are limited, but a slow one gives up its slot, so that it does
not delay the others. On-demand reads take priority.

A value that could not be read is None. Its last value is kept apart, with the time at which it was read.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec

from ....bus.machine import Address, Effect, Send
from ....controllers.schema.key_notation import key_text
from ..messages import Read
from ..settings import Settings
from .registry_cache import Resource
from .validation import KnownClass, Reading

AT_ONCE = float("-inf")
"""The due time of an on-demand read."""


class Polled(msgspec.Struct):
    """A resource's current values and polling state. `every` is 0 for on demand and None if nothing is dynamic."""

    resource: Resource
    every: float | None
    seen_at: float
    due: float | None = None
    values: dict[str, Any] = {}
    read_at: float | None = None
    failures: int = 0
    reason: str = ""
    unreadable_since: str | None = None
    last_known: Mapping[str, tuple[Any, float]] = {}
    """The last value and its time, for each attribute that is unknown now."""
    pushed: Mapping[str, Any] = {}
    """Pushed values. They hold until a read that began later reports the attribute."""
    hangs: bool = False

    @property
    def attributes(self) -> dict[str, Any]:
        """The current attributes, excluding the key."""
        return {**self.resource.attributes, **self.values}

    @property
    def unreadable(self) -> bool:
        """Whether the last read failed or had a value discarded, or the controller is down."""
        return self.unreadable_since is not None

    def age(self, now: float) -> float:
        """Return the age of the dynamic attributes; of the discovery, where there are none to read."""
        if self.every is None or self.read_at is None:
            return now - self.seen_at
        return now - self.read_at

    def unknown(self, now: float) -> dict[str, Any]:
        """Return the fields that a row or an event has while something is unknown."""
        fields: dict[str, Any] = {}
        if self.unreadable:
            fields |= {"unreadable": True, "unreadable_since": self.unreadable_since, "reason": self.reason}
        if self.last_known:
            last = self.last_known.items()
            fields["last_known"] = {name: {"value": value, "age_s": round(now - at, 3)} for name, (value, at) in last}
        return fields

    def replace_values(self, values: dict[str, Any]) -> None:
        """Make `values` current, and remember the last value of each one that is None."""
        at = self.seen_at if self.read_at is None else self.read_at
        last = {name: (value, at) for name, value in self.values.items() if value is not None}
        unknown = {name for name, value in values.items() if value is None}
        self.last_known = {name: each for name, each in {**self.last_known, **last}.items() if name in unknown}
        self.values = values


Tell = Callable[[float, str, Polled, Collection[str]], None]
"""Callback with the time, for a resource that `appeared`, `changed`, stayed the `same` or is `gone`."""


class _Flight(msgspec.Struct):
    """A read in flight. `newer` names the attributes pushed since it began, and `again` calls for another read."""

    path: str
    began: float
    limit: float
    newer: frozenset[str] = frozenset()
    again: bool = False


class Poller:
    """Reads and keeps the dynamic attributes of the resources of one controller."""

    def __init__(
        self, name: str, settings: Settings, next_id: Callable[[], str], tell: Tell, moment: Callable[[float], str]
    ) -> None:
        self.resources: dict[str, Polled] = {}
        self.classes: Mapping[str, KnownClass] = {}
        self.single_threaded = False
        self.moment = moment
        self._address = Address(f"controller.{name}")
        self._settings = settings
        self._next_id = next_id
        self._tell = tell
        self._reads: dict[str, _Flight] = {}
        self._reading: dict[str, _Flight] = {}  # the same, by path
        self._slots: dict[str, float] = {}  # the reads that hold a slot, and until when
        self._queue: list[tuple[float, str]] = []
        self._failing: set[str] = set()
        self._example = ""  # one of `_failing`
        self._readable = 0

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [flight.began + flight.limit for flight in self._reads.values()]
        self._forget_stale()
        if self._queue and self._has_room():
            times.append(self._queue[0][0])
        elif self._queue and self._slots:
            times.append(max(self._queue[0][0], min(self._slots.values())))
        return min(times, default=None)

    @property
    def under_way(self) -> int:
        """The number of reads in flight that hold a slot."""
        return len(self._slots)

    @property
    def all_fail(self) -> bool:
        """Whether there are readable resources and the last read of each failed."""
        return 0 < self._readable == len(self._failing)

    @property
    def reason(self) -> str:
        """The error of one failing resource, or ""."""
        if not self._failing:
            return ""
        if self._example not in self._failing:
            self._example = self._failing.pop()
            self._failing.add(self._example)
        polled = self.resources[self._example]
        return f"{polled.resource.cls} '{key_text(polled.resource.key)}': {polled.reason}"

    def read_deadline(self, polled: Polled) -> float:
        """Return how long a read may take, including the controller's time to say where it hung."""
        own = polled.resource.deadline()
        return self._settings.read_deadline if own is None else own + self._settings.change_margin / 2

    # --- what is there ------------------------------------------------------------------------------------------

    def discovered(
        self, now: float, found: Mapping[str, Resource], values: Mapping[str, dict[str, Any]], failed: Mapping[str, str]
    ) -> None:
        """Apply a discovery. Its dynamic values do not stand in for a read that failed.

        `failed` has the error of each class that was not discovered. Its resources are unreadable unless polled.
        """
        for path in sorted(found):
            known = self.resources.get(path)
            if known is not None and not known.every and known.resource.cls in failed:
                self._lose(now, known, failed[known.resource.cls])
                continue
            initial = values.get(path, {}) if known is None or not known.unreadable else {}
            polled = self._put(now, path, found[path], {**initial, **known.pushed} if known and initial else initial)
            if polled.every is not None and polled.due is None and path not in self._reading:
                self._plan(path, now)
        for path in sorted(self.resources.keys() - found.keys()):
            self.remove(now, path)

    def amend(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        """Apply an operator's change to one resource, and read it."""
        polled = self._put(now, resource.path, resource, values)
        polled.pushed = {name: value for name, value in polled.pushed.items() if name not in values}
        self.want(resource.path, anew=True)

    def push(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        """Apply what the controller pushed about one resource."""
        polled = self._put(now, resource.path, resource, values)
        polled.pushed = {**polled.pushed, **values}
        if values and not polled.unreadable and values.keys() >= polled.values.keys():
            polled.read_at = now
        if flight := self._reading.get(resource.path):
            flight.newer |= values.keys()

    def remove(self, now: float, path: str) -> None:
        """Forget a resource that is gone."""
        polled = self.resources.pop(path, None)
        if polled is not None:
            self._readable -= polled.every is not None
            self._failing.discard(path)
            self._tell(now, "gone", polled, ())

    def stop(self) -> None:
        """Discard the planned reads and those in flight, because the controller exited or restarted."""
        for table in (self._reads, self._reading, self._slots, self._failing, self._queue):
            table.clear()
        for polled in self.resources.values():
            polled.due, polled.failures, polled.pushed = None, 0, {}

    def unavailable(self, now: float, reason: str, but_polled: bool = False) -> None:
        """Mark the resources as unreadable: all, or only those that depend on discovery to be read."""
        for polled in self.resources.values():
            if but_polled and polled.every:
                continue
            if polled.unreadable:
                polled.reason = reason
            else:
                self._lose(now, polled, reason)

    # --- reading ------------------------------------------------------------------------------------------------

    def want(self, path: str, anew: bool = False) -> bool:
        """Schedule an immediate read; a read in flight is enough unless `anew`. False if there is nothing to read."""
        polled = self.resources.get(path)
        if polled is None or polled.every is None:
            return False
        if path in self._reading:
            self._reading[path].again |= anew
        elif polled.due != AT_ONCE:
            self._plan(path, AT_ONCE)
        return True

    def read_all(self, now: float) -> None:
        """Make every resource due, without taking priority over on-demand reads."""
        for path, polled in self.resources.items():
            if polled.every is not None and path not in self._reading and (polled.due is None or polled.due > now):
                self._plan(path, now)

    def waiting(self, path: str) -> bool:
        """Whether an on-demand read is queued or any read is in flight."""
        polled = self.resources.get(path)
        return polled is not None and (polled.due == AT_ONCE or path in self._reading)

    def tick(self, now: float) -> list[Effect]:
        """Expire overdue reads and start those that are due."""
        for read in [read for read, flight in self._reads.items() if flight.began + flight.limit <= now]:
            self.failed(now, read, f"read: timed out after {self._reads[read].limit:g} s")
        self._slots = {read: until for read, until in self._slots.items() if until > now}
        effects: list[Effect] = []
        while self._has_room():
            self._forget_stale()
            if not self._queue or self._queue[0][0] > now:
                break
            effects.append(self._begin(now, heapq.heappop(self._queue)[1]))
        return effects

    def asked_about(self, read: str) -> Polled | None:
        """Return the resource for a read id, or None if unknown."""
        return self.resources.get(self._reads[read].path) if read in self._reads else None

    def outdated(self, read: str) -> bool:
        """Whether the resource was changed or found again after this read began."""
        return read in self._reads and self._reads[read].again

    def answered(self, now: float, read: str, reading: Reading) -> None:
        """Store the result of a read."""
        flight = self._end(read)
        polled = self.resources.get(flight.path)
        if polled is None:
            return
        was = polled.attributes, polled.unreadable
        superseded = reading.reported - flight.newer
        polled.pushed = {name: value for name, value in polled.pushed.items() if name not in superseded}
        polled.replace_values({**reading.values, **polled.pushed})
        polled.read_at, polled.failures, polled.reason, polled.hangs = now, 0, reading.complaint, False
        polled.unreadable_since = (polled.unreadable_since or self.moment(now)) if reading.discarded else None
        self._failing.discard(flight.path)
        self._compare(now, was, polled, read=True)
        if flight.again:
            self._plan(flight.path, AT_ONCE)
        elif polled.every:
            self._plan(flight.path, (now // polled.every + 1) * polled.every)

    def failed(self, now: float, read: str, reason: str) -> None:
        """Record a failed read, which makes the dynamic attributes unknown."""
        if read not in self._reads:
            return
        flight = self._end(read)
        polled = self.resources.get(flight.path)
        if polled is None or polled.every is None:
            return
        polled.failures += 1
        polled.hangs = now - flight.began >= self._settings.slow_read
        self._failing.add(flight.path)
        self._lose(now, polled, reason)
        pause = self._settings.backoff(polled.failures)
        self._plan(flight.path, now + min(pause, max(polled.every or pause, self._settings.backoff_first)))

    def dismiss(self, read: str) -> None:
        """End a read without a result, and read again if the resource is still there."""
        if read in self._reads:
            self.want(self._end(read).path)

    # --- inside -------------------------------------------------------------------------------------------------

    def _put(self, now: float, path: str, resource: Resource, values: Mapping[str, Any]) -> Polled:
        known = self.classes[resource.cls]
        polled = self.resources.get(path)
        was = None if polled is None else (polled.attributes, polled.unreadable)
        if polled is None:
            polled = self.resources[path] = Polled(resource, None, now)
        elif polled.resource.version != resource.version:  # names, types and units may differ
            polled.values, polled.last_known = dict.fromkeys(known.dynamic) if polled.unreadable else {}, {}
        self._readable += (known.poll_every is not None) - (polled.every is not None)
        if values:
            polled.replace_values({**polled.values, **values})
        polled.resource, polled.every = resource, known.poll_every
        if polled.every is None:
            polled.unreadable_since, polled.reason, polled.due = None, "", None
            self._failing.discard(path)
        if polled.every is None or not polled.unreadable:
            polled.seen_at = now
        self._compare(now, was, polled)
        return polled

    def _lose(self, now: float, polled: Polled, reason: str) -> None:
        was = polled.attributes, polled.unreadable
        known = self.classes.get(polled.resource.cls)
        polled.replace_values(dict.fromkeys(known.dynamic if known else polled.values))
        polled.reason = reason
        polled.unreadable_since = polled.unreadable_since or self.moment(now)
        self._compare(now, was, polled, read=True)

    def _compare(self, now: float, was: tuple[dict[str, Any], bool] | None, polled: Polled, read: bool = False) -> None:
        attributes = polled.attributes
        if was is None:
            self._tell(now, "appeared", polled, attributes)
        elif was != (attributes, polled.unreadable):
            names = [name for name in {**was[0], **attributes} if was[0].get(name) != attributes.get(name)]
            self._tell(now, "changed", polled, names)
        elif read or polled.every is None:
            self._tell(now, "same", polled, ())

    def _has_room(self) -> bool:
        if self.single_threaded:
            return not self._reads
        return len(self._slots) < self._settings.reads_at_once and len(self._reads) < self._settings.reads_in_flight

    def _begin(self, now: float, path: str) -> Effect:
        polled = self.resources[path]
        polled.due = None
        read, resource = self._next_id(), polled.resource
        flight = self._reads[read] = self._reading[path] = _Flight(path, now, self.read_deadline(polled))
        if not polled.hangs:
            self._slots[read] = now + self._settings.slow_read
        return Send(self._address, Read(read, resource.cls, resource.key, resource.attributes, flight.limit))

    def _end(self, read: str) -> _Flight:
        flight = self._reads.pop(read)
        del self._reading[flight.path]
        self._slots.pop(read, None)
        return flight

    def _plan(self, path: str, due: float) -> None:
        self.resources[path].due = due
        heapq.heappush(self._queue, (due, path))

    def _forget_stale(self) -> None:
        # Entries are not taken out of the heap when a plan changes; the resource's own `due` says which one counts.
        while self._queue:
            due, path = self._queue[0]
            polled = self.resources.get(path)
            if polled is not None and polled.due == due and path not in self._reading:
                return
            heapq.heappop(self._queue)

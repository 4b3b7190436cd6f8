"""Schedule reads of a controller's dynamic attributes and cache their values.

Reads are aligned to multiples of the poll interval, so an idle node sleeps in between. Each resource has at most one
read in flight and backs off separately. Concurrent reads are limited, but a slow one gives up its slot, so that it does
not delay the others. On-demand reads take priority.

A value that could not be read is None. Its last value is kept apart, with the time at which it was read.

While a class is *paused*, only the reads that a caller has asked for are made. The others wait for the end of the
pause, and their values are unknown meanwhile.
"""

import heapq
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, TypedDict

import msgspec
from covey.bus.machine import Address, Effect, Send
from covey.components.resources.messages import Read
from covey.components.resources.settings import Settings
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import LastKnown

from .registry_cache import Resource
from .validation import LocalClass, ValidatedRead

IMMEDIATELY = float("-inf")
"""The due time of an on-demand read."""


class Pause(NamedTuple):
    """The time for which a controller has asked not to be called about a class."""

    until: float
    reason: str


class UnknownFields(TypedDict, total=False):
    """The fields that a row or an event has while something is unknown."""

    unreadable: bool
    unreadable_since: str
    reason: str
    last_known: dict[str, LastKnown]


class PolledResource(msgspec.Struct):
    """A resource's current values and polling state.

    `poll_interval` is 0 if it is read only on demand, and None if it has no dynamic attributes.
    """

    resource: Resource
    poll_interval: float | None
    seen_at: float
    next_read_at: float | None = None
    values: dict[str, Any] = {}
    read_at: float | None = None
    failures: int = 0
    reason: str = ""
    unreadable_since: str | None = None
    last_known: Mapping[str, tuple[Any, float]] = {}
    """The last value and its time, for each attribute that is unknown now."""
    last_valid: Mapping[str, tuple[Any, float]] = {}
    """Likewise, for each persistent attribute whose discovered value was discarded."""
    pushed: Mapping[str, Any] = {}
    """Pushed values. They hold until a read that began later reports the attribute."""
    pushed_at: Mapping[str, float] = {}
    """When each value in `pushed` arrived."""
    was_slow: bool = False
    is_requested: bool = False
    """Whether a caller has asked for the next read, which no pause then holds back."""

    @property
    def attributes(self) -> dict[str, Any]:
        """The current attributes, excluding the key."""
        return {**self.resource.attributes, **self.values}

    @property
    def unreadable(self) -> bool:
        """Whether the last read failed, a value was discarded, or the controller is down."""
        return self.unreadable_since is not None

    def age(self, now: float) -> float:
        """Return the age of the oldest dynamic attribute, or that of the discovery if none have been read."""
        at = self.seen_at if self.poll_interval is None or self.read_at is None else self.read_at
        return now - min([at, *(self.pushed_at[name] for name in self.pushed)])

    def unknown_fields(self, now: float) -> UnknownFields:
        """Return what is unknown about the resource, and why."""
        fields: UnknownFields = {}
        if self.unreadable_since is not None:
            fields = {"unreadable": True, "unreadable_since": self.unreadable_since, "reason": self.reason}
        if last := {**self.last_valid, **self.last_known}.items():
            fields["last_known"] = {name: LastKnown(value, round(now - at, 3)) for name, (value, at) in last}
        return fields

    def replace_resource(self, resource: Resource) -> None:
        """Make `resource` current, and remember the last valid value of each attribute that it has discarded."""
        earlier = self.resource.attributes
        last = {name: (earlier[name], self.seen_at) for name in resource.discarded if earlier.get(name) is not None}
        self.last_valid = {name: entry for name, entry in self.last_valid.items() if name in resource.discarded} | last
        self.resource = resource

    def replace_values(self, values: dict[str, Any]) -> None:
        """Make `values` current, and remember the last value of each one that is None."""
        at = self.seen_at if self.read_at is None else self.read_at
        last = {
            name: (value, self.pushed_at[name] if name in self.pushed else at)
            for name, value in self.values.items()
            if value is not None
        }
        unknown = {name for name, value in values.items() if value is None}
        self.last_known = {name: entry for name, entry in {**self.last_known, **last}.items() if name in unknown}
        self.values = values


ChangeListener = Callable[[float, str, PolledResource, Collection[str]], None]
"""Callback with the time, for a resource that `appeared`, `changed`, stayed the `same` or is `gone`."""


class _InFlightRead(msgspec.Struct):
    """A read in flight. `pushed_since` names the attributes that were pushed since it began."""

    path: str
    started_at: float
    timeout: float
    pushed_since: frozenset[str] = frozenset()
    must_repeat: bool = False


class Poller:
    """Reads and keeps the dynamic attributes of the resources of one controller."""

    def __init__(
        self,
        name: str,
        settings: Settings,
        next_id: Callable[[], str],
        listener: ChangeListener,
        format_time: Callable[[float], str],
    ) -> None:
        self.resources: dict[str, PolledResource] = {}
        self.classes: Mapping[str, LocalClass] = {}
        self.pauses: dict[str, Pause] = {}
        self.single_threaded = False
        self.format_time = format_time
        self._address = Address(f"controller.{name}")
        self._settings = settings
        self._next_id = next_id
        self._listener = listener
        self._reads_by_id: dict[str, _InFlightRead] = {}
        self._reads_by_path: dict[str, _InFlightRead] = {}
        self._slot_expiries: dict[str, float] = {}  # When each read gives up its slot, by id.
        self._queue: list[tuple[float, str]] = []
        self._failing_paths: set[str] = set()
        self._example_failing_path = ""
        self._readable_count = 0

    @property
    def deadline(self) -> float | None:
        """When `tick` must run next."""
        times = [in_flight.started_at + in_flight.timeout for in_flight in self._reads_by_id.values()]
        times += [pause.until for pause in self.pauses.values()]
        self._drop_stale_queue_entries()
        if self._queue and self._can_start_read():
            times.append(self._queue[0][0])
        elif self._queue and self._slot_expiries:
            times.append(max(self._queue[0][0], min(self._slot_expiries.values())))
        return min(times, default=None)

    @property
    def slots_in_use(self) -> int:
        """The number of reads in flight that hold a slot."""
        return len(self._slot_expiries)

    @property
    def all_reads_failing(self) -> bool:
        """Whether there are readable resources and the last read of each failed."""
        return 0 < self._readable_count == len(self._failing_paths)

    @property
    def reason(self) -> str:
        """The error of one failing resource, or ""."""
        if not self._failing_paths:
            return ""
        if self._example_failing_path not in self._failing_paths:
            self._example_failing_path = self._failing_paths.pop()
            self._failing_paths.add(self._example_failing_path)
        polled = self.resources[self._example_failing_path]
        return f"{polled.resource.cls} '{key_text(polled.resource.key)}': {polled.reason}"

    def read_deadline(self, polled: PolledResource) -> float:
        """Return how long a read may take, including the controller's time to report where it hung."""
        own = polled.resource.deadline()
        if own is None or own < self._settings.min_deadline:
            return self._settings.read_deadline
        return own + self._settings.change_margin / 2

    def apply_discovery(
        self,
        now: float,
        resources: Mapping[str, Resource],
        values: Mapping[str, dict[str, Any]],
        failure_of: Callable[[Resource], str],
    ) -> None:
        """Apply a discovery. Its dynamic values do not stand in for a read that failed.

        `failure_of` says why a resource could not be discovered. Such a resource is unreadable unless it is polled.
        """
        for path in sorted(resources):
            previous = self.resources.get(path)
            if previous is not None and not previous.poll_interval and (reason := failure_of(previous.resource)):
                self.mark_one_unreadable(now, previous, reason)
                continue
            initial = values.get(path, {}) if previous is None or not previous.unreadable else {}
            polled = self._upsert(
                now, path, resources[path], {**initial, **previous.pushed} if previous and initial else initial
            )
            if polled.poll_interval is not None and polled.next_read_at is None and path not in self._reads_by_path:
                self._schedule_read(path, now)
        for path in sorted(self.resources.keys() - resources.keys()):
            self.remove(now, path)

    def apply_change(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        """Apply an operator's change to one resource, and read it."""
        polled = self._upsert(now, resource.path, resource, values)
        polled.pushed = {name: value for name, value in polled.pushed.items() if name not in values}
        self.request_read(resource.path, force_new=True)

    def apply_report(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        """Apply what the controller pushed about one resource."""
        polled = self._upsert(now, resource.path, resource, values)
        polled.pushed = {**polled.pushed, **values}
        polled.pushed_at = {**polled.pushed_at, **dict.fromkeys(values, now)}
        if values and not polled.unreadable and values.keys() >= polled.values.keys():
            polled.read_at = now
        if in_flight := self._reads_by_path.get(resource.path):
            in_flight.pushed_since |= values.keys()

    def remove(self, now: float, path: str) -> None:
        """Forget a resource that is gone."""
        if (polled := self.release(path)) is not None:
            self._listener(now, "gone", polled, ())

    def release(self, path: str) -> PolledResource | None:
        """Forget a resource without reporting it as gone, and return it."""
        polled = self.resources.pop(path, None)
        if polled is not None:
            self._readable_count -= polled.poll_interval is not None
            self._failing_paths.discard(path)
        return polled

    def stop(self) -> None:
        """Discard the planned reads and those in flight, because the controller exited or restarted."""
        for table in (self._reads_by_id, self._reads_by_path, self._slot_expiries, self._failing_paths, self._queue):
            table.clear()
        self.pauses.clear()
        for polled in self.resources.values():
            polled.next_read_at, polled.failures, polled.pushed = None, 0, {}

    def mark_unreadable(self, now: float, reason: str, except_polled: bool = False) -> None:
        """Mark the resources as unreadable. Those with a poll interval can be exempted, since reads still work."""
        for polled in self.resources.values():
            if except_polled and polled.poll_interval:
                continue
            if polled.unreadable:
                polled.reason = reason
            else:
                self.mark_one_unreadable(now, polled, reason)

    def mark_one_unreadable(self, now: float, polled: PolledResource, reason: str) -> None:
        """Mark a resource as unreadable, which makes its dynamic attributes unknown."""
        before = polled.attributes, polled.unreadable
        local_class = self.classes.get(polled.resource.cls)
        polled.replace_values(dict.fromkeys(local_class.dynamic if local_class else polled.values))
        polled.reason = reason
        polled.unreadable_since = polled.unreadable_since or self.format_time(now)
        self._notify_listener(now, before, polled, was_read=True)

    def request_read(self, path: str, force_new: bool = False) -> bool:
        """Schedule an immediate read, and return False if there is nothing to read.

        A read that is already in flight satisfies the request, unless `force_new` is set.
        """
        polled = self.resources.get(path)
        if polled is None or polled.poll_interval is None:
            return False
        if path in self._reads_by_path:
            self._reads_by_path[path].must_repeat |= force_new
        elif polled.next_read_at != IMMEDIATELY:
            self._schedule_read(path, IMMEDIATELY)
        return True

    def request_fresh_read(self, path: str) -> bool:
        """Like `request_read`, on behalf of an operator or of failover."""
        is_readable = self.request_read(path)
        if is_readable and path not in self._reads_by_path:
            self.resources[path].is_requested = True
        return is_readable

    def pause(self, cls: str, until: float, reason: str) -> None:
        """Pause a class. A pause is never shortened."""
        if cls not in self.pauses or self.pauses[cls].until < until:
            self.pauses[cls] = Pause(until, f"paused until {self.format_time(until)}: {reason}")

    def end_expired_pauses(self, now: float) -> None:
        """Resume the classes whose pauses are over."""
        if self.pauses:
            self.pauses = {cls: pause for cls, pause in self.pauses.items() if pause.until > now}

    def read_all(self, now: float) -> None:
        """Make every resource due, without taking priority over on-demand reads."""
        for path, polled in self.resources.items():
            if (
                polled.poll_interval is not None
                and path not in self._reads_by_path
                and (polled.next_read_at is None or polled.next_read_at > now)
            ):
                self._schedule_read(path, now)

    def reread_pushed(self) -> None:
        """Read the resources that have pushed values, which tells whether those still hold."""
        for path, polled in self.resources.items():
            if polled.pushed:
                self.request_read(path, force_new=True)

    def is_read_pending(self, path: str) -> bool:
        """Whether an on-demand read is queued or any read is in flight."""
        polled = self.resources.get(path)
        return polled is not None and (polled.next_read_at == IMMEDIATELY or path in self._reads_by_path)

    def tick(self, now: float) -> list[Effect]:
        """Expire overdue reads and start those that are due."""
        for read_id in [
            read_id
            for read_id, in_flight in self._reads_by_id.items()
            if in_flight.started_at + in_flight.timeout <= now
        ]:
            self.handle_read_failure(now, read_id, f"read: timed out after {self._reads_by_id[read_id].timeout:g} s")
        self._slot_expiries = {read_id: until for read_id, until in self._slot_expiries.items() if until > now}
        effects: list[Effect] = []
        while self._can_start_read():
            self._drop_stale_queue_entries()
            if not self._queue or self._queue[0][0] > now:
                break
            path = heapq.heappop(self._queue)[1]
            polled = self.resources[path]
            pause = self.pauses.get(polled.resource.cls)
            if pause is None or polled.is_requested:
                effects.append(self._start_read(now, path))
            else:
                self.mark_one_unreadable(now, polled, pause.reason)
                self._schedule_read(path, pause.until)
        return effects

    def resource_of_read(self, read_id: str) -> PolledResource | None:
        """Return the resource for a read id, or None if unknown."""
        return self.resources.get(self._reads_by_id[read_id].path) if read_id in self._reads_by_id else None

    def is_read_outdated(self, read_id: str) -> bool:
        """Whether the resource was changed or found again after this read began."""
        return read_id in self._reads_by_id and self._reads_by_id[read_id].must_repeat

    def handle_read_result(self, now: float, read_id: str, reading: ValidatedRead) -> None:
        """Store the result of a read."""
        in_flight = self._end_read(read_id)
        polled = self.resources.get(in_flight.path)
        if polled is None:
            return
        before = polled.attributes, polled.unreadable
        unreadable_since = polled.unreadable_since
        superseded = reading.reported - in_flight.pushed_since
        still_pushed = {name: value for name, value in polled.pushed.items() if name not in superseded}
        polled.replace_values({**reading.values, **still_pushed})
        polled.pushed = still_pushed
        polled.read_at, polled.failures, polled.reason, polled.was_slow = now, 0, reading.warning, False
        polled.unreadable_since = (polled.unreadable_since or self.format_time(now)) if reading.discarded else None
        self._mark_discarded(now, polled, unreadable_since)
        self._failing_paths.discard(in_flight.path)
        self._notify_listener(now, before, polled, was_read=True)
        if in_flight.must_repeat:
            self._schedule_read(in_flight.path, IMMEDIATELY)
        elif polled.poll_interval:
            self._schedule_read(in_flight.path, (now // polled.poll_interval + 1) * polled.poll_interval)

    def handle_read_failure(self, now: float, read_id: str, reason: str) -> None:
        """Record a failed read, which makes the dynamic attributes unknown."""
        if read_id not in self._reads_by_id:
            return
        in_flight = self._end_read(read_id)
        polled = self.resources.get(in_flight.path)
        if polled is None or polled.poll_interval is None:
            return
        polled.failures += 1
        polled.was_slow = now - in_flight.started_at >= self._settings.slow_read_threshold
        self._failing_paths.add(in_flight.path)
        self.mark_one_unreadable(now, polled, reason)
        pause = self._settings.backoff(polled.failures)
        self._schedule_read(
            in_flight.path, now + min(pause, max(polled.poll_interval or pause, self._settings.backoff_first))
        )

    def discard_read(self, read_id: str) -> None:
        """End a read without a result, and read again if the resource is still there."""
        if read_id in self._reads_by_id:
            self.request_read(self._end_read(read_id).path)

    def postpone_read(self, read_id: str, due: float) -> None:
        """End a read of an existing resource without a result, and repeat it later."""
        self._schedule_read(self._end_read(read_id).path, due)

    def _upsert(self, now: float, path: str, resource: Resource, values: Mapping[str, Any]) -> PolledResource:
        local_class = self.classes[resource.cls]
        polled = self.resources.get(path)
        before = None if polled is None else (polled.attributes, polled.unreadable)
        if polled is None:
            polled = self.resources[path] = PolledResource(resource, None, now)
        elif polled.resource.version != resource.version:  # Names, types and units may differ.
            polled.values, polled.last_known = dict.fromkeys(local_class.dynamic) if polled.unreadable else {}, {}
        self._readable_count += (local_class.poll_every is not None) - (polled.poll_interval is not None)
        if values:
            polled.replace_values({**polled.values, **values})
        has_recovered = bool(polled.resource.discarded) and not resource.discarded
        unreadable_since = polled.unreadable_since
        polled.replace_resource(resource)
        polled.poll_interval = local_class.poll_every
        if polled.poll_interval is None:
            polled.unreadable_since, polled.reason, polled.next_read_at = None, "", None
            self._failing_paths.discard(path)
        if polled.poll_interval is None or not polled.unreadable:
            polled.seen_at = now
        self._mark_discarded(now, polled, unreadable_since)
        if has_recovered:  # Only a read can tell whether the dynamic attributes are known too.
            self.request_read(path, force_new=True)
        self._notify_listener(now, before, polled)
        return polled

    def _mark_discarded(self, now: float, polled: PolledResource, since: str | None) -> None:
        """Mark a resource as unreadable while the value of a persistent attribute does not match its class."""
        if polled.resource.discarded:
            polled.unreadable_since = since or self.format_time(now)
            polled.reason = polled.reason or "; ".join(polled.resource.discarded.values())

    def _notify_listener(
        self, now: float, before: tuple[dict[str, Any], bool] | None, polled: PolledResource, was_read: bool = False
    ) -> None:
        attributes = polled.attributes
        if before is None:
            self._listener(now, "appeared", polled, attributes)
        elif before != (attributes, polled.unreadable):
            names = [name for name in {**before[0], **attributes} if before[0].get(name) != attributes.get(name)]
            self._listener(now, "changed", polled, names)
        elif was_read or polled.poll_interval is None:
            self._listener(now, "same", polled, ())

    def _can_start_read(self) -> bool:
        if self.single_threaded:
            return not self._reads_by_id
        return (
            len(self._slot_expiries) < self._settings.max_concurrent_reads
            and len(self._reads_by_id) < self._settings.max_reads_in_flight
        )

    def _start_read(self, now: float, path: str) -> Effect:
        polled = self.resources[path]
        polled.next_read_at = None
        polled.is_requested = False
        read_id, resource = self._next_id(), polled.resource
        in_flight = self._reads_by_id[read_id] = self._reads_by_path[path] = _InFlightRead(
            path, now, self.read_deadline(polled)
        )
        if not polled.was_slow:
            self._slot_expiries[read_id] = now + self._settings.slow_read_threshold
        return Send(self._address, Read(read_id, resource.cls, resource.key, resource.attributes, in_flight.timeout))

    def _end_read(self, read_id: str) -> _InFlightRead:
        in_flight = self._reads_by_id.pop(read_id)
        del self._reads_by_path[in_flight.path]
        self._slot_expiries.pop(read_id, None)
        return in_flight

    def _schedule_read(self, path: str, due: float) -> None:
        self.resources[path].next_read_at = due
        heapq.heappush(self._queue, (due, path))

    def _drop_stale_queue_entries(self) -> None:
        # Rescheduling leaves the old entry in the heap. Only the entry that matches `next_read_at` is valid.
        while self._queue:
            due, path = self._queue[0]
            polled = self.resources.get(path)
            if polled is not None and polled.next_read_at == due and path not in self._reads_by_path:
                return
            heapq.heappop(self._queue)

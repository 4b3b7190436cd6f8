"""The state machine for the health classes: their rows, watchers and cluster-wide alerts. Pure: no I/O.

Invariant: a class is evaluated only on listings that began after its evaluation did. An older one could undo a
transition that the previous evaluating node has recorded.
"""

import itertools
from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec
from covey.bus.machine import Abandoned, Asked, Effect, Received, Reply
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.resources.local.polling import PolledResource
from covey.components.resources.local.watch_buffer import WatchBuffer
from covey.components.resources.messages import WatchLocal
from covey.components.resources.model.health_classes import CLUSTER_CLASSES
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.selection import compile_selection
from covey.errors import BadExpression

from .cluster_alerts import ClusterAlertTracker
from .listings import Listing
from .table import HealthTable


class Listed(msgspec.Struct, frozen=True):
    """A class was read, beginning at `started_at`."""

    cls: str
    started_at: float
    listing: Listing


class Assigned(msgspec.Struct, frozen=True):
    """The classes whose conditions this node evaluates for the cluster: none, unless it is the evaluating node."""

    classes: tuple[str, ...]
    definitions: ConditionsChanged


class HealthMachine:
    """`alerts` exists while this node evaluates for the cluster. `evaluated_since` has the classes with conditions."""

    def __init__(
        self,
        node: int,
        token: str,
        settings: Settings,
        descriptions: Mapping[str, ClassDescription],
        format_time: Callable[[float], str],
    ) -> None:
        """`token` prefixes request ids and must be unique per run."""
        self.settings = settings
        self.tables = {cls: HealthTable(each, node, self._on_change, format_time) for cls, each in descriptions.items()}
        self.alerts: ClusterAlertTracker | None = None
        self.evaluated_since: dict[str, float] = {}
        self._current: dict[str, HealthTable] = {}
        self._watch_buffer = WatchBuffer(node, token, settings)
        self._ids = (f"{token}-{number}" for number in itertools.count(1))
        self._format_time = format_time

    @property
    def deadline(self) -> float | None:
        """When `step` must next be called, even without input."""
        times = [self._watch_buffer.deadline, self.alerts.deadline if self.alerts else None]
        return min((time for time in times if time is not None), default=None)

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Process one input and any expired timers."""
        effects: list[Effect] = []
        match input:
            case Listed(cls, started_at, listing):
                self.tables[cls].apply(now, listing)
                if cls in self.evaluated_since and self.evaluated_since[cls] <= started_at:
                    self._current[cls] = self.tables[cls]
            case Assigned():
                self._assign(now, input)
            case Asked(request, WatchLocal(cls, select) as query, cause):
                try:
                    predicate = compile_selection(self.tables[cls].description, select) if select else None
                    self._watch_buffer.add_watcher(now, request, cause, query, predicate)
                except BadExpression as error:
                    effects.append(Reply(request, error, cause))
            case Abandoned(request):
                self._watch_buffer.remove_watcher(request)
            case Received(_, message) | (ResponsesFinished() as message) if self.alerts:
                self.alerts.handle(now, message)
        if self.alerts:
            self.alerts.set_tables(self._current)
            effects += self.alerts.tick(now)
        return effects + self._watch_buffer.tick(now)

    def _assign(self, now: float, message: Assigned) -> None:
        classes = set(message.classes) & set(CLUSTER_CLASSES)
        conditions = {name: entry for name, entry in message.definitions.conditions.items() if entry[0].cls in classes}
        self.evaluated_since = {each.cls: self.evaluated_since.get(each.cls, now) for each, _ in conditions.values()}
        self._current = {cls: table for cls, table in self._current.items() if cls in self.evaluated_since}
        if not classes:
            self.alerts = None
            return
        self.alerts = self.alerts or ClusterAlertTracker(self.settings, lambda: next(self._ids), self._format_time)
        others = {name: entry[1] for name, entry in message.definitions.conditions.items() if name not in conditions}
        definitions = msgspec.structs.replace(message.definitions, conditions=conditions, other_revisions=others)
        self.alerts.set_conditions(now, definitions)

    def _on_change(self, now: float, kind: str, polled: PolledResource, names: Collection[str]) -> None:
        resource = polled.resource
        if self.alerts and resource.cls in self._current:
            self.alerts.queue_sample(kind, polled)
        if kind != "same":
            self._watch_buffer.record_change(now, kind, polled, names, self.tables[resource.cls].node_of(resource.id))

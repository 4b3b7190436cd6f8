"""The current resources of one controller. Every update goes to the poller and to the registry backlog.

What a change, a report or a read says about a resource takes precedence over a discovery in flight, whose data may be
older.

A class's `settle` is the number of seconds that its backend may need to show a change. A missing resource of such a
class is *in doubt* until a later discovery confirms its absence (see `absences.py`). An *inherited* resource is one
that is known only from the registry, and has not been discovered since this table was created.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

import msgspec
from covey.components.resources.messages import Reported
from covey.components.resources.model.set_values import update_set_values

from .absences import Absences
from .cluster_role import ClusterRole
from .polling import Poller
from .registry_cache import Backlog, Resource
from .settling import RecentChanges, Values
from .validation import FailedPart, ValidatedDiscovery, validate_change_result, validate_discovery, validate_read

StoredValue = Callable[[str], Mapping[str, Any]]
"""Returns the registry value of a path."""

StoredListing = Callable[[], list[Resource]]
"""Returns the controller's resources that the registry has, except those that are gone."""


class ResourceTable:
    """Applies discoveries, changes and reports."""

    def __init__(
        self, node: int, max_resources: int, poller: Poller, stored: StoredValue, list_stored: StoredListing
    ) -> None:
        self.backlog = Backlog(node)
        self.recent_changes = RecentChanges()
        self.absences = Absences()
        self.duplicates: set[str] = set()
        """The paths for which the last discovery has listed several objects."""
        self.role = ClusterRole()
        self.undiscovered: Mapping[str, str] = {}
        """The error of each class that the last discovery failed for, wholly or in part."""
        self.incomplete_classes: set[str] = set()
        self._failed_parts: list[FailedPart] = []
        self._node = node
        self._max_resources = max_resources
        self._poller = poller
        self._stored = stored
        self._list_stored = list_stored
        self._inherited: dict[str, Resource] = {}  # What only an earlier run or actor has seen, by path.
        self._pages: list[ValidatedDiscovery] = []
        self._updated_during_discovery: set[str] | None = None  # None while no discovery is in flight.

    @property
    def discovered_count(self) -> int:
        """The number of resources in the pages of the current discovery."""
        return sum(len(page.resources) for page in self._pages)

    @property
    def settle_by_class(self) -> dict[str, float]:
        """The `settle` time of each class that has one."""
        return {name: each.description.settle for name, each in self._poller.classes.items() if each.description.settle}

    def failure_of(self, resource: Resource) -> str:
        """Return why the last discovery could not list a resource, or ""."""
        return next((part.reason for part in self._failed_parts if part.covers(resource)), "")

    def begin_discovery(self) -> None:
        """Discard the pages of an unfinished discovery."""
        self._pages, self._updated_during_discovery = [], set()
        self.role.begin_discovery()

    def end_term(self) -> None:
        """Forget the cluster-scoped resources, and what was not stored of them. They are another node's from now on."""
        self.role.end_term()
        for path, polled in list(self._poller.resources.items()):
            if polled.resource.cls in self.role.classes:
                self._poller.release(path)
                self.absences.forget(path)
        for path, resource in self._inherited.items():
            if resource.cls in self.role.classes:
                self.absences.forget(path)
        self.backlog.drop_classes(self.role.classes)

    def add_page(self, items: Collection[Any], findings: Collection[Any]) -> None:
        """Validate a page of the current discovery."""
        findings = _without_classes(findings, "class_name", self.role.ignored)
        self._pages.append(self._validate(_without_classes(items, "class", self.role.ignored), findings))

    def end_discovery(self, now: float, at: str, began_at: float) -> str:
        """Make the discovery the current state, and return its first warning, or ""."""
        pages, updated, classes = self._pages, self._updated_during_discovery or set(), self._poller.classes
        self._pages, self._updated_during_discovery = [], None
        ignored = self.role.ignored
        self._failed_parts = [part for page in pages for part in page.failed if part.cls not in ignored]
        self.role.end_discovery([part.cls for part in self._failed_parts if not part.key])
        self.undiscovered = {
            cls: "; ".join(dict.fromkeys(part.reason for part in self._failed_parts if part.cls == cls))
            for cls in dict.fromkeys(part.cls for part in self._failed_parts)
        }
        updated |= self.recent_changes.compare(began_at, partial(self._find_values, pages))
        resources = {path: value for page in pages for path, value in page.resources.items() if path not in updated}
        if ignored:  # The term may have ended after the first pages.
            resources = {path: resource for path, resource in resources.items() if resource.cls not in ignored}
        values = {path: value for page in pages for path, value in page.values.items() if path not in updated}
        self.incomplete_classes = {cls for page in pages for cls in page.incomplete_classes}
        complete_classes = classes.keys() - self.incomplete_classes - ignored
        self.duplicates = {path for page in pages for path in page.duplicates}
        self._expect_presence(resources)
        in_doubt = self._update_absences(now, began_at, pages, complete_classes)
        updated |= in_doubt.keys()
        for path, polled in self._poller.resources.items():
            if path in resources or polled.resource.cls not in classes:
                continue
            if path in updated or polled.resource.cls not in complete_classes or self.failure_of(polled.resource):
                resources[path] = polled.resource
            else:
                self.backlog.put(polled.resource, at)
        for part in self._failed_parts:
            if part.retry_after and part.cls in classes:
                self._poller.pause(part.cls, now + part.retry_after, part.reason)
        self._poller.apply_discovery(now, resources, values, self.failure_of)
        for path in sorted(resources):
            self.backlog.put(resources[path])
        # The sweep would mark an inherited resource as gone, because the poller does not have it.
        doubtful_classes = {resource.cls for path, resource in in_doubt.items() if path not in resources}
        self.backlog.pending_sweep = (complete_classes - self.undiscovered.keys() - doubtful_classes, at)
        self.backlog.awaited = set(self.backlog.values)
        return next((warning for page in pages for warning in page.warnings), "")

    def _expect_presence(self, resources: Mapping[str, Resource]) -> None:
        """Tell `absences` that these resources should exist. Only those of classes with `settle` are tracked."""
        settle = self.settle_by_class
        self.absences.expect({path: settle[each.cls] for path, each in resources.items() if each.cls in settle})

    def _update_absences(
        self, now: float, began_at: float, pages: list[ValidatedDiscovery], complete_classes: Collection[str]
    ) -> dict[str, Resource]:
        """Update `absences` from a discovery, and return the unlisted resources whose absence is not confirmed yet.

        The discovery began at `began_at`, and `pages` are its results. A known or inherited resource counts as missing
        only if its class was listed completely, and no failure explains its absence.
        """
        known = {path: polled.resource for path, polled in self._poller.resources.items()}
        inherited = self._list_inherited()
        no_longer_expected = self._inherited.keys() - inherited.keys() - known.keys()
        for path in no_longer_expected:
            self.absences.forget(path)
        self._inherited = inherited
        self._expect_presence(inherited)
        known |= inherited
        listed = {path for page in pages for path in page.resources}
        unlisted = {path: resource for path, resource in known.items() if path not in listed}
        missing = [
            path for path, each in unlisted.items() if each.cls in complete_classes and not self.failure_of(each)
        ]
        self.absences.compare(now, began_at, listed, missing)
        return {path: resource for path, resource in unlisted.items() if self.absences.is_in_doubt(path)}

    def _list_inherited(self) -> dict[str, Resource]:
        """Return, by path, the resources that the registry has as present, but that have not been discovered yet.

        Only classes with `settle` are included. Classes in `role.ignored` are left out: they are handled by one node
        for the whole cluster, and this node was not that node throughout the discovery.
        """
        classes = self.settle_by_class.keys() - self.role.ignored
        if not classes:
            return {}
        inherited = {}
        for resource in self._list_stored():
            is_undiscovered = resource.cls in classes and resource.path not in self._poller.resources
            # A write that is still in the backlog may already mark the resource as gone.
            if is_undiscovered and not self._latest_value(resource.path).get("gone"):
                inherited[resource.path] = resource
        return inherited

    def apply_change(
        self, now: float, resource: Resource, values: Mapping[str, Any], names: Collection[str]
    ) -> list[str]:
        """Apply a set or define of the attributes `names`, and return warnings."""
        local_class = self._poller.classes[resource.cls]
        polled = self._poller.resources.get(resource.path)
        before = polled.resource if polled is not None else resource
        new_values = {name: resource.attributes[name] for name in names if name in resource.attributes}
        entries, warnings = update_set_values(local_class.description, before.set_values, new_values)
        unknown = {name for name, value in resource.attributes.items() if value is None}.difference(names)
        untouched = (entries or {}).keys() - new_values
        resource = msgspec.structs.replace(
            resource,
            controller=local_class.description.controller,
            units=local_class.units,
            set_values=entries,
            unapplied={name: value for name, value in before.unapplied.items() if name in untouched},
            deadlines=before.deadlines,
            discarded={name: why for name, why in before.discarded.items() if name in unknown},
            secrets_hold={name: holds for name, holds in before.secrets_hold.items() if name not in names},
        )
        self._poller.apply_change(now, resource, values)
        self.backlog.put(resource, first=True)
        self._mark_updated(resource.path)
        return warnings

    def remove(self, now: float, path: str, at: str, undefined: bool = False) -> None:
        """Mark a resource as gone. The values that were set remain for its return, unless it was `undefined`."""
        polled = self._poller.resources.get(path)
        if polled is not None:
            resource = polled.resource
            if undefined and resource.set_values:
                resource = msgspec.structs.replace(resource, set_values={}, unapplied={})
            self.backlog.put(resource, at, first=undefined)
            self._poller.remove(now, path)
        self.absences.forget(path)
        self._mark_updated(path)

    def apply_reports(self, now: float, message: Reported) -> str:
        """Apply what the controller pushed, and return the first warning, or ""."""
        warnings = list(self._validate((), message.findings).warnings)
        for report in _without_classes(message.reports, "class", self.role.standby):
            validated = self._validate([report], ())
            warnings += validated.warnings
            for path, resource in validated.resources.items():
                if report.get("what") == "gone":
                    self.remove(now, path, message.at)
                elif report.get("what") == "changed":
                    self._apply_pushed_attributes(now, path, report.get("attributes"), resource.discarded)
                elif path in self._poller.resources or len(self._poller.resources) < self._max_resources:
                    self._apply_pushed_resource(now, resource, validated.values[path])
                    self._poller.request_read(path, force_new=True)
                else:
                    warnings.append(f"reported more than {self._max_resources} resources, the limit")
        if message.reread:
            self._poller.reread_pushed()
        return next(iter(warnings), "")

    def _find_values(self, pages: list[ValidatedDiscovery], path: str) -> Values:
        """Return the attributes that a discovery has for a resource, with the dynamic ones as they were last read."""
        for page in pages:
            if path in page.resources:
                polled = self._poller.resources.get(path)
                return (polled.values if polled else {}) | page.resources[path].attributes
        return None

    def _validate(self, items: Collection[Any], findings: Collection[Any]) -> ValidatedDiscovery:
        return validate_discovery(self._node, self._poller.classes, items, findings, self._latest_value)

    def _latest_value(self, path: str) -> Mapping[str, Any]:
        return self.backlog.values.get(path) or self._stored(path)

    def _apply_pushed_resource(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        self._poller.apply_report(now, resource, values)
        self.backlog.put(resource)
        self._mark_updated(resource.path)

    def _apply_pushed_attributes(self, now: float, path: str, attributes: Any, discarded: Mapping[str, str]) -> None:
        polled = self._poller.resources.get(path)
        if polled is None:
            return
        if not attributes and not discarded:
            self._poller.request_read(path, force_new=True)
            return
        local_class = self._poller.classes[polled.resource.cls]
        reading = validate_read(local_class, attributes)
        values = {name: value for name, value in reading.values.items() if name in reading.reported}
        if persistent := validate_change_result(local_class.description, attributes, (), {})[0] | dict.fromkeys(
            discarded
        ):
            still_discarded = {name: why for name, why in polled.resource.discarded.items() if name not in persistent}
            resource = msgspec.structs.replace(
                polled.resource,
                attributes=polled.resource.attributes | persistent,
                discarded={**still_discarded, **discarded},
            )
            self._apply_pushed_resource(now, resource, values)
        else:
            self._poller.apply_report(now, polled.resource, values)
        if polled.unreadable:
            self._poller.request_read(path)

    def _mark_updated(self, path: str) -> None:
        if self._updated_during_discovery is not None:
            self._updated_during_discovery.add(path)


def _without_classes(items: Collection[Any], field: str, classes: Collection[str]) -> Collection[Any]:
    """Leave out what a controller has reported about some classes. `field` names the class of an item."""
    if not classes:
        return items
    return [item for item in items if not (isinstance(item, Mapping) and str(item.get(field)) in classes)]

"""The current resources of one controller. Every update goes to the poller and to the registry backlog.

What a change, a report or a read says about a resource takes precedence over a discovery in flight, whose data may be
older.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import msgspec

from ..messages import Reported
from ..model.set_values import after_set
from .polling import Poller
from .registry_cache import Backlog, Resource
from .validation import Checked, checked_answer, checked_found, checked_values

StoredValue = Callable[[str], Mapping[str, Any]]
"""Returns the registry value of a path."""


class ResourceTable:
    """Applies discoveries, changes and reports."""

    def __init__(self, node: int, most: int, poller: Poller, stored: StoredValue) -> None:
        self.backlog = Backlog(node)
        self.undiscovered: Mapping[str, str] = {}
        """The error of each class that the last discovery failed for, while it succeeded for the others."""
        self._node = node
        self._most = most
        self._poller = poller
        self._stored = stored
        self._pages: list[Checked] = []
        self._newer: set[str] | None = None  # during a discovery: the paths updated since it began

    # --- discovery ----------------------------------------------------------------------------------------------

    @property
    def found_so_far(self) -> int:
        """The number of resources in the pages of the current discovery."""
        return sum(len(page.resources) for page in self._pages)

    def begin_discovery(self) -> None:
        """Discard the pages of an unfinished discovery."""
        self._pages, self._newer = [], set()

    def add_page(self, found: Collection[Any], findings: Collection[Any]) -> None:
        """Validate a page of the current discovery."""
        self._pages.append(self._checked(found, findings))

    def end_discovery(self, now: float, at: str) -> str:
        """Make the discovery the current state, and return its first warning, or ""."""
        pages, newer, classes = self._pages, self._newer or set(), self._poller.classes
        self._pages, self._newer = [], None
        self.undiscovered = {cls: reason for page in pages for cls, reason in page.failed.items()}
        found = {path: each for page in pages for path, each in page.resources.items() if path not in newer}
        values = {path: each for page in pages for path, each in page.values.items() if path not in newer}
        clear = classes.keys() - {cls for page in pages for cls in page.unclear}
        for path, polled in self._poller.resources.items():
            if path in found or polled.resource.cls not in classes:
                continue
            if path in newer or polled.resource.cls not in clear:
                found[path] = polled.resource
            else:
                self.backlog.put(polled.resource, at)
        self._poller.discovered(now, found, values, self.undiscovered)
        for path in sorted(found):
            self.backlog.put(found[path])
        self.backlog.sweep = (clear, at)
        self.backlog.awaited = set(self.backlog.values)
        return next((complaint for page in pages for complaint in page.complaints), "")

    # --- single resources ---------------------------------------------------------------------------------------

    def amend(self, now: float, resource: Resource, values: Mapping[str, Any], given: Collection[str]) -> list[str]:
        """Apply a set or define of the attributes `given`, and return warnings."""
        known = self._poller.classes[resource.cls]
        polled = self._poller.resources.get(resource.path)
        before = polled.resource if polled is not None else resource
        chosen = {name: resource.attributes[name] for name in given if name in resource.attributes}
        entries, warnings = after_set(known.description, before.set_values, chosen)
        untouched = (entries or {}).keys() - chosen
        resource = msgspec.structs.replace(
            resource,
            controller=known.description.controller,
            units=known.units,
            set_values=entries,
            unapplied={name: value for name, value in before.unapplied.items() if name in untouched},
            deadlines=before.deadlines,
        )
        self._poller.amend(now, resource, values)
        self.backlog.put(resource, first=True)
        self._updated(resource.path)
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
        self._updated(path)

    def reported(self, now: float, message: Reported) -> str:
        """Apply what the controller pushed, and return the first warning, or ""."""
        complaints = list(self._checked((), message.findings).complaints)
        for report in message.reports:
            checked = self._checked([report], ())
            complaints += checked.complaints
            for path, resource in checked.resources.items():
                if report.get("what") == "gone":
                    self.remove(now, path, message.at)
                elif report.get("what") == "changed":
                    self._push_change(now, path, report.get("attributes"))
                elif path in self._poller.resources or len(self._poller.resources) < self._most:
                    self._push(now, resource, checked.values[path])
                    self._poller.want(path, anew=True)
                else:
                    complaints.append(f"reported more than {self._most} resources, the limit")
        return next(iter(complaints), "")

    # --- inside -------------------------------------------------------------------------------------------------

    def _checked(self, found: Collection[Any], findings: Collection[Any]) -> Checked:
        return checked_found(self._node, self._poller.classes, found, findings, self._previous)

    def _previous(self, path: str) -> Mapping[str, Any]:
        return self.backlog.values.get(path) or self._stored(path)

    def _push(self, now: float, resource: Resource, values: Mapping[str, Any]) -> None:
        self._poller.push(now, resource, values)
        self.backlog.put(resource)
        self._updated(resource.path)

    def _push_change(self, now: float, path: str, attributes: Any) -> None:
        polled = self._poller.resources.get(path)
        if polled is None:
            return
        if not attributes:
            self._poller.want(path, anew=True)
            return
        known = self._poller.classes[polled.resource.cls]
        reading = checked_values(known, attributes)
        values = {name: value for name, value in reading.values.items() if name in reading.reported}
        if persistent := checked_answer(known.description, attributes, (), {})[0]:
            changed = {**polled.resource.attributes, **persistent}
            self._push(now, msgspec.structs.replace(polled.resource, attributes=changed), values)
        else:
            self._poller.push(now, polled.resource, values)
        if polled.unreadable:
            self._poller.want(path)

    def _updated(self, path: str) -> None:
        if self._newer is not None:
            self._newer.add(path)

"""What a controller's process knows about its resources. It validates what is discovered and reported.

Sensitive values exist only here. The other persistent values also arrive with each call from the Resource Manager,
which keeps them across restarts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..api import partial_discovery
from ..api.base import Found, Resource
from ..api.reporter import Report
from ..schema.classes import ClassDescription, resource_id
from ..schema.code_values import attributes_for_code
from ..schema.conformance import Violation, check_key, check_reported, checked_key, redact_attributes
from ..schema.description import Description
from ..schema.secret_tracking import track
from ..schema.values import format_value

Place = tuple[str, str]
"""A class name and a resource id."""


@dataclass(slots=True)
class _Known:
    attributes: dict[str, Any] = field(default_factory=dict)
    deadlines: Mapping[str, Any] = field(default_factory=dict)


class Inventory:
    """The persistent values and deadlines of one controller's resources."""

    def __init__(self, description: Description, node: Callable[[], int], poll: float | None = None) -> None:
        """`poll` is the poll interval from the node file, which overrides those of the classes."""
        self._description = description
        self._node = node
        self._poll = poll
        self._known: dict[Place, _Known] = {}
        self._set: dict[Place, dict[str, Any]] = {}
        self._touched: set[Place] = set()  # changed since the current discovery began

    def resource(self, one: ClassDescription, key: dict[str, Any], stored: Mapping[str, Any] | None = None) -> Resource:
        """Return the argument for a controller method. Raises BadAttribute for an invalid key."""
        good = checked_key(one, key)
        place = (one.name, resource_id(self._node(), good))
        defaults = {each.name: each.default for each in one.attributes if each.has_default or each.optional}
        known = self._set.get(place, {}) | self._known.get(place, _Known()).attributes
        shown = redact_attributes(
            one, known
        )  # a stored record lacks its sensitive fields, so prefer the same one from here
        newer = {name: value for name, value in (stored or {}).items() if name not in known or value != shown[name]}
        values = {name: value for name, value in defaults.items() if name not in good} | known | newer
        attributes = attributes_for_code(one, _persistent(one, values))
        poll = one.poll_every if self._poll is None else self._poll
        track(one.attributes, attributes, "controller")
        return Resource(one.name, attributes_for_code(one, good), place[1], attributes, poll)

    def deadline(self, resource: Resource, action: str = "") -> float | None:
        """Return the resource's own timeout for an action or, without one, for a read."""
        deadlines = self._known.get((resource.class_name, resource.id), _Known()).deadlines
        found: float | None = deadlines.get("actions", {}).get(action) if action else deadlines.get("read")
        return found

    def changed(self, one: ClassDescription, resource: Resource, values: Mapping[str, Any]) -> None:
        """Record the outcome of a set or define."""
        place = (one.name, resource.id)
        persistent = _persistent(one, values)
        self._known.setdefault(place, _Known()).attributes.update(persistent)
        writable = {each.name for each in one.attributes if each.writable}
        self._set.setdefault(place, {}).update({name: persistent[name] for name in writable & persistent.keys()})
        self._touched.add(place)

    def removed(self, resource: Resource) -> None:
        """Forget a resource that was undefined."""
        self._known.pop((resource.class_name, resource.id), None)
        self._set.pop((resource.class_name, resource.id), None)

    def begin_discovery(self) -> None:
        """Let changes from now on take precedence over the discovery, whose data may be older."""
        self._touched.clear()

    def discovered(self, item: Any, seen: set[Place], violations: list[Violation]) -> dict[str, Any] | None:
        """Record one item of a discovery and return `{class, id, key, attributes}`, or None if it is invalid."""
        if isinstance(item, partial_discovery.Undiscovered):
            violations.append(Violation(partial_discovery.CODE, item.reason, "", item.class_name))
            seen.update(place for place in self._known if place[0] == item.class_name)
            return None
        checked = self._checked(item, "discover returned", violations)
        if checked is None:
            return None
        one, entry, known = checked
        place = (one.name, entry["id"])
        if place in seen:
            text = f"discover returned {one.name} {entry['key']} twice; using the first"
            violations.append(Violation("plugin.duplicate_resource", text, "", one.name))
            return None
        seen.add(place)
        if place in self._touched and place in self._known:
            known.attributes |= self._known[place].attributes
        self._known[place] = known
        return entry

    def end_discovery(self, seen: set[Place]) -> None:
        """Forget the resources that the discovery did not find. Values that were set remain."""
        self._known = {place: known for place, known in self._known.items() if place in seen or place in self._touched}

    def reported(self, report: Report, violations: list[Violation]) -> dict[str, Any] | None:
        """Record a report and return it as `{what, class, id, key, attributes}`, or None if it is invalid."""
        checked = self._checked(report.item, "reported", violations)
        if checked is None:
            return None
        one, entry, known = checked
        place = (one.name, entry["id"])
        if report.what == "gone":
            self._known.pop(place, None)
        elif report.what == "found":
            self._known[place] = known
            self._touched.add(place)
        elif place in self._known:
            self._known[place].attributes |= known.attributes
            self._touched.add(place)
        return {"what": report.what, **entry}

    def _checked(
        self, item: Any, did: str, violations: list[Violation]
    ) -> tuple[ClassDescription, dict[str, Any], _Known] | None:
        if not isinstance(item, Found):
            violations.append(Violation("plugin.bad_value", f"{did} {format_value(item)}, not a covey.Found"))
            return None
        one = self._description.get(str(item.class_name))
        if one is None:
            hint = f"declared: {', '.join(declared.name for declared in self._description.classes)}"
            text = f"{did} the undeclared class {format_value(item.class_name)}"
            violations.append(Violation("plugin.unknown_class", text, hint))
            return None
        track(one.attributes, item.attributes, "controller")
        key, wrong = check_key(one, item.key)
        violations += wrong
        if key is None:
            return None
        good, wrong = check_reported(one, item.attributes)
        violations += wrong
        entry = {
            "class": one.name,
            "id": resource_id(self._node(), key),
            "key": key,
            "attributes": redact_attributes(one, good),
        }
        if item.deadlines:
            entry["deadlines"] = item.deadlines
        for name in item.deadlines.get("actions", ()):
            if one.action(name) is None:
                text = f"{did} a deadline for {one.name}.{name}, which is not a declared action"
                violations.append(Violation("plugin.bad_value", text, "", one.name))
        return one, entry, _Known(_persistent(one, good), item.deadlines)


def _persistent(one: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        each.name: values[each.name] for each in one.attributes if each.kind == "persistent" and each.name in values
    }

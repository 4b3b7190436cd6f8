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
from ..schema.secret_tracking import register_secrets
from ..schema.values import format_value

ResourceKey = tuple[str, str]
"""A class name and a resource id."""


@dataclass(slots=True)
class _ResourceState:
    attributes: dict[str, Any] = field(default_factory=dict)
    deadlines: Mapping[str, Any] = field(default_factory=dict)


class Inventory:
    """The persistent values and deadlines of one controller's resources."""

    def __init__(self, description: Description, node: Callable[[], int], poll: float | None = None) -> None:
        """`poll` is the poll interval from the node file, which overrides those of the classes."""
        self._description = description
        self._node = node
        self._poll = poll
        self._known: dict[ResourceKey, _ResourceState] = {}
        self._set_values: dict[ResourceKey, dict[str, Any]] = {}
        self._changed_since_discovery: set[ResourceKey] = set()

    def resource(self, cls: ClassDescription, key: dict[str, Any], stored: Mapping[str, Any] | None = None) -> Resource:
        """Return the argument for a controller method. Raises BadAttribute for an invalid key."""
        valid_key = checked_key(cls, key)
        resource_key = (cls.name, resource_id(self._node(), valid_key))
        defaults = {
            attribute.name: attribute.default
            for attribute in cls.attributes
            if attribute.has_default or attribute.optional
        }
        known = self._set_values.get(resource_key, {}) | self._known.get(resource_key, _ResourceState()).attributes
        # A stored record lacks its sensitive fields, so the local value is preferred if it is otherwise the same.
        redacted = redact_attributes(cls, known)
        newer = {name: value for name, value in (stored or {}).items() if name not in known or value != redacted[name]}
        values = {name: value for name, value in defaults.items() if name not in valid_key} | known | newer
        attributes = attributes_for_code(cls, _persistent_values(cls, values))
        poll = cls.poll_every if self._poll is None else self._poll
        register_secrets(cls.attributes, attributes, "controller")
        return Resource(cls.name, attributes_for_code(cls, valid_key), resource_key[1], attributes, poll)

    def deadline(self, resource: Resource, action: str = "") -> float | None:
        """Return the resource's own timeout for an action or, without one, for a read."""
        deadlines = self._known.get((resource.class_name, resource.id), _ResourceState()).deadlines
        seconds: float | None = deadlines.get("actions", {}).get(action) if action else deadlines.get("read")
        return seconds

    def record_change(self, cls: ClassDescription, resource: Resource, values: Mapping[str, Any]) -> None:
        """Record the outcome of a set or define."""
        resource_key = (cls.name, resource.id)
        persistent = _persistent_values(cls, values)
        self._known.setdefault(resource_key, _ResourceState()).attributes.update(persistent)
        writable = {attribute.name for attribute in cls.attributes if attribute.writable}
        self._set_values.setdefault(resource_key, {}).update(
            {name: persistent[name] for name in writable & persistent.keys()}
        )
        self._changed_since_discovery.add(resource_key)

    def forget(self, resource: Resource) -> None:
        """Forget a resource that was undefined."""
        self._known.pop((resource.class_name, resource.id), None)
        self._set_values.pop((resource.class_name, resource.id), None)

    def begin_discovery(self) -> None:
        """Let changes from now on take precedence over the discovery, whose data may be older."""
        self._changed_since_discovery.clear()

    def record_discovered(
        self, item: Any, seen: set[ResourceKey], violations: list[Violation]
    ) -> dict[str, Any] | None:
        """Record one item of a discovery and return `{class, id, key, attributes}`, or None if it is invalid."""
        if isinstance(item, partial_discovery.Undiscovered):
            violations.append(Violation(partial_discovery.CODE, item.reason, "", item.class_name))
            seen.update(resource_key for resource_key in self._known if resource_key[0] == item.class_name)
            return None
        checked = self._validate_found(item, "discover returned", violations)
        if checked is None:
            return None
        cls, entry, known = checked
        resource_key = (cls.name, entry["id"])
        if resource_key in seen:
            text = f"discover returned {cls.name} {entry['key']} twice; using the first"
            violations.append(Violation("plugin.duplicate_resource", text, "", cls.name))
            return None
        seen.add(resource_key)
        if resource_key in self._changed_since_discovery and resource_key in self._known:
            known.attributes |= self._known[resource_key].attributes
        self._known[resource_key] = known
        return entry

    def end_discovery(self, seen: set[ResourceKey]) -> None:
        """Forget the resources that the discovery did not find. Values that were set remain."""
        self._known = {
            resource_key: known
            for resource_key, known in self._known.items()
            if resource_key in seen or resource_key in self._changed_since_discovery
        }

    def record_report(self, report: Report, violations: list[Violation]) -> dict[str, Any] | None:
        """Record a report and return it as `{what, class, id, key, attributes}`, or None if it is invalid."""
        checked = self._validate_found(report.item, "reported", violations)
        if checked is None:
            return None
        cls, entry, known = checked
        resource_key = (cls.name, entry["id"])
        if report.what == "gone":
            self._known.pop(resource_key, None)
        elif report.what == "found":
            self._known[resource_key] = known
            self._changed_since_discovery.add(resource_key)
        elif resource_key in self._known:
            self._known[resource_key].attributes |= known.attributes
            self._changed_since_discovery.add(resource_key)
        return {"what": report.what, **entry}

    def _validate_found(
        self, item: Any, verb: str, violations: list[Violation]
    ) -> tuple[ClassDescription, dict[str, Any], _ResourceState] | None:
        if not isinstance(item, Found):
            violations.append(Violation("plugin.bad_value", f"{verb} {format_value(item)}, not a covey.Found"))
            return None
        cls = self._description.get(str(item.class_name))
        if cls is None:
            hint = f"declared: {', '.join(declared.name for declared in self._description.classes)}"
            text = f"{verb} the undeclared class {format_value(item.class_name)}"
            violations.append(Violation("plugin.unknown_class", text, hint))
            return None
        register_secrets(cls.attributes, item.attributes, "controller")
        key, new_violations = check_key(cls, item.key)
        violations += new_violations
        if key is None:
            return None
        valid, new_violations = check_reported(cls, item.attributes)
        violations += new_violations
        entry = {
            "class": cls.name,
            "id": resource_id(self._node(), key),
            "key": key,
            "attributes": redact_attributes(cls, valid),
        }
        if item.deadlines:
            entry["deadlines"] = item.deadlines
        for name in item.deadlines.get("actions", ()):
            if cls.action(name) is None:
                text = f"{verb} a deadline for {cls.name}.{name}, which is not a declared action"
                violations.append(Violation("plugin.bad_value", text, "", cls.name))
        return cls, entry, _ResourceState(_persistent_values(cls, valid), item.deadlines)


def _persistent_values(cls: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        attribute.name: values[attribute.name]
        for attribute in cls.attributes
        if attribute.kind == "persistent" and attribute.name in values
    }

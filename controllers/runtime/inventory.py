"""What a controller's process knows about its resources. It validates what is discovered and reported.

Sensitive values exist only here. The other persistent values also arrive with each call from the Resource Manager,
which keeps them across restarts.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from covey.controllers.api import partial_discovery
from covey.controllers.api.base import MAX_RESOURCES, Found, Resource, pause_seconds
from covey.controllers.api.reporter import Report, TaskRun
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.code_values import attributes_for_code
from covey.controllers.schema.conformance import (
    DUPLICATE_CODE,
    Duplicate,
    Violation,
    check_key,
    check_reported,
    checked_key,
    redact_attributes,
)
from covey.controllers.schema.description import Description
from covey.controllers.schema.queries import AssignedResource
from covey.controllers.schema.secret_tracking import register_secrets
from covey.controllers.schema.values import format_value
from covey.errors import PluginError

TASK_FAILED_CODE = "plugin.task_failed"

ResourceKey = tuple[str, str]
"""A class name and a resource id."""


@dataclass(slots=True)
class _ResourceState:
    attributes: dict[str, Any] = field(default_factory=dict)
    deadlines: Mapping[str, Any] = field(default_factory=dict)
    key: Mapping[str, Any] = field(default_factory=dict)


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
        self._reporting_runs: dict[ResourceKey, dict[str, TaskRun | None]] = {}  # The last source of each pushed value.
        self._secrets_hold: dict[ResourceKey, dict[str, bool | None]] = {}  # As of the last `check_secrets`.

    def resource(self, cls: ClassDescription, key: dict[str, Any], stored: Mapping[str, Any] | None = None) -> Resource:
        """Return the argument for a controller method. Raises BadAttribute for an invalid key."""
        valid_key = checked_key(cls, key)
        resource_key = (cls.name, cls.id_of(self._node(), valid_key))
        defaults = {
            attribute.name: attribute.default
            for attribute in cls.attributes
            if attribute.has_default or attribute.optional
        }
        known = self._set_values.get(resource_key, {}) | self._known.get(resource_key, _ResourceState()).attributes
        # A stored record lacks its sensitive fields, so the local value is preferred if it is otherwise the same.
        redacted = redact_attributes(cls, known)
        hidden = {name: value for name, value in redacted.items() if value != known[name]}
        newer = {name: value for name, value in (stored or {}).items() if name not in hidden or value != hidden[name]}
        values = {name: value for name, value in defaults.items() if name not in valid_key} | known | newer
        attributes = attributes_for_code(cls, _persistent_values(cls, values))
        register_secrets(cls.secret_attributes, attributes, "controller")
        return Resource(cls.name, attributes_for_code(cls, valid_key), resource_key[1], attributes, self._poll_of(cls))

    def as_declared(self, cls: ClassDescription, item: AssignedResource) -> Resource:
        """Return a resource whose attributes are only its declared values. Raises BadAttribute for an invalid key."""
        valid_key = checked_key(cls, item.key)
        identity = cls.id_of(self._node(), valid_key)
        attributes = attributes_for_code(cls, item.values)
        return Resource(cls.name, attributes_for_code(cls, valid_key), identity, attributes, self._poll_of(cls))

    def _poll_of(self, cls: ClassDescription) -> float:
        return cls.poll_every if self._poll is None else self._poll

    def has_found(self, cls: ClassDescription, key: dict[str, Any]) -> bool:
        """Return whether a resource with this key was discovered, reported or defined, and is not gone."""
        valid_key = checked_key(cls, key)
        known = self._known.get((cls.name, cls.id_of(self._node(), valid_key)))
        # An id has only 48 bits of the key's hash, so a caller could construct another key with the same id.
        return known is not None and known.key == valid_key

    def deadline(self, resource: Resource, action: str = "") -> float | None:
        """Return the resource's own timeout for an action or, without one, for a read."""
        deadlines = self._known.get((resource.class_name, resource.id), _ResourceState()).deadlines
        seconds: float | None = deadlines.get("actions", {}).get(action) if action else deadlines.get("read")
        return seconds

    def record_change(self, cls: ClassDescription, resource: Resource, values: Mapping[str, Any]) -> None:
        """Record the outcome of a set or define."""
        resource_key = (cls.name, resource.id)
        persistent = _persistent_values(cls, values)
        state = _ResourceState(key=checked_key(cls, dict(resource.key)))
        self._known.setdefault(resource_key, state).attributes.update(persistent)
        writable = {attribute.name for attribute in cls.attributes if attribute.writable}
        self._set_values.setdefault(resource_key, {}).update(
            {name: persistent[name] for name in writable & persistent.keys()}
        )
        self._changed_since_discovery.add(resource_key)

    def forget(self, resource: Resource) -> None:
        """Forget a resource that was undefined."""
        resource_key = (resource.class_name, resource.id)
        for table in (self._known, self._set_values, self._reporting_runs):
            table.pop(resource_key, None)
        self._changed_since_discovery.discard(resource_key)

    def forget_classes(self, classes: Collection[str]) -> None:
        """Forget all resources of some classes, because another node may change them from now on."""
        for table in (self._known, self._set_values, self._reporting_runs):
            for resource_key in [each for each in table if each[0] in classes]:
                del table[resource_key]

    def find_expired(self, cls: ClassDescription, resource: Resource, read: Collection[str]) -> list[Violation]:
        """Return a violation for each dynamic value that a task pushed before it failed, and that was not read."""
        runs = self._reporting_runs.get((cls.name, resource.id), {})
        return [
            Violation(
                TASK_FAILED_CODE,
                f"{attribute.name} has not been pushed since a failure of {run.failure}",
                "",
                cls.name,
                attribute.name,
            )
            for attribute in cls.attributes
            if attribute.kind == "dynamic" and attribute.name not in read
            if (run := runs.get(attribute.name)) is not None and run.failure
        ]

    def check_undiscovered(self, item: partial_discovery.Undiscovered) -> dict[str, Any]:
        """Return the finding for a failed part of a discovery.

        Raises PluginError if it is not clear which resources are meant, since they would be marked as gone. A built-in
        controller leaves the class name empty for classes that it could not even describe.
        """
        cls = self._description.get(item.class_name)
        finding: dict[str, Any] = Violation(partial_discovery.CODE, str(item.reason), "", item.class_name).as_dict()
        if cls is None and (item.class_name or item.key):
            raise PluginError(f"discover: Undiscovered names the undeclared class {format_value(item.class_name)}")
        if pause := pause_seconds(item.after):
            finding["after"] = pause
        if cls is None or not item.key:
            return finding
        key, violations = check_reported(cls, item.key)
        if violations or not key.keys() <= set(cls.key):
            problem = violations[0].message if violations else f"the key of {cls.name} is {', '.join(cls.key)}"
            raise PluginError(f"discover: Undiscovered has an invalid key: {problem}")
        return finding | {"key": key}

    def begin_discovery(self) -> None:
        """Let changes from now on take precedence over the discovery, whose data may be older."""
        self._changed_since_discovery.clear()

    async def check_secrets(self, items: Collection[Any], check: Callable[..., Awaitable[Any]]) -> None:
        """Ask whether the discovered resources still have the sensitive values that were set. Raises CoveyError.

        The answer is None for a value that this instance of the controller has not set.
        """
        self._secrets_hold = {}
        for item in items:
            cls = self._description.get(str(item.class_name)) if isinstance(item, Found) else None
            key = check_key(cls, item.key)[0] if cls and cls.secret_attributes else None
            if cls is None or key is None:
                continue
            resource = self.resource(cls, key)
            values = attributes_for_code(cls, self._set_values.get((cls.name, resource.id), {}))
            names = [each.name for each in cls.secret_attributes if each.writable and each.kind == "persistent"]
            self._secrets_hold[cls.name, resource.id] = {
                name: bool(await check(resource, name, values[name])) if name in values else None for name in names
            }

    def record_discovered(
        self, item: Any, seen: set[ResourceKey], violations: list[Violation]
    ) -> dict[str, Any] | None:
        """Record one item of a discovery and return `{class, id, key, attributes}`, or None if it is invalid."""
        checked = self._validate_found(item, "discover returned", violations)
        if checked is None:
            return None
        cls, entry, known = checked
        resource_key = (cls.name, entry["id"])
        if resource_key in seen:
            text = f"discover returned {cls.name} {entry['key']} twice; using the first"
            violations.append(Duplicate(DUPLICATE_CODE, text, class_name=cls.name, id=entry["id"]))
            return None
        seen.add(resource_key)
        if resource_key in self._changed_since_discovery and resource_key in self._known:
            known.attributes |= self._known[resource_key].attributes
        self._known[resource_key] = known
        if resource_key in self._secrets_hold:
            entry["secrets_hold"] = self._secrets_hold[resource_key]
        return entry

    def end_discovery(self, seen: set[ResourceKey], failures: Collection[Mapping[str, Any]]) -> None:
        """Forget the resources that the discovery did not find, except in its failed parts.

        Set values remain, for as many absent resources as can disappear at once.
        """

        def is_undiscovered(class_name: str, key: Mapping[str, Any]) -> bool:
            return any(
                failure["class_name"] == class_name and partial_discovery.has_key_values(key, failure.get("key", {}))
                for failure in failures
            )

        self._known = {
            resource_key: known
            for resource_key, known in self._known.items()
            if resource_key in seen
            or resource_key in self._changed_since_discovery
            or is_undiscovered(resource_key[0], known.key)
        }
        self._reporting_runs = {key: runs for key, runs in self._reporting_runs.items() if key in self._known}
        absent = [key for key in self._set_values if key not in self._known]
        for key in absent[:-MAX_RESOURCES]:
            del self._set_values[key]

    def record_report(self, report: Report, violations: list[Violation]) -> dict[str, Any] | None:
        """Record a report and return it as `{what, class, id, key, attributes}`, or None if it is invalid."""
        checked = self._validate_found(report.item, "reported", violations)
        if checked is None:
            return None
        cls, entry, known = checked
        resource_key = (cls.name, entry["id"])
        if report.what == "gone":
            self._known.pop(resource_key, None)
            self._changed_since_discovery.discard(resource_key)
        elif report.what == "found":
            self._known[resource_key] = known
            self._changed_since_discovery.add(resource_key)
        elif resource_key in self._known:
            self._known[resource_key].attributes |= known.attributes
            self._changed_since_discovery.add(resource_key)
        if resource_key in self._known:
            self._reporting_runs.setdefault(resource_key, {}).update(report.runs)
        else:
            self._reporting_runs.pop(resource_key, None)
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
        register_secrets(cls.secret_attributes, item.attributes, "controller")
        key, new_violations = check_key(cls, item.key)
        violations += new_violations
        if key is None:
            return None
        valid, new_violations = check_reported(cls, item.attributes)
        violations += new_violations
        entry = {
            "class": cls.name,
            "id": cls.id_of(self._node(), key),
            "key": key,
            "attributes": redact_attributes(cls, valid),
        }
        if discarded := {each.attribute: each.as_dict()["message"] for each in new_violations}:
            entry["discarded"] = discarded
        if item.deadlines:
            entry["deadlines"] = item.deadlines
        for name in item.deadlines.get("actions", ()):
            if cls.action(name) is None:
                text = f"{verb} a deadline for {cls.name}.{name}, which is not a declared action"
                violations.append(Violation("plugin.bad_value", text, "", cls.name))
        return cls, entry, _ResourceState(_persistent_values(cls, valid), item.deadlines, key)


def _persistent_values(cls: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        attribute.name: values[attribute.name]
        for attribute in cls.attributes
        if attribute.kind == "persistent" and attribute.name in values
    }

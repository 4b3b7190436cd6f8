"""Validate controller responses again, since the controller's process runs untrusted code.

An invalid key makes its class incomplete: the key could belong to any known resource, so none is marked as gone.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec
from covey.components.resources.model.set_values import carry_over, format_unapplied
from covey.components.resources.settings import Settings
from covey.config.secrets.known_secrets import REDACTED
from covey.controllers.api import partial_discovery
from covey.controllers.api.base import MAX_DEADLINE_SECONDS, MAX_RESOURCE_BYTES, pause_seconds
from covey.controllers.schema.classes import ClassDescription, from_wire, resource_path
from covey.controllers.schema.conformance import DUPLICATE_CODE, Violation, check_key, check_reported, redact_attributes

from .registry_cache import Resource

BAD_KEY_CODE = "plugin.bad_key"
MAX_WARNING_LENGTH = 200
"""Maximum length of a warning, which may quote controller output."""

MAX_FAILURE_LENGTH = 1000
"""Maximum length of the reason why a class was not discovered."""


class LocalClass(msgspec.Struct, frozen=True):
    """A class with its intervals. 0 means on demand, and `poll_every` is None without dynamic attributes.

    `units` has those of the persistent attributes.
    """

    description: ClassDescription
    discover_every: float
    poll_every: float | None
    dynamic: tuple[str, ...]
    units: Mapping[str, str]


class ValidatedRead(msgspec.Struct, frozen=True):
    """A validated read. `values` includes defaults, and None for what was `discarded`; `reported` has no defaults."""

    values: dict[str, Any]
    reported: frozenset[str]
    discarded: bool
    warning: str


class FailedPart(msgspec.Struct, frozen=True):
    """The resources that a discovery could not list: those of a class that have these key values."""

    cls: str
    key: Mapping[str, Any]
    reason: str
    retry_after: float = 0.0

    def covers(self, resource: Resource) -> bool:
        """Whether a resource belongs to this part."""
        return resource.cls == self.cls and partial_discovery.has_key_values(resource.key, self.key)


class ValidatedDiscovery(msgspec.Struct, frozen=True):
    """A validated discovery: resources and dynamic values by path, warnings, and the parts that failed."""

    resources: dict[str, Resource]
    values: dict[str, dict[str, Any]]
    incomplete_classes: frozenset[str]
    warnings: tuple[str, ...] = ()
    failed: tuple[FailedPart, ...] = ()
    duplicates: frozenset[str] = frozenset()
    """The paths for which several objects were listed."""


def decode_classes(controller: str, wires: Iterable[Any], settings: Settings) -> dict[str, LocalClass]:
    """Decode a controller's class descriptions. Raises ValueError."""
    classes: dict[str, LocalClass] = {}
    for wire in wires:
        try:
            description = from_wire(wire)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        if description.name in classes:
            raise ValueError(f"class {description.name} is described twice")
        dynamic = tuple(attribute.name for attribute in description.attributes if attribute.kind == "dynamic")
        poll = settings.poll_intervals.get(controller, description.poll_every)
        discover = settings.discovery_intervals.get(controller, description.discover_every)
        units = {name: unit for name, unit in units_of(description).items() if name not in dynamic}
        classes[description.name] = LocalClass(description, discover, poll if dynamic else None, dynamic, units)
    return classes


def units_of(description: ClassDescription) -> dict[str, str]:
    """Return the unit of each attribute that has one."""
    units = {
        attribute.name: "s" if attribute.type == "duration" else attribute.unit for attribute in description.attributes
    }
    return {name: unit for name, unit in units.items() if unit}


def validate_discovery(
    node: int,
    classes: Mapping[str, LocalClass],
    items: Iterable[Any],
    findings: Iterable[Any] = (),
    stored: Callable[[str], Mapping[str, Any]] = lambda path: {},
) -> ValidatedDiscovery:
    """Validate a discovery.

    `stored` returns the previous registry value of a path, from which unreported writable attributes are carried over.
    Other persistent attributes get their defaults.
    """
    resources: dict[str, Resource] = {}
    values: dict[str, dict[str, Any]] = {}
    incomplete_classes = _classes_with_bad_keys(classes, findings)
    warnings = _finding_messages(findings)
    failed = _failed_parts(findings)
    duplicates = _duplicate_paths(findings)
    for item in items:
        cls = item.get("class") if isinstance(item, Mapping) else None
        local_class = classes.get(cls) if isinstance(cls, str) else None
        if local_class is None:
            warnings.append(f"discovered a resource of the undeclared class {cls!r}"[:MAX_WARNING_LENGTH])
            continue
        description = local_class.description
        key, violations = check_key(description, item.get("key"))
        if key is None:
            incomplete_classes.add(description.name)
            warnings += _violation_messages(violations)
            continue
        # Use the declared order, because that is how users read and type the key.
        key = {name: key[name] for name in description.key}
        identity = description.id_of(node, key)
        path = resource_path(description.name, identity)
        if path in resources:
            duplicates.add(path)
            warnings.append(f"discovered {description.name} {key} twice; using the first"[:MAX_WARNING_LENGTH])
            continue
        attributes = item.get("attributes")
        valid, violations = check_reported(description, _without_sensitive(description, attributes))
        warnings += _violation_messages(violations)
        reported = attributes if isinstance(attributes, Mapping) else {}
        discarded = _discarded_attributes(description, item.get("discarded"), violations)
        carried = carry_over(description, [*reported, *discarded], stored(path))
        persistent, dynamic = _split_by_kind(description, carried.attributes | valid | dict.fromkeys(discarded))
        resource = Resource(
            description.name,
            identity,
            key,
            persistent,
            description.version,
            description.controller,
            carried.set_values,
            carried.unapplied,
            _valid_deadlines(item.get("deadlines")),
            local_class.units,
            discarded,
            item.get("secrets_hold", {}),
        )
        if len(msgspec.msgpack.encode(resource)) > MAX_RESOURCE_BYTES:
            incomplete_classes.add(description.name)
            warnings.append(
                f"above {MAX_RESOURCE_BYTES} bytes, not stored: {description.name} {key}"[:MAX_WARNING_LENGTH]
            )
            continue
        if carried.unapplied:
            warnings.append(format_unapplied(description.name, description.version, carried.unapplied))
        resources[path] = resource
        values[path] = dynamic
    return ValidatedDiscovery(
        resources, values, frozenset(incomplete_classes), tuple(warnings), failed, frozenset(duplicates)
    )


def validate_read(local_class: LocalClass, attributes: Any, findings: Iterable[Any] = ()) -> ValidatedRead:
    """Return the valid dynamic attributes of a read, and a warning about any others."""
    valid, violations = check_reported(local_class.description, _without_sensitive(local_class.description, attributes))
    warning = "; ".join([*_finding_messages(findings), *_violation_messages(violations)])
    dynamic = {
        attribute.name: attribute.default
        for attribute in local_class.description.attributes
        if attribute.kind == "dynamic" and attribute.has_default
    } | _split_by_kind(local_class.description, valid)[1]
    if isinstance(attributes, Mapping):
        hidden = [
            attribute.name
            for attribute in local_class.description.attributes
            if attribute.sensitive and attribute.kind == "dynamic"
        ]
        dynamic |= {name: REDACTED for name in hidden if attributes.get(name) is not None}
    invalid = {violation.attribute for violation in violations}
    invalid |= {str(finding.get("attribute")) for finding in findings if isinstance(finding, Mapping)}
    # A violation without an attribute name means that the whole result was not a mapping.
    discarded = [name for name in local_class.dynamic if name in invalid or "" in invalid]
    reported = frozenset([*discarded, *(attributes if isinstance(attributes, Mapping) else ())])
    return ValidatedRead(dynamic | dict.fromkeys(discarded), reported, bool(discarded), warning)


def validate_change_result(
    description: ClassDescription, attributes: Any, findings: Iterable[Any], requested: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any], tuple[str, ...]]:
    """Return the persistent attributes, dynamic attributes and warnings after a change.

    The values in `requested` apply unless the controller reports different ones.
    """
    valid, violations = check_reported(description, _without_sensitive(description, attributes))
    persistent, dynamic = _split_by_kind(description, _without_sensitive(description, requested) | valid)
    return persistent, dynamic, tuple(dict.fromkeys([*_finding_messages(findings), *_violation_messages(violations)]))


def _discarded_attributes(description: ClassDescription, reported: Any, violations: list[Violation]) -> dict[str, str]:
    """Return why values of persistent attributes were discarded, by the controller's process or by this one."""
    reasons = {violation.attribute: violation.message for violation in violations}
    if isinstance(reported, Mapping):
        reasons |= reported
    if not reasons:
        return {}
    stored = [each.name for each in description.attributes if each.kind == "persistent" and not each.sensitive]
    names = [name for name in stored if name not in description.key]
    return {name: str(reasons[name])[:MAX_WARNING_LENGTH] for name in names if name in reasons}


def _failed_parts(findings: Iterable[Any]) -> tuple[FailedPart, ...]:
    """Return what the controller could not discover."""
    return tuple(
        FailedPart(
            str(finding.get("class_name")),
            finding["key"] if isinstance(finding.get("key"), Mapping) else {},
            str(finding.get("message"))[:MAX_FAILURE_LENGTH],
            pause_seconds(finding.get("after")),
        )
        for finding in findings
        if isinstance(finding, Mapping) and finding.get("code") == partial_discovery.CODE
    )


def _duplicate_paths(findings: Iterable[Any]) -> set[str]:
    """Return the paths of the resources that a discovery listed more than once, according to its findings."""
    return {
        resource_path(str(finding.get("class_name")), str(finding.get("id")))
        for finding in findings
        if isinstance(finding, Mapping) and finding.get("code") == DUPLICATE_CODE
    }


def _classes_with_bad_keys(classes: Mapping[str, LocalClass], findings: Iterable[Any]) -> set[str]:
    """Return the classes of which the controller's process discarded a resource because of its key."""
    names = set()
    for finding in findings:
        if isinstance(finding, Mapping) and (name := str(finding.get("class_name"))) in classes:
            key_attributes = classes[name].description.key
            if finding.get("code") == BAD_KEY_CODE or finding.get("attribute") in key_attributes:
                names.add(name)
    return names


def _valid_deadlines(reported: Any) -> dict[str, float]:
    """Return a resource's valid timeouts by action, with that of `read` under ""."""
    if not isinstance(reported, Mapping):
        return {}
    actions = reported.get("actions")
    deadlines = {**(actions if isinstance(actions, Mapping) else {}), "": reported.get("read")}
    return {
        name: value
        for name, value in deadlines.items()
        if isinstance(value, float) and 0 < value <= MAX_DEADLINE_SECONDS
    }


def _without_sensitive(description: ClassDescription, attributes: Any) -> Any:
    """Omit sensitive attributes. They arrive redacted, and the placeholder would fail the type check."""
    if not isinstance(attributes, Mapping):
        return {} if attributes is None else attributes
    hidden = {attribute.name for attribute in description.attributes if attribute.sensitive}
    return {name: value for name, value in attributes.items() if name not in hidden}


def _split_by_kind(description: ClassDescription, valid: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the persistent attributes other than the key, and the dynamic ones."""
    valid = redact_attributes(description, valid)  # A record may have sensitive fields.
    persistent = {}
    dynamic = {}
    for attribute in description.attributes:
        if attribute.name not in valid or attribute.name in description.key:
            continue
        if attribute.kind == "dynamic":
            dynamic[attribute.name] = valid[attribute.name]
        else:
            persistent[attribute.name] = valid[attribute.name]
    return persistent, dynamic


def _violation_messages(violations: Iterable[Violation]) -> list[str]:
    return [violation.message[:MAX_WARNING_LENGTH] for violation in violations]


def _finding_messages(findings: Iterable[Any]) -> list[str]:
    return [
        str(finding.get("message", finding) if isinstance(finding, Mapping) else finding)[:MAX_WARNING_LENGTH]
        for finding in findings
    ]

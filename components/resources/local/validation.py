"""Validate controller responses again, since the controller's process runs untrusted code.

An invalid key marks its class as `unclear`: it could belong to any known resource, so none is marked as gone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from ....config.known_secrets import REDACTED
from ....controllers.api import partial_discovery
from ....controllers.api.base import MAX_DEADLINE_SECONDS, MAX_RESOURCE_BYTES
from ....controllers.schema.classes import ClassDescription, from_wire, resource_id, resource_path
from ....controllers.schema.conformance import Violation, check_key, check_reported, redact_attributes
from ..model.set_values import carry, unapplied_text
from ..settings import Settings
from .registry_cache import Resource

BAD_KEY = "plugin.bad_key"
LONGEST = 200
"""Maximum length of a warning, which may quote controller output."""

LONGEST_FAILURE = 1000
"""Maximum length of the reason why a class was not discovered."""


class KnownClass(msgspec.Struct, frozen=True):
    """A class with its intervals. 0 means on demand, and `poll_every` is None without dynamic attributes.

    `units` has those of the persistent attributes.
    """

    description: ClassDescription
    discover_every: float
    poll_every: float | None
    dynamic: tuple[str, ...]
    units: Mapping[str, str]


class Reading(msgspec.Struct, frozen=True):
    """A validated read. `values` includes defaults, and None for what was `discarded`; `reported` has no defaults."""

    values: dict[str, Any]
    reported: frozenset[str]
    discarded: bool
    complaint: str


class Checked(msgspec.Struct, frozen=True):
    """A validated discovery: resources and dynamic values by path, warnings, and the error of each failed class."""

    resources: dict[str, Resource]
    values: dict[str, dict[str, Any]]
    unclear: frozenset[str]
    complaints: tuple[str, ...] = ()
    failed: Mapping[str, str] = {}


def known_classes(controller: str, wires: Iterable[Any], settings: Settings) -> dict[str, KnownClass]:
    """Decode a controller's class descriptions. Raises ValueError."""
    classes: dict[str, KnownClass] = {}
    for wire in wires:
        try:
            description = from_wire(wire)
        except msgspec.ValidationError as problem:
            raise ValueError(str(problem)) from None
        if description.name in classes:
            raise ValueError(f"class {description.name} is described twice")
        dynamic = tuple(one.name for one in description.attributes if one.kind == "dynamic")
        poll = settings.polls.get(controller, description.poll_every)
        discover = settings.discoveries.get(controller, description.discover_every)
        units = {name: unit for name, unit in units_of(description).items() if name not in dynamic}
        classes[description.name] = KnownClass(description, discover, poll if dynamic else None, dynamic, units)
    return classes


def units_of(description: ClassDescription) -> dict[str, str]:
    """Return the unit of each attribute that has one."""
    units = {one.name: "s" if one.type == "duration" else one.unit for one in description.attributes}
    return {name: unit for name, unit in units.items() if unit}


def checked_found(
    node: int,
    classes: Mapping[str, KnownClass],
    found: Iterable[Any],
    findings: Iterable[Any] = (),
    stored: Callable[[str], Mapping[str, Any]] = lambda path: {},
) -> Checked:
    """Validate a discovery.

    `stored` returns the previous registry value of a path, from which unreported writable attributes are carried over.
    Other persistent attributes get their defaults.
    """
    resources: dict[str, Resource] = {}
    values: dict[str, dict[str, Any]] = {}
    unclear: set[str] = set()
    complaints = _messages(findings)
    failed = {
        str(finding.get("class_name")): str(finding.get("message"))[:LONGEST_FAILURE]
        for finding in findings
        if isinstance(finding, Mapping) and finding.get("code") == partial_discovery.CODE
    }
    for finding in findings:
        known = classes.get(str(finding.get("class_name"))) if isinstance(finding, Mapping) else None
        if known and (finding.get("code") == BAD_KEY or finding.get("attribute") in known.description.key):
            unclear.add(known.description.name)
    for item in found:
        cls = item.get("class") if isinstance(item, Mapping) else None
        known = classes.get(cls) if isinstance(cls, str) else None
        if known is None:
            complaints.append(f"discovered a resource of the undeclared class {cls!r}"[:LONGEST])
            continue
        description = known.description
        key, violations = check_key(description, item.get("key"))
        if key is None:
            unclear.add(description.name)
            complaints += _texts(violations)
            continue
        # In the declared order, whatever order the controller used: it is how the key is shown and typed.
        key = {name: key[name] for name in description.key}
        identity = resource_id(node, key)
        path = resource_path(description.name, identity)
        if path in resources:
            complaints.append(f"discovered {description.name} {key} twice; using the first"[:LONGEST])
            continue
        attributes = item.get("attributes")
        good, violations = check_reported(description, _open(description, attributes))
        complaints += _texts(violations)
        reported = attributes if isinstance(attributes, Mapping) else {}
        carried = carry(description, reported, stored(path))
        persistent, dynamic = _split(description, carried.attributes | good)
        resource = Resource(
            description.name,
            identity,
            key,
            persistent,
            description.version,
            description.controller,
            carried.set_values,
            carried.unapplied,
            _deadlines(item.get("deadlines")),
            known.units,
        )
        if len(msgspec.msgpack.encode(resource)) > MAX_RESOURCE_BYTES:
            unclear.add(description.name)
            complaints.append(f"above {MAX_RESOURCE_BYTES} bytes, not stored: {description.name} {key}"[:LONGEST])
            continue
        if carried.unapplied:
            complaints.append(unapplied_text(description.name, description.version, carried.unapplied))
        resources[path] = resource
        values[path] = dynamic
    return Checked(resources, values, frozenset(unclear | failed.keys()), tuple(complaints), failed)


def checked_values(known: KnownClass, attributes: Any, findings: Iterable[Any] = ()) -> Reading:
    """Return the valid dynamic attributes of a read, and a warning about any others."""
    good, violations = check_reported(known.description, _open(known.description, attributes))
    complaint = "; ".join([*_messages(findings), *_texts(violations)])
    dynamic = {
        one.name: one.default for one in known.description.attributes if one.kind == "dynamic" and one.has_default
    } | _split(known.description, good)[1]
    if isinstance(attributes, Mapping):
        hidden = [one.name for one in known.description.attributes if one.sensitive and one.kind == "dynamic"]
        dynamic |= {name: REDACTED for name in hidden if attributes.get(name) is not None}
    named = {one.attribute for one in violations}
    named |= {str(one.get("attribute")) for one in findings if isinstance(one, Mapping)}
    discarded = [name for name in known.dynamic if name in named or "" in named]  # "": the result was no mapping
    reported = frozenset([*discarded, *(attributes if isinstance(attributes, Mapping) else ())])
    return Reading(dynamic | dict.fromkeys(discarded), reported, bool(discarded), complaint)


def checked_answer(
    description: ClassDescription, attributes: Any, findings: Iterable[Any], asked: Mapping[str, Any]
) -> tuple[dict[str, Any], dict[str, Any], tuple[str, ...]]:
    """Return the persistent attributes, dynamic attributes and warnings after a change.

    The values in `asked` apply unless the controller reports different ones.
    """
    good, violations = check_reported(description, _open(description, attributes))
    persistent, dynamic = _split(description, _open(description, asked) | good)
    return persistent, dynamic, tuple(dict.fromkeys([*_messages(findings), *_texts(violations)]))


def _deadlines(given: Any) -> dict[str, float]:
    """Return a resource's valid timeouts by action, with that of `read` under ""."""
    if not isinstance(given, Mapping):
        return {}
    actions = given.get("actions")
    found = {**(actions if isinstance(actions, Mapping) else {}), "": given.get("read")}
    return {
        name: value for name, value in found.items() if isinstance(value, float) and 0 < value <= MAX_DEADLINE_SECONDS
    }


def _open(description: ClassDescription, attributes: Any) -> Any:
    """Leave out sensitive attributes: they come hidden already, and what stands for them fits no type."""
    if not isinstance(attributes, Mapping):
        return {} if attributes is None else attributes
    hidden = {one.name for one in description.attributes if one.sensitive}
    return {name: value for name, value in attributes.items() if name not in hidden}


def _split(description: ClassDescription, good: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the persistent attributes beside the key, and the dynamic ones; neither has sensitive ones."""
    good = redact_attributes(description, good)  # a record may have sensitive fields
    persistent = {}
    dynamic = {}
    for attribute in description.attributes:
        if attribute.name not in good or attribute.name in description.key:
            continue
        if attribute.kind == "dynamic":
            dynamic[attribute.name] = good[attribute.name]
        else:
            persistent[attribute.name] = good[attribute.name]
    return persistent, dynamic


def _texts(violations: Iterable[Violation]) -> list[str]:
    return [violation.message[:LONGEST] for violation in violations]


def _messages(findings: Iterable[Any]) -> list[str]:
    return [str(found.get("message", found) if isinstance(found, Mapping) else found)[:LONGEST] for found in findings]

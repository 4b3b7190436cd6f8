"""Carry the values that operators set across discoveries, absences and class versions. Pure: no I/O.

A resource's registry value has them under `set`, as `{name: {value, unit}}`. One that no longer fits the class is not
applied, but it stays there and is reported, so it applies again after a downgrade.
"""

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from covey.controllers.schema.classes import Attribute, ClassDescription
from covey.controllers.schema.conformance import apply_renames, check_reported, redact_attributes
from covey.controllers.schema.value_changes import format_visible


class CarriedValues(NamedTuple):
    """The values of unreported attributes, and the `set_values` and `unapplied` of the new `Resource`."""

    attributes: dict[str, Any]
    set_values: dict[str, Any] | None
    unapplied: dict[str, Any]


def carry_over(description: ClassDescription, reported: Collection[str], record: Mapping[str, Any]) -> CarriedValues:
    """Return values for the attributes that the controller did not report, given the previous registry value."""
    declared = {attribute.name: attribute for attribute in description.attributes if _is_stored(attribute, description)}
    attributes = {name: attribute.default for name, attribute in declared.items() if attribute.has_default}
    attributes |= _values_from_creation(description, record)
    settable = {name for name, attribute in declared.items() if attribute.writable}
    if not settable and not record.get("set"):
        return CarriedValues({name: attributes[name] for name in attributes if name not in reported}, None, {})
    before = apply_renames(description, _as_mapping(record.get("attributes")))
    before = {name: before[name] for name in before if name in settable and name not in reported}
    if not record.get("gone") and record.get("version") == description.version:
        attributes |= check_reported(description, before)[0]
    entries = _read_entries(description, record, before)
    unapplied = {}
    for name, entry in entries.items():
        if name in reported:
            continue
        value = _as_mapping(entry).get("value")
        valid, _ = check_reported(description, {name: value})
        if name in settable and valid and _as_mapping(entry).get("unit") == declared[name].unit:
            attributes |= valid
        else:
            unapplied[name] = value
    return CarriedValues({name: attributes[name] for name in attributes if name not in reported}, entries, unapplied)


def _read_entries(
    description: ClassDescription, record: Mapping[str, Any], values: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the entries under `set` in a registry value, whose settable attributes have these `values`.

    Release 0.1.0 stored no `set`, so assume that an operator has set every value that is not the default.
    """
    if "set" in record:
        return apply_renames(description, _as_mapping(record["set"]))
    declared = {attribute.name: attribute for attribute in description.attributes}
    return {
        name: {"value": value, "unit": declared[name].unit}
        for name, value in values.items()
        if value not in (None, declared[name].default)
    }


def _values_from_creation(description: ClassDescription, record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored values of the `create_only` attributes, which a backend may accept but never show."""
    names = [each.name for each in description.attributes if each.create_only and _is_stored(each, description)]
    if not names or record.get("gone"):
        return {}
    stored = apply_renames(description, _as_mapping(record.get("attributes")))
    return check_reported(description, {name: stored[name] for name in names if name in stored})[0]


def update_set_values(
    description: ClassDescription, before: Mapping[str, Any] | None, values: Mapping[str, Any]
) -> tuple[dict[str, Any] | None, list[str]]:
    """Return the entries after an operator set `values`, and a warning for each one that can never be set again."""
    settable = {
        attribute.name: attribute
        for attribute in description.attributes
        if attribute.writable and _is_stored(attribute, description)
    }
    entries = {name: entry for name, entry in (before or {}).items() if name in settable}
    for name, value in redact_attributes(description, values).items():
        if name in settable:
            entries[name] = {"value": value, "unit": settable[name].unit}
    warnings = [
        f"discarded the earlier setting {name}={format_visible(_as_mapping(entry).get('value'))}, "
        "which is no longer writable"
        for name, entry in (before or {}).items()
        if name not in settable
    ]
    return entries if settable else None, warnings


def format_unapplied(cls: str, version: int, unapplied: Mapping[str, Any]) -> str:
    """Return the warning about values that were set and do not fit the class any more, or ""."""
    if not unapplied:
        return ""
    values = ", ".join(f"{name}={format_visible(value)}" for name, value in unapplied.items())
    return f"the setting {values} does not fit version {version} of {cls} and is not applied; set a new value"


def _is_stored(attribute: Attribute, description: ClassDescription) -> bool:
    return attribute.kind == "persistent" and not attribute.sensitive and attribute.name not in description.key


def _as_mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}

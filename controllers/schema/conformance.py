"""Validate and normalize values against a class description.

In format 1, a controller may report null for any attribute outside the key. In format 2, only optional values may be
null. Invalid values from a controller are dropped and reported. Invalid input from a caller rejects the whole request.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from ...config.known_secrets import REDACTED, scrub
from ...config.suggestions import closest_match
from ...errors import BadAttribute, ResourceNotFound
from .classes import Action, Attribute, ClassDescription, Field
from .code_values import for_code
from .sensitive_values import redact_value
from .values import format_value, from_text, normal


@dataclass(frozen=True)
class Violation:
    """A reported value that violates the controller's description."""

    code: str
    message: str
    hint: str = ""
    class_name: str = ""
    attribute: str = ""

    def as_dict(self) -> dict[str, str]:
        """Convert to plain data, without known secrets."""
        return asdict(self) | {"message": scrub(self.message), "hint": scrub(self.hint)}


# --- what a controller reports ------------------------------------------------------------------------------


def check_reported(description: ClassDescription, values: Any) -> tuple[dict[str, Any], list[Violation]]:
    """Return the valid values, normalized, and a violation for each invalid one."""
    name = description.name
    if not isinstance(values, Mapping):
        return {}, [_bad(name, "", f"{name}: reported {format_value(values)}, not a mapping of attributes")]
    good: dict[str, Any] = {}
    violations = []
    for attribute, value in values.items():
        declared = description.attribute(attribute)
        if declared is None:
            violations.append(
                Violation(
                    "plugin.undeclared_attribute",
                    f"{name} reports {attribute!r}, which its description does not declare",
                    _choices(str(attribute), [one.name for one in description.attributes], "declared"),
                    name,
                    str(attribute),
                )
            )
        elif value is None and description.format < 2 and attribute not in description.key:
            good[attribute] = None
        else:
            try:
                good[attribute] = _normal(description, value, declared, reported=True)
            except ValueError as error:
                violations.append(_bad(name, attribute, f"{name}.{attribute}: {error}"))
    return good, violations


def check_key(description: ClassDescription, key: Any) -> tuple[dict[str, Any] | None, list[Violation]]:
    """Return the normalized key (None if invalid) and any violations."""
    good, violations = check_reported(description, key)
    extra = [name for name in good if name not in description.key]
    missing = [name for name in description.key if name not in good]
    if (extra or missing) and not violations:
        got = ", ".join(map(str, key)) if key else "nothing"
        wanted = ", ".join(description.key)
        violations.append(
            Violation(
                "plugin.bad_key",
                f"{description.name}: the key is {got}",
                f"the description declares key: [{wanted}]",
                description.name,
            )
        )
    return (None if violations else good), violations


def must_report(attribute: Attribute) -> bool:
    """Whether the controller must report an attribute because it has no default and is not writable or optional."""
    return not (attribute.has_default or attribute.writable or attribute.optional)


def redact_attributes(description: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with each sensitive one replaced."""
    secret = {one.name: one for one in description.attributes if one.has_secrets}
    return {name: redact_value(value, secret.get(name)) for name, value in values.items()}


def apply_renames(description: ClassDescription, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored attributes under their current names. A value under the newest name takes precedence."""
    found = dict(stored)
    for one in description.attributes:
        for old in one.renamed_from:
            if old in found:
                found.setdefault(one.name, found.pop(old))
    return found


# --- what a caller sends ------------------------------------------------------------------------------------


def checked_key(description: ClassDescription, key: Any) -> dict[str, Any]:
    """Return a caller's key in normal form. Raises BadAttribute."""
    good, violations = check_key(description, key)
    if good is None:
        raise BadAttribute(
            "; ".join(one.message for one in violations),
            f"the key of {description.name} is {', '.join(description.key)}",
        )
    return good


def checked_changes(description: ClassDescription, values: Mapping[str, Any], as_text: bool = False) -> dict[str, Any]:
    """Validate and normalize the values to set, parsing strings if `as_text`. Raises BadAttribute."""
    problems: list[str] = []
    good: dict[str, Any] = {}
    for name, value in _renamed(description, values, problems).items():
        declared = description.attribute(name)
        if declared is None:
            choices = [one.name for one in description.attributes if one.writable]
            problems.append(f"there is no attribute {name!r}: {_choices(name, choices, 'writable')}")
        elif not declared.writable:
            choices = [one.name for one in description.attributes if one.writable]
            problems.append(f"{name} cannot be set: {_choices('', choices, 'writable')}")
        else:
            _collect(description, good, problems, declared, value, as_text)
    if not values:
        problems.append("no attributes given")
    if problems:
        raise BadAttribute(f"{description.name}: {'; '.join(problems)}", "nothing was set")
    return good


def checked_definition(
    description: ClassDescription, values: Mapping[str, Any], as_text: bool = False
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the normalized key and attributes of a new resource, with defaults applied.

    Only key, required and writable attributes are accepted. Raises BadAttribute.
    """
    problems: list[str] = []
    good: dict[str, Any] = {}
    given = {one.name: one for one in description.attributes if one.name in description.key}
    given |= {one.name: one for one in description.attributes if one.required or one.writable}
    values = _renamed(description, values, problems)
    for name, value in values.items():
        if name in given and value is None and _defaults_to_null(given[name]) and name not in description.key:
            good[name] = None
        elif name in given:
            _collect(description, good, problems, given[name], value, as_text)
        elif description.attribute(name) is None:
            problems.append(f"there is no attribute {name!r}: {_choices(name, given, 'to define')}")
        else:
            problems.append(f"{name} is set by the controller: {_choices('', given, 'to define')}")
    for name, declared in given.items():
        if name not in values and declared.has_default and not (name in description.key and declared.default is None):
            good[name] = declared.default
        elif name not in values and (declared.required or name in description.key):
            problems.append(f"{name} ({declared.type_text}) is missing")
    if problems:
        raise BadAttribute(f"{description.name}: {'; '.join(problems)}", "nothing was defined")
    return {name: good.pop(name) for name in description.key}, good


def checked_arguments(
    description: ClassDescription, action: Action, arguments: Mapping[str, Any], as_text: bool = False
) -> dict[str, Any]:
    """Normalize action arguments and apply defaults, parsing strings if `as_text`. Raises BadAttribute."""
    problems: list[str] = []
    good: dict[str, Any] = {}
    for name, value in arguments.items():
        declared = action.argument(name)
        if declared is None:
            choices = [one.name for one in action.arguments]
            problems.append(f"there is no argument {name!r}: {_choices(name, choices, 'declared')}")
        elif value is None and _defaults_to_null(declared):
            good[name] = None
        else:
            _collect(description, good, problems, declared, value, as_text)
    for declared in action.arguments:
        if declared.name not in arguments:
            if declared.has_default or declared.optional:
                good[declared.name] = declared.default
            else:
                problems.append(f"the argument {declared.name} ({declared.type_text}) is missing")
    if problems:
        raise BadAttribute(f"{description.name}.{action.name}: {'; '.join(problems)}", "nothing was run")
    return good


def unknown_action_error(description: ClassDescription, name: str) -> ResourceNotFound:
    """Return the error for an action that a class does not have."""
    known = [one.name for one in description.actions]
    return ResourceNotFound(f"{description.name} has no action {name!r}", _choices(name, known, "declared"))


def check_result(description: ClassDescription, action: Action, result: Any) -> tuple[dict[str, Any], list[Violation]]:
    """Return the valid fields of an action result, and a violation for each invalid or missing one."""
    place = f"{description.name}.{action.name}"
    if result is None:
        result = {}
    if not isinstance(result, Mapping):
        return {}, [_bad(description.name, "", f"{place}: returned {format_value(result)}, not a mapping")]
    good: dict[str, Any] = {}
    violations = []
    declared = {one.name: one for one in action.result}
    for name, value in result.items():
        if name not in declared:
            hint = _choices(str(name), declared, "declared")
            text = f"{place}: returned {name!r}, which its description does not declare"
            violations.append(Violation("plugin.undeclared_attribute", text, hint, description.name, str(name)))
        else:
            try:
                unknown = value is None and description.format < 2
                good[name] = None if unknown else _normal(description, value, declared[name], reported=True)
            except ValueError as error:
                violations.append(_bad(description.name, name, f"{place}: {name}: {error}"))
    if description.format >= 2:
        omitted = [one for one in action.result if one.name not in result]
        good |= {one.name: one.default for one in omitted if one.optional or one.has_default}
    missing = [name for name in declared if name not in result and name not in good]
    violations += [
        _bad(description.name, name, f"{place}: did not return {name!r}, which it declares") for name in missing
    ]
    return good, violations


def _normal(description: ClassDescription, value: Any, field: Field, *, reported: bool = False) -> Any:
    """Normalize a value. In format 2 it must also be one that code can receive. Raises ValueError."""
    if description.format < 2:
        return normal(value, field, reported=reported)
    if value is None and not field.optional:
        raise ValueError("null is not allowed, because it is not declared optional")
    found = normal(value, field, reported=reported)
    if (field.type == "duration" or field.parts) and found != REDACTED:
        try:
            for_code(found, field)
        except OverflowError:
            raise ValueError("a duration must be shorter than 1,000,000,000 days") from None
    return found


def _defaults_to_null(field: Field) -> bool:
    """Whether a field has `default: null`. Checked values are checked again, so that default must be accepted."""
    return field.has_default and field.default is None


def _renamed(description: ClassDescription, values: Mapping[str, Any], problems: list[str]) -> dict[str, Any]:
    """Return a caller's values under the attributes' current names."""
    found: dict[str, Any] = {}
    for written, value in values.items():
        name = description.current_name(written)
        if name in found:
            problems.append(f"{name} is given twice, also under an earlier name")
        found[name] = value
    return found


def _collect(
    description: ClassDescription, good: dict[str, Any], problems: list[str], field: Field, value: Any, as_text: bool
) -> None:
    try:
        given = from_text(value, field) if as_text and isinstance(value, str) else value
        good[field.name] = _normal(description, given, field)
    except ValueError as error:
        problems.append(f"{field.name}: {error}")


def _bad(class_name: str, attribute: str, message: str) -> Violation:
    return Violation("plugin.bad_value", message, "the value was discarded", class_name, attribute)


def _choices(name: str, known: Iterable[str], word: str) -> str:
    names = sorted(known)
    near = closest_match(name, names)
    listed = f"{word}: {', '.join(names)}" if names else f"nothing is {word}"
    return f"did you mean {near!r}? {listed}" if near else listed

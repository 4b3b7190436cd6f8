"""Validate and normalize values against a class description.

In format 1, a controller may report null for any attribute outside the key. In format 2, only optional values may be
null. Invalid values from a controller are dropped and reported. Invalid input from a caller rejects the whole request.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from covey.config.hints.suggestions import closest_match
from covey.config.secrets.known_secrets import REDACTED, scrub
from covey.errors import BadAttribute, ResourceNotFound

from .classes import Action, Attribute, ClassDescription, Field
from .code_values import for_code
from .key_notation import UNIT_CLASS, UNIT_NAME_PATTERN, to_key_text
from .sensitive_values import redact_value
from .values import format_value, from_text, normalize

_RESULT_ADVICE = (
    'to return {"Count": 3}, declare `result: {Count: {type: uint32, summary: TEXT}}` in the action\'s description'
)
"""This is part of the message, because an action's warnings have no hints."""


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


DUPLICATE_CODE = "plugin.duplicate_resource"


@dataclass(frozen=True)
class Duplicate(Violation):
    """A further object with the key of the resource `id`."""

    id: str = ""


# --- values from a controller -------------------------------------------------------------------------------


def check_reported(description: ClassDescription, values: Any) -> tuple[dict[str, Any], list[Violation]]:
    """Return the valid values, normalized, and a violation for each invalid one."""
    name = description.name
    if not isinstance(values, Mapping):
        return {}, [_bad_value(name, "", f"{name}: reported {format_value(values)}, not a mapping of attributes")]
    valid: dict[str, Any] = {}
    violations = []
    for attribute, value in values.items():
        declared = description.attribute(attribute)
        if declared is None:
            text = f"{name} reports {attribute!r}, which its description does not declare"
            hint = _format_choices(str(attribute), [each.name for each in description.attributes], "declared")
            violations.append(Violation("plugin.undeclared_attribute", text, hint, name, str(attribute)))
        elif value is None and description.format < 2 and attribute not in description.key:
            valid[attribute] = None
        else:
            try:
                valid[attribute] = _normalize_value(description, value, declared, reported=True)
            except ValueError as error:
                violations.append(_bad_value(name, attribute, f"{name}.{attribute}: {error}"))
    return valid, violations


def check_key(description: ClassDescription, key: Any) -> tuple[dict[str, Any] | None, list[Violation]]:
    """Return the normalized key (None if invalid) and any violations."""
    valid, violations = check_reported(description, key)
    extra = [name for name in valid if name not in description.key]
    missing = [name for name in description.key if name not in valid]
    if (extra or missing) and not violations:
        actual = ", ".join(map(str, key)) if key else "nothing"
        hint = f"the description declares key: [{', '.join(description.key)}]"
        text = f"{description.name}: the key is {actual}"
        violations.append(Violation("plugin.bad_key", text, hint, description.name))
    return (None if violations else valid), violations


def must_report(attribute: Attribute) -> bool:
    """Whether the controller must report an attribute because covey has no other source of its value."""
    return not (attribute.has_default or attribute.writable or attribute.create_only or attribute.optional)


def redact_attributes(description: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with each sensitive one replaced."""
    redacted = dict(values)
    for attribute in description.secret_attributes:
        if attribute.name in values:
            redacted[attribute.name] = redact_value(values[attribute.name], attribute)
    return redacted


def apply_renames(description: ClassDescription, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored attributes under their current names. A value under the newest name takes precedence."""
    renamed = dict(stored)
    for attribute in description.attributes:
        for old in attribute.renamed_from:
            if old in renamed:
                renamed.setdefault(attribute.name, renamed.pop(old))
    return renamed


# --- values from a caller -----------------------------------------------------------------------------------


def checked_key(description: ClassDescription, key: Any) -> dict[str, Any]:
    """Return a caller's key in normal form. Raises BadAttribute."""
    valid, violations = check_key(description, key)
    if valid is None:
        raise BadAttribute(
            "; ".join(violation.message for violation in violations),
            f"the key of {description.name} is {', '.join(description.key)}",
        )
    return valid


def checked_changes(description: ClassDescription, values: Mapping[str, Any], as_text: bool = False) -> dict[str, Any]:
    """Validate and normalize the values to set, parsing strings if `as_text`. Raises BadAttribute."""
    problems: list[str] = []
    valid: dict[str, Any] = {}
    choices = [attribute.name for attribute in description.attributes if attribute.writable]
    for name, value in _with_current_names(description, values, problems).items():
        declared = description.attribute(name)
        if declared is None:
            problems.append(f"there is no attribute {name!r}: {_format_choices(name, choices, 'writable')}")
        elif declared.create_only:
            problems.append(f"{name} cannot be set, because it can be given only when the resource is defined")
        elif not declared.writable:
            problems.append(f"{name} cannot be set: {_format_choices('', choices, 'writable')}")
        else:
            _validate_into(description, valid, problems, declared, value, as_text)
    if not values:
        problems.append("no attributes given")
    if problems:
        raise BadAttribute(f"{description.name}: {'; '.join(problems)}", "nothing was set")
    return valid


def checked_definition(
    description: ClassDescription, values: Mapping[str, Any], as_text: bool = False
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the normalized key and attributes of a new resource, with defaults applied.

    Only key and definable attributes are accepted. Raises BadAttribute, whose detail `rejected` lists the
    given attributes that are wrong.
    """
    problems: list[str] = []
    valid: dict[str, Any] = {}
    definable = {attribute.name: attribute for attribute in description.attributes if attribute.name in description.key}
    definable |= {attribute.name: attribute for attribute in description.attributes if attribute.is_definable}
    allowed = _format_choices("", definable, "allowed")
    misspelled: set[str | None] = set()
    rejected = []
    values = _with_current_names(description, values, problems)
    for name, value in values.items():
        problem_count = len(problems)
        if name in definable and value is None and _defaults_to_null(definable[name]) and name not in description.key:
            valid[name] = None
        elif name in definable:
            _validate_into(description, valid, problems, definable[name], value, as_text)
        elif description.attribute(name) is None:
            match = closest_match(name, definable)
            misspelled.add(match)
            problems.append(f"there is no attribute {name!r} ({f'did you mean {match!r}?' if match else allowed})")
        else:
            problems.append(f"{name} is set by the controller ({allowed})")
        if len(problems) > problem_count:
            rejected.append(name)
    for name, declared in definable.items():
        if name not in values and declared.has_default and not (name in description.key and declared.default is None):
            valid[name] = declared.default
        elif name not in values and name not in misspelled and (declared.required or name in description.key):
            problems.append(f"{name} ({declared.type_text}) is missing")
    if description.name == UNIT_CLASS and description.controller == "service" and "Name" in valid:
        valid["Name"] = to_key_text(UNIT_CLASS, valid["Name"])
        if not UNIT_NAME_PATTERN.fullmatch(valid["Name"]):
            problems.append(f"{valid['Name']!r} is not the name of one unit, such as nginx or getty@tty1")
    if problems:
        raise BadAttribute(f"{description.name}: {'; '.join(problems)}", "nothing was defined", rejected=rejected)
    return {name: valid.pop(name) for name in description.key}, valid


def checked_arguments(
    description: ClassDescription, action: Action, arguments: Mapping[str, Any], as_text: bool = False
) -> dict[str, Any]:
    """Normalize action arguments and apply defaults, parsing strings if `as_text`. Raises BadAttribute."""
    problems: list[str] = []
    valid: dict[str, Any] = {}
    for name, value in arguments.items():
        declared = action.argument(name)
        if declared is None:
            choices = [argument.name for argument in action.arguments]
            problems.append(f"there is no argument {name!r}: {_format_choices(name, choices, 'declared')}")
        elif value is None and _defaults_to_null(declared):
            valid[name] = None
        else:
            _validate_into(description, valid, problems, declared, value, as_text)
    for declared in action.arguments:
        if declared.name not in arguments:
            if declared.has_default or declared.optional:
                valid[declared.name] = declared.default
            else:
                problems.append(f"the argument {declared.name} ({declared.type_text}) is missing")
    if problems:
        raise BadAttribute(f"{description.name}.{action.name}: {'; '.join(problems)}", "nothing was run")
    return valid


def unknown_action_error(description: ClassDescription, name: str) -> ResourceNotFound:
    """Return the error for an action that a class does not have."""
    known = [action.name for action in description.actions]
    return ResourceNotFound(f"{description.name} has no action {name!r}", _format_choices(name, known, "declared"))


def check_result(description: ClassDescription, action: Action, result: Any) -> tuple[dict[str, Any], list[Violation]]:
    """Return the valid fields of an action result, and a violation for each invalid or missing one."""
    action_name = f"{description.name}.{action.name}"
    if result is None:
        result = {}
    if not isinstance(result, Mapping):
        text = f"{action_name}: returned {format_value(result)}, not a mapping; {_RESULT_ADVICE}"
        return {}, [_bad_value(description.name, "", text)]
    valid: dict[str, Any] = {}
    violations = []
    declared = {field.name: field for field in action.result}
    for name, value in result.items():
        if name not in declared:
            hint = _format_choices(str(name), declared, "declared")
            text = f"{action_name}: returned {name!r}, which its description does not declare; {_RESULT_ADVICE}"
            violations.append(Violation("plugin.undeclared_attribute", text, hint, description.name, str(name)))
        elif value is None and description.format < 2:
            valid[name] = None
        else:
            try:
                valid[name] = _normalize_value(description, value, declared[name], reported=True)
            except ValueError as error:
                violations.append(_bad_value(description.name, name, f"{action_name}: {name}: {error}"))
    if description.format >= 2:
        omitted = [field for field in action.result if field.name not in result]
        valid |= {field.name: field.default for field in omitted if field.optional or field.has_default}
    missing = [name for name in declared if name not in result and name not in valid]
    violations += [
        _bad_value(description.name, name, f"{action_name}: did not return {name!r}, which it declares")
        for name in missing
    ]
    return valid, violations


def _normalize_value(description: ClassDescription, value: Any, field: Field, *, reported: bool = False) -> Any:
    """Normalize a value. In format 2 it must also be one that code can receive. Raises ValueError."""
    if description.format < 2:
        return normalize(value, field, reported=reported)
    if value is None and not field.optional:
        raise ValueError("null is not allowed, because it is not declared optional")
    normalized = normalize(value, field, reported=reported)
    if (field.type == "duration" or field.parts) and normalized != REDACTED:
        try:
            for_code(normalized, field)
        except OverflowError:
            raise ValueError("a duration must be shorter than 1,000,000,000 days") from None
    return normalized


def _defaults_to_null(field: Field) -> bool:
    """Whether a field has `default: null`. Checked values are checked again, so that default must be accepted."""
    return field.has_default and field.default is None


def _with_current_names(
    description: ClassDescription, values: Mapping[str, Any], problems: list[str]
) -> dict[str, Any]:
    """Return a caller's values under the attributes' current names."""
    renamed: dict[str, Any] = {}
    for given_name, value in values.items():
        name = description.current_name(given_name)
        if name in renamed:
            problems.append(f"{name} is given twice, also under an earlier name")
        renamed[name] = value
    return renamed


def _validate_into(
    description: ClassDescription, valid: dict[str, Any], problems: list[str], field: Field, value: Any, as_text: bool
) -> None:
    try:
        parsed = from_text(value, field) if as_text and isinstance(value, str) else value
        valid[field.name] = _normalize_value(description, parsed, field)
    except ValueError as error:
        problems.append(f"{field.name}: {error}")


def _bad_value(class_name: str, attribute: str, message: str) -> Violation:
    return Violation("plugin.bad_value", message, "the value was discarded", class_name, attribute)


def _format_choices(name: str, known: Iterable[str], adjective: str) -> str:
    names = sorted(known)
    match = name and closest_match(name, names)
    listed = f"{adjective}: {', '.join(names)}" if names else f"nothing is {adjective}"
    return f"did you mean {match!r}? {listed}" if match else listed

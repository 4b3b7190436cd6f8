"""Translate pydantic errors into messages that use YAML terms instead of Python type names.

Errors from `validation_error` keep their code and text. A `ValueError` becomes `bad_value`.
"""

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, get_args

from covey.config.hints.suggestions import closest_match, ranked_matches
from covey.config.secrets.known_secrets import scrub
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails, PydanticCustomError
from pydantic_core.core_schema import ErrorType

from .findings import quoted
from .fixes import DROP, Repair
from .yaml_tree import Scalar, Section, Sequence, Tree

Path = tuple[str | int, ...]

_PYDANTIC_ERROR_TYPES = frozenset(get_args(ErrorType))

# The type that a model expects, by the pydantic error that another type causes.
_EXPECTED_TYPES: dict[str, str] = {
    "string_type": "a string",
    "string_sub_type": "a string",
    "int_type": "a whole number",
    "int_from_float": "a whole number",
    "int_parsing": "a whole number",
    "float_type": "a number",
    "float_parsing": "a number",
    "decimal_type": "a number",
    "bool_type": "true or false",
    "bool_parsing": "true or false",
    "none_required": "null",
    "dict_type": "a mapping",
    "mapping_type": "a mapping",
    "model_type": "a mapping",
    "model_attributes_type": "a mapping",
    "dataclass_type": "a mapping",
    "list_type": "a list",
    "tuple_type": "a list",
    "set_type": "a list",
    "frozen_set_type": "a list",
    "iterable_type": "a list",
    "path_type": "a string",
    "bytes_type": "a string",
}
_LIMITS: dict[str, str] = {
    "greater_than": "more than {gt}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt}",
    "less_than_equal": "at most {le}",
    "multiple_of": "a multiple of {multiple_of}",
}
_LENGTHS: dict[str, str] = {
    "string_too_short": "must have at least {min_length} characters",
    "string_too_long": "must have at most {max_length} characters",
    "too_short": "must have at least {min_length} item(s)",
    "too_long": "must have at most {max_length} item(s)",
}
_SAFE_FIX_LEAD = 0.1
"""The lead in similarity over the runner-up that makes a suggestion a safe fix."""
_BOOLS = {"y": "true", "n": "false"}
_FREE_FORM = dict[str, Any]
_FREE_FORM_KEYS = {"options": "an option of the plugin", "values": "an attribute"}
"""Mappings whose keys a plugin defines, and what those keys are. An unknown key beside one probably belongs in it."""


class ErrorText(NamedTuple):
    """The text of a finding. `expected_type` is the expected type, used to merge the errors of a union."""

    code: str
    message: str
    hint: str = ""
    expected_type: str = ""
    repair: Repair | None = None


def describe_error(error: ErrorDetails, path: Path, node: Tree | None) -> ErrorText:
    """Describe a pydantic error for the value `node` at `path`."""
    kind = error["type"]
    context: Mapping[str, Any] = error.get("ctx", {})
    name = format_path(path)
    if kind not in _PYDANTIC_ERROR_TYPES:
        return ErrorText(kind, error["msg"], str(context.get("hint", "")), repair=context.get("repair"))
    if kind in _EXPECTED_TYPES:
        return wrong_type(name, _EXPECTED_TYPES[kind], node)
    if kind in {"literal_error", "enum"}:
        return _wrong_choice(name, str(context.get("expected", "")), node)
    if kind in _LIMITS:
        limit = _LIMITS[kind].format(**context)
        bound = context.get("ge", context.get("le"))
        repair = None if bound is None else Repair(str(bound))
        hint = f"write a number that is {limit}"
        return ErrorText("out_of_range", f"{name} must be {limit}, not {format_value(node)}", hint, repair=repair)
    if kind in _LENGTHS:
        limit = _LENGTHS[kind].format(**context)
        return ErrorText("bad_length", f"{name} {limit}")
    if kind in {"value_error", "assertion_error"}:
        return ErrorText("bad_value", scrub(str(context.get("error", error["msg"]))))
    return ErrorText("bad_value", f"{name}: {error['msg'].replace('Input should', 'it should')}")


def expected_type(error: ErrorDetails) -> str:
    """Return the kind of value that a type mismatch asks for, or ""."""
    if error["type"] == "literal_error" and str(error.get("ctx", {}).get("expected"))[0].isdigit():
        return _EXPECTED_TYPES["int_type"]
    return _EXPECTED_TYPES.get(error["type"], "")


def is_mismatch(kind: str) -> bool:
    """Whether a pydantic error type indicates a type mismatch."""
    return kind in _EXPECTED_TYPES or kind in {"literal_error", "enum"}


def validation_error(
    code: str,
    message: str,
    hint: str = "",
    *,
    at: Path = (),
    at_key: bool = False,
    repair: Repair | None = None,
) -> PydanticCustomError:
    """Build the error that a validator raises to report a custom finding.

    A `code` without a dot gets the file type's prefix. `at` is a path inside the value, `at_key` points the finding at
    the key, and `repair` suggests a fix.
    """
    # The message is the last argument, so that braces in it are not taken for placeholders.
    context = {"hint": hint, "at": at, "key": at_key, "repair": repair, "text": message}
    return PydanticCustomError(code, "{text}", context)


def _wrong_choice(name: str, expected: str, node: Tree | None) -> ErrorText:
    choices = re.findall(r"'((?:[^'\\]|\\.)*)'", expected)
    if isinstance(node, Scalar) and isinstance(node.value, str) and choices:
        hint, repair = suggestion_hint(node.value, choices), closest_repair(node.value, choices)
        return ErrorText("bad_value", f"{name} cannot be {quoted(node.value)}", hint, ", ".join(choices), repair)
    return wrong_type(name, " or ".join(choices) or expected, node)


def wrong_type(name: str, expected: str, node: Tree | None) -> ErrorText:
    """Describe a type mismatch. `expected_type` may list alternatives joined by ' or '."""
    hint, repair = _type_hint(expected, node)
    if isinstance(node, Scalar) and node.value is None:
        return ErrorText("wrong_type", f"{name} has no value; it must be {expected}", hint, expected, repair)
    return ErrorText("wrong_type", f"{name} must be {expected}, not {format_value(node)}", hint, expected, repair)


def _type_hint(expected: str, node: Tree | None) -> tuple[str, Repair | None]:
    kinds = expected.split(" or ")
    if isinstance(node, Scalar):
        value = node.value
        if value is None:
            return "", None
        if "a string" in kinds and not isinstance(value, str):
            return f'quote it: "{node.written}"', Repair(f'"{node.written}"', sure=True)
        if expected == "true or false" and isinstance(value, str) and value.lower() in _BOOLS:
            boolean = _BOOLS[value.lower()]
            return f"write {boolean}", Repair(boolean, sure=True)
        if "a list" in kinds and "\n" not in node.written:
            items = re.split(r"\s*,\s*|\s+", node.written.strip())
            corrected = f"[{', '.join(as_item(item, node.quoted) for item in items)}]"
            return f"write {corrected}", Repair(corrected, sure=len(items) == 1)
    return "", None


def as_item(text: str, quoted: bool) -> str:
    """Format a value for a flow collection, quoting it if needed or if it was `quoted`."""
    plain = not quoted and re.fullmatch(r"[A-Za-z0-9_./-]([A-Za-z0-9_./@%+:-]*[A-Za-z0-9_./@%+-])?", text)
    return text if plain else json.dumps(text, ensure_ascii=False)


def unknown_key(
    key: str, parent: Path, allowed: Mapping[str, FieldInfo], present: Iterable[str] = (), valid_section: str = ""
) -> ErrorText:
    """Describe an unknown key. `valid_section` is the section in which it would be valid."""
    section = f" in {format_path(parent)}" if parent else ""
    names = list(allowed)
    free_form = next((name for name in _FREE_FORM_KEYS if name in names and allowed[name].annotation == _FREE_FORM), "")
    hint, repair = suggestion_hint(key, names), closest_repair(key, names)
    if valid_section and "did you mean" not in hint:
        hint, repair = "\n".join(part for part in (f"it belongs in '{valid_section}'", hint) if part), DROP
    elif repair is None or repair.text in present:
        advice = f"move it under '{free_form}' if it is {_FREE_FORM_KEYS[free_form]}" if free_form else "remove it"
        hint, repair = "\n".join(part for part in ("" if repair else advice, hint) if part), DROP
    return ErrorText("unknown_key", f"unknown key {quoted(key)}{section}", hint, repair=repair)


def suggestion_hint(typed: str, allowed: Iterable[str]) -> str:
    """Return a hint with the closest match and all allowed values."""
    names = sorted(set(allowed))
    similar = closest_match(typed, names)
    parts = [f"did you mean '{similar}'?"] if similar else []
    if names:
        parts.append(f"allowed: {', '.join(names)}")
    return "\n".join(parts)


def closest_repair(typed: str, allowed: Iterable[str]) -> Repair | None:
    """Return a repair to the closest match. It is `sure` if no other match is nearly as close."""
    matches = ranked_matches(typed, allowed)
    if not matches:
        return None
    return Repair(matches[0][1], sure=len(matches) == 1 or matches[0][0] - matches[1][0] >= _SAFE_FIX_LEAD)


def as_yaml(value: Any) -> str:
    """Format a simple value as single-line YAML."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {as_yaml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(as_yaml(item) for item in value) + "]"
    if isinstance(value, bool):
        return "true" if value else "false"
    return "null" if value is None else str(value)


def format_path(path: Path) -> str:
    """Format a path for a message: 'port', item 2 of 'adapters', the file."""
    items: list[int] = []
    while path and isinstance(path[-1], int):
        items.append(path[-1])
        path = path[:-1]
    name = quoted(str(path[-1])) if path else "the file"
    for number in reversed(items):
        name = f"item {number + 1} of {name}"
    return name


def format_value(node: Tree | None) -> str:
    """Format a value for a message."""
    if isinstance(node, Section):
        return "a mapping"
    if isinstance(node, Sequence):
        return "a list"
    if node is None or node.value is None:
        return "nothing"
    return quoted(node.written) if isinstance(node.value, str) else node.written

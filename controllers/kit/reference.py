"""Generate Markdown reference pages from class descriptions, for `covey plugin docs`."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Iterator
from typing import Any

from ...config.fields.quantities import format_seconds
from ..schema.classes import Action, Attribute, ClassDescription, Field
from ..schema.values import limits_text

_EXAMPLES = {
    "bool": True,
    "string": "text",
    "binary": "aGVsbG8=",
    "timestamp": "2026-01-31T12:00:00Z",
    "duration": 30.0,
}


def render_reference(description: ClassDescription) -> str:
    """Document a class's attributes and actions, with example commands."""
    return "\n".join(_lines(description)) + "\n"


def format_example(field: Field) -> str:
    """Return an example value in command-line syntax, quoted for a shell."""
    value = _example(field)
    if field.parts:
        return shlex.quote(json.dumps(value))
    return shlex.quote(",".join(_shown(each, field) for each in (value if field.many else [value])))


def _example(field: Field) -> Any:
    """Return a valid value in normal form."""
    if field.default not in (None, [], {}):
        return field.default
    limit = next((one for one in (*field.enum, field.min, field.max) if one is not None), None)
    if field.parts:
        parts = [part for part in field.parts if not (part.optional or part.has_default) or not part.name]
        item: Any = {part.name or "name": _example(part) for part in parts}
    else:
        item = _EXAMPLES.get(field.type, 1) if limit is None else limit
    return [item] if field.many else item


def _lines(one: ClassDescription) -> Iterator[str]:
    yield f"## {one.name}"
    yield ""
    if one.summary:
        yield from (one.summary, "")
    what = f"Version {one.version} of the controller `{one.controller}`. Its key is {_names(one.key)}"
    often = [f"discovered every {format_seconds(one.discover_every)}"] if one.discover_every else []
    often += [f"polled every {format_seconds(one.poll_every)}"] if one.poll_every else []
    yield ", ".join([what, *often]) + (f"; it depends on {_names(one.depends)}." if one.depends else ".")
    yield ""
    rows = (row for each in one.attributes for row in _attribute(one, each))
    yield from _table(("attribute", "type", "", "description"), rows)
    if one.actions:
        yield ""
        yield from _table(("action", "arguments", "result", "description"), (_action(each) for each in one.actions))
    yield ""
    yield from (f"    {command}" for command in _commands(one))


def _attribute(one: ClassDescription, each: Attribute) -> Iterator[tuple[str, ...]]:
    flags = ["key"] if each.name in one.key else [each.kind]
    flags += [flag for flag in ("required", "writable") if getattr(each, flag)] + _flags(each)
    if each.renamed_from:
        flags.append(f"renamed from {_names(each.renamed_from)}")
    if each.deprecated_since:
        use = f", use `{each.deprecated_use}`" if each.deprecated_use else ""
        flags.append(f"deprecated since {each.deprecated_since}{use}")
    yield f"`{each.name}`", _type(each), ", ".join(flags), each.summary
    for name, part in _parts(each.name, each):
        yield f"`{name}`", _type(part), ", ".join(_flags(part)), part.summary


def _flags(field: Field) -> list[str]:
    default = [f"default {_code(_shown(field.default, field))}"] if field.has_default else []
    return ["sensitive"] * field.sensitive + default


def _parts(name: str, field: Field) -> Iterator[tuple[str, Field]]:
    """Yield everything inside a record or map, named `Owner.Name` or `Labels.*`."""
    for part in field.parts:
        inner = f"{name}.{part.name or '*'}"
        if part.name or part.sensitive or _type(part) != part.type_text:
            yield inner, part
        yield from _parts(inner, part)


def _action(each: Action) -> tuple[str, ...]:
    effects = f" May change {_names(each.effects)}." if each.effects else ""
    text = f"{each.summary}{effects} Timeout: {format_seconds(each.deadline)}."
    return f"`{each.name}`", _fields(each.arguments), _fields(each.result), text.strip()


def _fields(fields: Iterable[Field]) -> str:
    found = []
    for name, each in (pair for one in fields for pair in ((one.name, one), *_parts(one.name, one))):
        default = f" = {_code(_shown(each.default, each))}" if each.has_default else ""
        about = f": {each.summary.rstrip('.')}" if each.summary else ""
        found.append(f"`{name}` ({_type(each)}{default}){about}")
    return "; ".join(found)


def _commands(one: ClassDescription) -> Iterator[str]:
    key = ",".join(format_example(each) for name in one.key if (each := one.attribute(name)))
    yield f"covey resource ls {one.name}"
    yield f"covey resource show {one.name} {key} --fresh"
    asked = [each for each in one.attributes if each.name in one.key or each.required]
    if any(each.required for each in asked):
        yield f"covey resource define {one.name} {' '.join(f'{each.name}={format_example(each)}' for each in asked)}"
    writable = next((each for each in one.attributes if each.writable), None)
    if writable:
        yield f"covey resource set {one.name} {key} {writable.name}={format_example(writable)}"
    for action in one.actions:
        needed = [field for field in action.arguments if not (field.has_default or field.optional)]
        given = "".join(f" {field.name}={format_example(field)}" for field in needed)
        yield f"covey resource run {one.name} {key} {action.name}{given}"


def _type(field: Field) -> str:
    return ", ".join(filter(None, ("optional " * field.optional + field.type_text, field.unit, limits_text(field))))


def _table(headings: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    yield f"| {' | '.join(headings)} |"
    yield "|---" * len(headings) + "|"
    for row in rows:
        yield f"| {' | '.join(' '.join(cell.replace('|', chr(92) + '|').split()) for cell in row)} |"


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _code(text: str) -> str:
    return f"`{text}`"


def _shown(value: Any, field: Field) -> str:
    if isinstance(value, list) and not field.parts:
        return f"[{', '.join(_shown(item, field) for item in value)}]"
    if field.type == "duration" and value is not None:
        return format_seconds(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

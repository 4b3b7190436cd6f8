"""Generate Markdown reference pages from class descriptions, for `covey plugin docs`."""

import json
import shlex
from collections.abc import Iterable, Iterator
from typing import Any

from covey.config.fields.quantities import format_seconds
from covey.controllers.schema.classes import Action, Attribute, ClassDescription, Field
from covey.controllers.schema.values import limits_text

_EXAMPLES = {
    "bool": True,
    "string": "text",
    "content": "sha256:HEX",
    "binary": "aGVsbG8=",
    "timestamp": "2026-01-31T12:00:00Z",
    "duration": 30.0,
}


def render_reference(description: ClassDescription) -> str:
    """Document a class's attributes and actions, with example commands."""
    return "\n".join(_render_lines(description)) + "\n"


def format_example(field: Field) -> str:
    """Return an example value in command-line syntax, quoted for a shell."""
    value = _example_value(field)
    if field.parts:
        return shlex.quote(json.dumps(value))
    return shlex.quote(",".join(_display_value(item, field) for item in (value if field.many else [value])))


def _example_value(field: Field) -> Any:
    """Return a valid value in normal form."""
    if field.default not in (None, [], {}):
        return field.default
    limit = next((value for value in (*field.enum, field.min, field.max) if value is not None), None)
    if field.parts:
        parts = [part for part in field.parts if not (part.optional or part.has_default) or not part.name]
        item: Any = {part.name or "name": _example_value(part) for part in parts}
    else:
        item = _EXAMPLES.get(field.type, 1) if limit is None else limit
    return [item] if field.many else item


def _render_lines(cls: ClassDescription) -> Iterator[str]:
    yield f"## {cls.name}"
    yield ""
    if cls.summary:
        yield from (cls.summary, "")
    heading = f"Version {cls.version} of the controller `{cls.controller}`. Its key is {_format_names(cls.key)}"
    intervals = [f"discovered every {format_seconds(cls.discover_every)}"] if cls.discover_every else []
    intervals += [f"polled every {format_seconds(cls.poll_every)}"] if cls.poll_every else []
    yield ", ".join([heading, *intervals]) + (f"; it depends on {_format_names(cls.depends)}." if cls.depends else ".")
    yield ""
    rows = (row for attribute in cls.attributes for row in _attribute_rows(cls, attribute))
    yield from _render_table(("attribute", "type", "", "description"), rows)
    if cls.actions:
        yield ""
        yield from _render_table(
            ("action", "arguments", "result", "description"), (_action_row(action) for action in cls.actions)
        )
    yield ""
    yield from (f"    {command}" for command in _example_commands(cls))


def _attribute_rows(cls: ClassDescription, attribute: Attribute) -> Iterator[tuple[str, ...]]:
    flags = ["key"] if attribute.name in cls.key else [attribute.kind]
    flags += [flag for flag in ("required", "writable", "create_only") if getattr(attribute, flag)] + _flags(attribute)
    if attribute.renamed_from:
        flags.append(f"renamed from {_format_names(attribute.renamed_from)}")
    if attribute.deprecated_since:
        use = f", use `{attribute.deprecated_use}`" if attribute.deprecated_use else ""
        flags.append(f"deprecated since {attribute.deprecated_since}{use}")
    yield f"`{attribute.name}`", _format_type(attribute), ", ".join(flags), attribute.summary
    for name, part in _iter_parts(attribute.name, attribute):
        yield f"`{name}`", _format_type(part), ", ".join(_flags(part)), part.summary


def _flags(field: Field) -> list[str]:
    default = [f"default `{_display_value(field.default, field)}`"] if field.has_default else []
    return ["sensitive"] * field.sensitive + ["counter"] * field.counter + default


def _iter_parts(name: str, field: Field) -> Iterator[tuple[str, Field]]:
    """Yield everything inside a record or map, named `Owner.Name` or `Labels.*`."""
    for part in field.parts:
        inner = f"{name}.{part.name or '*'}"
        if part.name or part.sensitive or _format_type(part) != part.type_text:
            yield inner, part
        yield from _iter_parts(inner, part)


def _action_row(action: Action) -> tuple[str, ...]:
    effects = f" May change {_format_names(action.effects)}." if action.effects else ""
    text = f"{action.summary}{effects} Timeout: {format_seconds(action.deadline)}."
    return f"`{action.name}`", _format_fields(action.arguments), _format_fields(action.result), text.strip()


def _format_fields(fields: Iterable[Field]) -> str:
    texts = []
    for name, part in (pair for field in fields for pair in ((field.name, field), *_iter_parts(field.name, field))):
        default = f" = `{_display_value(part.default, part)}`" if part.has_default else ""
        summary = f": {part.summary.rstrip('.')}" if part.summary else ""
        texts.append(f"`{name}` ({_format_type(part)}{default}){summary}")
    return "; ".join(texts)


def _example_commands(cls: ClassDescription) -> Iterator[str]:
    key = ",".join(format_example(attribute) for name in cls.key if (attribute := cls.attribute(name)))
    yield f"covey resource ls {cls.name}"
    yield f"covey resource show {cls.name} {key} --fresh"
    to_define = [attribute for attribute in cls.attributes if attribute.name in cls.key or attribute.required]
    if any(attribute.required for attribute in to_define):
        values = " ".join(f"{attribute.name}={format_example(attribute)}" for attribute in to_define)
        yield f"covey resource define {cls.name} {values}"
    writable = next((attribute for attribute in cls.attributes if attribute.writable), None)
    if writable:
        yield f"covey resource set {cls.name} {key} {writable.name}={format_example(writable)}"
    for action in cls.actions:
        needed = [field for field in action.arguments if not (field.has_default or field.optional)]
        arguments = "".join(f" {field.name}={format_example(field)}" for field in needed)
        yield f"covey resource run {cls.name} {key} {action.name}{arguments}"


def _format_type(field: Field) -> str:
    return ", ".join(filter(None, ("optional " * field.optional + field.type_text, field.unit, limits_text(field))))


def _render_table(headings: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    yield f"| {' | '.join(headings)} |"
    yield "|---" * len(headings) + "|"
    for row in rows:
        yield f"| {' | '.join(' '.join(cell.replace('|', chr(92) + '|').split()) for cell in row)} |"


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _display_value(value: Any, field: Field) -> str:
    if isinstance(value, list) and not field.parts:
        return f"[{', '.join(_display_value(item, field) for item in value)}]"
    if field.type == "duration" and value is not None:
        return format_seconds(value)
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

"""Build a `Field` from one entry of a description file, and find the errors that involve several of its keys."""

from collections.abc import Iterator, Mapping
from typing import Any

from covey.config.loading.findings import Problem, quoted
from covey.config.loading.fixes import DROP, Repair
from covey.config.loading.yaml_scalars import BOOLEANS, resolve
from msgspec.structs import replace

from .classes import FORMAT_4_TYPES, NUMERIC, STRUCTURED, TYPES, Field
from .code_values import for_code
from .values import from_text, is_ascending, normalize

KeyPath = tuple[str | int, ...]

LATEST_FORMAT = 6

MAX_DEPTH = 5
"""Maximum nesting of maps and records."""

_FORMAT_2_KEYS = ("optional", "enum", "min", "max", "fields", "values", "renamed_from")
_ORDERED = (*NUMERIC, "duration", "timestamp")
_APPLIES_TO = {
    "enum": (("string", "int32", "uint32", "int64", "uint64"), "strings and integers"),
    "min": (_ORDERED, "numbers, durations and timestamps"),
    "max": (_ORDERED, "numbers, durations and timestamps"),
    "counter": ((*NUMERIC, "duration"), "numbers and durations"),
    "fields": (("record",), "records"),
    "values": (("map",), "maps"),
}
_EXAMPLES = {
    "bool": "true",
    "string": "text",
    "content": "null",
    "binary": "aGVsbG8=",
    "timestamp": "2026-01-31T12:00:00Z",
    "duration": "30s",
    "map": "{}",
}


class FieldReader:
    """Reads the fields of one class, and collects `problems`. The data may have any shape."""

    def __init__(self, class_format: int, file_format: int = LATEST_FORMAT) -> None:
        self.problems: list[Problem] = []
        self._file_format = file_format
        self._format = class_format

    def read(self, path: KeyPath, name: str, body: Mapping[str, Any], depth: int = 0) -> Field | None:
        """Return the field, or None if its type is invalid."""
        raw = body.get("type")
        many = isinstance(raw, list) and len(raw) == 1
        type_name = raw[0] if isinstance(raw, list) and many else raw
        if type_name not in (*TYPES, *STRUCTURED, *FORMAT_4_TYPES):
            return None
        if self._format < 2 and not self._fits_format_1(path, type_name, body):
            return None
        self._check_keys(path, type_name, body)
        base_field = Field(
            name=name,
            type=type_name,
            many=many,
            unit=_as_text(body.get("unit")),
            sensitive=body.get("sensitive") is True,
            summary=_as_text(body.get("summary")),
            optional=body.get("optional") is True,
            counter=body.get("counter") is True,
            unordered=body.get("unordered") is True,
        )
        field = (
            self._with_parts(path, base_field, body, depth)
            if type_name in STRUCTURED
            else self._with_limits(path, base_field, body)
        )
        return field and self._with_default(path, field, body)

    def _fits_format_1(self, path: KeyPath, type_name: str, body: Mapping[str, Any]) -> bool:
        hint = "write covey: 2, with which code receives datetime, timedelta and bytes values"
        keys = [key for key in _FORMAT_2_KEYS if key in body]
        if type_name in STRUCTURED:
            self._report((*path, "type"), "needs_format_2", f"the type {type_name} needs format 2", hint)
        elif keys:
            self._report((*path, keys[0]), "needs_format_2", f"{quoted(keys[0])} needs format 2", hint, at_key=True)
        return not keys and type_name not in STRUCTURED

    def require_format(self, needed: int, path: KeyPath, subject: str = "") -> None:
        """Report the key at `path`, or the `subject` that is its value, if the file's format is older."""
        if self._file_format >= needed:
            return
        text = f"{subject or quoted(str(path[-1]))} needs format {needed}"
        hint = f"write covey: {needed}" + (", and format: 1 in the class to keep its code" if self._format < 2 else "")
        self._report(path, f"needs_format_{needed}", text, hint, at_key=not subject)

    def _check_keys(self, path: KeyPath, type_name: str, body: Mapping[str, Any]) -> None:
        for key, needed in (("counter", 3), ("unordered", 4), ("replaced_by", 4), ("create_only", 5)):
            if key in body:
                self.require_format(needed, (*path, key))
        if type_name in FORMAT_4_TYPES:
            self.require_format(4, (*path, "type"), f"the type {type_name}")
        if type_name == "content" and (body["type"] != type_name or "kind" not in body or body.get("sensitive")):
            text = "only an attribute that is neither a list nor sensitive can have the type content"
            self._report((*path, "type"), "bad_constraint", text, "use string or binary")
        if "unordered" in body and not isinstance(body.get("type"), list):
            text = f"'unordered' applies to lists, not to a {type_name}"
            self._report((*path, "unordered"), "bad_constraint", text, "remove it", at_key=True, repair=DROP)
        if body.get("unit") and type_name not in NUMERIC:
            text = f"a {type_name} has no unit"
            hint = "durations are always in seconds: remove the unit" if type_name == "duration" else "remove it"
            repair = Repair(how="drop", sure=True)
            self._report((*path, "unit"), "unit_without_number", text, hint, at_key=True, repair=repair)
        for key, (types, type_names) in _APPLIES_TO.items():
            if key in body and type_name not in types:
                text = f"{quoted(key)} applies to {type_names}, not to a {type_name}"
                self._report((*path, key), "bad_constraint", text, "remove it", at_key=True, repair=DROP)

    def _with_parts(self, path: KeyPath, field: Field, body: Mapping[str, Any], depth: int) -> Field | None:
        key, example = ("values", "string") if field.type == "map" else ("fields", "{Name: {type: string}}")
        if body.get(key) is None:
            self._report((*path, "type"), "missing", f"a {field.type} needs {quoted(key)}", f"write {key}: {example}")
            return None
        if depth >= MAX_DEPTH:
            text = f"maps and records are nested more than {MAX_DEPTH} deep"
            self._report((*path, "type"), "bad_constraint", text, "flatten the value, or describe it as another class")
            return None
        if field.type == "map":
            inner = body[key] if isinstance(body[key], Mapping) else {"type": body[key]}
            values = self.read((*path, key), "", inner, depth + 1)
            return values and replace(field, values=values)
        parts = [self.read((*path, key, name), name, inner, depth + 1) for name, inner in iter_sections(body[key])]
        return replace(field, fields=tuple(filter(None, parts))) if parts and all(parts) else None

    def _with_limits(self, path: KeyPath, field: Field, body: Mapping[str, Any]) -> Field:
        item = replace(field, many=False, optional=False, sensitive=False)
        allowed: list[Any] = []
        for position, raw in enumerate(as_list(body.get("enum"))):
            value = self._read_limit((*path, "enum", position), raw, item)
            if value in allowed:
                text, repair = f"{quoted(str(value))} is listed twice", Repair(how="drop", sure=True)
                self._report((*path, "enum", position), "bad_constraint", text, "remove one of them", repair=repair)
            elif value is not None:
                allowed.append(value)
        bounds = [key for key in ("min", "max") if key in body and field.type in _ORDERED]
        minimum, maximum = (
            self._read_limit((*path, key), body[key], item) if key in bounds else None for key in ("min", "max")
        )
        if allowed and bounds:
            text = f"{quoted(bounds[0])} cannot be combined with 'enum'"
            self._report((*path, bounds[0]), "bad_constraint", text, "remove it", at_key=True, repair=DROP)
        elif minimum is not None and maximum is not None and not is_ascending(field, minimum, maximum):
            self._report((*path, "max"), "bad_constraint", "'max' is less than 'min'", "swap them")
            return field
        return replace(field, enum=tuple(allowed), min=minimum, max=maximum)

    def _read_limit(self, path: KeyPath, raw: Any, item: Field) -> Any:
        try:
            return self._read_value(raw, item)
        except ValueError as error:
            hint = "put it in quotes" if item.type == "string" else f"for example {_example_yaml(item)}"
            self._report(path, "bad_constraint", str(error), "write optional: true" if raw is None else hint)
            return None

    def _with_default(self, path: KeyPath, field: Field, body: Mapping[str, Any]) -> Field:
        if "default" not in body:
            return field
        if body["default"] is None:
            if body.get("optional") is False:
                text = "the default is null, but the value is not optional"
                self._report((*path, "default"), "bad_default", text, "write optional: true")
            return replace(field, has_default=True, optional=self._format >= 2)
        try:
            return replace(field, has_default=True, default=self._read_value(body["default"], field))
        except ValueError as error:
            text = "the default does not match the type" if field.sensitive else str(error)
            example = _example_yaml(field)
            self._report((*path, "default"), "bad_default", text, f"for example {example}", repair=Repair(example))
            return field

    def _read_value(self, raw: Any, field: Field) -> Any:
        """Normalize a value from the file. Raises ValueError."""
        value = normalize(self._with_units(raw, field), field)
        try:
            for_code(value if self._format >= 2 else None, field)
        except OverflowError:
            raise ValueError("the duration is too long") from None
        return value

    def _with_units(self, raw: Any, field: Field | None) -> Any:
        """Require the unit of a duration, as everywhere in files. In format 2, convert numbers such as 10GiB."""
        if field is None:
            return raw
        if isinstance(raw, list):
            return [self._with_units(item, field) for item in raw]
        if isinstance(raw, Mapping):
            return {name: self._with_units(item, field.field(name)) for name, item in raw.items()}
        if field.type == "duration" and isinstance(raw, (int, float)):
            raise ValueError("a duration needs a unit")
        if field.type == "bool" and isinstance(raw, str):
            return BOOLEANS.get(raw.lower(), raw)
        if field.type in NUMERIC and isinstance(raw, str) and type(resolve(raw)) in (int, float):
            return resolve(raw)
        if self._format >= 2 and isinstance(raw, str) and (field.unit or field.type == "duration"):
            return from_text(raw, replace(field, many=False))
        return raw

    def _report(
        self, path: KeyPath, code: str, text: str, hint: str, *, at_key: bool = False, repair: Repair | None = None
    ) -> None:
        self.problems.append(Problem(path, code, text, hint, at_key=at_key, repair=repair))


def _example_yaml(field: Field) -> str:
    """Return a valid value as YAML."""
    limit = next((value for value in (*field.enum, field.min, field.max) if value is not None), None)
    if field.fields:
        text = "{" + ", ".join(f"{part.name}: {_example_yaml(part)}" for part in field.fields) + "}"
    elif limit is not None:
        text = f"{limit:g}s" if field.type == "duration" else str(limit)
    else:
        text = _EXAMPLES.get(field.type, "1")
    return f"[{text}]" if field.many else text


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else ""


def as_mapping(value: Any) -> Mapping[str, Any]:
    """Return a mapping, or an empty one for any other value."""
    return value if isinstance(value, Mapping) else {}


def iter_sections(value: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the named sections of a mapping."""
    for name, body in as_mapping(value).items():
        yield name, as_mapping(body)


def as_list(value: Any) -> list[Any]:
    """Return a list, or an empty one for any other value."""
    return value if isinstance(value, list) else []

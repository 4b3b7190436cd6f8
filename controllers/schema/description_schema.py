"""The pydantic model of resource description files. Cross-field checks are in `description.py`."""

import keyword
import re
from typing import Annotated, Any, Literal

from covey.config.fields.quantities import Duration, between
from covey.config.fields.strict_model import StrictModel
from covey.config.hints.suggestions import closest_match
from covey.config.loading.error_messages import closest_repair, suggestion_hint, validation_error
from covey.config.loading.findings import quoted
from covey.config.loading.fixes import Repair
from pydantic import AfterValidator, BeforeValidator, PlainSerializer, WithJsonSchema
from pydantic import Field as Setting

from .classes import FORMAT_4_TYPES, STRUCTURED, TYPES

NAME_PATTERN = r"[A-Za-z][A-Za-z0-9_]{0,63}"
_ALL_TYPES = (*TYPES, *STRUCTURED, *FORMAT_4_TYPES)
_RESERVED = ("key", "self", "resource")
_ALIASES = {
    "int": "int64",
    "integer": "int64",
    "uint": "uint64",
    "long": "int64",
    "float": "float64",
    "double": "float64",
    "number": "float64",
    "str": "string",
    "text": "string",
    "boolean": "bool",
    "bytes": "binary",
    "datetime": "timestamp",
    "date": "timestamp",
    "time": "timestamp",
    "timedelta": "duration",
    "interval": "duration",
    "dict": "map",
    "mapping": "map",
    "object": "record",
    "struct": "record",
}
_AMBIGUOUS_ALIASES = ("number", "date", "time", "interval", "dict", "mapping", "object", "struct")
"""Aliases that are too ambiguous for an automatic fix."""


def _validate_name(name: str) -> str:
    if name in _RESERVED or keyword.iskeyword(name):
        text, suggestion = f"the name {quoted(name)} is reserved", name.capitalize()
        raise validation_error("bad_name", text, f"write {suggestion}", repair=Repair(suggestion))
    if not re.fullmatch(NAME_PATTERN, name):
        words = [word for word in re.split(r"[^A-Za-z0-9_]+", name) if word]
        suggestion = "".join(word[0].upper() + word[1:] for word in words)[:64]
        is_valid = re.fullmatch(NAME_PATTERN, suggestion) is not None
        hint = (f"write {suggestion}\n" if is_valid else "") + "allowed: up to 64 letters, digits and _, first a letter"
        raise validation_error(
            "bad_name", f"{quoted(name)} is not a valid name", hint, repair=Repair(suggestion) if is_valid else None
        )
    return name


def _parse_type(raw: Any) -> tuple[str, bool]:
    if isinstance(raw, list):
        if len(raw) != 1:
            item = raw[0] if raw and raw[0] in TYPES else "string"
            text, hint = "a list type has exactly one item, the type of its items", f"write [{item}]"
            raise validation_error("wrong_type", text, hint, repair=Repair(f"[{item}]"))
        return _validate_type_name(raw[0], at=(0,)), True
    return _validate_type_name(raw, at=()), False


def _validate_type_name(raw: Any, at: tuple[int, ...]) -> str:
    if not isinstance(raw, str):
        text, repair = "'type' must be the name of a type", Repair("string")
        structured = "for a map or a record, write type: map with 'values', or type: record with 'fields'\n"
        hint = (structured if isinstance(raw, dict) else "") + suggestion_hint("", TYPES)
        raise validation_error("wrong_type", text, hint, at=at, repair=repair)
    if raw in _ALL_TYPES:
        return raw
    hint, repair = suggestion_hint(raw, _ALL_TYPES), closest_repair(raw, _ALL_TYPES) or Repair("string")
    list_match = re.fullmatch(r"(?:list|array)\s*(?:\[|<|of\s|\s)\s*(\w+)\s*[\]>]?|(\w+)\[\]", raw)
    if list_match is not None:
        item = closest_match(list_match[1] or list_match[2], TYPES) or "string"
        hint = f"write [{item}] for a list\nallowed: {', '.join(sorted(TYPES))}"
        repair = Repair(f"[{item}]", sure=(list_match[1] or list_match[2]) == item)
    elif raw.lower() == "enum":
        hint, repair = "write type: string, and list the values under 'enum'", Repair("string")
    elif raw.lower() in _ALIASES:
        repair = Repair(_ALIASES[raw.lower()], sure=raw.lower() not in _AMBIGUOUS_ALIASES)
        hint = f"did you mean '{repair.text}'?\nallowed: {', '.join(sorted(TYPES))}"
    raise validation_error("unknown_type", f"unknown attribute type {quoted(raw)}", hint, at=at, repair=repair)


def _expand_values(raw: Any) -> Any:
    """Expand `values: string` to `values: {type: string}`."""
    if isinstance(raw, (str, list)):
        _parse_type(raw)
        return {"type": raw}
    return raw


def _allow_type_shorthand(schema: dict[str, Any]) -> None:
    schema["anyOf"] += _TYPE_SCHEMAS


_TYPE_SCHEMAS = [
    {"enum": list(_ALL_TYPES)},
    {"type": "array", "items": {"enum": list(_ALL_TYPES)}, "minItems": 1, "maxItems": 1},
]

Name = Annotated[
    str, AfterValidator(_validate_name), WithJsonSchema({"type": "string", "pattern": f"^{NAME_PATTERN}$"})
]
Type = Annotated[
    tuple[str, bool],
    BeforeValidator(_parse_type),
    PlainSerializer(lambda parsed: [parsed[0]] if parsed[1] else parsed[0]),
    WithJsonSchema({"anyOf": _TYPE_SCHEMAS}),
]


class Section(StrictModel):
    """Base class for immutable sections that reject unknown keys."""


class ValueSection(Section):
    """The type of a value."""

    type: Type = Setting(
        description="bool, int32, uint32, int64, uint64, float32, float64, string, binary, timestamp, "
        "duration, map, record, any, content, or [TYPE] for a list of one of them.",
        examples=["string"],
    )
    unit: str = Setting(default="", description="Unit of a number, as in UCUM: By, s, %, Cel, W.")
    sensitive: bool = Setting(
        default=False,
        description="Hidden in listings, logs, errors and taps, and never stored. A result reaches only its caller.",
    )
    counter: bool = Setting(
        default=False, description="The number or duration only grows, except when its source restarts."
    )
    unordered: bool = Setting(default=False, description="The order of the list has no meaning.")
    optional: bool = Setting(default=False, description="The value may be null or omitted.")
    enum: list[Any] = Setting(default=[], min_length=1, description="The allowed values of a string or an integer.")
    min: Any = Setting(default=None, description="Smallest allowed number, duration or timestamp.")
    max: Any = Setting(default=None, description="Largest allowed number, duration or timestamp.")
    fields: dict[Name, FieldSection] = Setting(default={}, min_length=1, description="The fields of a record by name.")
    values: Annotated[ValueSection | None, BeforeValidator(_expand_values)] = Setting(
        default=None,
        description="The type of a map's values: string, or {type: uint64, unit: By}.",
        json_schema_extra=_allow_type_shorthand,
    )


class FieldSection(ValueSection):
    """An action argument, a result field or a field of a record."""

    default: Any = Setting(default=None, description="Value used when omitted. Durations need a unit: 30s.")
    summary: str = Setting(default="", description="One-line description.")


class DeprecatedSection(Section):
    """Marks an attribute as deprecated."""

    since: str = Setting(description="The release that deprecated it.", examples=["'1.3'"])
    use: str = Setting(default="", description="The attribute to use instead.")


class AttributeSection(FieldSection):
    """One attribute of a class."""

    kind: Literal["persistent", "dynamic"] = Setting(
        description="persistent: set by discovery and stored in the registry. dynamic: read on demand.",
        examples=["persistent"],
    )
    required: bool = Setting(default=False, description="Must be given to define a resource of this class.")
    writable: bool = Setting(default=False, description="May be set by callers.")
    deprecated: DeprecatedSection | None = Setting(default=None, description="{since: RELEASE, use: ATTRIBUTE}")
    renamed_from: Name | list[Name] = Setting(
        default=[], description="The attribute's earlier name, or a list of them with the newest first."
    )
    replaced_by: list[Name] = Setting(
        default=[], description="Declaring one of these attributes without this one ends its effect."
    )
    create_only: bool = Setting(default=False, description="May be given to `define`, and never set.")


class ActionSection(Section):
    """One action of a class."""

    summary: str = Setting(default="", description="One-line description.")
    arguments: dict[Name, FieldSection] = Setting(default={}, description="Arguments by name.")
    result: dict[Name, FieldSection] = Setting(default={}, description="Result fields by name.")
    deadline: Annotated[Duration, between("100ms", "1d")] = Setting(
        default=30.0, description="Timeout, 100ms to 1d. Default 30s."
    )
    effects: list[str] = Setting(default=[], description="Attributes that the action may change.")
    role: Literal["operator", "admin"] = Setting(
        default="operator", description="The role that it requires: operator (the default) or admin."
    )


class EverySection(Section):
    """A repeat interval."""

    every: Annotated[Duration, between("1s", "7d")] = Setting(description="1s to 7d.", examples=["5m"])


class ClassSection(Section):
    """One resource class."""

    version: int = Setting(ge=1, le=65535, description="Increment for each breaking change.", examples=["1"])
    summary: str = Setting(default="", description="One-line description.")
    key: list[str] = Setting(min_length=1, description="Attributes that identify a resource.", examples=["[Name]"])
    attributes: dict[Name, AttributeSection] = Setting(min_length=1, description="Attributes by name.")
    actions: dict[Name, ActionSection] = Setting(default={}, description="Actions by name.")
    discover: EverySection | None = Setting(default=None, description="Discovery interval after the join: {every: 5m}.")
    poll: EverySection | None = Setting(default=None, description="Polling interval: {every: 30s}.")
    depends: list[str] = Setting(
        default=[], description="Classes that are discovered and changed first, and removed last."
    )
    format: Literal[1] | None = Setting(
        default=None, description="With 1, the class keeps the rules of format 1, but may mark counters."
    )
    change_deadline: Annotated[Duration, between("100ms", "1h")] | None = Setting(
        default=None,
        description="Timeout of `define`, `set` and `undefine`, 100ms to 1h. Default 10s. "
        "`save` and `restore` get 5m, or this if it is longer.",
    )
    change_role: Literal["operator", "admin"] = Setting(
        default="operator", description="The role that changes require: operator (the default) or admin."
    )
    replication: Literal["synchronous", "asynchronous"] | None = Setting(
        default=None, description="synchronous or asynchronous. The controller must be `covey.Replicable`."
    )
    scope: Literal["node", "cluster"] = Setting(
        default="node",
        description="node (the default): each node has its own resources. cluster: all nodes share them, "
        "and one acts on them.",
    )
    settle: Annotated[Duration, between("0s", "1h")] = Setting(
        default=0.0, description="How long a change may take to appear in a discovery, up to 1h. Default 0s."
    )
    replace: Literal["remove_first"] | None = Setting(
        default=None, description="With remove_first, the class's removals precede its creations in a turn."
    )


class DescriptionFile(Section):
    """A resource description file."""

    covey: Literal[1, 2, 3, 4, 5, 6] = Setting(description="Version of this format, 1 to 6.", examples=["1"])
    controller: str = Setting(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]{0,63}$",
        description="Controller name. Must match its entry point.",
        examples=["gpu"],
    )
    classes: dict[Name, ClassSection] = Setting(min_length=1, description="The classes of this controller by name.")

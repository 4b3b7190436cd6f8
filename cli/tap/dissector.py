"""Generate the Wireshark dissector from `dissector.lua` and the current envelope definition."""

import enum
import itertools
import json
from pathlib import Path

from covey.bus.capture.pcapng import MAX_PACKET_BYTES
from covey.bus.messages import PROTOCOL, Envelope
from msgspec import inspect

from .views.view import KIND_ABBREVIATIONS

_MARKER = "--@definitions@\n"

_FIELD_TYPES: dict[type[inspect.Type], str] = {
    inspect.StrType: "string",
    inspect.IntType: "int64",
    inspect.FloatType: "double",
    inspect.BoolType: "bool",
}
"""Wireshark's name for each type."""


def script() -> str:
    """Return the script, in Lua."""
    template = Path(__file__).with_suffix(".lua").read_text(encoding="utf-8")
    short = ", ".join(f'{kind} = "{word}"' for kind, word in KIND_ABBREVIATIONS.items())
    lines = [
        f"local PROTOCOL = {PROTOCOL}",
        f"local MAX_PACKET_BYTES = {MAX_PACKET_BYTES}",
        f"local SHORT = {{{short}}}",
    ]
    lines += [f"local HEADERS_PLACE = {Envelope.__struct_fields__.index('headers') + 1}", "local ENVELOPE = {"]
    info = inspect.type_info(Envelope)
    assert isinstance(info, inspect.StructType)
    # Except for `headers`, the fields from `abouts` on describe batches, and a recording stores each item separately.
    fields = itertools.takewhile(lambda field: field.name != "abouts", info.fields)
    lines += [f"    {{{_lua_field(field)}}}," for field in fields]
    before, mark, after = template.partition(_MARKER)
    assert mark
    return before + "\n".join([*lines, "}\n"]) + after


def _lua_field(field: inspect.Field) -> str:
    """Return a field of the envelope as the contents of a Lua table.

    A list field gets a singular name, because a filter such as `covey.id == 7` matches any of its items.
    """
    name, type_, default = field.encode_name, field.type, field.default
    extra = ""
    if isinstance(type_, inspect.VarTupleType):
        name, type_, default, extra = name.removesuffix("s"), type_.item_type, None, ", many = true"
    elif not field.required:
        extra = f", default = {json.dumps(default)}"
    enum_type = type_.cls if isinstance(type_, inspect.EnumType) else type(default)
    if not issubclass(enum_type, enum.IntEnum):  # The declared type may be a plain integer, as for the role.
        return f'name = "{name}", form = "{_FIELD_TYPES[type(type_)]}"{extra}'
    names = ", ".join(f'[{member.value}] = "{member.name.lower()}"' for member in enum_type)
    return f'name = "{name}", form = "string", words = {{{names}}}{extra}'

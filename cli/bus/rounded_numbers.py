"""Keeps `covey call` from rounding a number that is meant for a `Decimal`.

A JSON number is sent as a float. Scripts often give a `float` more digits than it holds, as with `date +%s.%N`, so
only the method's schema tells whether the lost digits matter.
"""

from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
from covey.cli.core.session import Session
from covey.errors import NoService, NoVerb, UsageError


class _Arguments(msgspec.Struct):
    properties: dict[str, Any] = {}
    definitions: dict[str, Any] = msgspec.field(default={}, name="$defs")


class _Method(msgspec.Struct):
    verb: str
    arguments: _Arguments | None = None


def find_rounded_numbers(texts: Mapping[str, str], arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return a number that a float cannot hold for each argument that has one. `arguments` are the parsed `texts`."""
    rounded = {}
    for name, text in texts.items():
        if not isinstance(arguments[name], float | list | dict):
            continue
        numbers: list[str] = []
        msgspec.json.Decoder(float_hook=numbers.append).decode(text)
        if number := next(filter(_is_rounded, numbers), None):
            rounded[name] = number
    return rounded


def _is_rounded(number: str) -> bool:
    with suppress(InvalidOperation):  # Its exponent is too large even for a `Decimal`.
        return Decimal(number) != Decimal(repr(float(number)))
    return True


async def refuse_for_decimals(
    session: Session, service: str, verb: str, node: str | None, rounded: Mapping[str, str]
) -> None:
    """Raise UsageError if one of these numbers is in an argument that can have a `Decimal`."""
    if not rounded:
        return
    try:
        described = await session.bus.call(service, "describe", node=node, timeout=session.remaining_seconds)
        methods = msgspec.convert(described, list[_Method])
    except NoService, NoVerb, msgspec.ValidationError:  # A service in another language need not describe itself.
        return
    schema = next((method.arguments for method in methods if method.verb == verb), None) or _Arguments()
    for name, number in rounded.items():
        if _has_decimal([schema.properties.get(name), schema.definitions]):
            raise UsageError(
                f"the number {number} in the argument {name} would be rounded to {float(number)!r}",
                f"to keep its digits, write it as a JSON string: '\"{number}\"'",
            )


def _has_decimal(schema: Any) -> bool:
    if isinstance(schema, list):
        return any(map(_has_decimal, schema))
    if not isinstance(schema, dict):
        return False
    return schema.get("format") == "decimal" or _is_number_or_text(schema) or _has_decimal(list(schema.values()))


def _is_number_or_text(schema: dict[str, Any]) -> bool:
    """Whether this is the union as which pydantic describes a `Decimal`."""
    types = [member.get("type") for member in schema.get("anyOf", ()) if isinstance(member, dict)]
    return "number" in types and "string" in types

"""Convert what a command printed to the declared type."""

import math
import re
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from covey.config.fields.unit_conversion import conversion_factor
from covey.controllers.schema.classes import NUMERIC, Field
from covey.controllers.schema.values import from_text

QUANTITY = re.compile(r"([-+]?(?:[0-9]{1,40}(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][-+]?[0-9]{1,3})?) *([A-Za-zµ%/]*+)")
"""A number and its unit, if any."""

_BASE_UNITS = ("", "%", "B", "s")
"""The units that an attribute without a unit accepts. Dropping another, as in `1.3MB`, would change the value."""

_UNKNOWN_VALUE = re.compile(r"|U|(?i:[-+]?(?:nan|inf|infinity)%?)")


def convert_value(value: Any, field: Field) -> Any:
    """Return the value in the field's type, None if it is unknown or not finite, or unchanged if it does not fit."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, int | float) and not isinstance(value, bool) and not field.many:
        return _from_number(value, field)
    if not isinstance(value, str) or (field.type == "string" and not field.many):
        return value
    if _UNKNOWN_VALUE.fullmatch(value) and field.type != "string":
        return None
    quantity = QUANTITY.fullmatch(value)
    try:
        if quantity and not field.many and field.type in (*NUMERIC, "duration", "bool", "timestamp"):
            return _from_quantity(quantity, field)
        return from_text(value, field)
    except ValueError, OverflowError:
        return value


def _from_quantity(quantity: re.Match[str], field: Field) -> Any:
    """Convert the unit. A number with a unit is a measurement, so it is rounded to fit an integer type."""
    number, unit = Decimal(quantity[1]), quantity[2]
    target_unit = "s" if field.type == "duration" else field.unit
    if not target_unit and unit not in _BASE_UNITS:
        return quantity[0]
    factor = conversion_factor(unit, target_unit) if unit and target_unit else 1
    if factor is None:
        return quantity[0]
    number *= Decimal(str(factor))
    if "int" in field.type and (unit or number == int(number)):
        return round(number)
    return convert_value(float(number), field)


def _from_number(number: float, field: Field) -> Any:
    if field.type == "bool" and number in (0, 1):
        return number == 1
    if "int" in field.type and number == int(number):
        return int(number)
    if field.type == "timestamp" and 0 <= number < 1e11:  # The number is a Unix time.
        return datetime.fromtimestamp(number, UTC)
    return number

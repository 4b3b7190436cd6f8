"""The classes that a program has registered with `register_type`."""

from collections.abc import Callable
from typing import Any, NamedTuple


class Conversion(NamedTuple):
    """How to turn an instance into plain data, and back."""

    encode: Callable[[Any], object]
    decode: Callable[[Any], object] | None


conversions: dict[type, Conversion] = {}


def find_decoder(cls: Any) -> Callable[[Any], object] | None:
    """Return the function that rebuilds the instances of a class, if one is registered."""
    return conversions[cls].decode if isinstance(cls, type) and cls in conversions else None

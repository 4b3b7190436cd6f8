"""Reads a registry value as a type. Values are JSON, and those from the command line are often only text."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.values import models
from covey.errors import Malformed

_BOOLEAN_WORDS = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}


def convert_value[T](key: str, value: Any, annotation: type[T]) -> T:
    """Return a key's value as a type; raises Malformed. One that does not fit is read as what it stands for."""
    subject = f"the value of '{key}'"
    try:
        return models.convert(value, annotation, subject)
    except Malformed as error:
        refusal = error
    for meaning in _list_meanings(value):
        try:
            return models.convert(meaning, annotation, subject)
        except Malformed as error:
            if isinstance(meaning, dict | list):  # Such a text is clearly JSON, so this error names the wrong field.
                refusal = error
    raise refusal


def _list_meanings(value: Any) -> Iterator[Any]:
    """Yield what a value can stand for: a text for its JSON, and a word or the numbers 1 and 0 for true or false."""
    if isinstance(value, int | float) and value in (0, 1):
        yield bool(value)
    elif isinstance(value, str):
        with suppress(*DECODE_ERRORS):
            yield msgspec.json.decode(value)
        if (word := value.strip().lower()) in _BOOLEAN_WORDS:
            yield _BOOLEAN_WORDS[word]

"""Durations and sizes as users write them, with the hints for invalid ones."""

from collections.abc import Iterator
from pathlib import Path

from covey.config.fields.quantities import Duration, Size, format_bytes, format_seconds
from pydantic import TypeAdapter, ValidationError

PARSERS = [(TypeAdapter(Duration), format_seconds), (TypeAdapter(Size), format_bytes)]


def seeds() -> Iterator[bytes]:
    yield from (b"250ms", b"1w2d 3h30m", b".5 seconds", "10µs".encode(), b"10MiB", b"1.5 GB", b"512Mi")


def parse(data: bytes, _directory: Path) -> bool:
    accepted = False
    for adapter, format_value in PARSERS:
        try:
            format_value(adapter.validate_python(data.decode(errors="replace")))
        except ValidationError as error:
            # pydantic would also turn a stray ValueError into a validation error.
            assert error.errors()[0]["type"] != "value_error", error
        else:
            accepted = True
    return accepted

"""Find and redact the sensitive parts of values, including those inside records and maps."""

from collections.abc import Iterator, Mapping
from typing import Any

from covey.config.secrets.known_secrets import REDACTED

from .classes import Field


def redact_value(value: Any, field: Field | None) -> Any:
    """Return a value with each sensitive part replaced. The value need not be valid."""
    if value is None or field is None or not field.has_secrets:
        return value
    if not field.sensitive and isinstance(value, Mapping):
        return {name: redact_value(item, field.field(name)) for name, item in value.items()}
    if not field.sensitive and isinstance(value, (list, tuple)):
        return [redact_value(item, field) for item in value]
    return REDACTED


def secrets_in(value: Any, field: Field | None) -> Iterator[Any]:
    """Yield every scalar in the sensitive parts of a value."""
    if value is None or field is None or not field.has_secrets:
        return
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from secrets_in(item, field if field.sensitive else field.field(name))
    elif isinstance(value, (list, tuple)):
        for item in value:
            yield from secrets_in(item, field)
    elif value != REDACTED:
        yield value

"""Register the sensitive values that pass into and out of a controller, so that text can be scrubbed of them."""

import base64
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from covey.config.secrets.known_secrets import Source, remember_secret, scrub

from .classes import Action, Field
from .sensitive_values import redact_value, secrets_in


def register_secrets(fields: Iterable[Field], values: Any, source: Source) -> None:
    """Register the sensitive parts of a mapping of values. They need not be valid."""
    for field in fields:
        if field.has_secrets and isinstance(values, Mapping):
            for secret in secrets_in(values.get(field.name), field):
                remember_secret(secret, source)
                if field.type == "binary" and isinstance(secret, str):
                    with suppress(ValueError):
                        remember_secret(base64.b64decode(secret, validate=True), source)


def fields_showing_secrets(action: Action, result: Mapping[str, Any]) -> list[str]:
    """Name the result fields that contain a known secret in a part that is not declared sensitive."""
    visible = {field.name: repr(redact_value(result.get(field.name), field)) for field in action.result}
    return [name for name, text in visible.items() if scrub(text) != text]

"""Removal of secrets from the bodies and headers that taps and recordings show.

Controllers hide sensitive attributes themselves, which leaves requests to them (maps with `cls` and `values` or
`arguments`) and action results. Only fields declared as not sensitive are shown, so misspelt names and unknown classes
are hidden too, as are the result fields that a response lists in `secret_fields`. Join tokens are found by
pattern.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec

from ...config.utilities.known_secrets import REDACTED
from ...errors import Malformed
from .. import codec

MAX_INSPECTED_BYTES = 1024 * 1024
"""Largest item that is inspected field by field. The broker is blocked meanwhile."""

_CHANGE_MARKER = b"cls"
_RESULT_MARKER = b"result"
_ACTION_TOPICS = ("resources.", "controller.")
"""Topics whose responses may hold the result of an action."""
_CREDENTIAL_HEADERS = frozenset({"authorization", "cookie", "proxy-authorization", "x-api-key"})
_INPUT_FIELDS = frozenset({"values", "arguments"})


class Redaction:
    """Redact bodies according to the resource class descriptions in `classes`."""

    def __init__(self, secret: str = "", hidden: Collection[str] = ()) -> None:
        """`secret` matches tokens to hide, each longer than the placeholder. `hidden` topics never show a body."""
        self._hidden_topics = frozenset(hidden)
        self._secret = re.compile(secret.encode()) if secret else None
        self.classes: list[dict[str, Any]] = []
        self._visible_by_class: dict[str, frozenset[str]] = {}
        self._visible_results: frozenset[str] = frozenset()

    def set_classes(self, classes: list[dict[str, Any]]) -> None:
        """Replace the class descriptions. A field is hidden if any variant of its class marks it sensitive."""
        self._visible_by_class = {}
        for cls in classes:
            self._visible_by_class[cls["name"]] = _visible_fields(cls) & self._visible_by_class.get(
                cls["name"], _visible_fields(cls)
            )
        results = [field for cls in classes for action in cls.get("actions", ()) for field in action.get("result", ())]
        self._visible_results = _without_secrets(results)
        self.classes = classes

    def __call__(self, body: Any, compressed: bool, topic: str = "") -> tuple[bytes, bool]:
        """Return the redacted body, and whether it is compressed."""
        if topic in self._hidden_topics:
            return msgspec.msgpack.encode(REDACTED), False
        data = bytes(body)
        try:
            plain = bytes(codec.unpack_body(data, compressed))
        except Malformed:
            return data, compressed  # It cannot be decompressed, so it reveals nothing.
        redacted = plain
        if self._secret:
            # The replacement is padded to the token's length, so that the msgpack length prefix remains correct.
            redacted = self._secret.sub(lambda match: REDACTED.encode().ljust(len(match[0]), b"."), redacted)
        # Map keys appear literally in msgpack, so a byte search spares most bodies from being decoded.
        if _CHANGE_MARKER in redacted or (_RESULT_MARKER in redacted and topic.startswith(_ACTION_TOPICS)):
            redacted = self._redact_item(redacted, topic.startswith(_ACTION_TOPICS))
        return (data, compressed) if redacted == plain else (redacted, False)

    def redact_headers(self, headers: dict[str, str], topic: str) -> dict[str, str]:
        """Return the headers with credentials and tokens redacted.

        Every value is redacted if the topic is hidden, which means that its bodies are never shown either.
        """
        if topic in self._hidden_topics:
            return dict.fromkeys(headers, REDACTED)
        headers = {name: REDACTED if name.lower() in _CREDENTIAL_HEADERS else value for name, value in headers.items()}
        if self._secret is None:
            return headers
        return {name: self._secret.sub(REDACTED.encode(), value.encode()).decode() for name, value in headers.items()}

    def _redact_item(self, data: bytes, may_have_result: bool) -> bytes:
        """Return an item without its sensitive fields. One that is large or cannot be decoded is hidden entirely."""
        if len(data) > MAX_INSPECTED_BYTES:
            return msgspec.msgpack.encode(REDACTED)
        try:
            return codec.encode_item(self._redact_value(codec.decode_body(data), may_have_result))
        except (Malformed, RecursionError):
            return msgspec.msgpack.encode(REDACTED)

    def _redact_value(self, value: Any, may_have_result: bool) -> Any:
        if isinstance(value, dict):
            return {name: self._redact_field(value, name, may_have_result) for name in value}
        if isinstance(value, list):
            return [self._redact_value(element, may_have_result) for element in value]
        if isinstance(value, bytes) and _CHANGE_MARKER in value:
            return self._redact_item(value, may_have_result)  # A component's message may contain another encoded one.
        return value

    def _redact_field(self, mapping: dict[Any, Any], name: Any, may_have_result: bool) -> Any:
        value, cls = mapping[name], mapping.get("cls")
        if name in _INPUT_FIELDS and cls is not None:
            return self._redact_inputs(cls, value)
        if may_have_result and name == "result":
            return _redact_fields(value, self._visible_result_fields(mapping.get("secret_fields")))
        return self._redact_value(value, may_have_result)

    def _visible_result_fields(self, secret: Any) -> frozenset[str]:
        return self._visible_results - set(map(str, secret)) if isinstance(secret, list) else self._visible_results

    def _redact_inputs(self, cls: Any, values: Any) -> Any:
        return _redact_fields(
            values, self._visible_by_class.get(cls, frozenset()) if isinstance(cls, str) else frozenset()
        )


def _redact_fields(values: Any, visible: frozenset[str]) -> Any:
    if not isinstance(values, dict):
        return values if values is None else REDACTED
    return {name: value if name in visible else REDACTED for name, value in values.items()}


def _visible_fields(cls: Mapping[str, Any]) -> frozenset[str]:
    """Return the names of a class's attributes and action arguments that are never sensitive."""
    actions = cls.get("actions", ())
    return _without_secrets(
        [*cls["attributes"], *(field for action in actions for field in action.get("arguments", ()))]
    )


def _without_secrets(fields: Iterable[Mapping[str, Any]]) -> frozenset[str]:
    fields = list(fields)
    hidden = {field["name"] for field in fields if _has_secrets(field)}
    return frozenset(field["name"] for field in fields) - hidden


def _has_secrets(field: Mapping[str, Any]) -> bool:
    """Whether any part of a field is sensitive. It is then hidden whole, since a request may carry it as one string."""
    parts = [field["values"]] if field.get("values") else field.get("fields", ())
    return bool(field.get("sensitive")) or any(map(_has_secrets, parts))

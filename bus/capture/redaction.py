"""Removal of secrets from the bodies and headers that taps and recordings show.

Controllers hide sensitive attributes themselves, which leaves requests to them (maps with `cls` and `values` or
`arguments`) and action results. Only fields declared as not sensitive are shown, so misspelt names and unknown classes
are hidden too, as are the result fields that a response lists in `secret_fields`. Join tokens and PEM
private keys are found by pattern.

The secrets of programs are marked by their senders, as `secret_values.py` describes. A service on this node also
declares its secret arguments, which covers the callers that send plain text.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import msgspec
from covey.bus import codec
from covey.bus.values import nesting
from covey.bus.values.secret_values import SECRET_HEADER, has_secret_header, hide_marked
from covey.config.secrets.known_secrets import REDACTED
from covey.config.secrets.secret_text import PRIVATE_KEY_START
from covey.errors import Malformed, TooLarge

MAX_INSPECTED_BYTES = 1024 * 1024
"""Largest item that is inspected field by field, not counting its numpy arrays. The broker is blocked meanwhile."""

MAX_VALUES_BEFORE_ARRAYS = 1000
"""The values at the start of a large item among which numpy arrays are looked for."""

MAX_SECRET_METHODS = 10_000
"""Methods whose secret arguments are remembered. The flight recorder has their calls even after a service has gone."""

# A key's text is ASCII without dashes in a row, so a match ends at its last line, and within the string that has it.
_PRIVATE_KEY = re.compile(PRIVATE_KEY_START.encode() + rb"[\t\n\r -,.-~]*(?:-[\t\n\r -,.-~]+)*(?=-----END )")
_EXTENSION_32 = 0xC9
_CHANGE_MARKER = b"cls"
_RESULT_MARKER = b"result"
_ACTION_TOPICS = ("resources.", "controller.")
"""Topics whose responses may hold the result of an action."""
_CREDENTIAL_HEADERS = frozenset({"authorization", "cookie", "proxy-authorization", "x-api-key"})
_INPUT_FIELDS = frozenset({"values", "arguments"})
_JOB_HEADER_FIELDS = ("headers", "job_headers")
_JOB_DATA_FIELDS = ("body", "compressed_body", "encoded_body", "encoded_result", "result")


class Redaction:
    """Redact bodies according to the resource class descriptions in `classes`."""

    def __init__(self, secret: str = "", hidden: Collection[str] = ()) -> None:
        """`secret` matches tokens to hide, each longer than the placeholder. `hidden` topics never show a body."""
        self._hidden_topics = frozenset(hidden)
        self._secret = re.compile(secret.encode()) if secret else None
        self.classes: list[dict[str, Any]] = []
        self._visible_by_class: dict[str, frozenset[str]] = {}
        self._visible_results: frozenset[str] = frozenset()
        self._secret_arguments: dict[str, frozenset[str]] = {}

    def hide_arguments(self, topic: str, names: Iterable[str]) -> None:
        """Hide these arguments of a method from now on."""
        self._secret_arguments[topic] = self._secret_arguments.pop(topic, frozenset()).union(names)
        if len(self._secret_arguments) > MAX_SECRET_METHODS:
            del self._secret_arguments[next(iter(self._secret_arguments))]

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
        redacted = _PRIVATE_KEY.sub(_padded_placeholder, hide_marked(plain))
        if self._secret:
            redacted = self._secret.sub(_padded_placeholder, redacted)
        # Map keys appear literally in msgpack, so a byte search spares most bodies from being decoded.
        is_action = topic.startswith(_ACTION_TOPICS)
        has_sensitive_fields = _CHANGE_MARKER in redacted or (is_action and _RESULT_MARKER in redacted)
        arguments = {name for name in self._find_secret_arguments(topic) if name.encode() in redacted}
        if has_sensitive_fields or arguments or has_secret_header(redacted):
            redacted = self._redact_item(redacted, is_action, arguments)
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

    def _find_secret_arguments(self, topic: str) -> frozenset[str]:
        """Return the secret arguments of a topic's method, whose name may be followed by a label."""
        while topic and topic not in self._secret_arguments:
            topic = topic.rpartition(".")[0]
        return self._secret_arguments.get(topic, frozenset())

    def _redact_item(self, data: bytes, may_have_result: bool, arguments: Collection[str] = ()) -> bytes:
        """Return an item without its sensitive fields. One that is large or cannot be decoded is hidden entirely."""
        if len(data) > MAX_INSPECTED_BYTES and len(data) - _count_array_bytes(data) > MAX_INSPECTED_BYTES:
            return msgspec.msgpack.encode(REDACTED)
        try:
            value = self._redact_value(codec.decode_body(data), may_have_result)
            if isinstance(value, dict):
                value |= dict.fromkeys(value.keys() & arguments, REDACTED)
            return codec.encode_item(value)
        except Malformed, RecursionError, TooLarge:
            return msgspec.msgpack.encode(REDACTED)

    def _redact_value(self, value: Any, may_have_result: bool) -> Any:
        if isinstance(value, dict):
            return {name: self._redact_field(value, name, may_have_result) for name in value}
        if isinstance(value, list):
            return [self._redact_value(element, may_have_result) for element in value]
        if isinstance(value, str | bytes) and has_secret_header(value):  # It is a job as its queue stores it.
            return REDACTED if isinstance(value, str) else REDACTED.encode()
        if isinstance(value, bytes) and _CHANGE_MARKER in value:
            return self._redact_item(value, may_have_result)  # A component's message may contain another encoded one.
        return value

    def _redact_field(self, mapping: dict[Any, Any], name: Any, may_have_result: bool) -> Any:
        value, cls = mapping[name], mapping.get("cls")
        if name in _INPUT_FIELDS and cls is not None:
            return self._redact_inputs(cls, value)
        if name in _JOB_DATA_FIELDS and value is not None and _is_secret_job(mapping):
            return REDACTED
        if may_have_result and name == "result":
            return _redact_fields(value, self._visible_result_fields(mapping.get("secret_fields")))
        return self._redact_value(value, may_have_result)

    def _visible_result_fields(self, secret: Any) -> frozenset[str]:
        return self._visible_results - set(map(str, secret)) if isinstance(secret, list) else self._visible_results

    def _redact_inputs(self, cls: Any, values: Any) -> Any:
        return _redact_fields(
            values, self._visible_by_class.get(cls, frozenset()) if isinstance(cls, str) else frozenset()
        )


def _count_array_bytes(item: bytes) -> int:
    """Return the size of an item's large numpy arrays. They are not inspected, but often have a marker by chance."""
    offset = total = 0
    for _ in range(MAX_VALUES_BEFORE_ARRAYS):
        if offset >= len(item):
            break
        size, _ = nesting.read_head(item, offset)
        if item[offset] == _EXTENSION_32:
            total += size
        offset += size
    return total


def _padded_placeholder(match: re.Match[bytes]) -> bytes:
    """Return a replacement of the same length, so that the msgpack length prefix remains correct."""
    return REDACTED.encode().ljust(len(match[0]), b".")


def _is_secret_job(mapping: dict[Any, Any]) -> bool:
    candidates = map(mapping.get, _JOB_HEADER_FIELDS)
    return any(isinstance(headers, dict) and SECRET_HEADER in headers for headers in candidates)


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

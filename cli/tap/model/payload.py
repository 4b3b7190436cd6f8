"""Decodes message payloads, formatting resource attributes with the units and types of their class.

Responses often omit the class, so it is remembered from the request.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from covey.bus.text.control_characters import one_line
from covey.bus.text.display_units import format_quantity
from covey.bus.text.node_names import NodeFormatter, node_in_address
from covey.cli.core.output import binary_field, format_cell, to_plain
from covey.config.expressions.expression import quote
from covey.errors import Malformed

from .open_requests import request_key
from .recent import Recent

if TYPE_CHECKING:
    from covey.bus.capture.record import Record

_RESOURCE_TOPICS = ("resources.", "controller.")
"""Topics on which fields such as `class` and `values` refer to resources."""

_REGISTRY_TOPICS, _RESOURCE_KEY_PREFIX = "registry.", "/resources/"
"""The topic prefix and key prefix of resources stored in the registry."""

_ATTRIBUTE_FIELDS = frozenset({"key", "attributes", "values"})
"""Fields of a message that hold attributes of a resource; `values` may be an action's arguments."""

_ACTION_SECTIONS = {"values": "arguments", "arguments": "arguments", "result": "result"}
"""Maps action payload fields to their section in the action's description."""

_IDENTITY_FIELDS = frozenset({"class", "id", "key"})
"""The fields that identify a resource."""


@dataclass(frozen=True)
class Contents:
    """A payload as `data` and `text`, with the class versions used to decode it.

    If decoding failed, `problem` is the reason and `data` is the raw content. `binary_field` holds the field that marks
    the byte strings in `data`, if there are any.
    """

    data: Any = None
    text: str = ""
    classes: Mapping[str, int] = field(default_factory=dict)
    problem: str = ""
    binary: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


@dataclass(frozen=True)
class _Context:
    """The class, node and action that values belong to, where known."""

    cls: str = ""
    version: int | None = None
    node: int = 0
    action: str = ""

    def nested(self, mapping: Mapping[Any, Any]) -> _Context:
        """Return the context for a nested map, which may identify another resource."""
        cls = mapping.get("class") if mapping.keys() >= _IDENTITY_FIELDS else mapping.get("cls")
        if not isinstance(cls, str):
            return self
        version, node, action = mapping.get("version"), mapping.get("node"), mapping.get("action", mapping.get("name"))
        return _Context(
            cls,
            version if isinstance(version, int) else None,
            node if isinstance(node, int) else self.node,
            action if isinstance(action, str) else "",
        )

    def describe(self, node_names: NodeFormatter) -> str:
        """Return the class, its version and its node as text."""
        version = "" if self.version is None else f" v{self.version}"
        return f"{self.cls}{version} of node {node_names.node(self.node)}" if self.node else self.cls + version


class Payloads:
    """Decodes the payloads of a message sequence."""

    def __init__(self, node_names: NodeFormatter) -> None:
        self._node_names = node_names
        self.needs_classes = True
        """Whether class descriptions need to be fetched."""
        self._classes: dict[str, list[Mapping[str, Any]]] = {}
        self._pending_requests: Recent[tuple[int, str, int], _Context] = Recent()

    def add_classes(self, classes: Iterable[Mapping[str, Any]]) -> None:
        """Add class descriptions."""
        self.needs_classes = False
        for description in classes:
            known = self._classes.setdefault(description["name"], [])
            if description not in known:
                known.append(description)

    def read(self, record: Record) -> Contents:
        """Decode the body of a message that has one."""
        try:
            body = decode_payload(record)
            return replace(self._read(record, body), binary=binary_field("body", body))
        except (Malformed, RecursionError) as error:
            reason = error.message if isinstance(error, Malformed) else "payload is nested too deeply"
            raw = bytes(record.body or b"")[:256].hex(" ")
            return Contents(raw, f"{one_line(reason)}; raw: {raw}", problem=reason, binary={"binary": {"/body": "hex"}})

    def _read(self, record: Record, body: Any) -> Contents:
        stored = record.topic.startswith(_REGISTRY_TOPICS)
        formatter = _Formatter(self._classes, stored, self._node_names)
        text = formatter.format_payload(body, None if stored else self._context_of(record, body))
        if formatter.problem:
            self.needs_classes = True
            return Contents(to_plain(body), f"{one_line(formatter.problem)}; raw: {text}", problem=formatter.problem)
        versions = ", ".join(f"{name} v{version}" for name, version in formatter.classes.items())
        return Contents(to_plain(body), f"{one_line(versions)}: {text}" if versions else text, formatter.classes)

    def _context_of(self, record: Record, body: Any) -> _Context | None:
        """Return a message's resource context, or None if it is not about resources."""
        if not record.topic.startswith(_RESOURCE_TOPICS):
            return None
        context = _Context(node=node_in_address(record.source))
        if record.kind != "request":
            return replace(self._pending_requests.pop(request_key(record), context), node=context.node)
        if isinstance(body, dict) and context.nested(body) is not context and record.id:
            self._pending_requests[request_key(record)] = context.nested(body)
        return context


class _Formatter:
    """Formats one payload. `stored` means that it holds registry values, some of which may be resources."""

    def __init__(self, known: Mapping[str, list[Mapping[str, Any]]], stored: bool, node_names: NodeFormatter) -> None:
        self._node_names = node_names
        self._stored = stored
        self.classes: dict[str, int] = {}
        """The class versions used."""
        self.problem = ""
        """An error message, if the payload uses an unknown class."""
        self._known = known

    def format_payload(self, value: Any, context: _Context | None) -> str:
        """Format a payload. Lists of maps come last, one map per line."""
        if _is_list_of_maps(value):
            return self._format_lines(value, context)
        if not isinstance(value, Mapping) or not value:
            return self.text(value, context)
        context = self._nested_context(value, context)
        short, long = [], []
        for name, item in value.items():
            if _is_list_of_maps(item):
                long.append(f"{one_line(str(name))}:{self._format_lines(item, context)}")
            else:
                short.append(f"{one_line(str(name))}: {self._format_field(name, item, context)}")
        return "\n    ".join([", ".join(short), *long] if short else long)

    def text(self, value: Any, context: _Context | None) -> str:
        """Return a value as text on one line, maps and lists in their brackets."""
        if isinstance(value, Mapping):
            context = self._nested_context(value, context)
            return _format_map(value, lambda name, item: self._format_field(name, item, context))
        if isinstance(value, (list, tuple)):
            return f"[{', '.join(self.text(item, context) for item in value)}]"
        return _cell(value)

    def _format_lines(self, values: Iterable[Any], context: _Context | None) -> str:
        return "".join(f"\n      {self.text(item, context)}" for item in values)

    def _nested_context(self, mapping: Mapping[Any, Any], context: _Context | None) -> _Context | None:
        if self._stored and context is None and str(mapping.get("key")).startswith(_RESOURCE_KEY_PREFIX):
            return _Context()
        return context and context.nested(mapping)

    def _format_field(self, name: Any, value: Any, context: _Context | None) -> str:
        if not (context and context.cls and value and isinstance(value, Mapping)):
            return self.text(value, context)
        if context.action and name in _ACTION_SECTIONS:
            return self._format_values(value, context, _ACTION_SECTIONS[name])
        return self._format_values(value, context, "") if name in _ATTRIBUTE_FIELDS else self.text(value, context)

    def _format_values(self, values: Mapping[str, Any], context: _Context, action_section: str) -> str:
        description = self._find_description(context)
        if description is None:
            return self.text(values, None)
        fields = description["attributes"]
        if action_section:
            actions = [action for action in description.get("actions", ()) if action["name"] == context.action]
            fields = actions[0].get(action_section, ()) if actions else ()
        by_name = {declared["name"]: declared for declared in fields}
        return _format_map(values, lambda name, item: _format_value(item, by_name.get(name)))

    def _find_description(self, context: _Context) -> Mapping[str, Any] | None:
        """Return the description of the class as that node has it."""
        known: list[Mapping[str, Any]] = [
            description for description in reversed(self._known.get(context.cls, [])) if description["attributes"]
        ]
        candidates = [description for description in known if context.version in (None, description["version"])]
        candidates = [
            description for description in candidates if context.node in description.get("nodes", ())
        ] or candidates
        if candidates:
            chosen = candidates[0]
            self.classes[context.cls] = chosen["version"]
            return chosen
        others = ", ".join(f"v{description['version']}" for description in known)
        self.problem = f"no class description for {context.describe(self._node_names)}" + (
            f" (known: {others})" if others else ""
        )
        return None


def decode_payload(record: Record) -> Any:
    """Return the body of a message as it is shown; raises Malformed or RecursionError."""
    from covey.bus import codec
    from covey.bus.values.arrays.packing import decode_as_layouts

    return _decode_nested(codec.decode_body(bytes(record.body or b""), record.compressed, decode_as_layouts))


def format_plain(value: Any) -> str:
    """Format a value that is no resource, on one line."""
    return _Formatter({}, False, NodeFormatter()).text(value, None)


def _format_map(mapping: Mapping[Any, Any], format_item: Callable[[Any, Any], str]) -> str:
    return "{" + ", ".join(f"{one_line(str(name))}: {format_item(name, item)}" for name, item in mapping.items()) + "}"


def _cell(value: Any) -> str:
    """Format a single value. A string is quoted, so that it cannot pass for a number or a map."""
    return one_line(quote(value) if isinstance(value, str) else format_cell(value))


def _is_list_of_maps(value: Any) -> bool:
    return isinstance(value, (list, tuple)) and len(value) > 1 and all(isinstance(item, Mapping) for item in value)


def _format_value(value: Any, description: Mapping[str, Any] | None) -> str:
    """Return a value with its unit."""
    if description is None:
        return _cell(value)
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(_format_value(item, description) for item in value)}]"
    if isinstance(value, Mapping):
        fields = {declared["name"]: declared for declared in description.get("fields", ())}
        return _format_map(value, lambda name, item: _format_value(item, description.get("values") or fields.get(name)))
    unit = description.get("unit", "")
    formatted = format_quantity(value, unit, description["type"])
    if formatted is not value:
        return one_line(format_cell(formatted))
    return f"{_cell(value)} {one_line(unit)}" if unit and isinstance(value, (int, float)) else _cell(value)


def _decode_nested(body: Any) -> Any:
    """Decode a nested encoded message: either the whole body or its `body` field."""
    from covey.bus import codec
    from covey.bus.values.arrays.packing import decode_as_layouts

    packed = body.get("body") if isinstance(body, dict) else body
    if not isinstance(packed, bytes):
        return body
    try:
        inner = codec.decode_body(packed, decode=decode_as_layouts)
    except Malformed:
        return body
    if not isinstance(inner, (dict, list)):
        return body
    return {**body, "body": inner} if isinstance(body, dict) else inner

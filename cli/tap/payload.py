"""Decodes message payloads, formatting resource attributes with the units and types of their class.

Responses often omit the class, so it is remembered from the request.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from ..core.output import binary_field, format_cell, one_line, to_plain
from ..core.quantities import format_quantity

if TYPE_CHECKING:
    from ...bus.capture.record import Record

_RESOURCES = ("resources.", "controller.")
"""Topics on which fields such as `class` and `values` refer to resources."""

_REGISTRY, _STORED = "registry.", "/resources/"
"""The topic prefix and key prefix of resources stored in the registry."""

_ATTRIBUTES = frozenset({"key", "attributes", "values"})
"""Fields of a message that hold attributes of a resource; `values` may be an action's arguments."""

_OF_ACTION = {"values": "arguments", "arguments": "arguments", "result": "result"}
"""Maps action payload fields to their section in the action's description."""

_PLACE = frozenset({"class", "id", "key"})
"""The fields that identify a resource."""

MOST_ASKED = 10_000
"""Maximum pending requests remembered. Responses to evicted ones are shown without units."""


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

    def of(self, found: Mapping[Any, Any]) -> _Context:
        """Return the context for a nested map, which may identify another resource."""
        cls = found.get("class") if found.keys() >= _PLACE else found.get("cls")
        if not isinstance(cls, str):
            return self
        version, node, action = found.get("version"), found.get("node"), found.get("action", found.get("name"))
        return _Context(
            cls,
            version if isinstance(version, int) else None,
            node if isinstance(node, int) else self.node,
            action if isinstance(action, str) else "",
        )

    def __str__(self) -> str:
        version = "" if self.version is None else f" v{self.version}"
        return f"{self.cls}{version} of node {self.node}" if self.node else self.cls + version


class Payloads:
    """Decodes the payloads of a message sequence."""

    def __init__(self) -> None:
        self.wanting = True
        """Whether class descriptions need to be fetched."""
        self._classes: dict[str, list[Mapping[str, Any]]] = {}
        self._asked: dict[tuple[int, str, int], _Context] = {}

    def know(self, classes: Iterable[Mapping[str, Any]]) -> None:
        """Add class descriptions."""
        self.wanting = False
        for one in classes:
            known = self._classes.setdefault(one["name"], [])
            if one not in known:
                known.append(one)

    def read(self, record: Record) -> Contents:
        """Decode the body of a message that has one."""
        from ...errors import Malformed

        try:
            found = decoded(record)
            return replace(self._read(record, found), binary=binary_field("body", found))
        except (Malformed, RecursionError) as problem:
            why = problem.message if isinstance(problem, Malformed) else "payload is nested too deeply"
            raw = bytes(record.body or b"")[:256].hex(" ")
            return Contents(raw, f"{one_line(why)}; raw: {raw}", problem=why, binary={"binary": {"/body": "hex"}})

    def _read(self, record: Record, found: Any) -> Contents:
        stored = record.topic.startswith(_REGISTRY)
        reader = _Formatter(self._classes, stored)
        text = reader.whole(found, None if stored else self._about(record, found))
        if reader.unknown:
            self.wanting = True
            return Contents(to_plain(found), f"{one_line(reader.unknown)}; raw: {text}", problem=reader.unknown)
        by = ", ".join(f"{name} v{version}" for name, version in reader.classes.items())
        return Contents(to_plain(found), f"{one_line(by)}: {text}" if by else text, reader.classes)

    def _about(self, record: Record, body: Any) -> _Context | None:
        """Return a message's resource context, or None if it is not about resources."""
        if not record.topic.startswith(_RESOURCES):
            return None
        node = record.source.rpartition("@")[2]
        about = _Context(node=int(node) if node.isdecimal() else 0)
        key = record.node, record.source if record.kind == "request" else record.destination, record.id
        if record.kind != "request":
            return replace(self._asked.pop(key, about), node=about.node)
        if isinstance(body, dict) and about.of(body) is not about and record.id:
            self._asked[key] = about.of(body)
            if len(self._asked) > MOST_ASKED:
                del self._asked[next(iter(self._asked))]
        return about


class _Formatter:
    """Formats one payload. `stored` means that it holds registry values, some of which may be resources."""

    def __init__(self, known: Mapping[str, list[Mapping[str, Any]]], stored: bool) -> None:
        self._stored = stored
        self.classes: dict[str, int] = {}
        """The class versions used."""
        self.unknown = ""
        """An error message, if the payload uses an unknown class."""
        self._known = known

    def whole(self, value: Any, about: _Context | None) -> str:
        """Format a payload. Lists of maps come last, one map per line."""
        if _several(value):
            return self._below(value, about)
        if not isinstance(value, Mapping) or not value:
            return self.text(value, about)
        about = self._of(value, about)
        short, long = [], []
        for name, one in value.items():
            if _several(one):
                long.append(f"{one_line(str(name))}:{self._below(one, about)}")
            else:
                short.append(f"{one_line(str(name))}: {self._field(name, one, about)}")
        return "\n    ".join([", ".join(short), *long] if short else long)

    def text(self, value: Any, about: _Context | None) -> str:
        """Return a value as text on one line, maps and lists in their brackets."""
        if isinstance(value, Mapping):
            about = self._of(value, about)
            fields = (f"{one_line(str(name))}: {self._field(name, one, about)}" for name, one in value.items())
            return f"{{{', '.join(fields)}}}"
        if isinstance(value, (list, tuple)):
            return f"[{', '.join(self.text(one, about) for one in value)}]"
        return _cell(value)

    def _below(self, values: Iterable[Any], about: _Context | None) -> str:
        return "".join(f"\n      {self.text(one, about)}" for one in values)

    def _of(self, found: Mapping[Any, Any], about: _Context | None) -> _Context | None:
        if self._stored and about is None and str(found.get("key")).startswith(_STORED):
            return _Context()
        return about and about.of(found)

    def _field(self, name: Any, value: Any, about: _Context | None) -> str:
        if not (about and about.cls and value and isinstance(value, Mapping)):
            return self.text(value, about)
        if about.action and name in _OF_ACTION:
            return self._values(value, about, _OF_ACTION[name])
        return self._values(value, about, "") if name in _ATTRIBUTES else self.text(value, about)

    def _values(self, values: Mapping[str, Any], about: _Context, of_action: str) -> str:
        described = self._described(about)
        if described is None:
            return self.text(values, None)
        fields = described["attributes"]
        if of_action:
            actions = [one for one in described.get("actions", ()) if one["name"] == about.action]
            fields = actions[0].get(of_action, ()) if actions else ()
        by_name = {one["name"]: one for one in fields}
        parts = (f"{one_line(str(name))}: {_value(one, by_name.get(name))}" for name, one in values.items())
        return f"{{{', '.join(parts)}}}"

    def _described(self, about: _Context) -> Mapping[str, Any] | None:
        """Return the description of the class as that node has it."""
        known: list[Mapping[str, Any]] = [one for one in reversed(self._known.get(about.cls, [])) if one["attributes"]]
        fit = [one for one in known if about.version in (None, one["version"])]
        fit = [one for one in fit if about.node in one.get("nodes", ())] or fit
        if fit:
            found = fit[0]
            self.classes[about.cls] = found["version"]
            return found
        others = ", ".join(f"v{one['version']}" for one in known)
        self.unknown = f"no class description for {about}" + (f" (known: {others})" if others else "")
        return None


def decoded(record: Record) -> Any:
    """Return the body of a message as it is shown; raises Malformed or RecursionError."""
    from ...bus import codec

    return _unfolded(codec.decode_body(bytes(record.body or b""), record.compressed))


def _cell(value: Any) -> str:
    return one_line(format_cell(value))


def _several(value: Any) -> bool:
    return isinstance(value, (list, tuple)) and len(value) > 1 and all(isinstance(one, Mapping) for one in value)


def _value(value: Any, described: Mapping[str, Any] | None) -> str:
    """Return a value with its unit."""
    if described is None:
        return _cell(value)
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(_value(one, described) for one in value)}]"
    if isinstance(value, Mapping):
        fields = {one["name"]: one for one in described.get("fields", ())}
        parts = ((name, _value(one, described.get("values") or fields.get(name))) for name, one in value.items())
        return f"{{{', '.join(f'{one_line(str(name))}: {text}' for name, text in parts)}}}"
    unit = described.get("unit", "")
    shown = format_quantity(value, unit, described["type"])
    return (
        f"{_cell(value)} {one_line(unit)}"
        if shown is value and unit and isinstance(value, (int, float))
        else _cell(shown)
    )


def _unfolded(body: Any) -> Any:
    """Decode a nested encoded message: either the whole body or its `body` field."""
    from ...bus import codec
    from ...errors import Malformed

    packed = body.get("body") if isinstance(body, dict) else body
    if not isinstance(packed, bytes):
        return body
    try:
        inner = codec.decode_body(packed)
    except Malformed:
        return body
    if not isinstance(inner, (dict, list)):
        return body
    return {**body, "body": inner} if isinstance(body, dict) else inner

"""Resource class descriptions as immutable data, sent over the bus so that any node can decode resources."""

import hashlib
import json
from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Any, Literal, get_args

import msgspec

TypeName = Literal[
    "bool",
    "int32",
    "uint32",
    "int64",
    "uint64",
    "float32",
    "float64",
    "string",
    "binary",
    "timestamp",
    "duration",
    "map",
    "record",
    "any",
    "content",
]
STRUCTURED: tuple[TypeName, ...] = ("map", "record")
"""The types that contain other values. They need format 2."""
FORMAT_4_TYPES: tuple[TypeName, ...] = ("any", "content")
"""The types that need format 4."""
TYPES: tuple[TypeName, ...] = tuple(name for name in get_args(TypeName) if name not in STRUCTURED + FORMAT_4_TYPES)
"""The scalar types of every format."""
NUMERIC: tuple[TypeName, ...] = ("int32", "uint32", "int64", "uint64", "float32", "float64")
"""The types that may carry a unit; a duration is always in seconds."""

MIN_COPY_DEADLINE_SECONDS = 300.0
"""Saving or restoring a resource moves all its data, which takes longer than a change."""

Kind = Literal["persistent", "dynamic"]

CLUSTER_SCOPE = 0
"""Takes the place of a node number in the ids of resources that belong to the cluster, and in their alerts."""

_CLUSTER_MARK = "+cluster"

_CANONICAL_ENCODER = json.JSONEncoder(sort_keys=True, separators=(",", ":"), ensure_ascii=False)


class Field(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An action argument, a result field or a part of a structured value. `many` makes it a list.

    `default`, `enum`, `min` and `max` are in normal form (see `values`). In a list, the last three apply to each item.
    """

    name: str
    type: TypeName
    many: bool = False
    unit: str = ""
    default: Any = None
    has_default: bool = False
    sensitive: bool = False
    summary: str = ""
    optional: bool = False
    enum: tuple[Any, ...] = ()
    min: Any = None
    max: Any = None
    fields: tuple[Field, ...] = ()
    """The fields of a record."""
    values: Field | None = None
    """The type of a map's values."""
    counter: bool = False
    """Whether the value only grows, except for restarts."""
    unordered: bool = False
    """Whether the order of a list has no meaning. Its normal form is sorted."""
    real_type: str = ""
    """The type of format 4 for which `type` stands, until `restore_types` has replaced that."""

    @property
    def type_text(self) -> str:
        """The type for display: `uint32`, `list of string`, `map of bool`."""
        text = self.type if self.values is None else f"map of {self.values.type_text}"
        return f"list of {text}" if self.many else text

    @property
    def parts(self) -> tuple[Field, ...]:
        """The fields of a record, or the value type of a map."""
        return self.fields if self.values is None else (self.values,)

    @property
    def has_secrets(self) -> bool:
        """Whether the value, or any part of it, is sensitive."""
        if self.sensitive:
            return True
        if self.values is not None:
            return self.values.has_secrets
        return bool(self.fields) and any(field.has_secrets for field in self.fields)

    def field(self, name: str) -> Field | None:
        """Return the type of a record's field or a map's entry."""
        return self.values or next((field for field in self.fields if field.name == name), None)


class Attribute(Field, frozen=True, kw_only=True, omit_defaults=True):
    """A class attribute. Persistent attributes are stored in the registry; dynamic ones are read on demand."""

    kind: Kind
    required: bool = False
    writable: bool = False
    deprecated_since: str = ""
    deprecated_use: str = ""
    renamed_from: tuple[str, ...] = ()
    replaced_by: tuple[str, ...] = ()
    create_only: bool = False
    """Whether `define` accepts the attribute although it can never be set."""

    @property
    def is_definable(self) -> bool:
        """Whether `define` accepts the attribute. It also accepts those of the key."""
        return self.required or self.writable or self.create_only


class Action(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operation on a resource. `deadline` is in seconds, and `effects` lists the attributes it may change."""

    name: str
    summary: str = ""
    arguments: tuple[Field, ...] = ()
    result: tuple[Field, ...] = ()
    deadline: float = 30.0
    effects: tuple[str, ...] = ()
    role: str = "operator"

    def argument(self, name: str) -> Field | None:
        return next((argument for argument in self.arguments if argument.name == name), None)


class ClassDescription(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """A resource class. Intervals are in seconds (0 means on demand). Classes in `depends` are discovered first."""

    name: str
    version: int
    controller: str
    key: tuple[str, ...]
    attributes: tuple[Attribute, ...]
    actions: tuple[Action, ...] = ()
    summary: str = ""
    discover_every: float = 0.0
    poll_every: float = 0.0
    depends: tuple[str, ...] = ()
    format: int = 1
    """The format whose rules apply: the class's `format` key, or else the file's `covey` key."""
    change_deadline: float | None = None
    """The timeout of `define`, `set` and `undefine` in seconds, or None for the default."""
    change_role: str = "operator"
    """The role that `define`, `set` and `undefine` require."""
    replication: str = ""
    """`synchronous` or `asynchronous` if failover can run the resources as a primary with replicas."""
    is_restorable: bool = False
    """Whether the controller can save and restore the resources. Its code decides this."""
    is_previewable: bool = False
    """Whether the controller can preview a change. Its code decides this."""
    cluster_scoped: bool = False
    """Whether the resources belong to the whole cluster (`scope: cluster`), and not each to one node."""
    settle: float | None = None
    """How many seconds a change may take to appear in a discovery, or None if it appears at once."""
    removes_first: bool = False
    """Whether removals precede creations (`replace: remove_first`), because the old and the new resource conflict."""

    @property
    def copy_deadline(self) -> float:
        """The timeout of `save` and `restore` in seconds."""
        return max(MIN_COPY_DEADLINE_SECONDS, self.change_deadline or 0.0)

    def attribute(self, name: str) -> Attribute | None:
        for attribute in self.attributes:
            if attribute.name == name:
                return attribute
        return None

    @cached_property
    def secret_attributes(self) -> tuple[Attribute, ...]:
        """The attributes that are sensitive, or have a sensitive part."""
        return tuple(attribute for attribute in self.attributes if attribute.has_secrets)

    def current_name(self, name: str) -> str:
        """Return the name of the attribute that was renamed from `name`, or else `name`."""
        for attribute in self.attributes:
            if name in attribute.renamed_from:
                return attribute.name
        return name

    def action(self, name: str) -> Action | None:
        return next((action for action in self.actions if action.name == name), None)

    def id_of(self, node: int, key: Mapping[str, Any]) -> str:
        """Return the id of a resource that a node has found. That of a cluster-scoped one is the same on all nodes."""
        return resource_id(CLUSTER_SCOPE if self.cluster_scoped else node, key)

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the parts that nodes must agree on. It excludes summaries, intervals and counter marks."""
        shape = {
            "name": self.name,
            "version": self.version,
            "key": self.key,
            "attributes": [
                _attribute_shape(attribute) for attribute in sorted(self.attributes, key=lambda item: item.name)
            ],
            "actions": [
                [
                    action.name,
                    [_field_shape(field) for field in action.arguments],
                    [_field_shape(field) for field in action.result],
                ]
                for action in sorted(self.actions, key=lambda item: item.name)
            ],
        }
        if self.change_deadline or self.change_role != "operator":
            shape["changes"] = [self.change_deadline, self.change_role]
        if self.replication:
            shape["replication"] = self.replication
        if roles := {action.name: action.role for action in self.actions if action.role != "operator"}:
            shape["roles"] = roles
        if self.settle:
            shape["settle"] = self.settle
        if self.removes_first:
            shape["removes_first"] = True
        if create_only := sorted(attribute.name for attribute in self.attributes if attribute.create_only):
            shape["create_only"] = create_only
        digest = hashlib.sha256(_canonical_json(shape)).hexdigest()[:16]
        return digest + _CLUSTER_MARK if self.cluster_scoped else digest


def is_cluster_fingerprint(fingerprint: str) -> bool:
    """Return whether a fingerprint is that of a cluster-scoped class. Nodes exchange nothing else about a class."""
    return fingerprint.endswith(_CLUSTER_MARK)


def to_wire(description: ClassDescription) -> dict[str, Any]:
    """Convert a class description to plain data."""
    result: dict[str, Any] = msgspec.to_builtins(description)
    return result


def from_wire(data: Mapping[str, Any]) -> ClassDescription:
    """The inverse of `to_wire`. Raises msgspec.ValidationError."""
    return msgspec.convert(restore_types(data), ClassDescription)


def restore_types(data: Any) -> Any:
    """Return a description, or a part of one, with the real type of each field.

    Recordings of 0.9.0 and earlier have maps, records and the types of format 4 labelled as strings.
    """
    if isinstance(data, (list, tuple)):
        return type(data)(map(restore_types, data))
    if not isinstance(data, Mapping):
        return data
    nested = ("attributes", "actions", "arguments", "result", "fields", "values")
    restored = {name: restore_types(value) if name in nested else value for name, value in data.items()}
    real_type = restored.pop("real_type", "")
    if restored.get("fields"):
        restored["type"] = "record"
    elif restored.get("values"):
        restored["type"] = "map"
    elif real_type in FORMAT_4_TYPES:
        restored["type"] = real_type
    return restored


def resource_id(node: int, key: Mapping[str, Any]) -> str:
    """Return the id of a resource: its node's number and a hash of its key, as in `/resources/<class>/<id>`."""
    # Only texts are cached, because equal numbers such as 1 and 1.0 have different hashes.
    is_text = all(isinstance(value, str) for value in key.values())
    hash_key = _hash_text_key if is_text else _hash_key
    return f"{node}-{hash_key(tuple(key.items()))}"


def _hash_key(items: tuple[tuple[str, Any], ...]) -> str:
    return hashlib.sha256(_canonical_json(dict(items))).hexdigest()[:12]


_hash_text_key = lru_cache(maxsize=2048)(_hash_key)


def is_cluster_id(identity: str) -> bool:
    """Return whether an id is that of a resource that belongs to no node."""
    return identity.startswith(f"{CLUSTER_SCOPE}-")


def resource_path(class_name: str, identity: str) -> str:
    """Return the registry key of a resource."""
    return f"/resources/{class_name}/{identity}"


def _attribute_shape(attribute: Attribute) -> list[Any]:
    shape = [
        attribute.name,
        attribute.type,
        attribute.many,
        attribute.unit,
        attribute.kind,
        attribute.required,
        attribute.writable,
        attribute.sensitive,
    ]
    return shape + _constraints(attribute)


def _field_shape(field: Field) -> list[Any]:
    shape = [field.name, field.type, field.many, field.unit, field.default, field.has_default, field.sensitive]
    return shape + _constraints(field)


def _constraints(field: Field) -> list[Any]:
    """Return what later formats add to a fingerprint. It is empty if unused, so older fingerprints stay the same."""
    marks = ["unordered"] if field.unordered else []
    if not (field.optional or field.enum or field.parts) and field.min is None and field.max is None:
        return marks
    parts = [_field_shape(part) for part in sorted(field.parts, key=lambda part: part.name)]
    return [field.optional, sorted(field.enum, key=repr), field.min, field.max, parts, *marks]


def _canonical_json(value: Any) -> bytes:
    return _CANONICAL_ENCODER.encode(value).encode()

"""A declaration as it is stored, and what it means for a class. Pure: no I/O."""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec
from covey.bus.messages import Role
from covey.components.records.declarations import ACTOR_NAME_PREFIX, DECLARATIONS_PREFIX, RESOURCES_SECTION
from covey.components.resources.change_roles import requires_admin
from covey.components.sections.plan import GUARDS
from covey.config.fields.quantity_text import parse_seconds
from covey.config.labels import NO_NODE
from covey.controllers.schema.catalog import FILE_CLASS
from covey.controllers.schema.classes import ClassDescription, Field
from covey.controllers.schema.conformance import checked_definition, redact_attributes
from covey.controllers.schema.values import from_text
from covey.errors import BadAttribute, CoveyError
from msgspec.structs import force_setattr, replace

from .references import Path, Reference, find_references, parse_reference, put_at, walk
from .units import parse_quantities

SECTION = RESOURCES_SECTION

PREFIX = DECLARATIONS_PREFIX
"""A `Declaration` for each name."""

GUARD_KEY = GUARDS + SECTION
"""Rewritten with every change of the declarations, so its revision identifies their state."""

MAX_DECLARATIONS = 2000
"""Replacing all of them takes twice as many operations, which must fit in one transaction."""

MAX_SECTION_BYTES = 512 * 1024
"""The size of all declarations as JSON, chosen so that they fit in one request to etcd."""

Classes = Mapping[str, Sequence[ClassDescription]]
"""Every known version of each class."""

Secrets = Mapping[str, str | CoveyError]
"""The contents of secret files by path, or the reason why one cannot be used."""


class Trigger(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """An entry of `on_change`: an action of a resource on the same node."""

    cls: str = msgspec.field(name="class")
    key: str = ""
    action: str
    arguments: dict[str, Any] = {}
    by_operator: bool = False
    """Whether an operator has declared the action, which then runs with that role. `Declaration.triggers` sets it."""

    def __str__(self) -> str:
        return f"{self.action} of {self.cls} {self.key}".strip()


class RolloutPolicy(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The key `rollout` of a declaration. Without `at_once`, one node goes first and then all the others."""

    at_once: int | Literal["all"] | None = None
    check: tuple[str, ...] = ()
    timeout: str = "1m"

    @property
    def timeout_seconds(self) -> float:
        """The `timeout` as a number. It was validated with its file, so the fallback only satisfies the type."""
        return parse_seconds(self.timeout) or 0.0


class Tombstone(msgspec.Struct, frozen=True, omit_defaults=True):
    """Marks a declaration that stands for a pending removal. The fields are those of `removals.Removal`."""

    token: int
    role: Role
    settings: int
    restores: bool
    is_reversible: bool = False
    last_values: dict[str, Any] = {}
    makes_way: bool = False
    needs_record: bool = False
    last_undeclared: int | None = None

    @property
    def identity(self) -> Tombstone:
        """The fields that tell one version of a removal from another. Journals store a digest of exactly these."""
        return Tombstone(self.token, self.role, self.settings, self.restores)


class Declaration(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """An entry of the section, as written. Without `nodes`, it concerns every node that has the class."""

    cls: str = msgspec.field(name="class")
    nodes: tuple[str, ...] = ()
    selector: dict[str, str] = {}
    """The labels that select its nodes. `selectors.py` says what `nodes` has then."""
    values: dict[str, Any]
    per_node: dict[str, dict[str, Any]] = {}
    drift: Literal["correct", "report"] = "correct"
    protect: bool = False
    """Whether a plan must refuse to remove the resource. The nodes do not need to know."""
    after: tuple[str, ...] = ()
    """The declarations that go first: those that are written, and then the `sources`."""
    sources: tuple[str, ...] = ()
    """The declarations that its unresolved references name. An apply sets this, and no cluster file has it. Without it,
    a mapping of the same form is an ordinary value, as in the declarations that 0.9.0 has stored."""
    on_change: tuple[Trigger, ...] = ()
    rollout: RolloutPolicy | None = None
    approval: str = ""
    """Set if an admin has applied it: `required` if its class required that at the time, and otherwise `given`."""
    gives_back: tuple[str, ...] = ()
    """The attributes that a rollback has dropped, and that get their earlier values once. No cluster file has this."""
    is_package: bool = False
    """Set by an apply if its class is a built-in one that ships code: see `packages.py`. No cluster file has this."""
    tombstone: Tombstone | None = None
    """Set if this stands for a pending removal, and never in a cluster file. `values` then has only the key, and
    `nodes` and `per_node` have the nodes' definition ids instead of their names."""

    def __post_init__(self) -> None:
        # Up to 0.5.0, the removal of a file was stored without this mark. That form also lacks `needs_record`.
        if self.tombstone and not self.tombstone.needs_record and self.cls == FILE_CLASS:
            force_setattr(self, "tombstone", replace(self.tombstone, is_reversible=True))
        if self.sources:
            force_setattr(self, "after", tuple(dict.fromkeys((*self.after, *self.sources))))

    @property
    def group(self) -> str:
        """The class, as far as the order is concerned. The removals of a class have an order of their own."""
        return removal_group(self.cls) if self.tombstone else self.cls

    @property
    def policy(self) -> RolloutPolicy | None:
        """Its `rollout`, or the defaults if it has `on_change` or ships code. A failed change with one is undone."""
        ships_code = self.is_package and not self.tombstone
        if self.rollout is None and (self.on_change or ships_code):
            return RolloutPolicy()
        return self.rollout

    @property
    def named_nodes(self) -> tuple[str, ...]:
        """`nodes` without the name that stands in for a selector."""
        return tuple(node for node in self.nodes if node != NO_NODE)

    @property
    def has_actor(self) -> bool:
        """Whether it has been assigned to an actor, because its class is cluster-scoped."""
        return any(node.startswith(ACTOR_NAME_PREFIX) for node in self.nodes)

    @property
    def references(self) -> list[Reference]:
        """Its unresolved references, including those in `per_node`."""
        all_values = (self.values, *self.per_node.values()) if self.sources else ()
        return list(dict.fromkeys(each for values in all_values for _, each in self._find_references(values)))

    def _find_references(self, values: Mapping[str, Any]) -> Iterator[tuple[Path, Reference]]:
        return ((path, each) for path, each in find_references(values) if each.resource in self.sources)

    def resolve(self, known: Mapping[Reference, Any]) -> Declaration:
        """Return it with values in place of its references, or as it is unless all are known. It has no `per_node`."""
        if not self.sources or not all(reference in known for reference in self.references):
            return self
        values = self.values
        for path, reference in self._find_references(self.values):
            values = put_at(values, path, known[reference])
        return replace(self, values=values, sources=())

    def interpret_known(self, description: ClassDescription, values: Mapping[str, Any] | None = None) -> Target:
        """Like `interpret`, without the attributes that have references. `values` may be another form of its own."""
        values = self.values if values is None else values
        if not self.sources:
            return interpret(description, values)
        unknown = {path[0] for path, _ in self._find_references(values)}.difference(description.key)
        names = {description.current_name(str(name)) for name in unknown}
        attributes = tuple(each for each in description.attributes if each.name not in names)
        known = {name: value for name, value in values.items() if name not in unknown}
        return interpret(replace(description, attributes=attributes), known)

    @property
    def digest(self) -> str:
        """Identifies the wanted state of the resource."""
        return hashlib.sha256(msgspec.json.encode([self.cls, self.values], order="sorted")).hexdigest()[:16]

    @property
    def is_reversible(self) -> bool:
        """Whether it is a removal that can be undone."""
        return self.tombstone is not None and self.tombstone.is_reversible

    @property
    def triggers(self) -> tuple[Trigger, ...]:
        """`on_change`, with each action marked if an operator, and not an admin, has declared it.

        An action can outlast its declaration, so it must carry the role itself. Those of a tombstone were marked when
        the removal was planned.
        """
        if self.tombstone:
            return self.on_change
        return tuple(replace(each, by_operator=not self.approval) for each in self.on_change)

    def lacks_approval(self, description: ClassDescription) -> bool:
        """Return whether a class requires the role admin, and no admin is known to have applied this.

        A tombstone needs no approval, since it carries the role of the user who has confirmed the removal.
        """
        return requires_admin(description) and not (self.approval or self.tombstone)

    def concerns(self, node_name: str) -> bool:
        """Return whether it applies to a node, provided that the node has the class.

        Without `nodes`, it applies to every real node, but to no actor. A selector counts only once it is bound.
        """
        if self.nodes:
            return node_name in self.nodes
        return not node_name.startswith(ACTOR_NAME_PREFIX)

    def for_node(self, node_name: str) -> Declaration:
        """Return it with a node's own values in place of `per_node`. An override of a mapping keeps its other keys."""
        if not self.per_node:
            return self
        values = dict(self.values)
        for name, value in self.per_node.get(node_name, {}).items():
            both = (value, values.get(name))
            is_reference = bool(self.sources) and any(map(parse_reference, both))
            if all(isinstance(each, dict) for each in both) and not is_reference:
                values[name] = values[name] | value
            else:
                values[name] = value
        return replace(self, values=values, per_node={})


def is_built_in_file(description: ClassDescription) -> bool:
    """Return whether this is covey's own class `File`, and not a plugin's replacement with the same name."""
    # Besides the names, the test uses a mark of the built-in class: its attribute `Template` of type `content`.
    template = description.attribute("Template")
    has_templates = template is not None and template.type == "content"
    return description.name == FILE_CLASS and description.controller == "file" and has_templates


def removal_group(cls: str) -> str:
    """Return the `group` of the removals of a class."""
    return f"removals of {cls}"


def source_name(name: str) -> str:
    """Return the name that a declaration has in the file. That of a tombstone has a suffix after a space."""
    return name.partition(" ")[0]


class Target(NamedTuple):
    """The wanted state of a resource in normal form.

    `values` are those that a discovery can show, so sensitive parts are redacted. `files` has the paths of the secret
    files of each attribute.
    """

    key: dict[str, Any]
    values: dict[str, Any]
    files: dict[str, list[str]]


def interpret(description: ClassDescription, values: Mapping[str, Any]) -> Target:
    """Validate a declaration's values without reading its secret files. Raises BadAttribute.

    The result has only the attributes that are declared and not sensitive, so no defaults.
    """
    files: dict[str, list[str]] = {}

    def note_path(attribute: str, path: str, _: Field) -> str:
        files.setdefault(attribute, []).append(path)
        return path

    with_paths = _replace_secret_files(description, values, note_path)
    checked_against = description
    if files:  # Each secret is only a path here, which would not fit its attribute's real type.
        checked_against = replace(description, attributes=tuple(map(_accept_paths, description.attributes)))
    key, checked = checked_definition(checked_against, with_paths, as_text=True)
    hidden = {attribute.name for attribute in description.attributes if attribute.sensitive}
    visible = {description.current_name(name) for name in values} - hidden
    wanted = {name: value for name, value in checked.items() if name in visible}
    return Target(key, redact_attributes(description, wanted), files)


def resolve(description: ClassDescription, values: Mapping[str, Any], secrets: Secrets) -> dict[str, Any]:
    """Return the declared values in normal form, with the key and the contents of secret files. Raises CoveyError."""

    def read(attribute: str, path: str, field: Field) -> Any:
        if isinstance(secret := secrets[path], CoveyError):
            raise BadAttribute(f"{attribute}: {secret.message}", secret.hint)
        try:
            return from_text(secret, field)
        except ValueError as error:
            raise BadAttribute(f"{attribute}: {path}: {error}") from None

    key, checked = checked_definition(description, _replace_secret_files(description, values, read), as_text=True)
    declared = {description.current_name(name) for name in values}
    # The check has filled in defaults, which are not declared and must not be enforced.
    return key | {name: value for name, value in checked.items() if name in declared}


def declared_key(description: ClassDescription, values: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the key of a declaration in normal form, whatever its other values are, or None if it is invalid."""
    fields = tuple(attribute for attribute in description.attributes if attribute.name in description.key)
    given = {name: value for name, value in values.items() if name in description.key}
    try:
        key, _ = checked_definition(replace(description, attributes=fields), given, as_text=True)
    except BadAttribute:
        return None
    return key


def has_secret_file(value: Any) -> bool:
    """Return whether anything in a value has the form `{file: PATH}`, which names a secret file on each node."""
    return bool(list_secret_files(value))


def list_secret_files(value: Any) -> list[str]:
    """Return the path of everything in a value that has the form `{file: PATH}`."""
    return [part["file"] for _, part in walk(value) if _is_secret_file(part)]


def _is_secret_file(value: Any) -> bool:
    return isinstance(value, Mapping) and list(value) == ["file"] and isinstance(value["file"], str)


def _replace_secret_files(
    description: ClassDescription, values: Mapping[str, Any], substitute: Callable[[str, str, Field], Any]
) -> dict[str, Any]:
    """Replace each `{file: PATH}` by `substitute(attribute, path, field)`, and parse numbers with units.

    Raises BadAttribute unless these are exactly the sensitive parts of the values.
    """

    def visit(attribute: str, value: Any, field: Field | None) -> Any:
        if field is None or value is None:
            return value
        if not field.has_secrets:
            _check_public_value(description, attribute, value, field)
            return value
        if field.sensitive and _is_secret_file(value):
            path = value["file"]
            if not path.startswith("/") or not path.isprintable():
                raise _bad_value(description, attribute, "needs an absolute path", "each node reads the file itself")
            return substitute(attribute, path, field)
        # A field that has secrets without being sensitive itself has them among its parts.
        if not field.sensitive and isinstance(value, Mapping):
            return {name: visit(attribute, item, field.field(name)) for name, item in value.items()}
        if not field.sensitive and isinstance(value, list):
            return [visit(attribute, item, field) for item in value]
        message = "has a sensitive value, and every operator can read the cluster's settings"
        hint = "write {file: PATH}, and store the secret in that file on each node with mode 0600"
        raise _bad_value(description, attribute, message, hint)

    replaced = {}
    for name, value in parse_quantities(description, values).items():
        attribute = description.current_name(name)
        replaced[name] = visit(attribute, value, description.attribute(attribute))
    return replaced


def _check_public_value(description: ClassDescription, attribute: str, value: Any, field: Field) -> None:
    """Raise BadAttribute if a field without secrets names a secret file, or a number where it takes text."""
    # For a mapping or a structure, `{file: TEXT}` is an ordinary value with the key `file`.
    if _is_secret_file(value) and not field.parts:
        message = "is not sensitive, so the registry would show the file's contents"
        raise _bad_value(description, attribute, message, "write the value itself")
    items = value if field.many and isinstance(value, list) else [value]
    if field.type == "string" and any(isinstance(item, int | float) for item in items):
        message = "takes text, but YAML reads a number or a boolean"
        raise _bad_value(description, attribute, message, "put the value in quotes, as in '0644'")


def _bad_value(description: ClassDescription, attribute: str, message: str, hint: str) -> BadAttribute:
    return BadAttribute(f"{description.name}: {attribute} {message}", hint, attribute=attribute)


def _accept_paths[F: Field](field: F) -> F:
    """Return a field whose sensitive parts are plain strings, so that the path of a secret file passes its check."""
    if field.sensitive:
        return replace(field, type="string", many=False, enum=(), min=None, max=None, fields=(), values=None)
    if not field.has_secrets:
        return field
    # `values` describes the items of a mapping, and `fields` the parts of a structure.
    values = field.values and _accept_paths(field.values)
    return replace(field, fields=tuple(map(_accept_paths, field.fields)), values=values)


def split_by_node(declaration: Declaration, nodes: Sequence[str]) -> dict[str, Declaration]:
    """Return a declaration for each node in `per_node`, and one under "" for the other nodes, if there are any.

    `nodes` are the cluster's nodes, which count if the declaration lists none itself.
    """
    if not declaration.per_node:
        return {"": declaration}
    parts = {}
    for node in declaration.per_node:
        own = node if declaration.concerns(node) else NO_NODE
        parts[node] = replace(declaration.for_node(node), nodes=(own,), selector={})
    concerned = declaration.named_nodes if declaration.nodes else nodes
    if others := tuple(node for node in concerned if node not in parts):
        parts[""] = replace(declaration, per_node={}, nodes=others, selector={})
    return parts

"""The entries of the section `resources` of a cluster file."""

from typing import Annotated, Any, Literal

from covey.config.fields.field_types import Name
from covey.config.fields.label_types import Selector, validate_selector
from covey.config.fields.quantities import DURATION_PATTERN, Duration, between
from covey.config.fields.setting_marks import PUBLIC, Setting
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.error_messages import validation_error
from pydantic import BeforeValidator, Field, TypeAdapter, WithJsonSchema, field_validator

ALL_NODES_HINT = "omit 'nodes' to declare the resource on every node that has the class"

_NodeNames = Annotated[list[Name], Field(min_length=1)]
_NODE_NAMES: TypeAdapter[list[str]] = TypeAdapter(_NodeNames)
_TIMEOUT: TypeAdapter[float] = TypeAdapter(Annotated[Duration, between("1s", "1d")])


def _check_timeout(value: Any) -> Any:
    """Validate a duration, and keep it as it is written."""
    _TIMEOUT.validate_python(value)
    return value


class TriggerEntry(StrictModel):
    """An action that a node runs after it has changed the declared resource."""

    cls: Annotated[str, PUBLIC] = Field(
        alias="class", description="Class of the resource that has the action.", examples=["Service"]
    )
    key: str = Field(default="", description="Its key, unless the class has none.", examples=["nginx"])
    action: Annotated[str, PUBLIC] = Field(description="The action.", examples=["Reload"])
    arguments: dict[str, Any] = Field(default={}, description="The action's arguments.")


class RolloutEntry(StrictModel):
    """How a change of the declaration reaches the nodes."""

    at_once: Annotated[Annotated[int, Field(ge=1)] | Literal["all"] | None, PUBLIC] = Field(
        default=None, description="How many nodes change at a time. Default: one first, and then all the others."
    )
    check: Annotated[list[str] | None, Setting(public="0")] = Field(
        default=None,
        min_length=1,
        description="A command that must succeed on each node after its changes.",
        examples=["[curl, -fsS, 'http://localhost/']"],
    )
    timeout: Annotated[
        str, BeforeValidator(_check_timeout), WithJsonSchema({"type": "string", "pattern": DURATION_PATTERN}), PUBLIC
    ] = Field(default="1m", description="How long a node may take to apply the change and pass the check, 1s to 1d.")

    @field_validator("check")
    @classmethod
    def _require_program(cls, words: list[str] | None) -> list[str] | None:
        if words and (not words[0] or any("\0" in word for word in words)):
            raise validation_error("bad_value", "the check needs a program, and its words cannot contain NUL")
        if words and len(words) == 1 and " " in words[0] and not words[0].startswith("/"):
            raise validation_error("bad_value", "the check runs without a shell", "give each word as an item")
        return words


class DeclarationEntry(StrictModel):
    """A resource that should exist, with its wanted values."""

    cls: Annotated[str, PUBLIC] = Field(alias="class", description="Resource class.", examples=["Note"])
    nodes: Annotated[_NodeNames | Selector | None, PUBLIC] = Field(
        default=None,
        description="Node names, or the labels that a node must have. Default: all nodes that have the class.",
        examples=["{role: web}"],
    )
    values: dict[str, Any] = Field(
        description="The key and the wanted values, as for `covey resource define`. "
        "`{resource: NAME, attribute: A}` refers to another declaration's resource.",
        examples=["{Name: shopping}"],
    )
    drift: Annotated[Literal["correct", "report"], PUBLIC] = Field(
        default="correct", description="Whether a later change of the resource is undone, or only reported."
    )
    protect: Annotated[bool, PUBLIC] = Field(
        default=False, description="Refuse an apply or a rollback that would delete the resource or restore over it."
    )
    per_node: dict[Name, dict[str, Any]] = Field(
        default={}, description="Values that differ on a node, by its name.", examples=["{n3: {Colour: red}}"]
    )
    after: Annotated[list[str], PUBLIC] = Field(
        default=[], max_length=100, description="The declarations that a node applies before this one."
    )
    on_change: list[TriggerEntry] = Field(
        default=[], max_length=16, description="Actions that follow a change on the same node."
    )
    rollout: RolloutEntry | None = Field(
        default=None, description="With it, a node that fails returns to the previous values, and the rollout halts."
    )

    @field_validator("nodes", mode="before")
    @classmethod
    def _validate_nodes(cls, value: Any) -> Any:
        """Validate only the form that was written, since a union would also report why it is not the other."""
        if value is None:
            return None
        if isinstance(value, dict):
            return validate_selector(value)
        if isinstance(value, list):
            return _NODE_NAMES.validate_python(value)
        if value in ("all", "*"):
            raise validation_error("wrong_type", f"'nodes' must be a list of node names, not '{value}'", ALL_NODES_HINT)
        message = "'nodes' must be a list of node names, or a mapping of labels"
        raise validation_error("wrong_type", message, "write [n1, n2], or {role: web}")

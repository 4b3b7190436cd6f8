"""The entries of the section `resources` of a cluster file."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, field_validator

from .fields.field_types import Name
from .loading.error_messages import validation_error

ALL_NODES_HINT = "omit 'nodes' to declare the resource on every node that has the class"


class DeclarationEntry(BaseModel):
    """A resource that should exist, with its wanted values."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    cls: str = Field(alias="class", description="Resource class.", examples=["Note"])
    nodes: list[Name] | None = Field(
        default=None, min_length=1, description="Node names. Default: all nodes that have the class."
    )
    values: dict[str, Any] = Field(
        description="The key and the wanted values, as for `covey resource define`.", examples=["{Name: shopping}"]
    )
    drift: Literal["correct", "report"] = Field(
        default="correct", description="Whether a later change of the resource is undone, or only reported."
    )

    @field_validator("nodes", mode="before")
    @classmethod
    def _refuse_all(cls, value: Any) -> Any:
        if value in ("all", "*"):
            raise validation_error("wrong_type", f"'nodes' must be a list of node names, not '{value}'", ALL_NODES_HINT)
        return value

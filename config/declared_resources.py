"""The entries of the section `resources` of a cluster file."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from .fields.field_types import Name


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

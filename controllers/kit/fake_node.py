"""A stand-in for `self.node` in tests without a daemon."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ..api.base import Member, Node, Resource
from ..schema.classes import resource_id
from ..schema.content import content_reference


@dataclass(frozen=True)
class FakeNode(Node):
    """A node whose cluster a test describes. Change `declarations` and `member_list` at any time."""

    declarations: list[Resource] = field(default_factory=list)
    member_list: list[Member] = field(default_factory=list)
    contents: dict[str, bytes] = field(default_factory=dict)

    def declare(self, class_name: str, /, *, key: Mapping[str, Any], **attributes: Any) -> Resource:
        """Add or replace a declaration, with values as the controller's code receives them."""
        resource = Resource(class_name, dict(key), resource_id(self.number, key), attributes)
        others = [each for each in self.declarations if (each.class_name, each.id) != (class_name, resource.id)]
        self.declarations[:] = [*others, resource]
        return resource

    def store(self, content: bytes | str) -> str:
        """Store a content, and return its reference."""
        data = content.encode() if isinstance(content, str) else content
        self.contents[content_reference(data)] = data
        return content_reference(data)

    def declared(self, class_name: str) -> list[Resource]:
        return [resource for resource in self.declarations if resource.class_name == class_name]

    def members(self) -> list[Member]:
        return list(self.member_list) or super().members()

    def content(self, reference: str) -> bytes:
        return self.contents[reference] if reference in self.contents else super().content(reference)

"""A stand-in for `self.node` in tests without a daemon."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from covey.controllers.api.base import Member, Node, Resource
from covey.controllers.schema.classes import resource_id
from covey.controllers.schema.content import content_reference


@dataclass(frozen=True)
class FakeNode(Node):
    """A stand-in for `self.node`, to pass as `node=` to `contract` or `check_controller`. All arguments are optional.

    `number`, `name` and `cluster` identify the node, and default to 1, "n1" and "test". `state` is the path of its
    state directory as a string. Without it, `data` is a temporary directory.

    `declarations` are the resources that `declared` returns, and `contents` maps references to the bytes that `content`
    returns; `declare` and `store` add to them. `member_list` is what `members` returns, and without it the node is
    alone. A test may change these three at any time.

    `reader` is a function from a class name to what `resources` returns, which fails without one. `token_reader` is a
    function that returns the `fencing_token`, which is otherwise 1.
    """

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

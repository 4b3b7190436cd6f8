"""What clients and nodes both know about the section `resources` of a cluster file. Pure: no I/O."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from covey.config.loading.findings import Problem, Severity
from covey.config.secrets.secret_text import PRIVATE_KEY_START
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, PACKAGE_CLASSES
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.content import MAX_CONTENT_BYTES

RESOURCES_SECTION = "resources"
DECLARATIONS_PREFIX = "/declared/"

ACTOR_NAME_PREFIX = "actor:"
"""Begins the name of an actor, which no real node can have. See `declared/model/actors.py`."""


TOO_LARGE = f"is larger than {MAX_CONTENT_BYTES // 1024} KiB"

PRIVATE_KEY_PATTERN = re.compile(PRIVATE_KEY_START.encode())


class Place(NamedTuple):
    """An attribute of the entry `name`. `holder` is the mapping that has it.

    That mapping is the one of `node` in the entry's `per_node`, or the entry's `values` if `node` is "".
    """

    name: str
    cls: str
    node: str
    attribute: str
    holder: dict[str, Any]

    @property
    def value(self) -> Any:
        """The attribute's value."""
        return self.holder[self.attribute]

    @property
    def source(self) -> str | None:
        """The path, if the value has the form `{source: PATH}`."""
        return self._text_under("source")

    @property
    def requirement(self) -> str | None:
        """The text, if the value has the form `{requirement: TEXT}`."""
        return self._text_under("requirement")

    @property
    def package_key(self) -> str:
        """Its key among the sources of an apply, if it has a package. No path has this form.

        A path is no key for a package, since one source gives different packages for different platforms.
        """
        return f"\0{self.name}\0{self.node}"

    @property
    def may_have_package(self) -> bool:
        """Whether it has a package, unless its class is a plugin's that only shares the name of a built-in one."""
        return self.cls in PACKAGE_CLASSES and self.attribute == PACKAGE_ATTRIBUTE

    def has_package(self, description: ClassDescription | None) -> bool:
        """Return whether it has a package, given the description of its class."""
        is_built_in = description is not None and description.controller == self.cls.lower()
        return self.may_have_package and is_built_in and attribute_type(description, self.attribute) == "content"

    def _text_under(self, key: str) -> str | None:
        if not isinstance(self.value, dict) or list(self.value) != [key]:
            return None
        text = self.value[key]
        return text if isinstance(text, str) else None

    def find_in(self, entries: Mapping[str, Any]) -> Any:
        """Return the value at the same place of other entries, or None."""
        return attributes_by_node(entries.get(self.name)).get(self.node, {}).get(self.attribute)

    def problem(self, message: str, hint: str = "", severity: Severity = "error") -> Problem:
        """Return a problem at this place of the file."""
        parent = ("per_node", self.node) if self.node else ("values",)
        return Problem((RESOURCES_SECTION, self.name, *parent, self.attribute), "refused", message, hint, severity)


def list_places(entries: Mapping[str, Any]) -> Iterator[Place]:
    """Yield every attribute of every entry. The entries may have any shape."""
    for name, entry in entries.items():
        for node, holder in attributes_by_node(entry).items():
            yield from (Place(name, str(entry.get("class")), node, attribute, holder) for attribute in holder)


def attributes_by_node(entry: Any) -> dict[str, dict[str, Any]]:
    """Return the attribute mappings of a declaration that has not been validated, skipping malformed ones.

    The mapping `values` is returned under the key "", and each mapping in `per_node` under its node's name.
    """
    if not isinstance(entry, dict):
        return {}
    by_node = {"": entry.get("values")}
    if isinstance(entry.get("per_node"), dict):
        by_node |= entry["per_node"]
    return {node: values for node, values in by_node.items() if isinstance(values, dict)}


def attribute_type(description: ClassDescription | None, name: str) -> str:
    """Return the type of an attribute, or "" if it is not known."""
    attribute = description and description.attribute(description.current_name(name))
    return attribute.type if attribute else ""


def controller_of(node_name: str) -> str:
    """Return the controller of an actor's name, or "" for the name of a real node."""
    return node_name.removeprefix(ACTOR_NAME_PREFIX) if node_name.startswith(ACTOR_NAME_PREFIX) else ""

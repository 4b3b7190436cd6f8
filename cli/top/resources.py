"""The table of resources on the screen of `covey top`."""

from collections.abc import Iterable
from typing import Any

from covey.bus.text.control_characters import one_line
from covey.cli.core.output import format_cell
from rich.text import Text

HIGHLIGHT = "bold yellow"

Resource = dict[str, Any]
"""An item of a sample's `resources`."""

Identity = tuple[str, str]
"""A resource's class and key, as text."""


class ResourceRows:
    """Remembers each resource's last change, because a sample marks a change only once."""

    def __init__(self) -> None:
        self._resources: dict[Identity, Resource] = {}
        self._last_changes: dict[Identity, list[str]] = {}  # The attributes' names; the newest change is first.

    def update(self, resources: Iterable[Resource]) -> None:
        """Take the resources of a new sample."""
        self._resources = {_identify(resource): resource for resource in resources}
        changes = {identity: each["changed"] for identity, each in self._resources.items() if each["changed"]}
        for identity, names in self._last_changes.items():
            if identity in self._resources:
                changes.setdefault(identity, names)
        self._last_changes = changes

    def with_last_changes(self) -> list[tuple[str, str, Text]]:
        """Return the resources that have changed, each with the attributes of its last change."""
        return [self._row(identity, names) for identity, names in self._last_changes.items()]

    def with_all_attributes(self) -> list[tuple[str, str, Text]]:
        """Return all resources, each with the attributes that are not in its key."""
        return [
            self._row(identity, [name for name in resource["attributes"] if name not in resource["key"]])
            for identity, resource in self._resources.items()
        ]

    def _row(self, identity: Identity, names: list[str]) -> tuple[str, str, Text]:
        resource = self._resources[identity]
        parts = []
        for name in names:
            value = format_cell(resource["attributes"].get(name))
            parts.append(Text(one_line(f"{name}={value}"), HIGHLIGHT if name in resource["changed"] else ""))
        return *identity, Text("  ").join(parts)


def _identify(resource: Resource) -> Identity:
    return resource["class"], " ".join(format_cell(value) for value in resource["key"].values())

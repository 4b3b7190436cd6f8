"""What a version of a plugin provides. It is stored with the version, so that later plans need not run its code."""

from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.dcm.node.cluster_queries import read_value
from covey.components.records.registry_keys import CONTENT_PREFIX

DESCRIPTIONS_PREFIX = CONTENT_PREFIX + "descriptions/"
"""For the reference of a manifest, the `PluginDescription` of each of its plugins that has been declared, by name."""


class PluginDescription(msgspec.Struct, frozen=True, kw_only=True):
    """The plugin of one name in one version of a package."""

    package: str
    version: str
    has_controller: bool = False
    classes: list[dict[str, Any]] = []
    sections: list[str] = []
    """The sections of the cluster file that its component serves."""
    settings_digest: str = ""
    """Identifies the entry of the section `controllers` that it has accepted, on which its classes may depend."""

    @property
    def label(self) -> str:
        """The package and its version, for messages."""
        return f"{self.package} {self.version}"

    @property
    def class_names(self) -> set[str]:
        """The names of its classes."""
        return {each["name"] for each in self.classes}


async def read_descriptions(bus: Client, reference: str) -> dict[str, PluginDescription]:
    """Return the stored descriptions of a package's plugins, by name."""
    value, _ = await read_value(bus, DESCRIPTIONS_PREFIX + reference)
    return msgspec.convert(value or {}, dict[str, PluginDescription])

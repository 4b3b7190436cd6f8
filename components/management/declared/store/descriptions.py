"""What a version of a plugin provides. It is stored with the version, so that later plans need not run its code."""

from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import PREFIX, Declaration
from covey.components.management.declared.model.packages import list_controllers
from covey.components.records.registry_keys import CONTENT_PREFIX
from covey.components.sections.service import read_stored
from covey.controllers.schema.classes import ClassDescription, from_wire

from .packages import list_packages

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
    stored = await read_stored(bus, DESCRIPTIONS_PREFIX + reference)
    # The key is the whole prefix, which leaves "".
    return msgspec.convert(stored.values.get("", {}), dict[str, PluginDescription])


async def fetch_shipped_classes(bus: Client) -> list[ClassDescription]:
    """Return the classes of the declared versions of all plugins, as far as a trial has shown them."""
    entries = (await read_stored(bus, PREFIX)).values
    classes: list[ClassDescription] = []
    for place in list_packages(entries):
        names = list_controllers(msgspec.convert(entries[place.name], Declaration))
        for name, description in (await read_descriptions(bus, place.value)).items():
            if name in names and description.settings_digest:  # Without a digest, the classes may be assumed.
                classes += map(from_wire, description.classes)
    return classes

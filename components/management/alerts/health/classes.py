"""The descriptions of the health classes, and which of them a plugin's class of the same name hides."""

from contextlib import suppress
from pathlib import Path

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import call_registry
from covey.components.resources.messages import PREFIX
from covey.components.resources.model.class_table import VersionTable
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.description import load_builtin_description
from covey.errors import CoveyError

LOOKUP_TIMEOUT_SECONDS = 2.0


def load_descriptions() -> dict[str, ClassDescription]:
    """Return the health classes by name. The first call uses blocking file I/O."""
    return {each.name: each for each in load_builtin_description(Path(__file__).with_name("health.yaml")).classes}


class HealthClasses:
    """The health classes that are in effect.

    Plugins could use these names before covey did. A plugin keeps its name while a node has its class or the registry
    has its resources, so that its conditions never apply to another class.
    """

    def __init__(self, bus: Client, versions: VersionTable, descriptions: dict[str, ClassDescription]) -> None:
        self.descriptions = descriptions
        self._bus = bus
        self._versions = versions
        self._hidden: set[str] = set()

    def available(self) -> list[str]:
        """Return the names that no plugin is known to use, without reading the registry."""
        self._hidden.update(cls for cls in HEALTH_CLASSES if self._versions.has_class(cls))
        return [cls for cls in HEALTH_CLASSES if cls not in self._hidden]

    async def includes(self, cls: str) -> bool:
        """Return whether a name stands for a health class. If the registry does not respond, the last result holds."""
        if cls not in HEALTH_CLASSES:
            return False
        with suppress(CoveyError):
            registry = call_registry(self._bus, timeout=LOOKUP_TIMEOUT_SECONDS)
            stored = await registry.ls(prefix=f"{PREFIX}{cls}/", limit=1, consistency="stale")
            self._hidden = self._hidden | {cls} if stored.items else self._hidden - {cls}
        return cls in self.available()

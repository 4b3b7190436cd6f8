"""A node's resource classes, with their owners, versions and dependencies.

A class belongs to the first controller that registers it. Built-in classes are reserved in advance. The owner named in
a description is not trusted.
"""

from collections.abc import Iterable

from covey.config.hints.suggestions import closest_match
from covey.errors import CycleError, PluginError, ResourceNotFound

from .classes import ClassDescription

Versions = dict[str, tuple[int, str, str]]
"""(version, fingerprint, controller) by class name, as exchanged between nodes."""

FILE_CLASS = "File"

YIELDING_CLASSES = ("App", FILE_CLASS, "Plugin")
"""Plugins could use these names before covey did, so they are not reserved, and a plugin that has one keeps it.

Each is the only class of the built-in controller whose name is the same in lower case.
"""


class Catalog:
    """Classes by name, each with its controller."""

    def __init__(self) -> None:
        self._classes: dict[str, tuple[str, ClassDescription]] = {}
        self._reserved: dict[str, str] = {}

    def reserve(self, versions: Versions) -> None:
        """Reserve classes for their controllers, so that no other package can register them first."""
        self._reserved = {name: controller for name, (_, _, controller) in versions.items()}

    def add(self, controller: str, classes: Iterable[ClassDescription]) -> None:
        """Replace a controller's classes.

        Raises PluginError if another controller owns one, or CycleError for a dependency cycle, and changes nothing.
        """
        new = {cls.name: (controller, cls) for cls in classes}
        for name in sorted(new):
            owner = self.owner(name) or self._reserved.get(name, "")
            if owner not in ("", controller):
                raise PluginError(
                    f"class {name} already belongs to the controller '{owner}'",
                    "a class has one controller: rename the class, or block one of the two",
                )
        previous = self._classes
        self._classes = {name: entry for name, entry in previous.items() if entry[0] != controller} | new
        cycle = self._find_cycle((controller,))
        if cycle:
            self._classes = previous
            raise CycleError(f"class dependency cycle: {' -> '.join(cycle)}")

    def owner(self, name: str) -> str:
        """Return the controller that owns a class, or ""."""
        return self._classes[name][0] if name in self._classes else ""

    def get(self, name: str) -> ClassDescription:
        """Return a class. Raises ResourceNotFound with the nearest name."""
        if name not in self._classes:
            match = closest_match(name, self._classes)
            known = f"known: {', '.join(sorted(self._classes)) or 'none'}"
            raise ResourceNotFound(f"there is no class '{name}'", f"did you mean {match}? {known}" if match else known)
        return self._classes[name][1]

    def awaited(self, controller: str) -> tuple[list[str], list[str]]:
        """Return the controllers this one depends on, and the required classes that are not yet registered."""
        dependencies = {
            depend
            for owner, description in self._classes.values()
            if owner == controller
            for depend in description.depends
        }
        owners = {self.owner(name) for name in dependencies} - {"", controller}
        return sorted(owners), sorted(name for name in dependencies if not self.owner(name))

    def versions(self) -> Versions:
        """Return the class versions to exchange with other nodes."""
        entries = sorted(self._classes.items())
        return {
            name: (description.version, description.fingerprint, controller)
            for name, (controller, description) in entries
        }

    def _find_cycle(self, path: tuple[str, ...]) -> tuple[str, ...]:
        """Extend a path of controllers to a dependency cycle through its first one. Return () if there is none."""
        for dependency in self.awaited(path[-1])[0]:
            if dependency == path[0]:
                return (*path, dependency)
            cycle = self._find_cycle((*path, dependency)) if dependency not in path else ()
            if cycle:
                return cycle
        return ()

"""A node's resource classes, with their owners, versions and dependencies.

A class belongs to the first controller that registers it. Built-in classes are reserved in advance. The owner named in
a description is not trusted.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...config.suggestions import closest_match
from ...errors import CycleError, PluginError, ResourceNotFound
from .classes import ClassDescription

Versions = dict[str, tuple[int, str, str]]
"""(version, fingerprint, controller) by class name, as exchanged between nodes."""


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
        new = {one.name: (controller, one) for one in classes}
        for name in sorted(new):
            owner = self.owner(name) or self._reserved.get(name, "")
            if owner not in ("", controller):
                raise PluginError(
                    f"class {name} already belongs to the controller '{owner}'",
                    "a class has one controller: rename the class, or block one of the two",
                )
        before = self._classes
        self._classes = {name: one for name, one in before.items() if one[0] != controller} | new
        circle = self._circle((controller,))
        if circle:
            self._classes = before
            raise CycleError(f"class dependency cycle: {' -> '.join(circle)}")

    def owner(self, name: str) -> str:
        """Return the controller that owns a class, or ""."""
        return self._classes[name][0] if name in self._classes else ""

    def get(self, name: str) -> ClassDescription:
        """Return a class. Raises ResourceNotFound with the nearest name."""
        if name not in self._classes:
            near = closest_match(name, self._classes)
            known = f"known: {', '.join(sorted(self._classes)) or 'none'}"
            raise ResourceNotFound(f"there is no class '{name}'", f"did you mean {near}? {known}" if near else known)
        return self._classes[name][1]

    def awaited(self, controller: str) -> tuple[list[str], list[str]]:
        """Return the controllers this one depends on, and the required classes that are not yet registered."""
        needed = {each for owner, one in self._classes.values() if owner == controller for each in one.depends}
        owners = {self.owner(each) for each in needed} - {"", controller}
        return sorted(owners), sorted(each for each in needed if not self.owner(each))

    def versions(self) -> Versions:
        """Return the class versions to exchange with other nodes."""
        found = sorted(self._classes.items())
        return {name: (one.version, one.fingerprint, controller) for name, (controller, one) in found}

    def _circle(self, way: tuple[str, ...]) -> tuple[str, ...]:
        """Return the way from its first controller back to it, if there is one."""
        for needed in self.awaited(way[-1])[0]:
            if needed == way[0]:
                return (*way, needed)
            found = self._circle((*way, needed)) if needed not in way else ()
            if found:
                return found
        return ()

"""Reads the classes of a controller as it is installed now. This imports it, so it runs in a short-lived process."""

from typing import Any

import msgspec
from covey.controllers.api.base import GROUP
from covey.controllers.runtime.binding import BoundController, bind
from covey.controllers.schema.classes import to_wire
from covey.plugins.manager import PluginManager


class InstalledClasses(msgspec.Struct, frozen=True):
    """A controller's classes, or why it cannot be loaded. `classes` is None if only its `describe()` knows them."""

    classes: list[dict[str, Any]] | None = None
    problem: str = ""


def read_installed_classes(request: str) -> InstalledClasses:
    """Return the classes of the controller called `request`. One that is not installed has none."""
    plugins = PluginManager()
    if not any(plugin.name == request for plugin in plugins.candidates(GROUP)):
        return InstalledClasses([])
    bound: list[BoundController] = []
    plugins.load(GROUP, only=[request], accept=lambda name, controller: bound.append(bind(name, controller)))
    if not bound:
        return InstalledClasses(problem=next(each.reason for each in plugins.status(GROUP) if each.name == request))
    return InstalledClasses(None if bound[0].describes else [to_wire(cls) for cls in bound[0].classes])

"""Tells the plugins that are only listed from those that the cluster ships."""

from collections.abc import Mapping
from typing import Any

from covey.controllers.schema.classes import ClassDescription

from .manifest import PACKAGE_ATTRIBUTE, PLUGIN_CLASS


def is_unshipped(description: ClassDescription, attributes: Mapping[str, Any]) -> bool:
    """Return whether a resource is a plugin that is built in or was installed with pip.

    For a declaration it does not exist: defining it ships a package, and it remains when that is undefined.
    """
    package = description.attribute(PACKAGE_ATTRIBUTE)
    if (description.name, description.controller) != (PLUGIN_CLASS, "plugin") or package is None:
        return False
    return package.type == "content" and attributes.get(PACKAGE_ATTRIBUTE) is None

"""The order between a shipped package and the declarations of its classes. Pure: no I/O.

A *package* is a declaration whose resource is code, such as a `Plugin`. It *provides* the classes of the controller
that it names. No declaration stores that relation: a class's description names its controller, and so does an actor.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from covey.controllers.packages.manifest import APP_CLASS, PACKAGE_ATTRIBUTE, PACKAGE_CLASSES, PLUGIN_CLASS
from covey.controllers.schema.classes import ClassDescription

from .actors import actor_name
from .declaration import Declaration
from .order import list_successors

NAME_ATTRIBUTE = "Name"
"""The key of a package, which is also the name of the controller that it brings."""


def is_package_class(description: ClassDescription) -> bool:
    """Return whether this is one of covey's own `PACKAGE_CLASSES`, and not a plugin's class with the same name."""
    package = description.attribute(PACKAGE_ATTRIBUTE)
    if description.name not in PACKAGE_CLASSES or package is None:
        return False
    return description.controller == description.name.lower() and package.type == "content"


def is_unshipped(description: ClassDescription | None, attributes: Mapping[str, Any] | None) -> bool:
    """Return whether a discovered resource is a plugin that pip has installed, which no declaration has brought."""
    if description is None or attributes is None:
        return False
    return is_package_class(description) and attributes.get(PACKAGE_ATTRIBUTE) is None


def with_app_defaults(entry: dict[str, Any], descriptions: Iterable[ClassDescription]) -> dict[str, Any]:
    """Return the entry of an app with the defaults that it omits, and any other entry as it is.

    An omitted attribute otherwise keeps its value, so that a rollback would leave a variable that a version has added.
    """
    for description in descriptions:
        if description.name == APP_CLASS and is_package_class(description):
            defaults = {each.name: each.default for each in description.attributes if each.has_default}
            return entry | {"values": defaults | entry["values"]}
    return entry


def list_controllers(package: Declaration) -> set[str]:
    """Return the controllers that a package names on any node. An app brings none, whatever its name is."""
    if package.cls != PLUGIN_CLASS:
        return set()
    all_values = (package.values, *package.per_node.values())
    return {str(values[NAME_ATTRIBUTE]) for values in all_values if NAME_ATTRIBUTE in values}


def find_packages_of_actors(declarations: Mapping[str, Declaration]) -> dict[str, set[str]]:
    """Return the packages that each declaration of an actor follows, if it follows any.

    These are the ones that bring the actor's controller, and those in the declaration's `after`.
    """
    packages = {name: each for name, each in declarations.items() if each.is_package and not each.tombstone}
    found: dict[str, set[str]] = {}
    for package_name, package in packages.items():
        actors = set(map(actor_name, list_controllers(package)))
        for name, each in declarations.items():
            if each.has_actor and (package_name in each.after or not actors.isdisjoint(each.nodes)):
                found.setdefault(name, set()).add(package_name)
    return found


def is_leaving_actor(previous: Declaration | None, wanted: Declaration) -> bool:
    """Return whether a declaration goes from an actor to the real nodes, because its class has `scope: node` now."""
    return previous is not None and previous.has_actor and not wanted.has_actor


def find_waiting_removals(declarations: Mapping[str, Declaration], unfinished: Collection[str]) -> set[str]:
    """Return the removals of packages, and those that follow them, if any other removal is `unfinished`.

    Only a node knows which classes a package provides, so any other removal may need its code.
    """
    removals = {name: each for name, each in declarations.items() if each.tombstone}
    packages = [name for name, each in removals.items() if each.is_package]
    last = list_successors({name: each.after for name, each in removals.items()}, packages)
    return set() if (removals.keys() - last).isdisjoint(unfinished) else last

"""Finds the classes that have the RPC handlers of a service."""

import inspect
import pkgutil
from importlib import import_module

PACKAGES = {
    "bus": ["bus"],
    "controller": ["controllers.runtime"],
    "covey-apps": ["components.apps"],
    "covey-queue": ["components.queue"],
    "dcm": [
        "components.dcm",
        "components.daemon",
        "components.management.cluster_file",
        "components.management.diagnostics",
    ],
    "resources": ["components.resources", "components.management.alerts", "components.management.declared"],
    "backups": ["components.management.backups"],
    "failover": ["components.management.failover"],
    "section": ["components.sections"],
}
"""Where a service's handlers are, unless that is the component of the same name."""


def modules_in(package):
    found = pkgutil.walk_packages(import_module(package).__path__, f"{package}.")
    return [import_module(each.name) for each in found if not each.name.endswith("__main__")]


def handler_classes(service):
    modules = [
        each for name in PACKAGES.get(service, [f"components.{service}"]) for each in modules_in(f"covey.{name}")
    ]
    classes = [(module, cls) for module in modules for cls in vars(module).values() if inspect.isclass(cls)]
    return [cls for module, cls in classes if cls.__module__ == module.__name__]

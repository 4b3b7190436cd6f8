"""The private hooks by which the features in `components/management/` join the processes of the core.

Unlike a plugin, a feature that fails is not set aside. The node would seem healthy, and enforce or report nothing.
"""

import sys
from contextlib import AbstractAsyncContextManager
from functools import cache
from importlib import import_module
from importlib.util import find_spec

import pluggy
from covey.errors import CoveyError

PACKAGE = "covey.components.management"

hookspec = pluggy.HookspecMarker("covey.management")
hookimpl = pluggy.HookimplMarker("covey.management")


@hookspec
def extend_dcm(host: object) -> None:
    """Add to a `DcmHost`, before the DCM serves requests."""


@hookspec
def extend_resources(host: object) -> None:
    """Add to a `ResourcesHost`, at the start of each run of the Resource Manager."""


@hookspec
def extend_test_cluster() -> AbstractAsyncContextManager[None]:  # type: ignore[empty-body]
    """Return a context in which the fixture `cluster` runs its nodes."""


def is_installed() -> bool:
    """Return whether the features are present, whether or not they can be imported."""
    return find_spec(PACKAGE) is not None


@cache
def load_hooks() -> pluggy.HookRelay:
    """Import the features, if they are present, and return their hooks. Raises CoveyError."""
    manager = pluggy.PluginManager("covey.management")
    manager.add_hookspecs(sys.modules[__name__])
    try:
        modules = import_module(PACKAGE).HOOK_MODULES if is_installed() else ()
        for name in reversed(modules):  # pluggy calls the last one first.
            manager.register(import_module(f"{PACKAGE}.{name}"))
        manager.check_pending()
    except Exception as error:
        message = f"covey's management features are installed, but cannot be loaded: {type(error).__name__}: {error}"
        raise CoveyError(message, "reinstall covey") from error
    return manager.hook

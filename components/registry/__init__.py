"""System Registry: the replicated store for the global configuration.

This module only declares the component, so it is cheap to import. `create` is loaded on first use.
"""

from typing import TYPE_CHECKING, Any

from covey.config.capabilities import SCOPED_REQUEST_IDS
from covey.plugins.hookspecs import Component, hookimpl

if TYPE_CHECKING:
    from .admin.bootstrap import create as create

__all__ = ["covey_component", "create"]


@hookimpl
def covey_component() -> Component:
    """Declare the registry. Its reads depend on no other component; its writes open last."""
    return Component(
        name="registry",
        summary="Stores the global configuration, durable and with one order of changes.",
        main="covey.components.registry.service:main",
        offers={
            "registry.log": (),
            "registry.reads": (),
            "registry.writes": ("registry.log", "groups"),
        },
        features=(SCOPED_REQUEST_IDS,),
    )


def __getattr__(name: str) -> Any:
    if name == "create":
        from .admin.bootstrap import create

        return create
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

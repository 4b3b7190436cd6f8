"""The Resource Manager, which supervises controllers and serves their resources across the cluster."""

from covey.plugins.hookspecs import Component, hookimpl


@hookimpl
def covey_component() -> Component:
    """Declare the Resource Manager."""
    return Component(
        name="resources",
        summary="manages resource controllers and stores discovered resources in the registry",
        main="covey.components.resources.service:main",
        offers={"resources": ("dcm.local", "registry.reads", "registry.writes", "groups")},
        data=("dcm", "registry"),
    )

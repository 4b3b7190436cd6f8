"""The Distributed Configuration Manager (DCM): cluster membership of a node and supervision of its components."""

from covey.bus.previous_release import EXPECTED_FEATURES
from covey.config.capabilities import PACKAGES, PEER_FEATURES
from covey.plugins.hookspecs import Component, hookimpl


@hookimpl
def covey_component() -> Component:
    """Declare the component."""
    return Component(
        name="dcm",
        summary="Configuration: starts and stops the components, defines nodes, checks identity at each join.",
        main="covey.components.daemon.dcm_service:main",
        offers={"dcm.local": (), "dcm.join": ("registry.reads",)},
        data=("registry",),
        features=(*EXPECTED_FEATURES, *PEER_FEATURES, PACKAGES),
    )

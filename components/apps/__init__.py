"""Supervises the processes of a node's apps. An optional component of covey's own, started once the node has an app.

Read `machine.py` for the rules. This module only declares the component, so that importing it is cheap.
"""

import covey

SERVICE = "covey-apps"


@covey.hookimpl
def covey_component() -> covey.Component:
    """Declare the component."""
    return covey.Component(
        name=SERVICE,
        summary="Keeps the node's apps running.",
        main=f"{__name__}.service:main",
        offers={SERVICE: ("dcm.local",)},
        data=("dcm",),
        # Nothing is stored there, because a key would start it on every node. The controller `app` wakes it.
        on_demand=f"/{SERVICE}/",
    )

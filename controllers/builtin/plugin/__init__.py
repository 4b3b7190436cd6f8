"""The `Plugin` controller: the plugins of this node, and the code of those that the cluster ships."""

from covey.controllers.api.base import Controller, Found


class Plugin(Controller):
    """Plugins of this node."""

    description = "plugin.yaml"

    def discover(self) -> list[Found]:
        """Return the plugins."""
        return []

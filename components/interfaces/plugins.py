"""The methods and results of `dcm` for plugins, their processes and the logs."""

from typing import Protocol


class PluginMethods(Protocol):
    """The handlers are in `components/dcm/rpc/`."""

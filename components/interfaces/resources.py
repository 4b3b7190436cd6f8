"""The methods and results of the service `resources`."""

from typing import Protocol

from ...bus.rpc.interface import Interface


class ResourcesMethods(Protocol):
    """The handlers are in `components/resources/`."""


call_resources = Interface("resources", ResourcesMethods)

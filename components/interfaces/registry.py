"""The methods and results of the service `registry`."""

from typing import Protocol

from ...bus.rpc.interface import Interface


class RegistryMethods(Protocol):
    """The handlers are in `components/registry/`."""


call_registry = Interface("registry", RegistryMethods)

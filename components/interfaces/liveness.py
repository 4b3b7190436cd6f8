"""The methods and results of the service `liveness`."""

from typing import Protocol

from ...bus.rpc.interface import Interface


class LivenessMethods(Protocol):
    """The handlers are in `components/liveness/`."""


call_liveness = Interface("liveness", LivenessMethods)

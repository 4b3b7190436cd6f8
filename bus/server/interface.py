"""The methods and results of the broker's service, `bus`."""

from typing import Protocol

from ..rpc.interface import Interface


class BrokerMethods(Protocol):
    """The handlers are in `broker_service.py`."""


call_broker = Interface("bus", BrokerMethods)

"""The methods and results of `dcm` for networks, subnetworks and addresses."""

from typing import Protocol


class NetworkMethods(Protocol):
    """The handlers are in `components/dcm/rpc/networks.py`."""

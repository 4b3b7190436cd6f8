"""The methods and results of `dcm` for the status and health of the cluster."""

from typing import Protocol


class HealthMethods(Protocol):
    """The handlers are in `components/dcm/rpc/`."""

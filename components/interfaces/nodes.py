"""The methods and results of `dcm` for nodes, clusters and registry servers."""

from typing import Protocol


class NodeMethods(Protocol):
    """The handlers are in `components/dcm/rpc/`."""

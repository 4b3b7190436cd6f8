"""The methods and results of `dcm` for the cluster file, its history and drift."""

from typing import Protocol


class ClusterFileMethods(Protocol):
    """The handlers are in `components/dcm/`."""

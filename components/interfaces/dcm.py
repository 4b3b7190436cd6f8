"""The methods of the service `dcm`, which are declared by topic."""

from typing import Protocol

from covey.bus.rpc.typed.interface import Interface

from .cluster_file import ClusterFileMethods
from .health import HealthMethods
from .hold import HoldMethods
from .networks import NetworkMethods
from .nodes import NodeMethods
from .plugins import PluginMethods


class DcmMethods(ClusterFileMethods, HealthMethods, HoldMethods, NetworkMethods, NodeMethods, PluginMethods, Protocol):
    """All methods of `dcm`."""


call_dcm = Interface("dcm", DcmMethods)

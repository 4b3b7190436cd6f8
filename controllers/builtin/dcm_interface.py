"""The methods of `dcm` that built-in controllers call. The layers above reach them through `call_dcm`."""

from typing import Protocol

from covey.bus.counters import TrafficCounters
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Result


class NetworkRow(Result, frozen=True):
    """A network with the names of its subnetworks, and the priorities that are set, by service."""

    name: str
    id: str
    subnets: list[str]
    priorities: dict[str, int]


class AddressRow(Result, frozen=True):
    """An address with its prefix length `mask`, and the number and name of its node."""

    id: str
    address: str
    mask: int
    node: int
    name: str
    subnet: str
    network: str


class NetworkQueries(Protocol):
    """The handlers are in `components/dcm/network_handlers.py`."""

    async def network_ls(self) -> list[NetworkRow]: ...
    async def network_traffic(self, *, number: int | None = ...) -> list[TrafficCounters]: ...
    async def address_ls(self, *, number: int | None = ...) -> list[AddressRow]: ...


query_networks = Interface("dcm", NetworkQueries)


class ShippedPlugin(Result, frozen=True):
    """A plugin that the cluster has shipped, with the reference and version of its package, and where that is."""

    name: str
    reference: str
    version: str
    directory: str


class ListedPlugin(Result, frozen=True):
    """A plugin of any origin. It has no `digest` if it is built in, and `pid` is 0 without a known process."""

    name: str
    version: str
    digest: str
    state: str
    pid: int
    unmet: list[str]
    is_only_shipped: bool
    """Whether the node would not have it without the cluster."""


class ShippingMethods(Protocol):
    """The handlers are `shipping.py` and `listing.py` in `components/daemon/hosting/`."""

    async def plugin_listing(self) -> list[ListedPlugin]: ...
    async def plugins_shipped(self) -> list[ShippedPlugin]: ...
    async def plugin_switch(self, *, name: str, reference: str | None) -> None: ...


call_shipping = Interface("dcm", ShippingMethods)

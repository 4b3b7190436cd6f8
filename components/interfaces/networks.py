"""The methods and results of `dcm` for networks, subnetworks and addresses.

The result of a change has `warnings` if some nodes could not confirm the new routes.
"""

from typing import Protocol

from covey.bus.rpc.typed.results import Maybe, Result
from covey.controllers.builtin.dcm_interface import AddressRow, NetworkQueries
from msgspec import UNSET, field


class ChangedNetwork(Result, frozen=True):
    """A network after a change."""

    name: str
    id: str
    priorities: dict[str, int]
    warnings: Maybe[list[str]] = UNSET


class RemovedNetwork(Result, frozen=True):
    """A network that was removed."""

    name: str
    warnings: Maybe[list[str]] = UNSET


class Choice(Result, frozen=True):
    """An address with the attributes that determine its rank."""

    address: str
    node: int
    subnet: str
    network: str
    priority: int | None
    hops: int
    local: bool
    node_name: Maybe[str] = UNSET


class Rejection(Result, frozen=True):
    """An address that is not tried, and why."""

    address: str
    reason: str


class AddressOrder(Result, frozen=True):
    """The addresses that a node tries for a service, in order, and those that it skips."""

    service: str
    from_: int = field(name="from")
    addresses: list[Choice]
    rejected: list[Rejection]
    from_name: Maybe[str] = UNSET


class Distance(Result, frozen=True):
    """The hops between two subnetworks: as measured (None if nothing replied), and as `known` to the cluster."""

    from_: str = field(name="from")
    to: str
    address: str
    hops: int | None
    known: int


class Subnet(Result, frozen=True):
    """A subnetwork. `hops` is keyed by prefix."""

    id: str
    name: str
    prefix: str
    network: str
    hops: dict[str, int]


class SubnetRow(Subnet, frozen=True):
    """A subnetwork with the number of its addresses. It is not `defined` if an address only implies it."""

    addresses: int
    defined: bool


class ChangedSubnet(Subnet, frozen=True):
    """A subnetwork after a change."""

    warnings: Maybe[list[str]] = UNSET


class RemovedSubnet(Result, frozen=True):
    """A subnetwork that was removed."""

    subnet: str
    warnings: Maybe[list[str]] = UNSET


class ChangedAddress(AddressRow, frozen=True):
    """An address after a change."""

    warnings: Maybe[list[str]] = UNSET


class RemovedAddress(Result, frozen=True):
    """An address that was removed."""

    address: str
    warnings: Maybe[list[str]] = UNSET


class NetworkMethods(NetworkQueries, Protocol):
    """The handlers are in `components/dcm/network_handlers.py`."""

    async def network_define(self, *, name: str, priorities: dict[str, int | None] | None = ...) -> ChangedNetwork: ...
    async def network_modify(self, *, name: str, new_name: str) -> ChangedNetwork: ...
    async def network_priority(self, *, name: str, priorities: dict[str, int | None]) -> ChangedNetwork: ...
    async def network_undefine(self, *, name: str) -> RemovedNetwork: ...
    async def network_explain(self, *, service: str, number: int | None = ...) -> AddressOrder: ...
    async def network_measure(self) -> list[Distance]: ...
    async def network_try(self, *, targets: list[str]) -> list[str]: ...
    async def subnet_ls(self) -> list[SubnetRow]: ...
    async def subnet_define(self, *, name: str, prefix: str, network: str = ...) -> ChangedSubnet: ...
    async def subnet_modify(
        self,
        *,
        subnet: str,
        name: str | None = ...,
        prefix: str | None = ...,
        network: str | None = ...,
        hops: dict[str, int] | None = ...,
    ) -> ChangedSubnet: ...
    async def subnet_undefine(self, *, subnet: str) -> RemovedSubnet: ...
    async def address_define(self, *, address: str, number: int, subnet: str | None = ...) -> ChangedAddress: ...
    async def address_modify(self, *, address: str, to: str) -> ChangedAddress: ...
    async def address_undefine(self, *, address: str) -> RemovedAddress: ...

"""The controller of class `Network`, with a fake bus that returns fixed responses."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from covey.components.dcm.network_handlers import NetworkHandlers
from covey.controllers.api.base import Node, Resource
from covey.controllers.builtin import network
from covey.controllers.schema.description import read_description
from covey.errors import NoService, ResourceNotFound, Timeout


def traffic_row(name: str, service: str, out: int) -> dict[str, Any]:
    counts = {"messages_out": out, "messages_in": 1, "bytes_out": 10 * out, "bytes_in": 20}
    return {"network": name, "service": service, **counts}


def address_row(node: int, address: str, name: str) -> dict[str, Any]:
    owner = {"node": node, "name": f"n{node}"}
    return {"id": address, "address": address, "mask": 16, **owner, "subnet": "s", "network": name}


ADDRESSES = [address_row(1, "10.1.0.1", "A"), address_row(1, "10.2.0.1", "default"), address_row(2, "10.3.0.2", "B")]
RESPONSES = {
    "address_ls": ADDRESSES,
    "network_traffic": [
        traffic_row("A", "registry", 3),
        traffic_row("A", "greeter", 4),
        traffic_row("default", "dcm", 9),
    ],
    "network_ls": [{"name": name, "id": name, "subnets": [], "priorities": {}} for name in ("A", "B", "default")],
}


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    topics: list[str] = []

    class Bus:
        async def call(self, service: str, verb: str, *, timeout: float, number: int = 0) -> Any:
            topics.append(f"{service}.{verb}")
            return [item for item in RESPONSES[verb] if not number or item["node"] == number]

    @asynccontextmanager
    async def connect(state: str) -> AsyncIterator[Bus]:
        assert state == "/where"
        yield Bus()

    monkeypatch.setattr(network, "connect", connect)
    return topics


async def test_networks_of_the_node_are_listed_with_their_traffic(calls: list[str]) -> None:
    controller = network.Network()
    controller.node = Node(1, "n1", "lab", "/where")

    found = [item async for item in controller.discover()]
    assert [(item.key["Name"], item.attributes["Addresses"]) for item in found] == [
        ("A", ["10.1.0.1/16"]),
        ("default", ["10.2.0.1/16"]),
    ]
    attributes = await controller.read(Resource("Network", {"Name": "A"}, "x"))
    assert (
        attributes["BytesOut"],
        attributes["MessagesIn"],
        attributes["RegistryBytesOut"],
        attributes["DcmBytesOut"],
    ) == (70, 2, 30, 0)
    idle = await controller.read(Resource("Network", {"Name": "B"}, "x"))
    assert set(idle.values()) == {0}
    with pytest.raises(ResourceNotFound):
        await controller.read(Resource("Network", {"Name": "gone"}, "x"))
    description, findings = read_description(Path(network.__file__).parent / "network.yaml")
    assert not findings and description is not None
    (declared,) = description.classes
    assert set(attributes) == {item.name for item in declared.attributes if item.kind == "dynamic"}

    assert calls.count("dcm.network_traffic") == 1, "reads in quick succession share one response"


async def test_a_component_that_does_not_respond_is_not_counted_as_zero() -> None:
    async def traffic(*responses: Any) -> Any:
        rpc = Mock(**{"is_remote.return_value": False, "local_node.bus.call": AsyncMock(side_effect=responses)})
        return msgspec.to_builtins(await NetworkHandlers(rpc, Mock(), Mock()).network_traffic())

    counted = [traffic_row("A", "dcm", 3)]
    assert await traffic(counted, NoService("not running"), []) == counted
    with pytest.raises(Timeout):
        await traffic(counted, Timeout("no response"), [])

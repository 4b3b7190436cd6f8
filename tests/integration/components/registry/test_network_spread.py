"""Thirty nodes spread their requests evenly over three registry servers at equal distance."""

from collections import Counter
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.components.dcm.definitions import NetworkTable, NodeDefinition
from covey.components.dcm.network.topology import Networks
from covey.components.registry.messages import Get
from covey.components.registry.runtime.forwarding import RequestRouter
from covey.errors import Unreachable

SERVERS = (1, 2, 3)
CLIENTS = range(101, 131)
NODES = {n: NodeDefinition(n, f"n{n}", "", "", (f"10.1.0.{n}/16",), 7400) for n in (*SERVERS, *CLIENTS)}


class Bus:
    """Records which node was called."""

    def __init__(self) -> None:
        self.called: list[int] = []

    async def call(self, service: str, verb: str, /, *, node: int, **given: Any) -> Any:
        if verb != "get.user":
            raise Unreachable("who leads is not asked here")
        self.called.append(node)
        return {"value": 1}


async def test_each_server_is_the_first_choice_of_ten_of_thirty_nodes() -> None:
    networks = Networks(NetworkTable(), NODES)

    async def first_called(client: int) -> int:
        addresses = [address for address in networks.all_addresses() if address.node in SERVERS]
        order = [choice.node for choice in networks.rank_addresses("registry", client, addresses)[0]]
        bus = Bus()
        engine = RequestRouter(bus, client, SERVERS, "c1")  # type: ignore[arg-type]
        engine.update_nodes(SERVERS, (), order)
        await engine.execute(Get("/app/a", "stale"), Request("client-1", client, Role.LOOK, budget=5.0))
        assert bus.called == order[:1]
        return bus.called[0]

    first_choices = Counter([await first_called(client) for client in CLIENTS])
    assert first_choices == dict.fromkeys(SERVERS, 10)

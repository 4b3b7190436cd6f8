"""Changes of the networks on three nodes with a virtual clock, while one of their two networks is down."""

from typing import Any

import pytest
from covey.bus.peers.dialer import JOIN_IDLE_TIMEOUT_SECONDS
from covey.bus.peers.endpoints import with_source
from covey.bus.peers.tcp_connection import TcpConnection
from covey.bus.transport.traffic import Traffic
from covey.errors import Refused
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]

pytestmark = pytest.mark.slow


def test_no_command_leaves_the_nodes_with_only_a_failed_network(cluster, clock, monkeypatch) -> None:
    first, second, _ = nodes = cluster(3)
    good, bad = first.call("dcm", "subnet_ls")
    addresses = {row["subnet"]: row["address"] for row in first.call("dcm", "address_ls", number=2)}
    failed = {row["address"] for row in first.call("dcm", "address_ls") if row["subnet"] == bad["name"]}
    first.call("dcm", "network_define", name="good")
    first.call("dcm", "network_define", name="unused", priorities={"registry": 0})
    first.call("dcm", "subnet_modify", subnet=good["prefix"], name="front", network="good")
    first.call("dcm", "network_priority", name="good", priorities={"bulk": 0}, timeout=60)
    version = first.call("dcm", "cluster_history")[-1]["version"]
    first.call("dcm", "network_priority", name="good", priorities={"bulk": None})
    monkeypatch.setattr(Traffic, "allows_outbound", lambda _, host: host not in failed)
    monkeypatch.setattr(Traffic, "is_cut", property(lambda _: True, lambda *_: None), raising=False)

    text = "covey: 1\nnetworks:\n  good: {priorities: {registry: 0}}\n"
    changes: list[tuple[str, dict[str, Any]]] = [
        ("cluster_apply", {"text": text, "plan": True}),
        ("cluster_apply", {"text": text}),
        ("cluster_rollback", {"version": version}),
        ("network_priority", {"name": "good", "priorities": {"liveness": 0}}),
        ("subnet_modify", {"subnet": "front", "network": "unused"}),
        ("address_undefine", {"address": addresses[good["name"]]}),
    ]
    before = first.call("dcm", "cluster_dump"), first.call("dcm", "address_ls")
    for method, arguments in changes:
        with pytest.raises(Refused, match=f"n1 cannot reach n2 at {addresses[bad['name']]} "):
            second.call("dcm", method, timeout=60, **arguments)
    assert (first.call("dcm", "cluster_dump"), first.call("dcm", "address_ls")) == before

    result = second.call("dcm", "network_priority", name="default", priorities={"registry": 0}, timeout=60)
    assert result == {"name": "default", "id": "default", "priorities": {"registry": 0}}
    clock.advance(2 * JOIN_IDLE_TIMEOUT_SECONDS)
    for node in nodes:
        node.call("registry", "put", key="/app/written", value=node.number)
        assert not [link for link in node.call("bus", "status")["links"] if "#" in link["peer"]]


def test_a_path_is_tried_from_its_own_source_address(cluster, monkeypatch) -> None:
    first, second = cluster(2)
    sources, connect = [], TcpConnection.connect

    def record_source(self: TcpConnection, context: Any, source: str) -> None:
        sources.append((self.host, source))
        connect(self, context, source)

    monkeypatch.setattr(TcpConnection, "connect", record_source)
    _, other_network, host, _ = (row["address"] for row in first.call("dcm", "address_ls"))
    port = second.call("dcm", "local")["nodes"][2]["port"]
    first.run(first.bus.call("bus", "traffic", node=with_source(f"{host}:{port}", "", other_network)))
    assert (host, other_network) in sources

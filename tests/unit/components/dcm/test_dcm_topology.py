"""The subnetwork and network of an address, and the address orders that follow from them."""

from covey.bus.messages import SubnetRoute
from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, NodeDefinition, SubnetDefinition
from covey.components.dcm.network.routes import compute_routes
from covey.components.dcm.network.topology import Networks, NodeAddress


def node(number: int, *addresses: str) -> NodeDefinition:
    return NodeDefinition(number, f"n{number}", f"machine-{number}", "", addresses, 7400)


def subnet(name: str, prefix: str, network: str) -> SubnetDefinition:
    return SubnetDefinition(name, name, prefix, network)


def table(networks: dict[str, dict[str, int]], *subnets: SubnetDefinition) -> NetworkTable:
    return NetworkTable(
        {name: NetworkDefinition(name, name, priorities) for name, priorities in networks.items()},
        {item.id: item for item in subnets},
    )


TWO = {1: node(1, "10.1.0.1/24", "10.2.0.1/24"), 2: node(2, "10.1.0.2/24", "10.2.0.2/24")}
A = subnet("a", "10.1.0.0/24", "A")
B = subnet("b", "10.2.0.0/24", "B")


def test_an_unmatched_address_gets_an_implicit_subnetwork_in_the_default_network() -> None:
    topology = Networks(table({}, A), {**TWO, 3: node(3, "fd00:5::3/64")})
    assert [(item.name, item.network) for item in topology.subnets()] == [
        ("10.2.0.0/24", "default"),
        ("a", "A"),
        ("fd00:5::/64", "default"),
    ]
    assert [item.name for item in topology.networks()] == ["default"], "A is in no table of networks here"
    assert topology.network_of("10.1.0.77/16") == "A", "the prefix of the subnetwork counts"


def test_the_longest_prefix_wins() -> None:
    topology = Networks(table({}, subnet("wide", "10.0.0.0/8", "W"), subnet("six", "fd00::/16", "S"), A), TWO)
    addresses = ("10.1.0.9/8", "10.1.1.9/8", "fd00:1::9/64", "192.168.0.1/24")
    assert [topology.network_of(item) for item in addresses] == ["A", "W", "S", "default"]


def test_hops_are_one_if_attached_else_as_configured_else_two() -> None:
    far = SubnetDefinition("far", "far", "10.9.0.0/24", "A", {A.prefix: 4})
    topology = Networks(table({}, A, B, far), TWO)
    assert [topology.hops(1, item) for item in (A, far, subnet("other", "10.8.0.0/24", "A"))] == [1, 4, 2]
    assert topology.hops(7, A) == 2, "an unknown node gets the default"


def test_addresses_are_ranked_by_priority_and_priority_zero_is_skipped() -> None:
    topology = Networks(table({"A": {"registry": 1}, "B": {"registry": 3}, "C": {"registry": 0}}, A, B), TWO)
    chosen, rejected = topology.rank_addresses("registry", 1, topology.all_addresses())
    assert [(item.address, item.priority, item.hops, item.local) for item in chosen] == [
        ("10.2.0.1", 3, 0, True),
        ("10.2.0.2", 3, 1, False),
        ("10.1.0.1", 1, 0, True),
        ("10.1.0.2", 1, 1, False),
    ]
    assert rejected == []
    never = Networks(table({"A": {"registry": 0}}, A, B), TWO)
    chosen, rejected = never.rank_addresses("registry", 1, [NodeAddress(2, item) for item in TWO[2].addresses])
    assert [item.address for item in chosen] == ["10.2.0.2"]
    assert [(item.address, "A" in item.reason) for item in rejected] == [("10.1.0.2", True)]


def test_moving_a_subnetwork_changes_the_path_of_all_its_addresses() -> None:
    nodes = {n: node(n, f"10.1.0.{n}/24", f"10.2.0.{n}/24") for n in range(1, 10)}
    networks = {"A": {"registry": 3}, "B": {"registry": 1}, "C": {"registry": 2}}
    for moved, first in ((B, "10.1.0."), (subnet("a", "10.1.0.0/24", "D"), "10.2.0.")):
        subnets = (A, moved) if moved is B else (moved, B)
        peers = compute_routes(Networks(table(networks, *subnets), nodes), 1).peers
        assert all(peer.lists["registry"][0].startswith(first) for peer in peers.values())


def test_only_services_with_a_different_order_get_their_own_list() -> None:
    networks = {"A": {"registry": 3, "groups": 2, "liveness": 0}, "B": {"registry": 1, "groups": 2}}
    routes = compute_routes(Networks(table(networks, A, B), TWO), 1)
    first, second = "10.1.0.2:7400", "10.2.0.2:7400"
    peer = routes.peers[2]
    assert peer.addresses == (second, first), "node 1 begins with number 1 of two"
    assert peer.lists == {"registry": (first, second), "liveness": (second,)}
    assert routes.paths == {
        "10.1.0.0/24": SubnetRoute("A", "10.1.0.1", ("liveness",)),
        "10.2.0.0/24": SubnetRoute("B", "10.2.0.1"),
    }


def test_a_remote_subnetwork_is_reached_from_the_local_address_in_its_network() -> None:
    behind = subnet("behind", "10.3.0.0/24", "B")
    nodes = {**TWO, 3: node(3, "10.3.0.3/24"), 4: node(4, "10.4.0.4/24")}
    paths = compute_routes(Networks(table({}, A, B, behind), nodes), 1).paths
    assert paths["10.3.0.0/24"] == SubnetRoute("B", "10.2.0.1")
    assert paths["10.4.0.0/24"] == SubnetRoute("default", ""), "in `default` the system decides"

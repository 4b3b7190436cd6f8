"""Allowed and refused changes of networks, subnetworks and addresses, with their messages."""

from collections.abc import Callable
from typing import Any

import pytest
from covey.components.dcm.definitions import NetworkTable, NodeDefinition
from covey.components.dcm.network import validation as changes
from covey.components.dcm.network.topology import Networks
from covey.components.dcm.network.transactions import parse_table, update_table
from covey.errors import AlreadyDefined, CoveyError, NotFound, Refused, UsageError

NODES = {
    number: NodeDefinition(number, f"n{number}", "", "", (f"10.1.0.{number}/16", f"10.2.0.{number}/16"), 7400)
    for number in (1, 2)
}


def apply_changes(*updates: Callable[[Networks], NetworkTable]) -> Networks:
    topology = Networks(NetworkTable(), NODES)
    for update in updates:
        topology = Networks(update(topology), NODES)
        changes.check_topology(topology)
    return topology


def fast(topology: Networks) -> NetworkTable:
    return changes.define_network(topology, "fast", "f" * 32, {"registry": 3})


def front(topology: Networks) -> NetworkTable:
    return changes.define_subnet(topology, "front", "s" * 32, "10.1.0.0/16", "fast")


def assign(subnet: str, network: str) -> Callable[[Networks], NetworkTable]:
    return lambda topology: changes.modify_subnet(topology, subnet, subnet[:8], {"network": network})


def disable(network: str, *services: str) -> Callable[[Networks], NetworkTable]:
    return lambda topology: changes.set_priorities(topology, network, dict.fromkeys(services, 0))


def test_renaming_a_network_keeps_its_subnetworks_and_priorities() -> None:
    topology = apply_changes(fast, front, lambda topology: changes.rename_network(topology, "fast", "quick"))
    assert [(item.name, item.network) for item in topology.subnets()] == [
        ("10.2.0.0/16", "default"),
        ("front", "quick"),
    ]
    assert topology.priority("registry", "quick") == 3
    assert topology.network_of("10.1.0.9/24") == "quick"


def test_an_implicit_subnetwork_becomes_explicit_when_it_is_assigned() -> None:
    topology = apply_changes(fast, assign("10.2.0.0/16", "fast"))
    assert topology.table.subnets["10.2.0.0"].name == "10.2.0.0/16"
    assert topology.network_of("10.2.0.1/16") == "fast"
    back = apply_changes(fast, assign("10.2.0.0/16", "fast"), assign("10.2.0.0/16", "default"))
    assert changes.undefine_subnet(back, "10.2.0.0/16").subnets == {}


def test_priorities_can_be_set_and_cleared() -> None:
    topology = apply_changes(
        fast, lambda topology: changes.set_priorities(topology, "fast", {"bulk": 0, "registry": None})
    )
    assert topology.table.networks["fast"].priorities == {"bulk": 0}
    assert changes.validate_priorities({"registry": 1, "bulk": None}, ("registry", "bulk")) == {
        "registry": 1,
        "bulk": None,
    }


def test_hop_counts_follow_a_changed_prefix() -> None:
    topology = apply_changes(
        fast, front, lambda topology: changes.modify_subnet(topology, "front", "", {"hops": {"10.2.0.0/16": 4}})
    )
    assert topology.table.subnets["s" * 32].hops == {"10.2.0.0/16": 4}
    topology = apply_changes(
        fast,
        front,
        lambda topology: changes.modify_subnet(topology, "10.2.0.0/16", "b" * 8, {"hops": {"front": 4}}),
        lambda topology: changes.modify_subnet(topology, "front", "", {"prefix": "10.1.0.0/17"}),
    )
    assert topology.table.subnets["b" * 8].hops == {"10.1.0.0/17": 4}


def wide(prefix: str) -> Callable[[Networks], NetworkTable]:
    return lambda topology: changes.define_subnet(topology, "wide", "w", prefix, "default")


REFUSED: list[tuple[str, type[CoveyError], str, list[Callable[[Networks], Any]]]] = [
    ("overlap", AlreadyDefined, r"front \(10.1.0.0/16\) and wide \(10.1.128.0/17\)", [
        fast, front, wide("10.1.128.0/17")]),
    ("overlap around", AlreadyDefined, "would overlap", [fast, front, wide("10.0.0.0/8")]),
    ("host bits", UsageError, "invalid subnetwork prefix", [wide("10.1.0.1/16")]),
    ("no bits", UsageError, "no prefix length", [wide("10.1.0.1")]),
    ("no prefix", UsageError, "invalid subnetwork prefix", [wide("front")]),
    ("the same name", AlreadyDefined, "network fast already", [fast, fast]),
    ("a number for a name", UsageError, "not a valid", [lambda now: changes.define_network(now, "12", "", {})]),
    ("unknown network", NotFound, "no network 'fats'", [fast, assign("10.1.0.0/16", "fats")]),
    ("unknown subnetwork", NotFound, "no subnetwork 'frnt'", [fast, front, assign("frnt", "fast")]),
    ("address outside", Refused, "outside its subnetwork", [fast, front, lambda now: changes.modify_subnet(
        now, "front", "", {"prefix": "10.1.7.0/24"})]),
    ("network in use", Refused, "in use by the subnetwork front", [
        fast, front, lambda now: changes.undefine_network(now, "fast")]),
    ("subnetwork in use", Refused, "2 addresses are in it", [
        fast, front, lambda now: changes.undefine_subnet(now, "front")]),
    ("nobody's subnetwork", Refused, "is implicit", [lambda now: changes.undefine_subnet(now, "10.1.0.0/16")]),
    ("default stays", Refused, "cannot be removed", [lambda now: changes.undefine_network(now, "default")]),
    ("core service nowhere", Refused, "registry could not reach n1", [disable("default", "registry")]),
    ("core service nowhere for a node", Refused, "liveness could not reach", [
        fast, front, assign("10.2.0.0/16", "fast"), disable("fast", "liveness")]),
    ("hops to itself", UsageError, "itself", [fast, front, lambda now: changes.modify_subnet(
        now, "front", "", {"hops": {"front": 1}})]),
]  # fmt: skip


@pytest.mark.parametrize(
    ("error", "pattern", "updates"), [case[1:] for case in REFUSED], ids=[case[0] for case in REFUSED]
)
def test_an_invalid_change_is_refused_with_a_hint(
    error: type[CoveyError], pattern: str, updates: list[Callable[[Networks], Any]]
) -> None:
    with pytest.raises(error, match=pattern) as raised:
        apply_changes(*updates)
    assert raised.value.hint or "multicast" in pattern, "the error has a hint"


def test_an_address_must_be_unique_and_in_its_subnetwork_and_the_last_one_stays() -> None:
    topology = apply_changes(fast, front)
    assert changes.add_address(topology, NODES[1], "10.1.0.7/16", "front")[-1] == "10.1.0.7/16"
    with pytest.raises(AlreadyDefined, match=r"10.1.0.2 belongs to n2 \(2\)"):
        changes.add_address(topology, NODES[1], "10.1.0.2/24")
    with pytest.raises(Refused, match="outside the subnetwork front"):
        changes.add_address(topology, NODES[1], "10.2.0.7/16", "front")
    assert changes.remove_address(NODES[1], "10.1.0.1") == ("10.2.0.1/16",)
    with pytest.raises(Refused, match="last address"):
        changes.remove_address(NodeDefinition(3, "n3", "", "", ("10.3.0.3/16",), 7400), "10.3.0.3")


@pytest.mark.parametrize(
    ("existing", "address", "refused"),
    [
        (("10.1.0.1/16",), "10.1.5.5/24", "10.1.5.0/24, would overlap 10.1.0.0/16"),
        (("10.1.5.5/24",), "10.1.0.1/16", "10.1.0.0/16, would overlap 10.1.5.0/24"),
        (("fd00::1/48",), "fd00::2/64", "fd00::/64, would overlap fd00::/48"),
        (("10.1.0.1/16", "10.1.5.5/24"), "10.1.5.6/24", None),  # the overlap already exists
        (("10.1.0.1/16",), "10.2.5.5/24", None),
        (("10.1.0.1/16",), "::a01:505/112", None),
        (("10.9.0.1/16",), "10.9.5.5/24", None),  # a defined subnetwork overrides the prefix length
    ],
)
def test_a_new_address_must_not_imply_an_overlapping_subnetwork(
    existing: tuple[str, ...], address: str, refused: str | None
) -> None:
    table = changes.define_subnet(Networks(NetworkTable(), {}), "back", "b", "10.9.0.0/16", "default")
    old, new = (
        Networks(table, {1: NodeDefinition(1, "n1", "", "", own, 7400)}) for own in (existing, (*existing, address))
    )
    if refused is None:
        changes.check_addresses(old, new)
        return
    with pytest.raises(Refused, match=refused) as raised:
        changes.check_addresses(old, new)
    assert "covey subnet define NAME" in (raised.value.hint or "")


def test_a_priority_needs_a_known_service_and_a_valid_number() -> None:
    known = ("registry", "bulk")
    with pytest.raises(UsageError, match="no service 'registy'") as raised:
        changes.validate_priorities({"registy": 3}, known)
    assert "registry" in (raised.value.hint or "")
    with pytest.raises(UsageError, match="invalid priority"):
        changes.validate_priorities({"bulk": -1}, known)


def test_a_table_update_writes_only_the_differences_and_reads_back_equal() -> None:
    old, new = apply_changes(fast).table, apply_changes(fast, front, assign("10.2.0.0/16", "fast")).table
    transaction = update_table(old, new, 17, {"changes": 4})
    assert transaction["compare"] == [{"key": "/cluster/networks", "mod_revision": 17}]
    written = {item["key"]: item["value"] for item in transaction["then"]}
    assert written.pop("/cluster/networks") == {"changes": 5}
    assert sorted(written) == ["/subnets/10.2.0.0", "/subnets/" + "s" * 32]
    networks = {item["key"]: item["value"] for item in update_table(NetworkTable(), old, 0, None)["then"]}
    read = parse_table([{"key": key, "value": value} for key, value in (networks | written).items()], 9)
    assert (read.networks, read.subnets, read.revision) == (new.networks, new.subnets, 9)
    gone = update_table(new, old, 18, {})["then"]
    assert [item["op"] for item in gone] == ["delete", "delete", "put"]

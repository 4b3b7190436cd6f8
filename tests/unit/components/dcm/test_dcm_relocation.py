"""Decisions about nodes whose addresses differ from their definitions."""

import itertools
from collections.abc import Collection, Sequence
from typing import Any

import msgspec
import pytest
from covey.components.dcm.definitions import NodeDefinition, to_builtins
from covey.components.dcm.network.relocation import (
    LOCATION_TTL_SECONDS,
    Location,
    Locations,
    addresses_to_add,
    likely_nodes,
    plan_relocation,
    wanted_addresses,
)
from covey.components.dcm.node_transactions import NodeEntry, index_items, node_key
from covey.config.adapter_selection import Selection

A, B, C, D = (f"10.0.0.{last}/24" for last in range(1, 5))


def node(number: int, *addresses: str) -> NodeDefinition:
    return NodeDefinition(number, f"db{number}", f"id{number}", f"d{number}", addresses, 7400, f"key{number}")


def location_of(number: int, *addresses: str) -> Location:
    return Location(number, f"d{number}", "boot", addresses, 7400)


class Registry:
    """The node entries and their index keys."""

    def __init__(self, *nodes: NodeDefinition) -> None:
        self.values: dict[str, Any] = self.items_for(nodes)

    @staticmethod
    def items_for(nodes: Sequence[NodeDefinition]) -> dict[str, Any]:
        return {
            key: value
            for definition in nodes
            for key, value in {node_key(definition.number): to_builtins(definition), **index_items(definition)}.items()
        }

    def nodes(self) -> list[NodeDefinition]:
        keys = sorted(key for key in self.values if key.startswith("/nodes/"))
        return [msgspec.convert(self.values[key], NodeDefinition) for key in keys]

    def record(self, own: Location, online: Collection[int] | None, *announced: Location) -> tuple[str, ...]:
        locations = Locations()
        for location in announced:
            locations.record(0.0, location)
        transaction, left_out = plan_relocation(
            [NodeEntry(definition, 1) for definition in self.nodes()], own, online, locations
        )
        if transaction:
            assert all(
                operation["mod_revision"] == (operation["key"] in self.values) for operation in transaction["compare"]
            )
            assert len({operation["key"] for operation in transaction["then"]}) == len(transaction["then"])
            for operation in transaction["then"]:
                self.values.pop(operation["key"], None)
                if operation["op"] == "put":
                    self.values[operation["key"]] = operation["value"]
        assert self.values == self.items_for(self.nodes()), "the index matches the entries"
        return left_out


@pytest.mark.parametrize(
    ("defined", "present", "absent", "appeared", "wanted"),
    [
        ([A], [B], [], [], [B]),
        ([A, B], [A], [], [], [A, B]),
        ([A, B], [A], [B], [], [A, B]),
        ([A, B], [C], [B], [], [C, B]),
        ([A], [A, B], [], [], [A]),
        ([A], [A, B], [], [B], [A, B]),
        ([A, B], ["10.0.0.1/16", C], [], [], [A, C]),
        ([A], [], [], [], [A]),
        ([A], ["127.0.1.1/8"], [], [], [A]),
        ([], [A], [], [], [A]),
    ],
)
def test_addresses_are_replaced_only_if_one_is_lost_and_another_gained(
    defined: list[str], present: list[str], absent: list[str], appeared: list[str], wanted: list[str]
) -> None:
    assert wanted_addresses(defined, Selection(tuple(present), (*present, *absent), {}), appeared) == tuple(wanted)


def test_only_awaited_addresses_and_those_in_a_subnet_of_the_cluster_are_added() -> None:
    tunnel, nodes = "10.8.0.2/24", [node(1, "10.1.0.1/24"), node(2, B)]
    after = Selection((A, tunnel), (A, tunnel), {})
    assert addresses_to_add(Selection((), (), {}), after, nodes) == {A}
    assert addresses_to_add(Selection((A,), (A,), {"wg0": "absent"}), after, nodes) == {tunnel}


def test_any_permutation_is_recorded_in_any_order() -> None:
    for addresses, order in itertools.product(
        itertools.permutations([A, B, C, D], 3), itertools.permutations(range(3))
    ):
        registry = Registry(node(1, A), node(2, B), node(3, C))
        locations = [location_of(number, address) for number, address in enumerate(addresses, 1)]
        for position in order:
            assert registry.record(locations[position], {1, 2, 3}, *locations) == ()
        assert [item.addresses for item in registry.nodes()] == [(item,) for item in addresses]


@pytest.mark.parametrize(("online", "announced"), [({2}, []), (None, []), ({1}, [location_of(2, B, C)])])
def test_an_address_in_use_is_not_taken(online: set[int] | None, announced: list[Location]) -> None:
    registry = Registry(node(1, A), node(2, B))
    assert registry.record(location_of(1, B), online, *announced) == (B,)
    assert registry.nodes() == [node(1, A), node(2, B)]
    assert registry.record(location_of(1, B, D), online, *announced) == (B,)
    assert registry.nodes() == [node(1, D), node(2, B)]


def test_the_address_of_a_node_that_is_down_is_taken() -> None:
    registry = Registry(node(1, A), node(2, B, C))
    assert registry.record(location_of(1, B), {1}) == ()
    assert registry.nodes() == [node(1, B), node(2, C)]


def test_an_earlier_definition_changes_nothing() -> None:
    registry = Registry(node(1, A))
    registry.record(Location(1, "earlier", "boot", (B,), 7400), {1})
    assert registry.nodes() == [node(1, A)]


def test_a_location_lasts_until_it_is_recorded_or_expires() -> None:
    for now, nodes, retained in (
        (LOCATION_TTL_SECONDS - 1, {1: node(1, A)}, True),
        (LOCATION_TTL_SECONDS, {1: node(1, A)}, False),
        (1, {1: node(1, B)}, False),
        (1, {1: msgspec.structs.replace(node(1, A), definition_id="new")}, False),
        (1, {}, False),
    ):
        locations = Locations()
        locations.record(0.0, location_of(1, B))
        locations.prune(now, nodes)
        assert bool(locations) == retained
        assert locations.moved(nodes) == ({1: node(1, B)} if retained else {})


def test_the_key_of_the_node_with_that_name_is_tried_first() -> None:
    nodes = [node(1, A), node(2, B), node(3, C), node(4, D)]
    assert likely_nodes("DB3.example.org", "10.0.0.2:7400", nodes, {1, 2, 3}) == [3, 2, 1]
    assert likely_nodes("db4", "10.9.9.9:7400", nodes, {1, 2}) == [4, 1, 2]

"""Applying changes to the configuration gives the same result as reading all of it."""

import random
from typing import Any

import msgspec
import pytest
from covey.components.client.registry.watch import RegistryBatch, RegistryChange
from covey.components.dcm.definitions import (
    NetworkDefinition,
    NetworkTable,
    NodeDefinition,
    SubnetDefinition,
    to_builtins,
)
from covey.components.dcm.network.routes import compute_routes, unaffected_peers
from covey.components.dcm.network.topology import Networks
from covey.components.dcm.node.cluster_queries import GlobalMirror
from covey.components.dcm.node.node_changes import NodeChanges
from covey.components.interfaces.registry import RegistryEntry
from covey.errors import Malformed

BASE = {"/cluster/definition": {"name": "lab", "id": "c"}, "/cluster/servers": {"servers": [1]}}


def node(number: int, host: int = 0) -> NodeDefinition:
    addresses = (f"10.1.{host}.{number}/16", f"10.2.{host}.{number}/16")
    return NodeDefinition(number, f"n{number}", f"id{number}", f"d{number}", addresses, 7400)


def mirror_of(items: dict[str, tuple[Any, int]], revision: int) -> GlobalMirror:
    return GlobalMirror("c", [RegistryEntry(key, value, at) for key, (value, at) in sorted(items.items())], revision)


def test_a_mirror_equals_a_new_read_even_if_batches_overlap() -> None:
    rng = random.Random(1)
    items = {key: (value, 1) for key, value in BASE.items()}
    mirror, events = mirror_of(items, 1), []
    for revision in range(2, 300):
        number = rng.randint(1, 12)
        key, value = rng.choice(
            [
                (f"/nodes/{number}", to_builtins(node(number, revision % 3))),
                (f"/cluster/revoked/{number}", {"number": number}),
                (f"/networks/net{number}", {"name": f"net{number}"}),
            ]
        )
        deleted = key in items and rng.random() < 0.4
        items[key] = (value, revision)
        if deleted:
            del items[key]
        kind, value = ("delete", None) if deleted else ("put", value)
        events.append(RegistryChange(kind, key, value, revision))
        mirror.apply(RegistryBatch(events[-3:], revision))
        mirror.apply(RegistryBatch(events[-9:-4], revision - 4))
        assert mirror.config() == mirror_of(items, revision).config()


def test_an_invalid_node_in_a_change_is_reported() -> None:
    mirror = mirror_of({key: (value, 1) for key, value in BASE.items()}, 1)
    mirror.apply(RegistryBatch([RegistryChange("put", "/nodes/2", {}, 2)], 2))
    with pytest.raises(Malformed):
        mirror.config()


def test_only_changed_nodes_are_listed_unless_one_was_removed_or_the_version_is_foreign() -> None:
    changes = NodeChanges("run")
    changes.update({1: node(1), 2: node(2)})
    first = changes.version
    assert changes.since(first) == []
    changes.update({1: node(1), 2: node(2, 1), 3: node(3)})
    assert changes.since(first) == [2, 3]
    assert [changes.since(version) for version in ("", "other/1", "run/x", "run/" + "9" * 5000)] == [None] * 4
    changes.update({1: node(1), 3: node(3)})
    assert (changes.since(first), changes.since(changes.version)) == (None, [])


def test_only_routes_that_a_change_does_not_affect_are_reused() -> None:
    old = Networks(NetworkTable(), {1: node(1), 2: node(2), 3: node(3)})
    fast = NetworkTable(
        {"fast": NetworkDefinition("fast", "f", {"registry": 5})},
        {"s": SubnetDefinition("s", "s", "10.2.0.0/16", "fast")},
    )
    one_address = msgspec.structs.replace(node(1), addresses=("10.2.0.1/16",))
    for new, reused in (
        (Networks(NetworkTable(revision=9), {1: node(1), 2: node(2), 3: node(3, 1), 4: node(4)}), [2]),
        (Networks(fast, old.nodes), []),
        (Networks(NetworkTable(), {**old.nodes, 1: one_address}), []),
    ):
        known = unaffected_peers(compute_routes(old, 1), old, new, 1)
        assert list(known) == reused
        assert compute_routes(new, 1, known) == compute_routes(new, 1)

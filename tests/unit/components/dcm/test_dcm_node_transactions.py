"""Concurrent defines, modifies and undefines with stale reads and repeated requests keep the registry consistent."""

import random
from typing import Any

import msgspec
import pytest
from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.node_transactions import NodeEntry
from support.dcm.define_world import Registry

NAMES, PORTS = ("web", "db", "mail"), (7400, 7500)


def random_node(rng: random.Random, serial: int) -> NodeDefinition:
    number = rng.randint(2, 4)
    address = f"127.1.0.{rng.randint(2, 4)}/16"
    name, port = rng.choice(NAMES), rng.choice(PORTS)
    return NodeDefinition(number, name, f"machine-{rng.randint(2, 4)}", f"{serial:032}", (address,), port)


def random_change(rng: random.Random) -> dict[str, Any]:
    """Return a change such as `node modify` or an identity replacement makes."""
    possible: list[dict[str, Any]] = [
        {"name": rng.choice(NAMES)},
        {"addresses": (f"127.1.0.{rng.randint(2, 4)}/16", f"127.2.0.{rng.randint(2, 4)}/16")},
        {"port": rng.choice(PORTS)},
        {"id": f"machine-{rng.randint(2, 4)}"},
    ]
    return rng.choice(possible)


class Actor:
    """A request that has read the registry earlier, and sends its transaction later, possibly twice."""

    def __init__(self, registry: Registry, rng: random.Random, serial: int) -> None:
        self.rng, self.request = rng, f"request-{serial}"
        read = list(registry.nodes())
        kind = rng.choice(("define", "modify", "modify", "undefine")) if read else "define"
        self.entry: NodeEntry | None = rng.choice(read) if read else None
        if kind == "define":
            node = random_node(rng, serial)
            same = [entry for entry in read if entry.definition.id == node.id]
            self.transaction = node_transactions.define(node, same)
        else:
            assert self.entry is not None
            transaction = (
                node_transactions.modify(self.entry, **random_change(rng))
                if kind == "modify"
                else node_transactions.undefine(self.entry)
            )
            self.transaction = transaction

    def send(self, registry: Registry) -> bool:
        results = {registry.txn(self.transaction, self.request) for _ in range(self.rng.randint(1, 2))}
        assert len(results) == 1, "a repeated request got two different results"
        return results.pop()[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_names_ids_and_addresses_stay_unique_despite_stale_requests(seed: int) -> None:
    rng, registry = random.Random(seed), Registry()
    waiting: list[Actor] = []
    done = 0
    for serial in range(120):
        waiting.append(Actor(registry, rng, serial))
        while len(waiting) > rng.randint(0, 4):
            actor = waiting.pop(rng.randrange(len(waiting)))
            if rng.random() < 0.1:
                # The actor crashed before it sent anything.
                continue
            done += actor.send(registry)
            registry.check()
            for entry in registry.nodes():
                assert registry.definition_state(entry.definition.definition_id) == "defined"
    assert done > 20


def test_a_modify_changes_only_its_node_and_needs_a_current_entry() -> None:
    registry = Registry()
    node = random_node(random.Random(1), 1)
    other = msgspec.structs.replace(
        node, number=9, name="other", id="machine-9", definition_id="9" * 32, addresses=("127.1.0.9/16",)
    )
    for definition in (node, other):
        assert registry.txn(node_transactions.define(definition))[0]
    entry = registry.entry(node.definition_id)
    assert entry is not None
    assert not registry.txn(node_transactions.modify(entry, name="other"))[0]
    assert registry.txn(node_transactions.modify(entry, name="new", port=7999))[0]
    registry.check()
    changed = registry.entry(node.definition_id)
    assert changed is not None
    assert changed.definition == msgspec.structs.replace(node, name="new", port=7999)
    assert not registry.txn(node_transactions.modify(entry, name="late"))[0]
    assert registry.txn(node_transactions.undefine(changed))[0]
    assert not registry.txn(node_transactions.modify(changed, name="after its end"))[0]
    assert [remaining.definition for remaining in registry.nodes()] == [other]

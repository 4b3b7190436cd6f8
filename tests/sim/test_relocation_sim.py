"""The decisions of `relocation` under seeded interleavings, with lost messages, stale reads and restarts.

The `Relocator` that drives them in a daemon does I/O, so a small model stands in for it. How it finds its peers is
tested in network namespaces.
"""

from collections.abc import Iterator
from random import Random

import pytest
from covey.components.dcm.network.relocation import Location, Locations, plan_relocation
from covey.components.dcm.node_transactions import index_items
from support.dcm.define_world import Registry, node

NODES = (1, 2, 3)
SEEDS = range(60)
LOSS, RESTART = 0.3, 0.03


def address(last: int) -> str:
    return f"127.1.0.{last}/16"


class World:
    """Node N is defined with address N, and has returned with `new_addresses[N]`."""

    def __init__(self, seed: int, new_addresses: dict[int, int]) -> None:
        self.seed, self.random, self.now = seed, Random(seed), 0.0
        self.registry = Registry(*map(node, NODES))
        self.own = {n: Location(n, node(n).definition_id, "boot", (address(new_addresses[n]),), 7400) for n in NODES}
        self.online = {n for n in NODES if new_addresses[n] == n}
        self.known = {n: Locations() for n in NODES}
        self.daemons = {n: self.daemon(n) for n in NODES}

    def daemon(self, number: int) -> Iterator[None]:
        """Announce and record a location. Other nodes may run at each `yield`."""
        own = self.own[number]
        self.known[number] = known = Locations()
        while True:
            for peer in NODES:
                if self.random.random() > LOSS:
                    self.known[peer].record(self.now, own)
                yield
            self.online.add(number)
            entries = self.registry.nodes()
            known.prune(self.now, {entry.definition.number: entry.definition for entry in entries})
            yield
            view = set(self.online) if self.random.random() > LOSS else None
            transaction, _ = plan_relocation(entries, own, view, known)
            yield
            if transaction and self.random.random() > LOSS:
                self.registry.txn(transaction)
                self.check_index()

    def run(self, expected: dict[int, int], at_least: int = 0) -> None:
        """Run until the registry has the `expected` addresses, and for `at_least` steps."""
        for step in range(2000):
            if step >= at_least and self.recorded() == {n: (address(last),) for n, last in expected.items()}:
                return
            self.now += self.random.expovariate(1.0)
            number = self.random.choice(NODES)
            if self.random.random() < RESTART:
                self.daemons[number] = self.daemon(number)
            next(self.daemons[number])
        pytest.fail(f"seed {self.seed}: the registry has {self.recorded()}, not {expected}")

    def recorded(self) -> dict[int, tuple[str, ...]]:
        return {entry.definition.number: entry.definition.addresses for entry in self.registry.nodes()}

    def check_index(self) -> None:
        """No two nodes share an address, and the index has exactly the keys of the definitions."""
        expected = [pair for entry in self.registry.nodes() for pair in index_items(entry.definition).items()]
        indexes = ("/index/node-", "/addresses/")
        stored = {key: value for key, (value, _) in self.registry.data.items() if key.startswith(indexes)}
        assert len(expected) == len(stored) and dict(expected) == stored, f"seed {self.seed}"


def test_one_node_returns_with_a_new_address() -> None:
    for seed in SEEDS:
        new_addresses = {1: 1, 2: 2, 3: 9}
        World(seed, new_addresses).run(new_addresses, at_least=100)


@pytest.mark.slow
def test_all_nodes_return_with_new_or_exchanged_addresses() -> None:
    for seed in SEEDS:
        for lasts in ((4, 5, 6), (2, 3, 1), (2, 1, 4), (3, 4, 2)):
            new_addresses = dict(zip(NODES, lasts, strict=True))
            World(seed, new_addresses).run(new_addresses, at_least=100)


def test_a_node_that_returns_with_the_address_of_an_online_node_does_not_get_it() -> None:
    for seed in SEEDS:
        world = World(seed, {1: 1, 2: 2, 3: 1})
        revision = world.registry.revision
        world.run({1: 1, 2: 2, 3: 3}, at_least=100)
        assert world.registry.revision == revision, f"seed {seed}"

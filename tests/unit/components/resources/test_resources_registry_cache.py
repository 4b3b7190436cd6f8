"""Applying transactions to a model registry gives exactly what was discovered, and writes nothing else."""

from typing import Any

import pytest
from covey.components.resources.local.registry_cache import Backlog, Resource, StoredResources, Transaction
from hypothesis import given
from hypothesis import strategies as st

NODE = 1
CLASSES = ("Disk", "Fan")


def resource(cls: str, slot: int, model: str) -> Resource:
    return Resource(cls, f"{NODE}-{slot}", {"Slot": slot}, {"Model": model}, 1)


def transaction_for(
    stored: StoredResources, classes: Any, resources: dict[str, Resource], at: str
) -> Transaction | None:
    backlog = Backlog(NODE)
    for entry in resources.values():
        backlog.put(entry)
    backlog.pending_sweep = (classes, at)
    return stored.next_transaction(backlog, resources)


@st.composite
def discoveries(draw: st.DrawFn) -> dict[str, Resource]:
    slots = st.tuples(st.sampled_from(CLASSES), st.integers(0, 5))
    resources = draw(st.dictionaries(slots, st.sampled_from("AB")))
    return {entry.path: entry for entry in (resource(cls, slot, model) for (cls, slot), model in resources.items())}


class ModelRegistry:
    """A registry: values with the revision of their last change, and transactions that compare."""

    def __init__(self) -> None:
        self.revision = 0
        self.items: dict[str, tuple[Any, int]] = {}

    def put(self, key: str, value: Any) -> None:
        self.revision += 1
        self.items[key] = (value, self.revision)

    def listed(self) -> list[tuple[str, Any, int]]:
        return [(key, *entry) for key, entry in sorted(self.items.items())]

    def apply(self, transaction: Any) -> bool:
        if any(self.items.get(key, (None, 0))[1] != revision for key, revision in transaction.compare):
            return False
        self.revision += 1
        self.items.update({key: (value, self.revision) for key, value in transaction.puts})
        return True

    def existing(self, node: int = NODE) -> dict[str, Any]:
        return {key: value for key, (value, _) in self.items.items() if value["node"] == node and not value["gone"]}


@pytest.mark.slow
@given(st.lists(discoveries(), max_size=6), st.lists(st.tuples(st.integers(0, 5), st.booleans()), max_size=6))
def test_the_registry_converges_to_each_discovery_despite_other_writers(
    rounds: list[dict[str, Resource]], interference: list[Any]
) -> None:
    model = ModelRegistry()
    model.put("/resources/Disk/2-0", {**resource("Disk", 0, "A").value(2), "id": "2-0"})
    stored = StoredResources(NODE, model.listed())
    ever_stored: set[str] = set()
    for number, resources in enumerate(rounds):
        if number < len(interference) and interference[number][1]:
            # Another writer changes one of this node's keys, so the comparison fails and the cache is reloaded.
            overwritten = resource("Disk", interference[number][0], "Z")
            model.put(overwritten.path, overwritten.value(NODE))
            ever_stored.add(overwritten.path)
        transaction = transaction_for(stored, CLASSES, resources, f"round {number}")
        before = dict(model.items)
        if transaction is not None and model.apply(transaction):
            stored.apply_committed(transaction, model.revision)
            assert all(before.get(key, (None, 0))[0] != value for key, value in transaction.puts)
        stored = StoredResources(NODE, model.listed()) if dict(model.items) != _as_dict(stored) else stored
        retry = transaction_for(stored, CLASSES, resources, f"round {number} again")
        if retry is not None:
            assert model.apply(retry)
            stored.apply_committed(retry, model.revision)
        ever_stored |= set(resources)
        assert model.existing() == {path: entry.value(NODE) for path, entry in resources.items()}
        assert {key for key, (value, _) in model.items.items() if value["node"] == NODE} == ever_stored, (
            "nothing is deleted"
        )
        assert transaction_for(stored, CLASSES, resources, "later") is None, "an unchanged discovery writes nothing"
    assert set(model.existing(2)) == {"/resources/Disk/2-0"}


def _as_dict(stored: StoredResources) -> dict[str, Any]:
    return dict(stored._items)


@pytest.mark.slow
@given(discoveries(), discoveries())
def test_a_controller_touches_only_its_own_classes(first: dict[str, Resource], second: dict[str, Resource]) -> None:
    model = ModelRegistry()
    stored = StoredResources(NODE)
    for resources in (first, second):
        disks = {path: entry for path, entry in resources.items() if entry.cls == "Disk"}
        transaction = transaction_for(stored, ("Disk",), disks, "now")
        if transaction is not None:
            assert all(key.startswith("/resources/Disk/") for key, _ in transaction.puts)
            assert model.apply(transaction)
            stored.apply_committed(transaction, model.revision)


def test_since_is_kept_while_a_resource_stays_gone() -> None:
    model = ModelRegistry()
    stored = StoredResources(NODE)
    disk = resource("Disk", 0, "A")
    for resources, at in (({disk.path: disk}, "t1"), ({}, "t2"), ({}, "t3")):
        transaction = transaction_for(stored, CLASSES, resources, at)
        if transaction is not None:
            assert model.apply(transaction)
            stored.apply_committed(transaction, model.revision)
    assert model.items[disk.path][0]["since"] == "t2"


def test_a_malformed_stored_value_is_overwritten_with_a_revision_check() -> None:
    stored = StoredResources(NODE, [("/resources/Disk/1-0", "junk", 7), ("/resources/Disk/1-1", {"node": 1}, 8)])
    disk = resource("Disk", 0, "A")
    transaction = transaction_for(stored, CLASSES, {disk.path: disk}, "now")
    assert transaction is not None
    assert transaction.compare == ((disk.path, 7),)

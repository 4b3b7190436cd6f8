"""A mirror keeps what it cannot decode apart from what was deleted."""

import pytest
from covey import RegistryMirror
from covey.components.client.registry.watch import RegistryBatch, RegistryChange
from covey.components.interfaces.registry import RegistryEntry
from covey.errors import Malformed


def change(value, revision, kind="put"):
    return RegistryBatch([RegistryChange(kind, "/a/x", value, revision)], revision)


@pytest.mark.parametrize("batch", [change("text", 2), RegistryBatch.of_entries([RegistryEntry("/a/x", "text", 2)], 2)])
def test_an_undecodable_value_is_reported_and_the_previous_one_stays(batch):
    mirror = RegistryMirror("/a/", int)
    mirror.apply(change(1, 1))
    assert mirror.apply(batch) == {"x"}
    assert (mirror.values, list(mirror.problems)) == ({"x": 1}, ["x"])
    with pytest.raises(Malformed):
        mirror.require_decoded()
    mirror.apply(change(None, 3, "delete"))
    assert (mirror.values, mirror.problems) == ({}, {})


def test_an_older_change_does_not_undo_a_listing():
    mirror = RegistryMirror("/a/", int)
    mirror.apply(RegistryBatch.of_entries([RegistryEntry("/a/x", 5, 5), RegistryEntry("/b/x", 0, 4)], 5))
    mirror.apply(change(1, 1))
    assert mirror.values == {"x": 5}

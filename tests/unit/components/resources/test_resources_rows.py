"""The rows of `resource ls` and `resource show`."""

from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.registry import RegistryEntry
from covey.components.resources.model.rows import add_values, find_row, stored_rows
from covey.components.resources.peers import DynamicValues
from covey.controllers.schema.key_notation import key_text


def item(node: int, slot: Any, gone: bool = False, **attributes: Any) -> RegistryEntry:
    value = {
        "class": "Disk",
        "id": f"{node}-{slot}",
        "key": {"Slot": slot},
        "node": node,
        "attributes": attributes,
        "version": 1,
        "gone": gone,
    }
    return RegistryEntry(f"/resources/Disk/{node}-{slot}", {**value, "since": "t"} if gone else value, 1)


def test_rows_are_sorted_by_node_and_key_with_numbers_in_numeric_order() -> None:
    items = [item(2, 1), item(1, 10), item(1, 9), item(1, "x"), item(1, True)]
    rows = stored_rows(items)
    assert [(row.node, row.key["Slot"]) for row in rows] == [(1, True), (1, 9), (1, 10), (1, "x"), (2, 1)]


def test_a_stored_row_has_the_documented_fields() -> None:
    (row,) = stored_rows([item(1, 0, Model="A")])
    assert msgspec.to_builtins(row) == {
        "class": "Disk",
        "id": "1-0",
        "key": {"Slot": 0},
        "node": 1,
        "attributes": {"Slot": 0, "Model": "A"},
        "age_s": None,
    }


def test_gone_resources_are_listed_only_on_request() -> None:
    items = [item(1, 0), item(1, 1, gone=True)]
    assert [row.id for row in stored_rows(items)] == ["1-0"]
    gone = stored_rows(items, gone=True)[1]
    assert (gone.gone, gone.since) == (True, "t")


def test_rows_are_filtered_by_node_and_malformed_values_are_skipped() -> None:
    items = [item(1, 0), item(2, 0), RegistryEntry("/resources/Disk/x", "junk", 1)]
    assert [row.id for row in stored_rows(items, node=2)] == ["2-0"]


def test_dynamic_values_are_added_only_to_rows_of_the_responding_node() -> None:
    rows = stored_rows([item(1, 0, Model="A"), item(2, 0, Model="B")])
    add_values(rows, 2, [DynamicValues(id="2-0", attributes={"Used": 5}, age_s=1.5, reason="")])
    add_values(rows, 2, [DynamicValues(id="1-0", attributes={"Used": 9}, age_s=1.5, reason="")])
    assert [row.attributes for row in rows] == [{"Slot": 0, "Model": "A"}, {"Slot": 0, "Model": "B", "Used": 5}]
    assert [row.age_s for row in rows] == [None, 1.5]


def test_a_key_is_formatted_as_comma_separated_values() -> None:
    assert key_text({"MountPoint": "/var"}) == "/var"
    assert key_text({"Bus": 0, "Up": True}) == "0,true"


def test_a_row_is_found_by_key_or_id() -> None:
    rows = stored_rows([item(1, 0), item(1, 1)])
    assert [find_row(rows, "Disk", key, NodeNames()).id for key in ("1", "1-1", "Slot=1")] == ["1-1"] * 3


def test_an_ambiguous_key_names_its_nodes() -> None:
    rows = stored_rows([item(1, 0), item(2, 0)])
    names = NodeNames()
    names.learn([{"number": 1, "name": "web"}])
    with pytest.raises(errors.Ambiguous, match="nodes web, 2") as caught:
        find_row(rows, "Disk", "0", names)
    assert caught.value.hint.endswith("--node web")


def test_an_existing_resource_is_preferred_to_a_gone_one() -> None:
    rows = stored_rows([item(1, 0, gone=True), item(2, 0)], gone=True)
    assert find_row(rows, "Disk", "0", NodeNames()).node == 2
    assert find_row(rows[:1], "Disk", "0", NodeNames()).gone is True


def test_an_unknown_key_lists_the_available_ones() -> None:
    rows = stored_rows([item(1, slot) for slot in range(7)])
    with pytest.raises(errors.ResourceNotFound, match="available: 0, 1, 2, 3, 4, …"):
        find_row(rows, "Disk", "9", NodeNames())
    with pytest.raises(errors.ResourceNotFound, match="no Disk resources exist"):
        find_row([], "Disk", "9", NodeNames())

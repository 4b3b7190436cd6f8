"""What `covey tap --payload` makes of values, by the descriptions of their classes."""

from __future__ import annotations

from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture.record import Record
from covey.cli.tap.payload import Payloads

GPU: dict[str, Any] = {
    "name": "Gpu",
    "version": 2,
    "attributes": [
        {"name": "Slot", "type": "uint32"},
        {"name": "Memory", "type": "uint64", "unit": "By"},
        {"name": "Load", "type": "float64", "unit": "%"},
        {"name": "Busy", "type": "duration"},
        {"name": "Temperatures", "type": "float64", "unit": "Cel", "many": True},
    ],
    "actions": [
        {
            "name": "Cool",
            "arguments": [{"name": "For", "type": "duration"}],
            "result": [{"name": "Drop", "type": "float64", "unit": "K"}],
        }
    ],
}
OLD = {**GPU, "version": 1, "attributes": [{"name": "Memory", "type": "uint64", "unit": "bit/s"}], "nodes": [2]}
PLACE = {"class": "Gpu", "id": "1-a", "key": {"Slot": 0}}
GIB = 1 << 30


def message(topic: str, body: Any, kind: str = "reply", source: str = "controllers@1", number: int = 7) -> Record:
    asker = "resources@1"
    way = (asker, "controller.gpu") if kind == "request" else (source, asker)
    data = codec.encode_item(body)
    return Record(1.0, 1, "out", kind, *way, topic, number, "", len(data), data)


@pytest.fixture
def payloads() -> Payloads:
    made = Payloads()
    assert made.needs_classes
    made.add_classes([GPU])
    return made


def test_an_answer_is_read_by_the_class_that_was_asked_for(payloads: Payloads) -> None:
    payloads.read(message("controller.gpu.read", {"cls": "Gpu", "key": {"Slot": 0}}, "request"))
    values = {"Memory": 8 * GIB, "Load": 12.5, "Busy": 7020.0, "Temperatures": [40.0, 41.5], "Fan": 3}
    found = payloads.read(message("controller.gpu.read", {"attributes": values, "findings": []}))
    assert found.text == (
        "Gpu v2: attributes: {Memory: 8 GiB, Load: 12.5 %, Busy: 1h57m, Temperatures: [40 Cel, 41.5 Cel], Fan: 3}, "
        "findings: []"
    )
    assert (found.data["attributes"], found.classes, found.problem) == (values, {"Gpu": 2}, "")


def test_what_an_action_takes_and_gives(payloads: Payloads) -> None:
    asked = {"cls": "Gpu", "key": {"Slot": 0}, "name": "Cool", "arguments": {"For": 90.0}}
    assert "arguments: {For: 1m30s}" in payloads.read(message("controller.gpu.action", asked, "request")).text
    assert "result: {Drop: 4.5 K}" in payloads.read(message("controller.gpu.action", {"result": {"Drop": 4.5}})).text
    change = {"change": {"what": "run", "cls": "Gpu", "id": "1-a", "values": {"For": 60.0}, "action": "Cool"}}
    assert "values: {For: 1m}" in payloads.read(message("resources.change_local", change, "request")).text


def test_several_resources_stand_one_below_the_other(payloads: Payloads) -> None:
    rows = [{**PLACE, "node": node, "attributes": {"Memory": node * GIB}} for node in (1, 2)]
    found = payloads.read(message("resources.ls", {"items": rows, "warnings": []}, source="resources@1"))
    assert found.text.splitlines() == [
        "Gpu v2: warnings: []",
        "    items:",
        "      {class: Gpu, id: 1-a, key: {Slot: 0}, node: 1, attributes: {Memory: 1 GiB}}",
        "      {class: Gpu, id: 1-a, key: {Slot: 0}, node: 2, attributes: {Memory: 2 GiB}}",
    ]


def test_each_nodes_values_are_read_by_its_own_variant(payloads: Payloads) -> None:
    payloads.add_classes([{**GPU, "nodes": [1]}, OLD])
    for node, shown in ((1, "1 kB"), (2, "1 kbit/s")):
        row = {**PLACE, "node": node, "attributes": {"Memory": 1000}}
        found = payloads.read(message("resources.show", row, source="resources@1"))
        assert found.classes == {"Gpu": 3 - node}
        assert ("Memory: 1000 B" if node == 1 else f"Memory: {shown}") in found.text


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"class": "Tpu"}, "no class description for Tpu of node 3; raw: "),
        ({"version": 9}, "no class description for Gpu v9 of node 3 (known: v2); raw: "),
    ],
)
def test_a_class_or_version_that_nobody_described_is_named_with_its_node(
    payloads: Payloads, more: dict[str, Any], said: str
) -> None:
    row = {**PLACE, "node": 3, "attributes": {"Memory": GIB}, **more}
    found = payloads.read(message("resources.show", row, source="resources@1"))
    assert found.text.startswith(said) and f"Memory: {GIB}" in found.text
    assert said.startswith(found.problem) and found.data["attributes"] == {"Memory": GIB}
    assert payloads.needs_classes, "somebody may have described it meanwhile"


def test_what_is_no_resource_is_left_as_it_is(payloads: Payloads) -> None:
    order = {"cls": "economy", "values": {"Memory": GIB}}
    found = payloads.read(message("tickets.order", order))
    assert (found.text, found.problem) == (f"cls: economy, values: {{Memory: {GIB}}}", "")
    value = {**PLACE, "version": 2, "node": 1, "attributes": {"Memory": GIB}}
    for key, shown in (("/app/mine", f"Memory: {GIB}"), ("/resources/Gpu/1-a", "Memory: 1 GiB")):
        found = payloads.read(message("registry.get", {"key": key, "value": value}))
        assert shown in found.text and not found.problem, "what people keep may look like a resource"
    packed = message("registry.message", codec.encode_item({"type": "Vote", "epoch": 3}))
    assert payloads.read(packed).text == "type: Vote, epoch: 3"


def test_what_nests_too_deeply_is_counted_and_the_tap_goes_on(payloads: Payloads) -> None:
    data = b"\x81\xa1a" * 600 + b"\x01"
    found = payloads.read(Record(1.0, 1, "in", "request", "c@1", "registry", "registry.put", 1, "", len(data), data))
    assert found.problem and found.data.startswith("81 a1 61")

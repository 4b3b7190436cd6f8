"""`covey tap --payload` formats resource values according to their class descriptions."""

from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture.record import Record
from covey.bus.text.node_names import NodeFormatter
from covey.cli.tap.model.payload import Payloads
from support.bus.samples import NAMES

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
OLD_GPU = {**GPU, "version": 1, "attributes": [{"name": "Memory", "type": "uint64", "unit": "bit/s"}], "nodes": [2]}
RESOURCE = {"class": "Gpu", "id": "1-a", "key": {"Slot": 0}}
GIB = 1 << 30


def message(topic: str, body: Any, kind: str = "reply", source: str = "controllers@1", number: int = 7) -> Record:
    caller = "resources@1"
    route = (caller, "controller.gpu") if kind == "request" else (source, caller)
    data = codec.encode_item(body)
    return Record(1.0, 1, "out", kind, *route, topic, number, "", len(data), data)


@pytest.fixture
def payloads() -> Payloads:
    decoder = Payloads(NodeFormatter(NAMES))
    assert decoder.needs_classes
    decoder.add_classes([GPU])
    return decoder


def test_reply_is_formatted_by_the_class_of_its_request(payloads: Payloads) -> None:
    payloads.read(message("controller.gpu.read", {"cls": "Gpu", "key": {"Slot": 0}}, "request"))
    values = {"Memory": 8 * GIB, "Load": 12.5, "Busy": 7020.0, "Temperatures": [40.0, 41.5], "Fan": 3}
    payload = payloads.read(message("controller.gpu.read", {"attributes": values, "findings": []}))
    assert payload.text == (
        "Gpu v2: attributes: {Memory: 8 GiB, Load: 12.5 %, Busy: 1h57m, Temperatures: [40 Cel, 41.5 Cel], Fan: 3}, "
        "findings: []"
    )
    assert (payload.data["attributes"], payload.classes, payload.problem) == (values, {"Gpu": 2}, "")


def test_action_arguments_and_results_have_units(payloads: Payloads) -> None:
    request = {"cls": "Gpu", "key": {"Slot": 0}, "name": "Cool", "arguments": {"For": 90.0}}
    assert "arguments: {For: 1m30s}" in payloads.read(message("controller.gpu.action", request, "request")).text
    assert "result: {Drop: 4.5 K}" in payloads.read(message("controller.gpu.action", {"result": {"Drop": 4.5}})).text
    change = {"change": {"what": "run", "cls": "Gpu", "id": "1-a", "values": {"For": 60.0}, "action": "Cool"}}
    assert "values: {For: 1m}" in payloads.read(message("resources.change_local", change, "request")).text


def test_multiple_resources_are_printed_one_per_line(payloads: Payloads) -> None:
    rows = [{**RESOURCE, "node": node, "attributes": {"Memory": node * GIB}} for node in (1, 2)]
    payload = payloads.read(message("resources.ls", {"items": rows, "warnings": []}, source="resources@1"))
    assert payload.text.splitlines() == [
        "Gpu v2: warnings: []",
        "    items:",
        '      {class: "Gpu", id: "1-a", key: {Slot: 0}, node: 1, attributes: {Memory: 1 GiB}}',
        '      {class: "Gpu", id: "1-a", key: {Slot: 0}, node: 2, attributes: {Memory: 2 GiB}}',
    ]


def test_each_nodes_values_are_read_by_its_own_variant(payloads: Payloads) -> None:
    payloads.add_classes([{**GPU, "nodes": [1]}, OLD_GPU])
    for node, expected in ((1, "1 kB"), (2, "1 kbit/s")):
        row = {**RESOURCE, "node": node, "attributes": {"Memory": 1000}}
        payload = payloads.read(message("resources.show", row, source="resources@1"))
        assert payload.classes == {"Gpu": 3 - node}
        assert ("Memory: 1000 B" if node == 1 else f"Memory: {expected}") in payload.text


@pytest.mark.parametrize(
    ("overrides", "prefix"),
    [
        ({"class": "Tpu"}, "no class description for Tpu of node n2; raw: "),
        ({"version": 9}, "no class description for Gpu v9 of node n2 (known: v2); raw: "),
    ],
)
def test_undescribed_class_or_version_is_reported_with_its_node(
    payloads: Payloads, overrides: dict[str, Any], prefix: str
) -> None:
    row = {**RESOURCE, "node": 3, "attributes": {"Memory": GIB}, **overrides}
    payload = payloads.read(message("resources.show", row, source="resources@1"))
    assert payload.text.startswith(prefix) and f"Memory: {GIB}" in payload.text
    assert prefix.startswith(payload.problem) and payload.data["attributes"] == {"Memory": GIB}
    assert payloads.needs_classes, "the class may have been described in the meantime"


def test_other_payloads_are_left_unchanged(payloads: Payloads) -> None:
    order = {"cls": "economy", "values": {"Memory": GIB}}
    payload = payloads.read(message("tickets.order", order))
    assert (payload.text, payload.problem) == (f'cls: "economy", values: {{Memory: {GIB}}}', "")
    value = {**RESOURCE, "version": 2, "node": 1, "attributes": {"Memory": GIB}}
    for key, expected in (("/app/mine", f"Memory: {GIB}"), ("/resources/Gpu/1-a", "Memory: 1 GiB")):
        payload = payloads.read(message("registry.get", {"key": key, "value": value}))
        assert expected in payload.text and not payload.problem, "user data may resemble a resource"
    packed = message("registry.message", codec.encode_item({"type": "Vote", "epoch": 3}))
    assert payloads.read(packed).text == 'type: "Vote", epoch: 3'


def test_deeply_nested_payload_is_shown_as_hex(payloads: Payloads) -> None:
    data = b"\x81\xa1a" * 600 + b"\x01"
    payload = payloads.read(Record(1.0, 1, "in", "request", "c@1", "registry", "registry.put", 1, "", len(data), data))
    assert payload.problem and payload.data.startswith("81 a1 61")

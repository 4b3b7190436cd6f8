"""Description format 3 marks counters, without changing what nodes must agree on."""

import json
from pathlib import Path

import pytest
from covey.controllers.schema.classes import ClassDescription, from_wire, restore_types, to_wire
from covey.controllers.schema.conformance import check_reported
from covey.controllers.schema.description import load_description, read_description

FIXTURES = Path(__file__).resolve().parents[2] / "upgrade" / "fixtures" / "6645589"

QUEUE = """\
covey: 3
controller: queue
classes:
  Queue:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Sent: {type: uint64, kind: dynamic, counter: true}
"""


def load(directory: Path, text: str) -> ClassDescription:
    (directory / "queue.yaml").write_text(text)
    return load_description(directory / "queue.yaml").classes[0]


def test_the_mark_reaches_peers_and_keeps_the_fingerprint(tmp_path: Path) -> None:
    marked = load(tmp_path, QUEUE)
    unmarked = load(tmp_path, QUEUE.replace("covey: 3", "covey: 2").replace(", counter: true", ""))
    assert [attribute.counter for attribute in from_wire(to_wire(marked)).attributes] == [False, True]
    assert marked.fingerprint == unmarked.fingerprint


def test_a_class_can_keep_the_rules_of_format_1(tmp_path: Path) -> None:
    assert check_reported(load(tmp_path, QUEUE), {"Sent": None})[1]
    lenient = load(tmp_path, QUEUE + "    format: 1\n")
    assert lenient.attributes[1].counter and check_reported(lenient, {"Sent": None}) == ({"Sent": None}, [])


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        (QUEUE.replace("covey: 3", "covey: 1"), ["needs_format_3"]),
        (QUEUE.replace("covey: 3", "covey: 2"), ["needs_format_3"]),
        (QUEUE.replace("covey: 3", "covey: 2") + "    format: 1\n", ["needs_format_3", "needs_format_3"]),
        (QUEUE.replace("counter: true", "optional: true") + "    format: 1\n", ["needs_format_2"]),
        (QUEUE.replace("uint64", "timestamp"), ["bad_constraint"]),
        (QUEUE.replace("type: string", "type: uint32, counter: true"), ["bad_key_attribute"]),
    ],
)
def test_a_misplaced_mark_is_refused(tmp_path: Path, text: str, codes: list[str]) -> None:
    (tmp_path / "queue.yaml").write_text(text)
    description, findings = read_description(tmp_path / "queue.yaml")
    assert description is None
    assert [finding.code for finding in findings] == [f"description.{code}" for code in codes]


def test_format_2_is_unchanged_since_the_release() -> None:
    """The release wrote description_2.json."""
    released = json.loads((FIXTURES / "description_2.json").read_text())
    (cls,) = load_description(FIXTURES / "description_2.yaml").classes
    assert json.loads(json.dumps(to_wire(cls))) == restore_types(released["wire"])
    assert cls.fingerprint == released["fingerprint"]

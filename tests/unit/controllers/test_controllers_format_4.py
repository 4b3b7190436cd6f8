"""Description format 4: the deadline and role of changes, unordered lists, and values of any type."""

import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.controllers.schema.classes import ClassDescription, from_wire, restore_types, to_wire
from covey.controllers.schema.conformance import check_reported, checked_changes
from covey.controllers.schema.description import load_description, read_description
from covey.controllers.schema.queries import ClassDetails
from covey.errors import BadAttribute

FIXTURES = Path(__file__).parent / "fixtures"

USER = """\
covey: 4
controller: users
classes:
  User:
    version: 1
    key: [Name]
    change_deadline: 1m
    change_role: admin
    attributes:
      Name: {type: string, kind: persistent}
      Groups: {type: [string], kind: persistent, writable: true, unordered: true}
      Variables: {type: map, values: any, kind: persistent, writable: true}
"""


def load(directory: Path, text: str = USER) -> ClassDescription:
    (directory / "users.yaml").write_text(text)
    return load_description(directory / "users.yaml").classes[0]


def test_types_that_are_labelled_as_strings_are_restored(tmp_path: Path) -> None:
    user = load(tmp_path)
    assert (user.change_deadline, user.change_role) == (60.0, "admin")
    labelled = re.sub(
        r'"type":"(any|content)"', r'"type":"string","real_type":"\1"', msgspec.json.encode(user).decode()
    )
    assert "real_type" in labelled
    details = msgspec.json.decode(labelled, type=ClassDetails)
    assert details.to_description() == from_wire(to_wire(user)) == user


@pytest.mark.parametrize("text", ["change_deadline: 1m", "change_role: admin", ", unordered: true"])
def test_each_key_enters_the_fingerprint(tmp_path: Path, text: str) -> None:
    assert load(tmp_path).fingerprint != load(tmp_path, USER.replace(text, "")).fingerprint


def test_an_unordered_list_is_sorted_for_callers_and_controllers(tmp_path: Path) -> None:
    user, normal = load(tmp_path), {"Groups": ["adm", "www"]}
    assert checked_changes(user, {"Groups": "www,adm"}, as_text=True) == normal
    assert check_reported(user, {"Groups": ("www", "adm")}) == (normal, [])


def test_any_keeps_the_types_of_json(tmp_path: Path) -> None:
    user, values = load(tmp_path), {"Variables": {"a": [1, "1", 1.5, True, None, {"b": {}}]}}
    assert checked_changes(user, values, as_text=True) == values
    assert checked_changes(user, {"Variables": "a=4,b=c"}, as_text=True) == {"Variables": {"a": 4, "b": "c"}}


@pytest.mark.parametrize("value", [b"x", float("nan"), 2**64, {1: 2}, json.loads("[" * 20 + "]" * 20)])
def test_any_refuses_what_cannot_be_stored(tmp_path: Path, value: Any) -> None:
    with pytest.raises(BadAttribute):
        checked_changes(load(tmp_path), {"Variables": {"a": value}})


@pytest.mark.parametrize(
    ("old", "new", "codes"),
    [
        ("covey: 4", "covey: 3", ["needs_format_4"] * 4),
        ("[string]", "string", ["bad_constraint"]),
        ("Name: {type: string", "Name: {type: any", ["bad_key_attribute"]),
    ],
)
def test_a_misplaced_key_is_refused(tmp_path: Path, old: str, new: str, codes: list[str]) -> None:
    (tmp_path / "users.yaml").write_text(USER.replace(old, new))
    description, findings = read_description(tmp_path / "users.yaml")
    assert description is None
    assert [finding.code for finding in findings] == [f"description.{code}" for code in codes]


def test_format_3_is_unchanged() -> None:
    recorded = json.loads((FIXTURES / "format_3.json").read_text())
    (cls,) = load_description(FIXTURES / "format_3.yaml").classes
    assert json.loads(json.dumps(to_wire(cls))) == restore_types(recorded["wire"])
    assert cls.fingerprint == recorded["fingerprint"]

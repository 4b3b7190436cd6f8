"""Description format 5: the scope and the settle time of a class, and attributes that are given only at creation."""

import json
from pathlib import Path

import pytest
import yaml
from covey.controllers.builtin.exec.description import inline_format, read_inline_classes
from covey.controllers.schema.classes import ClassDescription, from_wire, restore_types, to_wire
from covey.controllers.schema.description import load_description, read_description

FIXTURES = Path(__file__).parent / "fixtures"

DATABASE = """\
covey: 5
controller: databases
classes:
  Database:
    version: 1
    key: [Name]
    scope: cluster
    settle: 30s
    attributes:
      Name: {type: string, kind: persistent}
      Encoding: {type: string, kind: persistent, optional: true, create_only: true}
"""
NEW_KEYS = ["scope: cluster", "settle: 30s", ", create_only: true"]


def load(directory: Path, text: str = DATABASE) -> ClassDescription:
    (directory / "databases.yaml").write_text(text)
    return load_description(directory / "databases.yaml").classes[0]


def test_the_keys_reach_peers_without_the_scope_of_health_classes(tmp_path: Path) -> None:
    database = load(tmp_path)
    sent = to_wire(database)
    assert (sent["cluster_scoped"], sent["settle"], sent["attributes"][1]["create_only"]) == (True, 30.0, True)
    assert "scope" not in sent
    assert from_wire(sent) == database


def test_default_values_are_not_sent(tmp_path: Path) -> None:
    text = DATABASE.replace("cluster", "node").replace("30s", "0s").replace("create_only: true", "create_only: false")
    sent = to_wire(load(tmp_path, text))
    assert not {"cluster_scoped", "settle"} & sent.keys()
    assert "create_only" not in sent["attributes"][1]


@pytest.mark.parametrize("text", NEW_KEYS)
def test_each_key_enters_the_fingerprint(tmp_path: Path, text: str) -> None:
    assert load(tmp_path).fingerprint != load(tmp_path, DATABASE.replace(text, "")).fingerprint


@pytest.mark.parametrize(
    ("old", "new", "codes"),
    [
        *(("covey: 5", f"covey: {older}", ["needs_format_5"] * 3) for older in (2, 3, 4)),
        ("optional: true", "writable: true", ["bad_constraint"]),
        ("persistent, optional", "dynamic, optional", ["bad_constraint"]),
        ("kind: persistent}", "kind: persistent, create_only: true}", ["bad_key_attribute"]),
        ("settle: 30s", "replication: synchronous", ["bad_constraint"]),
    ],
)
def test_a_misplaced_key_is_refused(tmp_path: Path, old: str, new: str, codes: list[str]) -> None:
    (tmp_path / "databases.yaml").write_text(DATABASE.replace(old, new))
    description, findings = read_description(tmp_path / "databases.yaml")
    assert description is None
    assert [finding.code for finding in findings] == [f"description.{code}" for code in codes]


def test_inline_exec_classes_get_format_5_if_they_need_it(tmp_path: Path) -> None:
    classes = yaml.safe_load(DATABASE)["classes"]
    classes["Database"]["exec"] = {"discover": ["true"]}
    assert inline_format(classes) == 5
    assert read_inline_classes(classes, tmp_path)[1] == []


def test_format_4_is_unchanged() -> None:
    recorded = json.loads((FIXTURES / "format_4.json").read_text())
    (cls,) = load_description(FIXTURES / "format_4.yaml").classes
    assert json.loads(json.dumps(to_wire(cls))) == restore_types(recorded["wire"])
    assert cls.fingerprint == recorded["fingerprint"]

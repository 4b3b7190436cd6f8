"""Description format 6: a class whose removals precede its creations."""

import json
from pathlib import Path

import yaml
from covey.controllers.builtin.exec.description import inline_format, read_inline_classes
from covey.controllers.schema.classes import from_wire, restore_types, to_wire
from covey.controllers.schema.description import load_description, read_description

FORMAT_5 = Path(__file__).parent / "fixtures" / "format_5.yaml"
WITH_REPLACE = FORMAT_5.read_text() + "    replace: remove_first\n"


def test_replace_reaches_peers_and_enters_the_fingerprint(tmp_path: Path) -> None:
    (tmp_path / "new.yaml").write_text(WITH_REPLACE.replace("covey: 5", "covey: 6"))
    (cls,) = load_description(tmp_path / "new.yaml").classes
    assert from_wire(to_wire(cls)).removes_first
    assert cls.fingerprint != load_description(FORMAT_5).classes[0].fingerprint


def test_replace_is_refused_in_an_older_format(tmp_path: Path) -> None:
    (tmp_path / "old.yaml").write_text(WITH_REPLACE)
    assert [finding.code for finding in read_description(tmp_path / "old.yaml")[1]] == ["description.needs_format_6"]


def test_inline_exec_classes_get_format_6_if_they_need_it(tmp_path: Path) -> None:
    classes = yaml.safe_load(WITH_REPLACE)["classes"]
    classes["Database"]["exec"] = {"discover": ["true"]}
    assert inline_format(classes) == 6
    assert read_inline_classes(classes, tmp_path)[1] == []


def test_format_5_is_read_as_by_release_0_6_0() -> None:
    recorded = json.loads(FORMAT_5.with_suffix(".json").read_text())
    (cls,) = load_description(FORMAT_5).classes
    assert json.loads(json.dumps(to_wire(cls))) == restore_types(recorded["wire"])
    assert cls.fingerprint == recorded["fingerprint"]

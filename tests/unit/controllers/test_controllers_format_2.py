"""Description format 2: its errors, its values in each direction, and what stays the same for format 1."""

import json
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import covey
import jsonschema
import msgspec
import pytest
import yaml
from covey.bus.capture.redaction import Redaction
from covey.cli.core.output import Table, align_table
from covey.cli.resource.class_text import class_text
from covey.components.resources.local.validation import validate_change_result
from covey.config.loading.finding_codes import FINDINGS
from covey.controllers.runtime.binding import add_described_classes, bind
from covey.controllers.schema.classes import ClassDescription, from_wire, to_wire
from covey.controllers.schema.code_values import arguments_for_code, attributes_for_code
from covey.controllers.schema.conformance import (
    apply_renames,
    check_reported,
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    redact_attributes,
)
from covey.controllers.schema.description import json_schema, load_description, read_description
from covey.controllers.schema.sensitive_values import secrets_in
from covey.errors import BadAttribute, PluginError

FIXTURES = Path(__file__).parent / "fixtures"
JOB = """\
covey: 2
controller: backup
classes:
  Job:
    version: 2
    key: [Name]
    attributes:
      Name:   {type: string, kind: persistent}
      Mode:   {type: string, kind: persistent, writable: true, enum: [full, incremental], default: full}
      Keep:   {type: duration, kind: persistent, writable: true, min: 1d, max: 365d, renamed_from: [Retain, Days]}
      Quota:  {type: uint64, kind: persistent, writable: true, unit: By, max: 1GiB}
      Levels: {type: [int32], kind: persistent, writable: true, enum: [0, 1, 2]}
      Until:  {type: timestamp, kind: persistent, writable: true, min: '2020-01-01T00:00:00Z', optional: true}
      Note:   {type: string, kind: persistent, writable: true, default: null}
      Labels: {type: map, values: string, kind: persistent, writable: true}
      Waits:  {type: map, values: {type: duration}, kind: persistent, writable: true}
      Targets:
        type: [record]
        kind: persistent
        writable: true
        fields:
          Host:     {type: string}
          Port:     {type: uint32, min: 1, max: 65535, default: 22}
          Password: {type: string, sensitive: true, optional: true}
    actions:
      Restore:
        arguments: {At: {type: timestamp, optional: true}, Salt: {type: binary, default: aGk=}}
        result: {Took: {type: duration}, Error: {type: string, optional: true}}
"""


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> ClassDescription:
    path = tmp_path_factory.mktemp("format") / "backup.yaml"
    path.write_text(JOB)
    return load_description(path).classes[0]


def target(host: str, port: int = 22, password: str | None = None) -> dict[str, Any]:
    return {"Host": host, "Port": port, "Password": password}


ERRORS = [
    ("enum: [full, incremental]", "enum: [full, ¦full]", "bad_constraint", "listed twice"),
    ("enum: [full, incremental]", "enum: [full, ¦1]", "bad_constraint", "put it in quotes"),
    ("enum: [full, incremental]", "enum: [full, ¦null]", "bad_constraint", "optional: true"),
    ("enum: [full, incremental]", "enum: ¦[]", "bad_length", "at least 1"),
    ("enum: [full, incremental]", "¦min: a", "bad_constraint", "not to a string"),
    ("enum: [0, 1, 2]", "enum: [0, 1], ¦max: 1", "bad_constraint", "cannot be combined"),
    ("default: full", "default: ¦ful", "bad_default", "did you mean 'full'?"),
    ("Mode:   {type: string", "Mode:   {type: ¦enum", "unknown_type", "under 'enum'"),
    ("min: 1d, max: 365d", "min: 2d, max: ¦1d", "bad_constraint", "less than 'min'"),
    ("min: 1d", "min: ¦1", "bad_constraint", "needs a unit"),
    ("max: 1GiB", "max: ¦1s", "bad_constraint", "incompatible unit"),
    ("default: 22", "default: ¦0", "bad_default", "from 1 to 65535"),
    ("default: null", "optional: false, default: ¦null", "bad_default", "optional: true"),
    ("type: map, values: string", "type: ¦map", "missing", "write values: string"),
    ("values: string", "values: ¦strng", "unknown_type", "did you mean 'string'?"),
    ("values: string", "values: ¦record", "missing", "needs 'fields'"),
    ("values: {type: duration}", "values: {type: duration, ¦default: 1s}", "unknown_key", "remove it"),
    ("Host:     {type: string}", "Host:     {type: string, ¦optinal: true}", "unknown_key", "'optional'"),
    ("[Retain, Days]", "[Retain, ¦Mode]", "bad_rename", "still declared"),
    ("[Retain, Days]", "¦Mode", "bad_rename", "still declared"),
    ("[Retain, Days]", "[Retain, ¦Retain]", "bad_rename", "already an earlier name"),
    ("Name:   {", "Name:   {optional: ¦true, ", "bad_key_attribute", "cannot be optional"),
    ("Name:   {", "Name:   {default: ¦null, ", "bad_key_attribute", "cannot be null"),
    ("Name:   {", "Name:   {¦renamed_from: Id, ", "bad_key_attribute", "cannot be renamed"),
    ("Name:   {type: string", "Name:   {type: ¦map, values: bool", "bad_key_attribute", "a map"),
    (
        "values: string",
        f"values: {'{type: map, values: ' * 4}{{type: ¦map, values: bool{'}' * 5}",
        "bad_constraint",
        "5",
    ),
]


@pytest.mark.parametrize(("old", "new", "code", "text"), ERRORS, ids=[new for _, new, _, _ in ERRORS])
def test_an_error_is_reported_at_its_position(tmp_path: Path, old: str, new: str, code: str, text: str) -> None:
    assert JOB.count(old) == 1
    marked = JOB.replace(old, new)
    before = marked.partition("¦")[0].split("\n")
    (tmp_path / "a.yaml").write_text(marked.replace("¦", ""))
    description, (finding,) = read_description(tmp_path / "a.yaml")
    assert description is None and finding.code in FINDINGS
    assert (finding.code, finding.line, finding.column) == (f"description.{code}", len(before), len(before[-1]) + 1)
    assert text in finding.message + finding.hint


def test_format_1_refuses_each_new_feature(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text(JOB.replace("covey: 2", "covey: 1"))
    findings = read_description(tmp_path / "a.yaml")[1]
    assert {finding.code for finding in findings} == {"description.needs_format_2"}
    assert [finding.line for finding in findings] == [9, 10, 11, 12, 13, 15, 16, 18, 27, 28]


@pytest.mark.slow
def test_json_schema_covers_format_2() -> None:
    jsonschema.validate(yaml.safe_load(JOB), json_schema())
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(yaml.safe_load(JOB.replace("values: string", "values: strng")), json_schema())


def test_constraints_change_the_fingerprint(job: ClassDescription, tmp_path: Path) -> None:
    for old, new in [
        ("[0, 1, 2]", "[0, 1]"),
        ("max: 365d", "max: 9d"),
        ("sensitive: true, ", ""),
        ("s: string", "s: bool"),
    ]:
        (tmp_path / "a.yaml").write_text(JOB.replace(old, new))
        assert load_description(tmp_path / "a.yaml").classes[0].fingerprint != job.fingerprint, new


@pytest.mark.parametrize("wrap", [lambda document: document, lambda document: [document]])
def test_describe_can_return_format_2(job: ClassDescription, wrap: Any) -> None:
    class Backup(covey.Controller):
        def describe(self) -> Any: ...
        def discover(self) -> Any: ...
        def run(self, resource: covey.Resource, action: str, arguments: dict[str, Any]) -> Any: ...

    document = yaml.safe_load(JOB)
    assert add_described_classes(bind("backup", Backup), wrap(document)).classes == (job,)
    with pytest.raises(PluginError, match="needs format 2"):
        add_described_classes(bind("backup", Backup), document["classes"])
    with pytest.raises(PluginError, match="described twice"):
        add_described_classes(bind("backup", Backup), [document, document])


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("Keep", "365d", 365 * 86400.0),
        ("Quota", "1GiB", 2**30),
        ("Levels", "0,2", [0, 2]),
        ("Until", "null", None),
        ("Until", "2020-01-01T00:00:00.5Z", "2020-01-01T00:00:00.500000Z"),
        ("Note", "null", None),
        ("Note", '"null"', "null"),
        ("Note", "", ""),
        ("Labels", "a=1, b=x=y", {"a": "1", "b": "x=y"}),
        ("Labels", '{"a": "1,2"}', {"a": "1,2"}),
        ("Labels", "", {}),
        ("Waits", "a=2m", {"a": 120.0}),
        ("Targets", "Host=a,Port=2", [target("a", 2)]),
        ("Targets", '[{"Host": "a"}, {"Host": "b", "Password": "p"}]', [target("a"), target("b", 22, "p")]),
    ],
)
def test_command_line_text_is_parsed(job: ClassDescription, name: str, text: str, value: Any) -> None:
    assert checked_changes(job, {name: text}, as_text=True) == {name: value}
    assert checked_changes(job, {name: value}) == {name: value}


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("Mode", "null", "not one of full, incremental"),
        ("Mode", None, "not declared optional"),
        ("Keep", "366d", "366d is out of range: it must be from 1d to 365d"),
        ("Quota", "2GiB", "at most 1073741824 By"),
        ("Levels", "0,3", "item 2: 3 is not one of 0, 1, 2"),
        ("Until", "2020-01-01T00:30:00+01:00", "at least 2020-01-01T00:00:00Z"),
        ("Labels", "a", "is not NAME=VALUE"),
        ("Labels", "a=1,a=2", "given twice"),
        ("Labels", '{"a": "1", "a": "2"}', "given twice"),
        ("Labels", "{a}", "not valid JSON"),
        ("Labels", {1: "a"}, "not a valid map key"),
        ("Labels", {"a": None}, "null is not a valid string"),
        ("Waits", {"a": 1e300}, "shorter than"),
        ("Targets", "Port=1", "the field Host (string) is missing"),
        ("Targets", [{"Host": "a", "Prt": 1}], "there is no field 'Prt'"),
        ("Targets", [target("a", 0)], "Port: 0 is out of range"),
        ("Targets", [target("a", 1, "<redacted>")], "give the real value"),
    ],
)
def test_bad_input_is_refused(job: ClassDescription, name: str, value: Any, message: str) -> None:
    with pytest.raises(BadAttribute) as caught:
        checked_changes(job, {name: value}, as_text=True)
    assert message in caught.value.message


def test_renamed_attributes_accept_their_old_names(job: ClassDescription) -> None:
    assert checked_changes(job, {"Retain": "2d"}) == {"Keep": 172800.0}
    assert checked_definition(job, {"Name": "a", "Days": "2d"})[1] == {"Keep": 172800.0, "Mode": "full", "Note": None}
    with pytest.raises(BadAttribute, match="given twice"):
        checked_changes(job, {"Retain": "2d", "Keep": "3d"})
    assert apply_renames(job, {"Days": 1, "Retain": 2, "Mode": "full"}) == {"Keep": 2, "Mode": "full"}
    assert apply_renames(job, {"Days": 1, "Keep": 3}) == {"Keep": 3}


def test_code_receives_python_values(job: ClassDescription) -> None:
    given = {"Until": datetime(2030, 1, 1, tzinfo=UTC), "Waits": {"a": timedelta(minutes=1)}, "Note": None}
    valid, violations = check_reported(job, given)
    assert (json.loads(json.dumps(valid)), violations) == (valid, [])
    assert attributes_for_code(job, valid) == given
    (action,) = job.actions
    assert arguments_for_code(job, action, checked_arguments(job, action, {})) == {"At": None, "Salt": b"hi"}
    assert check_result(job, action, {"Took": timedelta(seconds=2)}) == ({"Took": 2.0, "Error": None}, [])
    assert [violation.attribute for violation in check_result(job, action, {"Took": None})[1]] == ["Took"]


def test_invalid_reported_values_are_discarded(job: ClassDescription) -> None:
    valid, violations = check_reported(job, {"Mode": "x", "Keep": 1, "Quota": None, "Until": None, "Retain": 86400})
    assert valid == {"Until": None}
    assert [violation.attribute for violation in violations] == ["Mode", "Keep", "Quota", "Retain"]


def test_sensitive_fields_of_records_stay_hidden(job: ClassDescription) -> None:
    values, hidden = {"Targets": [target("a", 22, "hunter2")]}, {"Targets": [target("a", 22, "<redacted>")]}
    assert redact_attributes(job, values) == hidden
    assert check_reported(job, hidden) == (hidden, [])
    assert validate_change_result(job, {}, [], values)[0] == hidden
    assert attributes_for_code(job, hidden) == {"Targets": [{"Host": "a", "Port": 22}]}
    assert list(secrets_in(values["Targets"], job.attribute("Targets"))) == ["hunter2"]
    for bad in ("Password=x,hunter2", '{"Password": "hunter2"', ["hunter2"], [{"Host": "a", "Password": ["hunter2"]}]):
        with pytest.raises(BadAttribute) as caught:
            checked_changes(job, {"Targets": bad}, as_text=True)
        assert "hunter2" not in str(caught.value)
    redaction = Redaction()
    redaction.set_classes([to_wire(job)])
    request = {"cls": "Job", "values": {"Targets": "Host=a,Password=hunter2", "Mode": "full"}}
    shown = msgspec.msgpack.decode(redaction(msgspec.msgpack.encode(request), False, "resources.set")[0])
    assert shown["values"] == {"Targets": "<redacted>", "Mode": "full"}


def test_resource_class_shows_the_constraints(job: ClassDescription) -> None:
    tables = [block for block in class_text(to_wire(job)) if isinstance(block, Table)]
    rows = {line.split()[0]: line for table in tables for line in align_table(table)}
    assert "full | incremental" in rows["Mode"] and "1d to 365d" in rows["Keep"] and "Retain, Days" in rows["Keep"]
    assert "map of string" in rows["Labels"] and "1 to 65535" in rows["Targets.Port"]
    assert "At: optional timestamp" in rows["Restore"]


def test_maps_and_records_that_are_labelled_as_strings_are_restored(job: ClassDescription) -> None:
    text = msgspec.json.encode(job).decode()
    labelled = re.sub(r'"type":"(map|record)"', '"type":"string"', text)
    assert labelled != text
    assert from_wire(json.loads(labelled)) == from_wire(json.loads(text)) == job


def test_format_1_is_unchanged_since_the_release() -> None:
    """The last release wrote format_1.json."""
    released = json.loads((FIXTURES / "format_1.json").read_text())
    (cls,) = load_description(FIXTURES / "format_1.yaml").classes
    assert json.dumps(to_wire(cls)) == json.dumps(released["wire"])
    assert (cls.fingerprint, from_wire(released["wire"])) == (released["fingerprint"], cls)
    values = {"Since": "2030-01-01T00:00:00Z", "Keep": 60.0, "Blob": "aGk=", "Load": None}
    assert check_reported(cls, values) == (values, [])
    assert attributes_for_code(cls, values) == values
    assert checked_changes(cls, {"Note": "null"}, as_text=True) == {"Note": "null"}


def test_a_null_default_works_in_format_1() -> None:
    """The resource manager applies defaults, and the controller's service checks the result again."""
    (cls,) = load_description(FIXTURES / "format_1.yaml").classes
    arguments = checked_arguments(cls, cls.actions[0], {"Hard": True})
    assert checked_arguments(cls, cls.actions[0], arguments) == {"Hard": True, "After": [30.0], "Why": None}
    key, values = checked_definition(cls, {"Name": "a", "Since": "2030-01-01T00:00:00Z"})
    assert checked_definition(cls, key | values) == (key, values) and values["Note"] is None

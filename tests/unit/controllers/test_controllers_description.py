"""Valid description files become classes, and errors in invalid ones are reported with their positions."""

from pathlib import Path

import jsonschema
import msgspec
import pytest
import yaml
from covey.config.loading.finding_codes import FINDINGS
from covey.controllers.schema.classes import from_wire, resource_id, resource_path, to_wire
from covey.controllers.schema.description import json_schema, load_description, read_description
from covey.errors import InvalidFile

ROOT = Path(__file__).parents[3]
GPU = """\
covey: 1                       # format version
controller: gpu
classes:
  GpuDevice:
    version: 1
    summary: One graphics processor.
    key: [Index]
    attributes:
      Index:       {type: uint32, kind: persistent, summary: Position on the bus.}
      Model:       {type: string, kind: persistent, summary: Maker's name for it.}
      TempCelsius: {type: float64, kind: dynamic, unit: Cel, summary: Core temperature.}
      PowerLimit:  {type: float64, kind: persistent, unit: W, writable: true, default: 250, summary: Allowed draw.}
      Clocks:      {type: [uint32], kind: dynamic, unit: MHz}
    actions:
      Reset: {summary: Reset it., arguments: {Hard: {type: bool, default: false}}, deadline: 30s, result: {}}
    discover: {every: 5m}
    poll: {every: 30s}
    depends: [Host]            # classes that must be known first
"""


@pytest.fixture
def gpu(tmp_path: Path) -> Path:
    path = tmp_path / "gpu.yaml"
    path.write_text(GPU)
    return path


def finding_positions(path: Path, text: str) -> list[tuple[str, int, int]]:
    """Return the code (without its prefix), line and column of each finding in `text`."""
    path.write_text(text)
    description, findings = read_description(path)
    assert (description is None) == any(finding.severity == "error" for finding in findings)
    assert all(finding.code in FINDINGS for finding in findings)
    return [(finding.code.removeprefix("description."), finding.line, finding.column) for finding in findings]


def only_hint(path: Path) -> str:
    (finding,) = read_description(path)[1]
    return finding.hint


def test_example_description_is_parsed(gpu: Path) -> None:
    description = load_description(gpu)
    (cls,) = description.classes
    assert (description.controller, cls.name, cls.version, cls.key) == ("gpu", "GpuDevice", 1, ("Index",))
    assert [attribute.name for attribute in cls.attributes] == ["Index", "Model", "TempCelsius", "PowerLimit", "Clocks"]
    limit, clocks = cls.attribute("PowerLimit"), cls.attribute("Clocks")
    assert limit is not None and clocks is not None
    assert (limit.type, limit.unit, limit.writable, limit.default, limit.kind) == (
        "float64",
        "W",
        True,
        250.0,
        "persistent",
    )
    assert (clocks.type, clocks.many, clocks.type_text) == ("uint32", True, "list of uint32")
    (action,) = cls.actions
    assert (action.name, action.deadline, action.arguments[0].default) == ("Reset", 30.0, False)
    assert (cls.discover_every, cls.poll_every, cls.depends) == (300.0, 30.0, ("Host",))
    assert cls.attribute("Nothing") is None and cls.action("Nothing") is None


def test_class_round_trips_through_the_wire_format(gpu: Path) -> None:
    (cls,) = load_description(gpu).classes
    decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(to_wire(cls)))
    assert from_wire(decoded) == cls


def test_fingerprint_changes_only_with_the_meaning(gpu: Path) -> None:
    (cls,) = load_description(gpu).classes
    gpu.write_text(GPU.replace("Core temperature.", "How hot.").replace("every: 30s", "every: 20s"))
    assert load_description(gpu).classes[0].fingerprint == cls.fingerprint
    changes = [
        ("unit: Cel", "unit: K"),
        ("type: string", "type: binary"),
        ("{type: bool, default: false", "{sensitive: true, type: bool"),
    ]
    for old, new in changes:
        gpu.write_text(GPU.replace(old, new))
        assert load_description(gpu).classes[0].fingerprint != cls.fingerprint, new


def test_resource_id_ignores_key_order() -> None:
    assert resource_id(3, {"a": 1, "b": "x"}) == resource_id(3, {"b": "x", "a": 1})
    assert resource_id(3, {"a": 1}) != resource_id(4, {"a": 1})
    assert resource_id(3, {"a": 1}) != resource_id(3, {"a": "1"})
    assert resource_path("Gpu", "3-abc") == "/resources/Gpu/3-abc"
    assert resource_id(3, {"Name": "lo"}) == "3-23a47dd1cb69"


MODEL = "type: string, kind: persistent"
ERRORS = [
    ("type: uint32, kind: p", "type: ¦Unit32, kind: p", "unknown_type", "did you mean 'uint32'?"),
    ("type: string", "type: ¦text", "unknown_type", "did you mean 'string'?"),
    ("type: string", "type: ¦'string[]'", "unknown_type", "write [string] for a list"),
    ("type: string", "type: ¦'list of int32'", "unknown_type", "write [int32] for a list"),
    ("type: [uint32]", "type: ¦[uint32, bool]", "wrong_type", "write [uint32]"),
    ("type: [uint32]", "type: [¦boolean]", "unknown_type", "did you mean 'bool'?"),
    ("key: [Index]", "key: [¦Indx]", "undeclared_attribute", "did you mean 'Index'?"),
    ("key: [Index]", "key: [Index, ¦Index]", "bad_key_attribute", "remove one of them"),
    ("key: [Index]", "key: ¦[]", "bad_length", ""),
    ("type: uint32, kind: persistent", "type: uint32, kind: ¦dynamic", "bad_key_attribute", "write persistent"),
    ("type: uint32, kind: p", "writable: ¦true, type: uint32, kind: p", "bad_key_attribute", "remove it"),
    ("type: uint32, kind: p", "sensitive: ¦true, type: uint32, kind: p", "bad_key_attribute", "remove it"),
    ("type: uint32, kind: p", "type: ¦float32, kind: p", "bad_key_attribute", "use string"),
    ("type: uint32, kind: p", "type: ¦[uint32], kind: p", "bad_key_attribute", "use string"),
    ("unit: Cel, summary", "¦units: Cel, summary", "unknown_key", "did you mean 'unit'?"),
    (MODEL, "type: string, ¦unit: m, kind: persistent", "unit_without_number", "remove it"),
    (MODEL, "type: duration, ¦unit: s, kind: persistent", "unit_without_number", "seconds"),
    ("default: 250", "default: ¦much", "bad_default", "for example 1"),
    ("default: false", "default: ¦never", "bad_default", "for example true"),
    ("bool, default: false", "duration, default: ¦5", "bad_default", "for example 30s"),
    ("bool, default: false", "[timestamp], default: ¦[yesterday]", "bad_default", "for example [2026"),
    ("kind: dynamic, unit: Cel", "kind: ¦volatile, unit: Cel", "bad_value", "allowed: dynamic, persistent"),
    ("Model:       {type", "¦Model No:    {type", "bad_name", "write ModelNo"),
    ("Model:       {type", "¦class:       {type", "bad_name", "write Class"),
    ("Model:       {type", "¦key:         {type", "bad_name", "write Key"),
    ("deadline: 30s", "deadline: ¦30", "needs_unit", "write 30s"),
    ("deadline: 30s", "effects: [¦Modle]", "undeclared_attribute", "did you mean 'Model'?"),
    ("every: 5m", "every: ¦5M", "bad_duration", "write 5m"),
    ("every: 5m", "every: ¦5ms", "out_of_range", "1s"),
    ("depends: [Host]", "depends: [¦GpuDevice]", "bad_depends", "remove it"),
    ("    version: 1", "    version: ¦0", "out_of_range", ""),
    ("    version: 1", "    version: ¦one", "wrong_type", ""),
    ("covey: 1  ", "covey: ¦7  ", "wrong_type", ""),
    ("controller: gpu", "controller: ¦g pu", "bad_value", ""),
    ("  GpuDevice:\n    version: 1\n", "  ¦GpuDevice:\n", "missing", "write version: 1"),
    ("0, summary", "0, deprecated: {since: '2', use: ¦Power}, summary", "undeclared_attribute", "'PowerLimit'"),
]


@pytest.mark.parametrize(("old", "new", "code", "expected_text"), ERRORS, ids=[new for _, new, _, _ in ERRORS])
def test_single_error_is_reported(gpu: Path, old: str, new: str, code: str, expected_text: str) -> None:
    """The character ¦ marks the expected position of the finding."""
    assert GPU.count(old) == 1, "the text to replace must be unique"
    marked = GPU.replace(old, new)
    before = marked.partition("¦")[0].split("\n")
    assert finding_positions(gpu, marked.replace("¦", "")) == [(code, len(before), len(before[-1]) + 1)]
    assert expected_text in only_hint(gpu)


def test_all_errors_are_reported_together(gpu: Path) -> None:
    text = (
        GPU.replace("uint32, kind: pers", "Unit32, kind: pers")
        .replace("[Index]", "[Indx]")
        .replace("30s, re", "30, re")
    )
    text = text.replace("unit: Cel", "untis: Cel").replace("every: 5m", "every: soon")
    codes = [code for code, _, _ in finding_positions(gpu, text)]
    assert codes == ["undeclared_attribute", "unknown_type", "unknown_key", "needs_unit", "bad_duration"]


def test_applying_the_hints_makes_the_file_valid(gpu: Path) -> None:
    bad = GPU.replace("type: uint32, kind: pers", "type: Unit32, kind: pers").replace("every: 30s", "every: 30M")
    assert len(finding_positions(gpu, bad)) == 2
    assert finding_positions(gpu, bad.replace("Unit32", "uint32").replace("30M", "30m")) == []


def test_a_sensitive_default_is_not_shown(gpu: Path) -> None:
    gpu.write_text(GPU.replace("writable: true, default: 250", "sensitive: true, default: hunter2"))
    (finding,) = read_description(gpu)[1]
    assert finding.code == "description.bad_default"
    assert "hunter2" not in finding.message + finding.hint


def test_environment_does_not_affect_a_description(gpu: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GPU_NAME", "gpu")
    assert (
        finding_positions(gpu, GPU.replace("controller: gpu", "controller: '${env:GPU_NAME}'"))[0][0]
        == "unset_variable"
    )


HEAD = "covey: 1\ncontroller: x\n"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "covey: 1",
        "classes: 3",
        HEAD + "classes: {A: 3, B: {key: 3, attributes: [], actions: {X: 1}}}",
        HEAD + "classes: {A: {key: [[1]], attributes: {B: {type: {}, default: {}}}, depends: 3}}",
        HEAD + "classes: {A: {key: [B], attributes: {B: {type: [[string]], deprecated: []}}, actions: {C: []}}}",
    ],
)
def test_data_of_any_shape_gives_findings_instead_of_an_exception(gpu: Path, text: str) -> None:
    assert finding_positions(gpu, text)


def test_load_raises_with_every_finding(gpu: Path) -> None:
    gpu.write_text(GPU.replace("type: string", "type: sting").replace("every: 5m", "every: 5"))
    with pytest.raises(InvalidFile) as caught:
        load_description(gpu)
    assert "gpu.yaml:10:27: error[description.unknown_type]" in str(caught.value)
    assert [finding["line"] for finding in caught.value.details["findings"]] == [10, 16]


@pytest.mark.slow
def test_json_schema_accepts_the_builtin_descriptions(gpu: Path) -> None:
    schema = json_schema()
    files = [gpu, *ROOT.glob("controllers/builtin/*/*.yaml"), *ROOT.glob("examples/*/src/*/*.yaml")]
    assert len(files) >= 5
    for file in files:
        jsonschema.validate(yaml.safe_load(file.read_text()), schema)
        assert read_description(file)[1] == []

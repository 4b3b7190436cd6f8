"""The series of resources follow from their class descriptions."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from covey.cli.metrics.naming import base_unit, derive_metrics, snake_case
from covey.cli.metrics.resource_samples import add_resources
from covey.cli.metrics.series import Samples
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.description import load_description, parse_generated_description
from covey.controllers.schema.queries import Row
from support.metrics import assert_promtool_accepts, parse_samples

ROOT = Path(__file__).resolve().parents[3]


def describe(name: str, attributes: str, key: tuple[str, ...] = ("Name",)) -> ClassDescription:
    declared = {each: {"type": "string", "kind": "persistent"} for each in key}
    declared |= {each: body | {"kind": "dynamic"} for each, body in yaml.safe_load(attributes).items()}
    classes = {name: {"version": 1, "key": list(key), "attributes": declared}}
    description, findings = parse_generated_description("test", classes, 3)
    assert description is not None, findings
    return description.classes[0]


def row(key: str = "a", **attributes: Any) -> dict[str, Any]:
    return {"class": "", "id": key, "key": {"Name": key}, "node": 1, "attributes": attributes, "age_s": 2.0}


def export(rows: dict[ClassDescription, list[Any]], max_series: int = 1000) -> str:
    samples = Samples()
    classes = [(each, msgspec.convert(rows[each.description], list[Row])) for each in derive_metrics(rows)]
    add_resources(samples, classes, max_series)
    return samples.text()


def resource_lines(text: str) -> set[str]:
    return {line.removeprefix("covey_resource_") for line in text.splitlines() if line.startswith("covey_resource_")}


@pytest.mark.parametrize(
    ("name", "expected"),
    [("FileSystem", "file_system"), ("HTTPServer", "http_server"), ("Load15", "load15"), ("A__b_", "a_b")],
)
def test_names_become_snake_case(name: str, expected: str) -> None:
    assert snake_case(name) == expected


@pytest.mark.parametrize(
    ("unit", "expected"),
    [
        ("KiBy", ("bytes", 1024)),
        ("min", ("seconds", 60)),
        ("m", ("meters", 1)),
        ("ms", ("seconds", 0.001)),
        ("Mbit/s", ("bytes_per_second", 125_000)),
        ("{request}/s", ("per_second", 1)),
        ("MHz", ("hertz", 1e6)),
        ("furlong/s", ("", 1)),
        ("", ("", 1)),
    ],
)
def test_units_have_a_base_unit(unit: str, expected: tuple[str, float]) -> None:
    assert base_unit(unit) == expected


def test_each_type_has_its_form() -> None:
    disk = describe(
        "Disk",
        """
        Used: {type: uint32, unit: '%'}
        SizeBytes: {type: uint64, unit: KiBy}
        ReadsTotal: {type: uint64, counter: true, summary: Reads.}
        WaitMs: {type: uint32, unit: ms}
        Count: {type: uint32}
        Up: {type: bool}
        Since: {type: timestamp}
        Busy: {type: duration, counter: true}
        Mode: {type: string, enum: [rw, ro]}
        Flags: {type: [string], enum: [x, z]}
        Limit: {type: record, fields: {Soft: {type: uint32}, Why: {type: string}}}
        Quota: {type: map, values: {type: uint32, unit: By}}
        Text: {type: string}
        Pids: {type: [uint32]}
        """,
    )
    values = {"Used": 57, "SizeBytes": 2, "ReadsTotal": 7, "Count": 1, "Up": False, "Since": "1970-01-01T00:01:00Z"}
    values |= {"Busy": 1.5, "Mode": "ro", "Flags": ["z"], "Limit": {"Soft": 3}, "Quota": {"ann": 4}, "Pids": [1]}
    text = export({disk: [row(Text="words", WaitMs=9, **values)]})
    assert resource_lines(text) == {
        'disk_readable{name="a"} 1.0',
        'disk_used_ratio{name="a"} 0.57',
        'disk_size_bytes{name="a"} 2048.0',
        'disk_reads_total{name="a"} 7.0',
        'disk_count_value{name="a"} 1.0',
        'disk_wait_seconds{name="a"} 0.009',
        'disk_up{name="a"} 0.0',
        'disk_since_seconds{name="a"} 60.0',
        'disk_busy_seconds_total{name="a"} 1.5',
        'disk_mode{name="a",mode="rw"} 0.0',
        'disk_mode{name="a",mode="ro"} 1.0',
        'disk_flags{name="a",flags="x"} 0.0',
        'disk_flags{name="a",flags="z"} 1.0',
        'disk_limit_soft{name="a"} 3.0',
        'disk_quota_bytes{name="a",entry="ann"} 4.0',
    }
    assert "disk_reads_total Reads. (Disk.ReadsTotal)\n# TYPE covey_resource_disk_reads_total counter\n" in text
    assert_promtool_accepts(text)


def test_unknown_values_are_absent_and_named() -> None:
    disk = describe("Disk", "{Size: {type: uint32}, Mode: {type: string, enum: [rw]}, Since: {type: timestamp}}")
    text = export({disk: [row(Size=None, Since=5) | {"unreadable": True}]})
    unknown = {f'disk_unknown{{name="a",attribute="{name}"}} 1.0' for name in ("Size", "Mode", "Since")}
    assert resource_lines(text) == {'disk_readable{name="a"} 0.0', *unknown}
    assert parse_samples(text)["covey_class_resources_unreadable", "Disk"] == 1
    assert "oldest_value" not in text


def test_sensitive_values_and_their_map_keys_never_appear() -> None:
    account = describe(
        "Account",
        """
        Pin: {type: uint32, sensitive: true}
        Level: {type: string, enum: [secret], sensitive: true}
        Login: {type: record, fields: {Port: {type: uint32}, Code: {type: uint32, sensitive: true}}}
        Codes: {type: map, values: {type: uint32, sensitive: true}}
        Whole: {type: map, values: uint32, sensitive: true}
        """,
    )
    values = {"Pin": 4711, "Level": "secret", "Login": {"Port": 22, "Code": 4711}}
    text = export({account: [row(Codes={"secret": 4711}, Whole={"secret": 4711}, **values)]})
    assert resource_lines(text) == {'account_readable{name="a"} 1.0', 'account_login_port{name="a"} 22.0'}


def test_any_text_survives_as_a_label_or_help() -> None:
    key = 'a"b\\n\n} 1\ncovey_up 0 é'
    text = export({describe("Disk", r'{Size: {type: uint32, summary: "x\\y\nz"}}'): [row(key, Size=1)]})
    assert parse_samples(text)["covey_resource_disk_size", key] == 1 and ("covey_up",) not in parse_samples(text)
    assert_promtool_accepts(text)


def test_colliding_names_and_labels_stay_distinct() -> None:
    host = describe(
        "Host", "{DiskUsed: {type: uint32}, Disk_Used: {type: uint32, counter: true}, Readable: {type: bool}}"
    )
    disk = describe("HostDisk", "{Used: {type: uint32}, Name_: {type: string, enum: [x]}}", ("Name", "NAME", "Job"))
    disk_row = row(Used=3, Name_="x") | {"key": {"Name": "a", "NAME": "b", "Job": "c"}}
    text = export({disk: [disk_row], host: [row(DiskUsed=1, Disk_Used=2, Readable=False)]})
    used = {key[0]: value for key, value in parse_samples(text).items() if "disk_used" in key[0]}
    assert sorted(used.values()) == [1, 2, 3] and used["covey_resource_host_disk_used"] == 1
    assert parse_samples(text)["covey_resource_host_readable", "a"] == 1
    assert '{name="a",resource_name="b",resource_job="c",resource_resource_name="x"}' in text
    assert_promtool_accepts(text)


def test_the_limit_omits_whole_resources_of_the_largest_class_and_says_so() -> None:
    disk, host = describe("Disk", "Size: {type: uint32}"), describe("Host", "Size: {type: uint32}")
    text = export({disk: [row(str(index), Size=1) for index in range(10)], host: [row(Size=1)]}, max_series=7)
    samples = parse_samples(text)
    assert len(resource_lines(text)) == 6 and ("covey_resource_host_size", "a") in samples
    assert [samples["covey_class_resources_omitted", name] for name in ("Disk", "Host")] == [8, 0]
    assert samples["covey_class_resources", "Disk"] == 10


def test_promtool_accepts_every_metric_of_the_built_in_and_example_classes() -> None:
    files = [*ROOT.glob("controllers/builtin/*/*.yaml"), *ROOT.glob("examples/controller-*/src/*/*.yaml")]
    samples = Samples()
    for cls in derive_metrics(cls for file in files for cls in load_description(file).classes):
        parts = [part for attribute in cls.attributes for part in (attribute, *attribute.parts)]
        for metric in (cls.readable, cls.unknown, *(part.metric for part in parts if part.metric)):
            samples.add_formatted(metric, ",".join(f'{label}="a"' for label in metric.labels), 1)
    assert "covey_resource_host_memory_available_bytes{" in samples.text()
    assert "covey_resource_redis_server_hits_total{" in samples.text()
    assert_promtool_accepts(samples.text())

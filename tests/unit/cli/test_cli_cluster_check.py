"""`covey cluster check` validates a file without a daemon."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest
from covey.components.management.cluster_file.offline_check import OfflineCheck
from covey.controllers.runtime import trial
from covey.errors import PluginError
from support.nodes.pages_plugin import install_pages

FILE = """\
covey: 1
controllers:
  exec:
    options:
      classes:
        Job:
          version: 1
          key: [Name]
          attributes: {Name: {type: string, kind: persistent}, Running: {type: bool, kind: dynamic}}
          actions: {Start: {summary: Start.}, Stop: {summary: Stop.}}
          exec: {resources: [{Name: a}], command: [touch, MARKER], actions: {Start: ['true'], Stop: ['true']}}
networks: {fast: {priorities: {registry: 3}}}
subnets: {front: {prefix: 10.1.0.0/16, network: fast}}
conditions:
  full: {class: FileSystem, event: PercentUsed > 90, responses: [note]}
responses: {note: {log: warning}}
resources:
  job: {class: Job, values: {Name: a}}
failover:
  web: {resources: [{class: Service, key: nginx}, {class: Job, key: a}], nodes: [n1]}
fencing: {bmc: {nodes: [n1], agent: fence_ipmilan, parameters: {ip: 192.0.2.1}}}
applications: {shop: {users: [shop], services: [shop]}}
backups: {daily: {directory: /var/backups/covey}}
"""


@pytest.fixture
def check(covey: Any, bus: Any, tmp_path: Path) -> Any:
    def run(text: str, *options: str) -> tuple[int, Any]:
        (tmp_path / "c.yaml").write_text(text.replace("MARKER", str(tmp_path / "ran")))
        result = covey("-o", "json", "cluster", "check", str(tmp_path / "c.yaml"), *options)
        assert not bus.calls and not (tmp_path / "ran").exists()
        return result.exit_code, json.loads(result.stdout)["data"]

    return run


def test_a_valid_file_passes_and_each_section_says_what_was_not_checked(check: Any) -> None:
    code, data = check(FILE)
    assert (code, [each for each in data["findings"] if each["severity"] == "error"]) == (0, [])
    assert len({each["section"] for each in data["unchecked"]}) == 10


def test_the_errors_of_all_sections_are_found_in_one_run(check: Any) -> None:
    text = FILE
    for right, wrong in (
        ("/16", "/99"),
        ("PercentUsed", "PercentUsd"),
        ("values: {Name: a}", "values: {Nam: a}"),
        ("key: a}", "key: b}"),
        ("ip: 192", "password: x192"),
        ("services: [shop]", "services: [registry]"),
        ("/var/backups", "backups"),
    ):
        text = text.replace(right, wrong)
    code, data = check(text)
    lines = {each["line"] for each in data["findings"] if each["severity"] == "error"}
    assert (code, data["valid"], sorted(lines)) == (10, False, [13, 15, 18, 20, 21, 22, 23])


def test_a_declaration_that_contradicts_a_failover_service_is_an_error(check: Any) -> None:
    code, data = check(FILE.replace("Job, values: {Name: a}", "Service, values: {Name: nginx, ShouldRun: true}"))
    assert (code, [each["code"] for each in data["findings"]]) == (10, ["cluster.in_use"])


def test_a_name_that_the_cluster_may_have_fails_only_with_strict(check: Any) -> None:
    text = "covey: 1\nresources: {a: {class: Lamp, values: {}}}\nconditions: {b: {class: Lamp, event: Lit}}\n"
    code, data = check(text)
    assert (code, [each["severity"] for each in data["findings"]]) == (0, ["warning", "warning"])
    assert check(text, "--strict")[0] == 10


@pytest.mark.parametrize("text", ["", "covey: 1\nfailovr: {}\n", "covey: 1\nfailover: [\n", "covey: 1\nresources: 3\n"])
def test_a_malformed_file_is_an_error(check: Any, text: str) -> None:
    assert check(text)[0] == 10


def test_the_sources_of_contents_are_read(check: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install_pages(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    text = "covey: 1\nresources:\n  a: {class: Page, values: {Name: a, Body: {source: body}}}\n"
    try:
        code, data = check(text)
        assert (code, [(each["line"], "cannot read" in each["message"]) for each in data["findings"]]) == (
            10,
            [(3, True)],
        )
        (tmp_path / "body").write_text("-----BEGIN PRIVATE KEY-----")
        code, data = check(text)
        assert (code, ["private key" in each["message"] for each in data["findings"]]) == (0, [True])
    finally:
        sys.modules.pop("pages", None)


@pytest.mark.slow
def test_validators_and_templates_report_at_their_lines(tmp_path: Path) -> None:
    values = [
        "Path: relative",
        "Path: /a,\n Mode: '0999'",
        "Path: /b, Template: b,\n Content: a",
        "Path: /c,\n Template: '{{ a | unknown }}'",
        "Path: /d,\n Template: '{% if %}'",
        f"Path: /e, Content: a, Validate: [touch, {tmp_path}/ran]",
        "Path: /f, Variables: {a: no},\n Template: '{{ 1 if a else 0 }}'",
    ]
    entries = [f"  f{index}: {{class: File, values: {{{each}}}}}" for index, each in enumerate(values)]
    check = OfflineCheck("\n".join(["covey: 1", "resources:", *entries]).replace("\n ", "\n   "), "cluster.yaml")
    check.run()
    errors = [(line, "error") for line in (3, 5, 7, 9, 11)]
    assert [(each.line, each.severity) for each in check.findings] == [*errors, (14, "warning")]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("Template: '{{ a }}', Variables: {a: {resource: job, attribute: Name}}", []),
        ("Owner: {resource: job, attribute: Running}", ["error"]),
        ("Content: {resource: job, attribute: Name}", ["error"]),
        ("Owner: {resource: elsewhere, attribute: Name}", ["warning"]),
        ("Content: '${job.Name}'", ["warning"]),
        ("Content: {source: text}", ["warning"]),
    ],
)
def test_references_are_checked(check: Any, tmp_path: Path, values: str, expected: list[str]) -> None:
    (tmp_path / "text").write_text("${job.Name}")
    _, data = check(FILE.replace("failover:", f"  file: {{class: File, values: {{Path: /a, {values}}}}}\nfailover:"))
    assert [each["severity"] for each in data["findings"] if each["line"] == 19] == expected


def test_an_unknown_class_gets_the_reason_why_a_controller_cannot_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(name: str, original: Any = trial._load) -> Any:
        if name == "file":
            raise PluginError("it is broken")
        return original(name)

    monkeypatch.setattr(trial, "_load", load)
    entry = "{class: File, values: {Path: /a}, after: [b], on_change: [{class: Pump, action: Start}]}"
    check = OfflineCheck(f"covey: 1\nresources: {{a: {entry}}}", "cluster.yaml")
    check.run()
    reason = "the controller file cannot be loaded: it is broken"
    assert [each.hint for each in check.findings] == [reason, "", reason]

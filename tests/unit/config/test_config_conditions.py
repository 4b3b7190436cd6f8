"""The bundled conditions are valid, and errors in condition files are reported with their position."""

import re
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml
from covey import config
from covey.components.management.alerts.models.conditions import classes_in, read_conditions
from covey.config.expressions.predicate import FieldType, Predicate
from covey.controllers.schema.description import load_builtin_description
from covey.controllers.schema.selection import compile_selection, field_types

SHIPPED = Path(config.__file__).with_name("conditions.yaml")
PAGE = Path(__file__).resolve().parents[3] / "docs/operate/conditions.md"
CONTROLLERS = Path(config.__file__).resolve().parents[1] / "controllers" / "builtin"
ATTRIBUTES: Mapping[str, Mapping[str, FieldType]] = {
    cls.name: field_types(cls)
    for path in CONTROLLERS.glob("*/*.yaml")
    for cls in load_builtin_description(path).classes
}


def findings(text: str) -> list[str]:
    _, results = read_conditions(text.encode(), "c.yaml", ATTRIBUTES)
    return [f"{finding.line}:{finding.column} {finding.code.removeprefix('condition.')}" for finding in results]


def test_bundled_and_documented_conditions_are_valid() -> None:
    shipped = SHIPPED.read_text()
    assert findings(shipped) == [] and shipped.count("class:") >= 12
    assert set(classes_in(shipped.encode())) == {"*", "Adapter", "FileSystem", "Host", "Process", "Service"}
    documented = re.findall(r"```yaml\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert documented and not [finding for block in documented for finding in findings(block)]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("    class: FileSystm", "4:12 unknown_class"),
        ("    select: 'Size > 10GiB && Sixe > 1'", "5:30 bad_expression"),
        ("    select: 'Used@prev > 10GiB'", "5:14 bad_expression"),
        ("    for: 3", "5:10 needs_unit"),
        ("    samples: 8 of 7", "5:14 bad_value"),
        ("    severity: bad", "5:15 bad_value"),
        ("    responses: [nobody]", "5:17 unknown_response"),
        ("    responzes: []", "5:5 unknown_key"),
    ],
)
def test_invalid_condition_is_reported_with_its_position(line: str, expected: str) -> None:
    cls = [] if "class" in line else ["    class: FileSystem"]
    text = ["covey: 1", "conditions:", "  full:", *cls, line, "    event: 'PercentUsed > 90'"]
    assert findings("\n".join(text)) == [expected]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("{}", "not_one_way"),
        ("{log: info, event: app.x}", "not_one_way"),
        ("{event: registry.x}", "bad_value"),
        ("{log: info, days: mon-fry}", "bad_value"),
        ("{log: info, hours: '8-18'}", "bad_value"),
        ("{command: []}", "bad_length"),
    ],
)
def test_invalid_response_is_reported(response: str, expected: str) -> None:
    assert [finding.partition(" ")[2] for finding in findings(f"covey: 1\nresponses:\n  say: {response}\n")] == [
        expected
    ]


def test_for_with_samples_and_empty_file_are_rejected() -> None:
    text = "covey: 1\nconditions:\n  full: {class: Host, event: 'CpuPercent > 1', for: 3s, samples: 1 of 2}\n"
    assert findings(text) == ["3:66 for_and_samples"]
    assert findings("covey: 1\n") == ["1:1 empty"]


URL = "url: 'https://example.org/a'"


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("webhook: {}", "url"),
        ("webhook: example.org/a", "must start with https://"),
        ("webhook: {url: 'https://example.org:99999/'}", "no valid host and port"),
        ("webhook: {url: 'https://a..b/'}", "no valid host and port"),
        ("webhook: {url: 'https://me:pw@example.org/'}", "could read the credentials"),
        ("webhook: {url: 'https://example.org/{condition}'}", "contains a brace"),
        ("webhook: {url: {file: chat.url}}", "not an absolute path"),
        ("webhook: {url: {path: /chat.url}}", "a string or {file: PATH}"),
        (f"webhook: {{{URL}, headers: {{authorization: Bearer x}}}}", "could read the header"),
        (f"webhook: {{{URL}, headers: {{Content-Type: text/html}}}}", "covey sets the header"),
        (f"webhook: {{{URL}, headers: {{'X Y': z}}}}", "not a valid header name"),
        (f'webhook: {{{URL}, headers: {{X: "a\\r\\nY: b"}}}}', "must be one line"),
        (f"webhook: {{{URL}, headers: {{X: a, x: b}}}}", "given twice"),
        (f"webhook: {{{URL}, body: {{text: '{{conditon}}'}}}}", "no placeholder 'conditon'"),
        (f"webhook: {{{URL}, body: {{text: '{{{{ .Status }}}}'}}}}", "is not a placeholder"),
        (f"webhook: {{{URL}, body: {{text: {{message}}}}}}", "as a mapping"),
        (f"""webhook: {{{URL}, body: '{{"node": {{node}}}}'}}""", "not valid JSON"),
        (f"webhook: {{{URL}, body: {{a: b}}, content_type: text/plain}}", "must be a string"),
        (f"webhook: {{{URL}, body: {{a: {'x' * 20_000}}}}}", "longer than"),
        (f"webhook: {{{URL}, escape: html}}", "needs a 'body'"),
        (f"webhook: {{{URL}, format: alertmanager}}", "needs reminders"),
        (f"webhook: {{{URL}, format: alertmanager, body: {{}}}}", "mutually exclusive"),
        ("webhook: {url: 'http://example.org/', ca_file: /ca.pem}", "needs a URL with https"),
        ("webhook: {format: pagerduty}, on: both", "need each other"),
        (f"webhook: {{{URL}, routing_key: {{file: /key}}}}", "need each other"),
        ("webhook: {format: pagerduty, routing_key: abc}, on: both", "could read the routing key"),
        ("webhook: {format: pagerduty, routing_key: {file: /key}}", "needs resolutions"),
        ("log: info, on: rearmed, repeat: 1h", "applies to unresolved alerts"),
        ("log: info, repeat: 0s", "less than 1s"),
    ],
    ids=lambda value: value[-40:],
)
def test_an_invalid_webhook_or_reminder_is_explained(response: str, expected: str) -> None:
    _, (finding,) = read_conditions(f"covey: 1\nresponses:\n  say: {{{response}}}\n".encode(), "c.yaml", ATTRIBUTES)
    assert expected in finding.message and finding.line == 3


def test_a_webhook_is_stored_in_one_form_and_headers_keep_their_text() -> None:
    text = "covey: 1\nresponses:\n  a: {webhook: 'https://example.org/a'}\n"
    text += f"  b: {{webhook: {{{URL}, headers: {{V: 1.10}}}}}}"
    parsed, _ = read_conditions(text.encode(), "c.yaml", ATTRIBUTES)
    assert parsed is not None and parsed.plain("responses") == {
        "a": {"webhook": {"url": "https://example.org/a"}},
        "b": {"webhook": {"url": "https://example.org/a", "headers": {"V": "1.10"}}},
    }


def shipped_selections(controller: str, *names: str) -> list[Predicate]:
    (cls,) = load_builtin_description(CONTROLLERS / controller / f"{controller}.yaml").classes
    conditions = yaml.safe_load(SHIPPED.read_text())["conditions"]
    return [compile_selection(cls, conditions[name]["select"]) for name in names]


def test_bundled_conditions_skip_overlay_mounts_except_the_root() -> None:
    types = {"/": "overlay", "/var/lib/docker": "ext4", "/a/merged": "overlay", "/b/merged": "fuse.fuse-overlayfs"}
    for selects in shipped_selections("filesystem", "disk-full", "disk-fills-fast", "inodes-short"):
        selected = [point for point in types if selects({"MountPoint": point, "Type": types[point], "ReadOnly": False})]
        assert selected == ["/", "/var/lib/docker"]


def test_bundled_conditions_skip_the_interfaces_of_containers() -> None:
    of_host = ["eth0", "bond0", "br0", "br-lan", "br-provisioning"]
    of_containers = ["veth3f2a9c1", "cali0a1b2c3d4e5", "docker0", "podman1", "cni0", "br-0a1b2c3d4e5f"]
    for selects in shipped_selections("adapter", "adapter-down", "packets-dropped"):
        assert [name for name in of_host + of_containers if selects({"Name": name})] == of_host

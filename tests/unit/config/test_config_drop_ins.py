"""Files in `conf.d` are merged into the node's file, and each error is reported in the file that has it."""

from pathlib import Path

import pytest
from covey.config.loading.findings import Finding
from covey.config.loading.loader import apply_safe_fixes
from covey.config.loading.origins import origin_of, origins
from covey.config.node import check_node, load_node
from covey.errors import InvalidFile

NODE = "node:\n  name: n1\n  adapters: [127.1.0.1/16]\nsecurity: {mode: open}\ncontrollers:\n  host: {poll: 5s}"
"""The last line deliberately has no line break."""


@pytest.fixture
def node(tmp_path: Path) -> Path:
    path = tmp_path / "n1.yaml"
    path.write_text(NODE)
    return path


def write_drop_in(node: Path, name: str, text: str | bytes) -> str:
    path = node.parent / "conf.d" / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return str(path)


def finding_positions(node: Path) -> list[tuple[str, int, int, str]]:
    findings: list[Finding] = check_node(node, controllers=["host", "filesystem"], env={})
    return [(Path(finding.file).name, finding.line, finding.column, finding.code) for finding in findings]


def test_sections_are_merged_and_values_keep_their_origin(node: Path) -> None:
    second = write_drop_in(
        node, "20-disks.yaml", "# more\r\ncontrollers:\r\n  filesystem:\r\n    poll: ${env:POLL:-7s}\r\n"
    )
    first = write_drop_in(node, "10-beat.yaml", "\ufeffliveness: {interval: 2s}\nsecurity:\n  roles: {admin: [root]}\n")
    write_drop_in(node, "30-empty.yaml", "# liveness: {interval: 9s}\n")
    write_drop_in(node, ".40-hidden.yaml", "nonsense")
    write_drop_in(node, "50-other.txt", "nonsense")
    config = load_node(node, env={})
    assert (config.liveness.interval, config.security.roles.admin) == (2.0, ("root",))
    assert {name: settings.poll for name, settings in config.controllers.items()} == {"host": 5.0, "filesystem": 7.0}
    positions = origins(node, env={})
    assert origin_of(("liveness", "interval"), positions) == f"{first}:1"
    assert origin_of(("controllers", "filesystem", "poll"), positions) == f"{second}:4, $POLL"
    assert origin_of(("controllers", "host", "poll"), positions) == f"{node}:6"


def test_each_error_is_reported_in_its_own_file(node: Path) -> None:
    write_drop_in(node, "10.yaml", "livenes: {interval: 2s}\ncontrollers:\n  host:\n    poll: 9s\n    discover: 5\n")
    write_drop_in(node, "20.yaml", "liveness:\n  interval: 2s\n  interval: 3s\n")
    write_drop_in(node, "30.yaml", "- a list\n")
    write_drop_in(node, "40.yaml", "liveness: [\n")
    write_drop_in(node, "50.yaml", b"lab: \xff\n")
    write_drop_in(node, "60.yaml", b"lab:\n  \x01\n")
    assert finding_positions(node) == [
        ("10.yaml", 1, 1, "config.unknown_key"),
        ("10.yaml", 4, 5, "config.duplicate_key"),
        ("10.yaml", 5, 15, "config.needs_unit"),
        ("20.yaml", 3, 3, "config.duplicate_key"),
        ("30.yaml", 1, 1, "config.wrong_type"),
        ("40.yaml", 2, 1, "config.syntax"),
        ("50.yaml", 1, 6, "config.not_text"),
        ("60.yaml", 2, 3, "config.not_text"),
    ]
    with pytest.raises(InvalidFile) as caught:
        load_node(node, env={})
    text = str(caught.value)
    assert f"'poll' is also set in {node}:6" in text and "duplicate key 'interval' in lines 2 and 3" in text
    assert "    5 |     discover: 5" in text and "8 errors in 6 files" in text


def test_safe_fixes_are_applied_to_the_drop_in(node: Path) -> None:
    path = Path(write_drop_in(node, "10.yaml", "# a word\nlivenes: {interval: 2s}\n"))
    applied = apply_safe_fixes(lambda: check_node(node, env={}))
    assert [(file, fix.line, str(fix)) for file, fix in applied] == [(str(path), 2, "livenes → liveness")]
    assert path.read_text() == "# a word\nliveness: {interval: 2s}\n" and node.read_text() == NODE

"""Files in `conf.d` count as if they stood in the node's YAML, and each mistake is told in its own file."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.config import Finding, check_node, load_node
from covey.config.loading.loader import apply_safe_fixes
from covey.config.loading.origins import origin_of, origins
from covey.errors import InvalidFile

NODE = "node:\n  name: n1\n  adapters: [127.1.0.1/16]\nsecurity: {mode: open}\ncontrollers:\n  host: {poll: 5s}"
"""Without an end to its last line."""


@pytest.fixture
def node(tmp_path: Path) -> Path:
    path = tmp_path / "n1.yaml"
    path.write_text(NODE)
    return path


def drop(node: Path, name: str, text: str | bytes) -> str:
    path = node.parent / "conf.d" / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return str(path)


def told(node: Path) -> list[tuple[str, int, int, str]]:
    found: list[Finding] = check_node(node, controllers=["host", "filesystem"], env={})
    return [(Path(one.file).name, one.line, one.column, one.code) for one in found]


def test_sections_are_joined_and_each_value_knows_its_file(node: Path) -> None:
    second = drop(node, "20-disks.yaml", "# more\r\ncontrollers:\r\n  filesystem:\r\n    poll: ${env:POLL:-7s}\r\n")
    first = drop(node, "10-beat.yaml", "\ufeffliveness: {interval: 2s}\nsecurity:\n  roles: {admin: [root]}\n")
    drop(node, "30-empty.yaml", "# liveness: {interval: 9s}\n")
    drop(node, ".40-hidden.yaml", "nonsense")
    drop(node, "50-other.txt", "nonsense")
    found = load_node(node, env={})
    assert (found.liveness.interval, found.security.roles.admin) == (2.0, ("root",))
    assert {name: one.poll for name, one in found.controllers.items()} == {"host": 5.0, "filesystem": 7.0}
    places = origins(node, env={})
    assert origin_of(("liveness", "interval"), places) == f"{first}:1"
    assert origin_of(("controllers", "filesystem", "poll"), places) == f"{second}:4, $POLL"
    assert origin_of(("controllers", "host", "poll"), places) == f"{node}:6"


def test_every_mistake_is_told_in_its_own_file(node: Path) -> None:
    drop(node, "10.yaml", "livenes: {interval: 2s}\ncontrollers:\n  host:\n    poll: 9s\n    discover: 5\n")
    drop(node, "20.yaml", "liveness:\n  interval: 2s\n  interval: 3s\n")
    drop(node, "30.yaml", "- a list\n")
    drop(node, "40.yaml", "liveness: [\n")
    drop(node, "50.yaml", b"lab: \xff\n")
    drop(node, "60.yaml", b"lab:\n  \x01\n")
    assert told(node) == [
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


def test_sure_fixes_are_made_where_the_mistake_is(node: Path) -> None:
    path = Path(drop(node, "10.yaml", "# a word\nlivenes: {interval: 2s}\n"))
    done = apply_safe_fixes(lambda: check_node(node, env={}))
    assert [(file, fix.line, str(fix)) for file, fix in done] == [(str(path), 2, "livenes → liveness")]
    assert path.read_text() == "# a word\nliveness: {interval: 2s}\n" and node.read_text() == NODE

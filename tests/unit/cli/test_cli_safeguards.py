"""`node define` asks before it replaces a node, and `-` never becomes a file name."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey.errors import IdentityClone
from support.status import node_definition


@pytest.mark.parametrize(
    ("terminal", "words", "typed", "replaced"),
    [(True, (), "n\n", False), (True, (), "y\n", True), (True, ("--yes",), "", True), (False, (), "", True)],
)
def test_define_confirms_replacement_on_a_terminal(
    covey: Any, bus: Any, monkeypatch: pytest.MonkeyPatch, terminal: bool, words: tuple[str], typed: str, replaced: bool
) -> None:
    for module in ("node.commands", "core.waiting"):
        stream = SimpleNamespace(isatty=lambda: terminal)
        monkeypatch.setattr(f"covey.cli.{module}.sys", SimpleNamespace(stdin=stream, stderr=stream))
    clone = IdentityClone("the same id as n2 (2)", replaces="n2 (2)")
    bus.responses["dcm", "node_define"] = lambda replace=True, **_: node_definition(2) if replace else clone
    bus.responses["dcm", "cluster_places"] = [{"number": 2, "name": "n2", "cluster": None, "cluster_id": None}]
    result = covey("node", "define", "10.0.0.3", "--no-wait", *words, input=typed)
    assert (result.exit_code == 0) == replaced, result.stderr
    assert any(verb == "node_define" and arguments["replace"] for _, verb, arguments in bus.calls) == replaced
    assert ("Erase the definition of n2" in result.stderr) == bool(typed)


@pytest.mark.parametrize(
    "command",
    [
        "node init -",
        "node start -",
        "node install -",
        "tap snap -",
        "tap --write -",
        "config check - --fix",
        "lab up --dir -",
    ],
)
def test_a_dash_is_refused_where_a_stream_cannot_be_used(
    covey: Any, bus: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.chdir(tmp_path)
    result = covey(*command.split())
    assert (result.exit_code, "standard" in result.stderr) == (2, True)
    assert list(tmp_path.iterdir()) == []

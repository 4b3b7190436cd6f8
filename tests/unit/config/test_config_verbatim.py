"""Scalars that become arguments or variables keep the text of the file."""

from pathlib import Path

from covey.config.loading.loader import read_bytes
from covey.config.loading.verbatim import Verbatim, VerbatimAt
from covey.config.node import Settings, load_node

WORDS = ["1.10", "010", "1e3", "true", "True", "0x10", "0o17", "+5", ".inf", ".nan", "-0", "null", "~", "text"]
LISTED = ", ".join(WORDS)
NODE = "node: {name: n1, state_dir: /x, adapters: [127.1.0.1/16]%s}\nsecurity: {mode: open}\n"


class Sample(Settings):
    command: tuple[Verbatim, ...] | None = None
    variables: dict[str, Verbatim] = {}
    word: Verbatim = ""
    name: str = ""
    count: int = 0


def test_only_marked_values_keep_their_text() -> None:
    text = f"command: [{LISTED}]\nvariables: {{a: 1.10, b: '${{env:V}}'}}\nword: ${{env:V}}\ncount: 010\n"
    model, _ = read_bytes(text.encode(), Sample, file="f", env={"V": "007"})
    assert model == Sample(command=tuple(WORDS), variables={"a": "1.10", "b": "007"}, word="007", count=10)


def test_other_mistakes_are_still_reported() -> None:
    _, findings = read_bytes(b"name: 1.10\nword:\ncommand: [[1]]\n", Sample, file="f")
    assert [(finding.line, finding.code) for finding in findings] == [(line, "config.wrong_type") for line in (1, 2, 3)]


def test_a_check_can_mark_a_value() -> None:
    model, _ = read_bytes(b"name: 1.10", Sample, file="f", check=lambda *_: [VerbatimAt(("name",))])
    assert model == Sample(name="1.10")


def test_identity_commands_and_controller_options_keep_their_text(tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text(NODE % f", identity: {{command: [{LISTED}]}}")
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d" / "a.yaml").write_text("controllers: {a: {options: {word: 1.10, count: 010}}}")
    config = load_node(file, options_of=lambda _: Sample)
    assert config.node.identity.value == tuple(WORDS)
    assert config.controllers["a"].options == {"word": "1.10", "count": 10}

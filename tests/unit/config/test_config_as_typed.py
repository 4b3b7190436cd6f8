"""Files as people type them: forms with one meaning are accepted, and the cause of the rest is named."""

from __future__ import annotations

import io
import json
import os
from pathlib import Path
from typing import Any

import pytest
from covey.bus.transport import keys
from covey.cli.config.host_checks import check_host
from covey.cli.core.options import DURATION
from covey.config import check_node, load_node
from covey.config.fields.quantities import Duration, Size
from covey.config.loading.loader import apply_safe_fixes, read_bytes
from covey.config.loading.yaml_tree import LIMITS
from covey.controllers.schema.description import read_description
from pydantic import BaseModel

NODE = "node:\n  name: n1\n  adapters: [127.1.0.1/16]\nsecurity:\n  mode: open\n"


class Example(BaseModel):
    flag: bool = False
    count: int = 0
    ratio: float = 0
    text: str = ""
    either: bool | str = ""
    anything: Any = None
    names: list[str] = ["default"]
    flags: dict[str, bool] = {"default": True}
    time: Duration = 0
    size: Size = 0


def read(text: str | bytes) -> tuple[Example | None, list[str]]:
    found, findings = read_bytes(text.encode() if isinstance(text, str) else text, Example, file="f", env={})
    return found, [one.code for one in findings]


def written(folder: Path, text: str) -> Path:
    (folder / "n1.yaml").write_text(text)
    return folder / "n1.yaml"


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("flag: yes\nflags: {a: Off, b: 'true'}", {"flag": True, "flags": {"a": False, "b": True}}),
        ("flag: on\ntext: no\neither: no\nanything: no", {"text": "no", "either": "no", "anything": "no"}),
        ("count: '7400'\nratio: '0.5'\nanything: '7'", {"count": 7400, "ratio": 0.5, "anything": "7"}),
        ("flags:\n  # a: true\nnames:\n  # - a\nanything:", {"flags": {}, "names": [], "anything": None}),
        ("time: 1h30m\nsize: 512Mi", {"time": 5400, "size": 512 << 20}),
        ("time: 30 s\nsize: 1.1 kB", {"time": 30, "size": 1100}),
        ("---\ncount: 1\n---\n# end\n", {"count": 1}),
        ("count: 1\n\t\n  \t# why\ntext: a\r\n\t\r\n", {"count": 1, "text": "a"}),
        ("text: |\n  a\n  \t\n  \t# b\n\t\ncount: 1\n", {"text": "a\n\t\n\t# b\n", "count": 1}),
        (json.dumps({"text": "\U0001f600", "anything": {"\U0001f600": 1}}, indent="\t"), {"text": "\U0001f600"}),
        ("text: ä\n".encode("utf-16"), {"text": "ä"}),
        (
            "anything: [&a {x: no, y: no}, &b {y: yes, z: no}]\nflags: {x: yes, <<: [*a, *b]}",
            {"flags": {"x": True, "y": False, "z": False}},
        ),
        ("anything: &a {x: no}\nflags: *a", {"anything": {"x": "no"}, "flags": {"x": False}}),
        ("anything: {'<<': 1}", {"anything": {"<<": 1}}),
    ],
)
def test_forms_with_one_meaning(text: str | bytes, values: dict[str, Any]) -> None:
    found, codes = read(text)
    assert codes == []
    assert {name: getattr(found, name) for name in values} == values


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("flag: 1", "wrong_type"),
        ("flag:", "wrong_type"),
        ("count: '7.5'", "wrong_type"),
        ("time: 30m1h", "bad_duration"),
        ("size: 512M", "bad_size"),
        ("count: 1\n---\n---\ncount: 2", "documents"),
        ("flags: {<<: 1}", "merge_key"),
        ("flags: {<<: {}, <<: {}}", "merge_key"),
        ('text: "\\ude00\\ud83d"', "not_text"),
    ],
)
def test_forms_without_one_meaning(text: str, code: str) -> None:
    assert read(text) == (None, [f"config.{code}"])


@pytest.mark.parametrize(("first", "words"), [("```yaml", "Markdown"), ("// mine", "comment")])
def test_a_line_of_another_language_is_named(tmp_path: Path, first: str, words: str) -> None:
    (found,) = check_node(written(tmp_path, f"{first}\n{NODE}"))
    assert found.line == 1 and words in found.message


def test_merge_keys_and_aliases_cannot_multiply_a_file() -> None:
    levels = "".join(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 9)}]}}\n" for n in range(1, 12))
    assert read("a0: &a0 {}\n" + levels) == (None, ["config.too_large"])
    assert read(f"text: &a {'x' * (LIMITS.bytes // 2)}\nnames: [{'*a,' * 1000}]") == (None, ["config.too_large"])
    assert read("flags: &a {<<: *a}")[0] is None


@pytest.mark.parametrize(
    ("old", "new", "line"),
    [
        ("  name", "\u00a0\u00a0name", 2),
        ("name: ", "name:\u00a0", 2),
        ("n1\n", "n1\u00a0\n", 2),
        ("  adapters", " \u00a0adapters", 3),
        ("mode: ", "mode:\u202f", 5),
        ("security", "\u200bsecurity", 4),
    ],
)
def test_an_invisible_character_is_named_in_its_line_and_fixed(tmp_path: Path, old: str, new: str, line: int) -> None:
    file = written(tmp_path, NODE.replace(old, new) + "# a\u00a0 comment\n")
    assert [(one.code, one.line) for one in check_node(file)] == [("config.invisible", line)]
    apply_safe_fixes(lambda: check_node(file))
    assert load_node(file).node.name == "n1"


@pytest.mark.parametrize(
    ("line", "severity", "better"),
    [
        ("state_dir: ${HOME}/covey", "error", "${env:HOME}"),
        ("state_dir: $HOME/covey", "error", "${env:HOME}"),
        ("port: ${PORT:-7400}", "error", "${env:PORT:-7400}"),
        ("identity: {value: '${HOSTNAME}'}", "warning", "${env:HOSTNAME}"),
    ],
)
def test_shell_variables_are_named(tmp_path: Path, line: str, severity: str, better: str) -> None:
    (found,) = check_node(written(tmp_path, NODE.replace("  name", f"  {line}\n  name")))
    assert (found.code, found.severity, found.hint) == ("config.bad_variable", severity, f"write {better}")


def test_a_state_directory_with_a_literal_variable_stays_in_use(tmp_path: Path) -> None:
    (tmp_path / "${X}").mkdir()
    file = written(tmp_path, NODE.replace("  name", "  state_dir: ${X}\n  name"))
    assert load_node(file).node.state_dir == tmp_path / "${X}"


def test_home_directory_and_empty_sections_with_drop_ins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/covey")
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a.yaml").write_text("controllers:\n  host: {enabled: no}\nsecurity:\n")
    (tmp_path / "conf.d/b.yaml").write_text("---\n# nothing\n")
    config = load_node(written(tmp_path, NODE.replace("  name", "  state_dir: ~/s\n  name") + "controllers:\n"))
    assert config.node.state_dir == Path("/home/covey/s")
    assert config.controllers["host"].enabled is False


def test_the_home_directory_of_an_unknown_user(tmp_path: Path) -> None:
    (found,) = check_node(written(tmp_path, NODE.replace("  name", "  state_dir: ~no-such-user/s\n  name")))
    assert found.message == "there is no home directory for '~no-such-user'"


def test_a_file_from_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(NODE.encode())))
    assert check_node("-") == []
    assert load_node("-").node.name == "n1"


def test_defaults_in_a_description_follow_their_type(tmp_path: Path) -> None:
    attributes = "{Name: {type: string}, A: {type: bool, default: yes, writable: yes}, B: {type: string, default: no}}"
    attributes = attributes.replace("{type", "{kind: persistent, type")
    text = f"covey: '1'\ncontroller: box\nclasses:\n  Box: {{version: 1, key: [Name], attributes: {attributes}}}\n"
    found, findings = read_description(written(tmp_path, text))
    assert found is not None, findings
    assert [one.default for one in found.classes[0].attributes[1:]] == [True, "no"]


def test_the_command_line_takes_the_same_durations() -> None:
    assert [DURATION.convert(text, None, None) for text in ("30 s", "1h30m", "5min")] == [30, 5400, 300]


@pytest.mark.parametrize(
    ("mode", "own_group", "accepted"),
    [(0o440, True, True), (0o440, False, False), (0o444, True, False), (0o460, True, False)],
)
def test_a_key_file_for_the_daemons_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, own_group: bool, accepted: bool
) -> None:
    file = tmp_path / "n1.key"
    file.touch()
    file.chmod(mode)
    monkeypatch.setattr(os, "getegid", lambda: file.stat().st_gid + (not own_group))
    monkeypatch.setattr(os, "getgroups", list)
    problem = keys.key_file_problem(file)
    assert problem is not None
    assert problem.code == ("security.key_malformed" if accepted else "security.key_mode")


def test_a_deep_check_reads_the_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "machine-id").touch()
    monkeypatch.setattr("covey.components.dcm.identity.sources._MACHINE_ID_PATHS", (tmp_path / "machine-id",))
    findings = check_node(written(tmp_path, NODE.replace("  name", "  state_dir: s\n  name")), host_check=check_host)
    assert any("machine-id" in one.message and "is empty" in one.message for one in findings)

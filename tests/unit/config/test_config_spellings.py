"""Unambiguous spellings are accepted in files, and the others are rejected with their cause."""

import io
import json
import os
from pathlib import Path
from typing import Any

import pytest
from covey.bus.rpc.local_endpoint import endpoint_of
from covey.bus.transport import keys
from covey.cli.config.host_checks import check_host
from covey.cli.core.file_arguments import read_input
from covey.cli.core.options import DURATION, Settings
from covey.components.management.failover.component.sections.definition import ReplicatedEntry
from covey.components.operations.sources import Sources
from covey.config.fields.quantities import Duration, Size
from covey.config.loading.loader import apply_safe_fixes, read_bytes
from covey.config.loading.yaml_tree import LIMITS
from covey.config.node import check_node, load_node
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
    model, findings = read_bytes(text.encode() if isinstance(text, str) else text, Example, file="f", env={})
    return model, [finding.code for finding in findings]


def write_node_file(directory: Path, text: str) -> Path:
    (directory / "n1.yaml").write_text(text)
    return directory / "n1.yaml"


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
def test_unambiguous_spellings_are_accepted(text: str | bytes, values: dict[str, Any]) -> None:
    model, codes = read(text)
    assert codes == []
    assert {name: getattr(model, name) for name in values} == values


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
def test_ambiguous_spellings_are_rejected(text: str, code: str) -> None:
    assert read(text) == (None, [f"config.{code}"])


@pytest.mark.parametrize(("first", "message"), [("```yaml", "Markdown"), ("// mine", "comment")])
def test_markdown_fence_or_foreign_comment_is_named(tmp_path: Path, first: str, message: str) -> None:
    (finding,) = check_node(write_node_file(tmp_path, f"{first}\n{NODE}"))
    assert finding.line == 1 and message in finding.message


@pytest.mark.slow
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
    file = write_node_file(tmp_path, NODE.replace(old, new) + "# a\u00a0 comment\n")
    assert [(finding.code, finding.line) for finding in check_node(file)] == [("config.invisible", line)]
    apply_safe_fixes(lambda: check_node(file))
    assert load_node(file).node.name == "n1"


@pytest.mark.parametrize(
    ("line", "severity", "suggestion"),
    [
        ("state_dir: ${HOME}/covey", "error", "${env:HOME}"),
        ("state_dir: $HOME/covey", "error", "${env:HOME}"),
        ("port: ${PORT:-7400}", "error", "${env:PORT:-7400}"),
        ("identity: {value: '${HOSTNAME}'}", "warning", "${env:HOSTNAME}"),
    ],
)
def test_shell_variables_are_named(tmp_path: Path, line: str, severity: str, suggestion: str) -> None:
    (finding,) = check_node(write_node_file(tmp_path, NODE.replace("  name", f"  {line}\n  name")))
    assert (finding.code, finding.severity, finding.hint) == ("config.bad_variable", severity, f"write {suggestion}")


def test_a_state_directory_with_a_literal_variable_stays_in_use(tmp_path: Path) -> None:
    (tmp_path / "${X}").mkdir()
    file = write_node_file(tmp_path, NODE.replace("  name", "  state_dir: ${X}\n  name"))
    assert load_node(file).node.state_dir == tmp_path / "${X}"


def test_tilde_is_expanded_and_empty_sections_merge_with_drop_ins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/covey")
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a.yaml").write_text("controllers:\n  host: {enabled: no}\nsecurity:\n")
    (tmp_path / "conf.d/b.yaml").write_text("---\n# nothing\n")
    config = load_node(write_node_file(tmp_path, NODE.replace("  name", "  state_dir: ~/s\n  name") + "controllers:\n"))
    assert config.node.state_dir == Path("/home/covey/s")
    assert config.controllers["host"].enabled is False


def test_tilde_of_unknown_user_is_an_error(tmp_path: Path) -> None:
    (finding,) = check_node(write_node_file(tmp_path, NODE.replace("  name", "  state_dir: ~no-such-user/s\n  name")))
    assert finding.message == "there is no home directory for '~no-such-user'"


def test_dash_reads_the_file_from_stdin(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(NODE.encode())))
    assert check_node("-") == []
    assert load_node("-").node.name == "n1"


def test_defaults_in_a_description_follow_their_type(tmp_path: Path) -> None:
    attributes = "{Name: {type: string}, A: {type: bool, default: yes, writable: yes}, B: {type: string, default: no}}"
    attributes = attributes.replace("{type", "{kind: persistent, type")
    text = f"covey: '1'\ncontroller: box\nclasses:\n  Box: {{version: 1, key: [Name], attributes: {attributes}}}\n"
    description, findings = read_description(write_node_file(tmp_path, text))
    assert description is not None, findings
    assert [attribute.default for attribute in description.classes[0].attributes[1:]] == [True, "no"]


def test_the_command_line_takes_the_same_durations() -> None:
    assert [DURATION.convert(text, None, None) for text in ("30 s", "1h30m", "5min")] == [30, 5400, 300]


@pytest.mark.parametrize(
    ("mode", "own_group", "accepted"),
    [(0o440, True, True), (0o440, False, False), (0o444, True, False), (0o460, True, False)],
)
def test_key_file_may_be_readable_by_the_daemons_group_only(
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
    findings = check_node(
        write_node_file(tmp_path, NODE.replace("  name", "  state_dir: s\n  name")), host_check=check_host
    )
    assert any("machine-id" in finding.message and "is empty" in finding.message for finding in findings)


def test_a_tilde_is_the_home_directory_outside_the_node_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("COVEY_STATE", "~/state")
    assert Settings().state_directory == Settings(state="~/state").state_directory == tmp_path / "state"
    assert endpoint_of(None) == endpoint_of(tmp_path / "state")
    (tmp_path / "page").write_text("hello")
    assert read_input("~/page") == b"hello"
    sources = Sources("covey: 1\nresources: {page: {class: File, values: {Content: {source: ~/page}}}}", "-")
    sources.read({})
    assert list(sources.contents.values()) == [b"hello"]


@pytest.mark.parametrize(("text", "size"), [("2MiB", 2 << 20), ("500", 500), ("'500'", 500), ("2M", 0), ("2TiB", 0)])
def test_max_lag_is_a_size_or_a_number_of_bytes(text: str, size: int) -> None:
    entry, _ = read_bytes(f"{{class: Db, key: a, max_lag: {text}}}".encode(), ReplicatedEntry, file="f")
    assert (entry.max_lag if entry else 0) == size

"""Comparing two versions of a node file."""

from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.node.config_file import changed_settings, flatten_settings, load_node_file
from covey.config.node import load_node
from covey.errors import InvalidFile
from covey.plugins.manager import PluginManager

FILE = """\
node: {name: n1, adapters: [127.1.0.1/16], port: 7400}
security: {mode: open}
"""


@pytest.mark.parametrize(
    ("addition", "names"),
    [
        ("", []),
        ("controllers: {}\n", []),
        ("controllers: {host: {}, process: {enabled: true}}\n", []),
        ("controllers: {host: {poll: 5s}}\n", ["controllers.host.poll"]),
        (
            "controllers: {exec: {options: {files: [a.yaml], deep: {er: 1}}}}\n",
            ["controllers.exec.options.deep.er", "controllers.exec.options.files"],
        ),
        ("liveness: {interval: 2s}\nisolation: inline\n", ["isolation", "liveness.interval"]),
    ],
)
def test_changed_settings_are_named_and_explicit_defaults_are_ignored(
    tmp_path: Path, addition: str, names: list[str]
) -> None:
    def read(text: str) -> Any:
        (tmp_path / "n1.yaml").write_text(text)
        return load_node(tmp_path / "n1.yaml")

    old, new = read(FILE), read(FILE + addition)
    assert (
        changed_settings(flatten_settings(old), flatten_settings(new))
        == changed_settings(flatten_settings(new), flatten_settings(old))
        == names
    )
    assert new.file == tmp_path / "n1.yaml"


CLASS = """\
covey: 1
controller: exec
classes:
  Spool:
    version: 1
    summary: A folder.
    key: [Path]
    attributes:
      Path: {type: string, kind: persistent, summary: Where.}
    exec: {resources: [{Path: spool}], command: [echo]}
"""


def test_files_named_by_options_are_validated_and_compared(tmp_path: Path) -> None:
    (tmp_path / "n1.yaml").write_text(FILE + "controllers: {exec: {options: {files: [spool.yaml]}}}\n")
    (tmp_path / "spool.yaml").write_text(CLASS)
    before = flatten_settings(load_node_file(tmp_path / "n1.yaml", PluginManager())[0])
    (tmp_path / "spool.yaml").write_text(CLASS.replace("A folder", "One folder"))
    after = flatten_settings(load_node_file(tmp_path / "n1.yaml", PluginManager())[0])
    assert changed_settings(before, after) == ["controllers.exec.options.files (spool.yaml)"]
    (tmp_path / "spool.yaml").write_text(CLASS.replace("type: string", "type: uint99"))
    with pytest.raises(InvalidFile, match=r"spool\.yaml.*uint99"):
        load_node_file(tmp_path / "n1.yaml", PluginManager())


def test_a_file_in_the_home_directory_is_compared_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "n1.yaml").write_text(FILE + "controllers: {late: {options: {file: ~/rules}}}\n")
    config = load_node_file(tmp_path / "n1.yaml", PluginManager())[0]
    before = flatten_settings(config)
    (tmp_path / "rules").write_text("allow")
    assert changed_settings(before, flatten_settings(config)) == ["controllers.late.options.file (~/rules)"]


def test_the_log_file_of_an_agent_is_not_a_setting(tmp_path: Path) -> None:
    agent = f"{{agent: 'ocf:heartbeat:pgsql', parameters: {{logfile: {tmp_path}/log}}}}"
    (tmp_path / "n1.yaml").write_text(FILE + f"controllers: {{ocf: {{options: {{agents: {{db: {agent}}}}}}}}}\n")
    config = load_node_file(tmp_path / "n1.yaml", PluginManager())[0]
    (tmp_path / "log").write_text("started\n")
    before = flatten_settings(config)
    (tmp_path / "log").write_text("started\nstopped\n")
    assert changed_settings(before, flatten_settings(config)) == []


def test_the_file_that_an_exec_class_manages_is_not_a_setting(tmp_path: Path) -> None:
    user = "{version: 1, key: [Name], attributes: {Name: {type: string, kind: persistent}}, exec: {get: [cat, users]}}"
    (tmp_path / "n1.yaml").write_text(FILE + f"controllers: {{exec: {{options: {{classes: {{User: {user}}}}}}}}}\n")
    config = load_node_file(tmp_path / "n1.yaml", PluginManager())[0]
    before = flatten_settings(config)
    (tmp_path / "users").write_text("shop\n")
    assert changed_settings(before, flatten_settings(config)) == []

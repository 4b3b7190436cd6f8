"""Reading the sources of a cluster file."""

import os
from contextlib import redirect_stdout
from pathlib import Path

import pytest
import yaml
from covey import content_reference
from covey.cli.cluster.settings_file import as_yaml
from covey.components.interfaces.cluster_file import ContentSource
from covey.components.management.declared.store.content_values import resolve_contents
from covey.components.operations.sources import Sources
from covey.config.secrets.file_modes import make_output_private
from covey.controllers.schema.content import MAX_CONTENT_BYTES


def read(directory: Path, source: str, file: str = "") -> ContentSource:
    text = yaml.safe_dump({"resources": {"a": {"class": "Page", "per_node": {"n1": {"Body": {"source": source}}}}}})
    (directory / "c.yaml").write_text(text)
    return Sources(text, file or str(directory / "c.yaml")).read({})[source]


def test_a_source_is_relative_to_the_cluster_file(tmp_path: Path) -> None:
    (tmp_path / "body").write_bytes(b"\xff")
    (tmp_path / "body").chmod(0o640)
    assert read(tmp_path, "body") == ContentSource(content_reference(b"\xff"), is_private=True)
    assert "standard input" in read(tmp_path, "body", "-").problem
    assert not read(tmp_path, str(tmp_path / "body"), "-").problem


@pytest.mark.parametrize(
    ("source", "problem"),
    [("absent", "No such file"), (".", "a directory"), ("pipe", "a special file"), ("large", "larger than 256 KiB")],
)
def test_an_unusable_source_has_a_problem(tmp_path: Path, source: str, problem: str) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "large").write_bytes(bytes(MAX_CONTENT_BYTES + 1))
    assert problem in read(tmp_path, source).problem


@pytest.mark.parametrize(("content", "mode"), [("", 0o600), ("a log\n", 0o644)])
def test_only_an_empty_output_file_becomes_private(tmp_path: Path, content: str, mode: int) -> None:
    file = tmp_path / "output"
    file.write_text(content)
    file.chmod(0o644)
    with file.open("a") as output, redirect_stdout(output):
        make_output_private()
    assert file.stat().st_mode & 0o777 == mode


def test_a_dump_with_text_is_unchanged_while_its_class_is_unavailable() -> None:
    stored = {"a": {"class": "Page", "values": {"Name": "a", "Body": content_reference(b"text")}}}
    resolved = resolve_contents({"a": {"class": "Page", "values": {"Name": "a", "Body": "text"}}}, {}, {}, stored)
    assert (resolved.entries, resolved.places) == (stored, [])


@pytest.mark.parametrize("text", ["a\nb\n", "a\nb", " a\n\nb\n", "a\n\n", "\n", "\na\n", "a \n\tb\r\n", "é\n# x\n"])
def test_dumped_text_reads_back(text: str) -> None:
    assert yaml.safe_load(as_yaml({"key": text}) + "\n") == {"key": text}

"""The `cluster:` section and the secret file."""

import socket
import stat
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from covey.bus.transport.keys import key_file_problem
from covey.components.dcm.storage.layout import Layout
from covey.config import cluster_secret
from covey.config.cluster import Server, parse_server
from covey.config.json_schema import node_schema
from covey.config.node import check_node, load_node
from covey.errors import KeyExists, SecretFileError, WeakSecret

FILE = "cluster:\n  name: prod\n  servers: [db1, db2:7500, db3]\n  secret: {file: cluster.secret}\n"


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    cluster_secret.create(path := tmp_path / "cluster.secret")
    return path


def write_node_file(secret: Path, text: str) -> Path:
    (path := secret.with_name("node.yaml")).write_text(text)
    return path


def test_the_section_is_a_complete_node_file(secret: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "db1.example.org")
    monkeypatch.setenv("HOME", str(secret.parent))
    config = load_node(write_node_file(secret, FILE))
    assert (config.node.name, config.node.adapters, config.generates_key) == ("db1", "auto", True)
    assert config.security.key and config.security.key.file == Path("/var/lib/covey/node.key")
    assert config.cluster and config.cluster.endpoints(7400) == (("db1", 7400), ("db2", 7500), ("db3", 7400))
    jsonschema.validate(yaml.safe_load(FILE), node_schema())


def test_the_generated_key_follows_the_state_directory(secret: Path) -> None:
    config = load_node(write_node_file(secret, FILE + "node: {state_dir: data}\n"), check_key=key_file_problem)
    assert config.security.key and config.security.key.file == secret.with_name("data") / "node.key"


def test_an_error_in_the_state_directory_is_not_repeated_for_the_generated_key(secret: Path) -> None:
    findings = check_node(write_node_file(secret, FILE + "node:\n  state_dir: ${HOME}/covey\n"))
    assert [(finding.code, finding.line) for finding in findings] == [("config.bad_variable", 6)]


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [
        ("db3]", "db3, a, b, c]", "config.bad_length"),
        ("[db1, db2:7500, db3]", "[]", "config.bad_length"),
        ("db3", "DB1:7600", "config.duplicate_address"),
        ("db3", "10.0.0.3/24", "config.bad_value"),
        ("db3", "10.0.0.300", "config.bad_value"),
        ("db3", "0.0.0.0", "config.bad_value"),
        ("7500", "65535", "config.bad_value"),
        ("prod", "a" * 32, "config.bad_name"),
        ("  secret: {file: cluster.secret}\n", "", "config.missing"),
        ("cluster.secret", "missing", "security.secret_file"),
        ("cluster:", "security: {mode: open}\ncluster:", "config.not_loopback"),
        ("cluster:", "node: {state_dir: data}\nsecurity: {key: {file: own.key}}\ncluster:", "security.key_missing"),
    ],
)
def test_invalid_cluster_section_is_reported(secret: Path, old: str, new: str, code: str) -> None:
    text = FILE.replace(old, new)
    text += "" if "node:" in text else "node: {state_dir: data}\n"
    assert [finding.code for finding in check_node(write_node_file(secret, text), check_key=key_file_problem)] == [code]


def test_an_inline_secret_is_refused_without_repeating_it(secret: Path) -> None:
    (finding,) = check_node(write_node_file(secret, FILE.replace("{file: cluster.secret}", "hunter2")))
    assert "separate file" in finding.message and "hunter2" not in finding.message + finding.hint


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_text(""), lambda file: file.chmod(0o644)])
def test_an_unusable_secret_is_only_a_warning_once_the_node_has_enrolled(secret: Path, damage: Any) -> None:
    damage(secret)
    file = write_node_file(secret, FILE + "node: {state_dir: data}\n")
    assert [finding.severity for finding in check_node(file, check_key=key_file_problem)] == ["error"]
    record = Layout(file.parent / "data").enrolment_file
    record.parent.mkdir(parents=True)
    record.touch()
    assert [finding.severity for finding in check_node(file, check_key=key_file_problem)] == ["warning"]
    assert load_node(file, check_key=key_file_problem).cluster


def test_no_secret_is_needed_once_enrolment_is_off(secret: Path) -> None:
    secret.unlink()
    assert (
        check_node(
            write_node_file(secret, FILE + "  enrol: false\nnode: {state_dir: data}\n"), check_key=key_file_problem
        )
        == []
    )


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("Db1.Example.org", "db1.example.org", 1), ("FD00:0::1", "fd00::1", 1), ("[fd00::1]:7500", "fd00::1", 7500)],
)
def test_server_entries_are_normalised(text: str, host: str, port: int) -> None:
    assert parse_server(text, 1) == Server(host, port)


@pytest.mark.parametrize("text", ["", "# nothing", "changeme", "x" * 64, "password" * 8, "0123456789abcdef" * 4])
def test_weak_secrets_are_refused(secret: Path, text: str) -> None:
    secret.write_text(text)
    with pytest.raises(WeakSecret):
        cluster_secret.read_secrets(secret)


def test_a_secret_that_others_can_read_is_refused(secret: Path) -> None:
    secret.chmod(0o644)
    with pytest.raises(SecretFileError, match="mode 0644"):
        cluster_secret.read_secrets(secret)


def test_rotate_keeps_up_to_four_secrets_and_retire_keeps_the_newest(secret: Path) -> None:
    (old,) = cluster_secret.read_secrets(secret)
    with pytest.raises(KeyExists):
        cluster_secret.create(secret)
    assert [cluster_secret.rotate(secret) for _ in range(3)] == [2, 3, 4]
    with pytest.raises(SecretFileError, match="already contains 4"):
        cluster_secret.rotate(secret)
    newest, *_, oldest = cluster_secret.read_secrets(secret)
    assert (oldest, cluster_secret.retire(secret)) == (old, 3)
    assert cluster_secret.read_secrets(secret) == (newest,)
    assert stat.S_IMODE(secret.stat().st_mode) == 0o600
    assert list(secret.parent.iterdir()) == [secret]

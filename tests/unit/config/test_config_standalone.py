"""A node file with `servers: [localhost]` and no secret, and the default state directory."""

import os
from pathlib import Path

import jsonschema
import pytest
import yaml
from covey.bus.rpc.local_endpoint import resolve_state
from covey.bus.transport.keys import key_file_problem
from covey.components.dcm.storage.layout import Layout
from covey.config import cluster, state_location
from covey.config.json_schema import node_schema
from covey.config.node import NodeConfig, check_node, load_node

STANDALONE = "cluster: {name: trial, servers: [localhost]}\n"
GROWN = "cluster: {name: trial, servers: [db1], secret: {file: cluster.secret}}\n"


@pytest.fixture(autouse=True)
def system_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The system's state directory, which does not exist. The user has a home directory of their own."""
    for module in (cluster, state_location):
        monkeypatch.setattr(module, "SYSTEM_STATE_DIR", str(tmp_path / "system"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("COVEY_STATE", raising=False)
    return tmp_path / "system"


@pytest.fixture
def user_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The state directory of a user who may not create the system's."""
    monkeypatch.setattr(os, "access", lambda *_: False)
    return tmp_path / ".local/state/covey"


def write(directory: Path, text: str) -> Path:
    (file := directory / "node.yaml").write_text(text)
    return file


def load(directory: Path, text: str) -> NodeConfig:
    return load_node(write(directory, text))


def touch(file: Path) -> None:
    file.parent.mkdir(parents=True)
    file.touch()


def test_localhost_without_a_secret_is_a_complete_node_file(tmp_path: Path, system_dir: Path) -> None:
    assert check_node(write(tmp_path, STANDALONE), check_key=key_file_problem) == []
    jsonschema.validate(yaml.safe_load(STANDALONE), node_schema())
    config = load(tmp_path, STANDALONE)
    assert config.is_standalone and config.needs_no_address and config.generates_key
    assert config.node.identity.source == "generated"
    assert config.node.state_dir == resolve_state(None) == system_dir


@pytest.mark.parametrize("setting", ["secret: {file: cluster.secret}", "enrol: false"])
def test_localhost_with_a_secret_or_without_enrolment_is_not_standalone(tmp_path: Path, setting: str) -> None:
    config = load(tmp_path, STANDALONE.replace("}", f", {setting}}}"))
    assert not config.is_standalone
    assert config.node.identity.source == "machine-id"


@pytest.mark.parametrize("servers", ["db1", "127.0.0.1", "localhost:7500", "localhost, db2"])
def test_any_other_list_of_servers_needs_a_secret(tmp_path: Path, servers: str) -> None:
    (finding,) = check_node(write(tmp_path, STANDALONE.replace("localhost", servers)))
    assert finding.message == "'cluster' has no 'secret'"
    assert ("servers: [localhost]" in finding.hint) == ("," not in servers)


def test_an_ordinary_users_node_keeps_its_directory_when_it_grows(tmp_path: Path, user_dir: Path) -> None:
    config = load(tmp_path, STANDALONE)
    assert config.node.state_dir == resolve_state(None) == user_dir
    assert config.generates_key
    touch(Layout(user_dir).identity_file)
    grown = load(tmp_path, GROWN)
    assert (grown.node, grown.security) == (config.node, config.security)


@pytest.mark.usefixtures("user_dir")
def test_no_other_node_creates_the_users_directory(tmp_path: Path, system_dir: Path) -> None:
    assert load(tmp_path, GROWN).node.state_dir == system_dir


def test_the_systems_directory_comes_first_if_it_exists(tmp_path: Path, system_dir: Path, user_dir: Path) -> None:
    system_dir.mkdir()
    user_dir.mkdir(parents=True)
    assert resolve_state(None) == system_dir
    assert [load(tmp_path, text).node.state_dir for text in (STANDALONE, GROWN)] == [system_dir] * 2


def test_a_member_keeps_its_identity_source_if_its_file_becomes_standalone(tmp_path: Path) -> None:
    touch(Layout(tmp_path / "data").enrolment_file)
    assert load(tmp_path, STANDALONE + "node: {state_dir: data}\n").node.identity.source == "machine-id"


def test_the_node_section_overrides_the_defaults(tmp_path: Path) -> None:
    config = load(tmp_path, STANDALONE + "node: {identity: dmi, adapters: [127.1.0.1/16]}\n")
    assert config.node.identity.source == "dmi"
    assert config.is_standalone and not config.needs_no_address

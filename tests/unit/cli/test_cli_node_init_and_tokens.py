"""`covey node init`, join tokens and `covey node forget`."""

import json
import socket
import stat
from pathlib import Path
from typing import Any

import pytest
from covey.bus.transport.keys import load_keys
from covey.components.dcm.join_token import Token
from covey.config.cluster import default_node_name
from covey.config.node import check_node, load_node
from support.status import node_definition

TOKEN = Token("0123456789abcdef", b"s" * 16, "a" * 64, 1_800_003_600).text()
PREPARED = {
    "token": TOKEN,
    "id": "0123456789abcdef",
    "expires": "2027-01-15T09:00:00Z",
    "key": "a" * 64,
    "name": "n2",
    "addresses": ["10.0.0.2:7400"],
}


# --- init -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["new/folder", "n2.yaml", "some/where/db.yml"])
def test_init_writes_a_valid_configuration(target: str, tmp_path: Path, covey: Any) -> None:
    result = covey("node", "init", str(tmp_path / target), "-o", "json")
    assert result.exit_code == 0, result.stderr
    created = json.loads(result.stdout)["data"]
    file, key = Path(created["file"]), Path(created["key_file"])
    assert check_node(file) == []
    config = load_node(file)
    assert (config.security.mode, config.node.port) == ("curve", 7400)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert load_keys(key).public == created["key"]
    assert config.security.key is not None
    assert Path(config.security.key.file) == key
    assert Path(config.node.state_dir).parent == file.parent
    assert f"covey node start {file}" in result.stderr
    assert covey("config", "check", str(file)).exit_code == 0


@pytest.mark.parametrize("name", ["10.10", "1e3", "0x1F", "null", "True"])
def test_init_takes_names_that_yaml_would_not_read_as_text(name: str, tmp_path: Path, covey: Any) -> None:
    assert covey("--state", name, "node", "init", str(tmp_path), "--open", "--name", name).exit_code == 0
    node = load_node(tmp_path / "node.yaml").node
    assert (node.name, node.state_dir.name) == (name, name)


def test_init_applies_its_options(tmp_path: Path, covey: Any) -> None:
    words = ["--name", "db", "--adapter", "10.1.2.3/24", "--adapter", "fd00::3/64", "--port", "8000"]
    result = covey("--state", "/srv/a folder", "node", "init", str(tmp_path), *words)
    assert result.exit_code == 0, result.stderr
    config = load_node(tmp_path / "node.yaml")
    assert (config.node.name, config.node.port, str(config.node.state_dir)) == ("db", 8000, "/srv/a folder")
    assert [str(adapter) for adapter in config.node.adapters] == ["10.1.2.3/24", "fd00::3/64"]


def test_init_with_open_writes_no_key(tmp_path: Path, covey: Any) -> None:
    assert covey("node", "init", str(tmp_path), "--open").exit_code == 0
    assert load_node(tmp_path / "node.yaml").security.mode == "open"
    assert [path.name for path in tmp_path.iterdir()] == ["node.yaml"]


@pytest.mark.parametrize("existing", ["node.yaml", "node.key"])
def test_init_overwrites_nothing(existing: str, tmp_path: Path, covey: Any) -> None:
    (tmp_path / existing).write_text("mine")
    result = covey("node", "init", str(tmp_path), "-o", "json")
    assert result.exit_code == 5
    assert existing in json.loads(result.stdout)["error"]["message"]
    assert (tmp_path / existing).read_text() == "mine"
    assert [path.name for path in tmp_path.iterdir()] == [existing]


def test_repeated_init_changes_nothing(tmp_path: Path, covey: Any) -> None:
    first = json.loads(covey("node", "init", str(tmp_path), "--port", "8000", "-o", "json").stdout)["data"]
    with (tmp_path / "node.yaml").open("a") as file:
        file.write("# mine\n")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    repeated = covey("node", "init", str(tmp_path), "-o", "json")
    assert json.loads(repeated.stdout)["data"] == {**first, "written": False} and first["written"]
    assert "nothing was written" in repeated.stderr and "covey node start" in repeated.stderr
    for options in (["--name", "other"], ["--port", "9000"], ["--adapter", "10.0.0.9/8"], ["--open"]):
        assert covey("node", "init", str(tmp_path), *options).exit_code == 5
    assert before == {path: path.read_bytes() for path in tmp_path.iterdir()}


def test_init_follows_no_link_to_a_key(tmp_path: Path, covey: Any) -> None:
    (tmp_path / "node.key").symlink_to(tmp_path / "nowhere")
    assert covey("node", "init", str(tmp_path)).exit_code == 5
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.parametrize(
    ("host", "name"), [("db-1.example.org", "db-1"), ("42", "n42"), ("ä-x", "x"), ("", "n"), ("a" * 80, "a" * 63)]
)
def test_default_node_name_is_derived_from_the_hostname(host: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    assert default_node_name() == name


# --- tokens ---------------------------------------------------------------------------------------------------


def test_prepare_prints_only_the_token_on_stdout(covey: Any, bus: Any) -> None:
    bus.responses["dcm", "node_prepare"] = PREPARED
    result = covey("node", "prepare", "--ttl", "10m")
    assert (result.exit_code, result.stdout) == (0, TOKEN + "\n")
    assert "10m" in result.stderr
    assert "covey node define 10.0.0.2:7400" in result.stderr
    assert TOKEN not in result.stderr
    assert bus.calls == [("dcm", "node_prepare", {"ttl": 600.0})]
    assert json.loads(covey("node", "prepare", "-o", "json").stdout)["data"] == PREPARED


def test_prepare_lists_and_revokes_tokens(covey: Any, bus: Any) -> None:
    token = {
        "id": "0123456789abcdef",
        "state": "unused",
        "made": "2027-01-15T08:00:00Z",
        "expires": "2027-01-15T09:00:00Z",
    }
    bus.responses["dcm", "node_tokens"] = {"tokens": [token], "refused": {"refused_token_expired": 2}}
    result = covey("node", "prepare", "--ls")
    assert result.exit_code == 0, result.stderr
    assert "0123456789abcdef" in result.stdout
    assert "2 refused_token_expired" in result.stdout
    bus.responses["dcm", "node_tokens_cancel"] = {"cancelled": ["0123456789abcdef"]}
    assert covey("node", "prepare", "--cancel").stdout == "1 revoked\n"


@pytest.mark.parametrize(("words", "typed"), [(["--token", TOKEN], None), (["--token", "-"], f"{TOKEN}\n")])
def test_define_forwards_the_token(words: list[str], typed: str | None, covey: Any, bus: Any) -> None:
    bus.responses["dcm", "node_define"] = node_definition(2)
    bus.responses["dcm", "cluster_places"] = [{"number": 2, "name": "n2", "cluster": None, "cluster_id": None}]
    assert covey("node", "define", "10.0.0.2:7400", "--no-wait", *words, input=typed).exit_code == 0
    assert bus.calls[0][2]["token"].strip() == TOKEN


# --- forget ---------------------------------------------------------------------------------------------------


def test_forget_requires_confirmation(covey: Any, bus: Any) -> None:
    bus.responses["dcm", "node_forget"] = {"name": "lab", "id": "c" * 32, "proved": False}
    assert covey("node", "forget", "lab").exit_code == 2
    assert bus.calls == []
    assert covey("node", "forget", "lab", "--yes").exit_code == 0
    assert bus.calls == [("dcm", "node_forget", {"which": "lab"})]


@pytest.mark.parametrize("code", ["dcm.token_invalid", "dcm.token_needed", "dcm.token_refused", "identity.key_changed"])
def test_each_code_is_explained(code: str, covey: Any) -> None:
    result = covey("explain", code)
    assert result.exit_code == 0
    assert len(result.stdout.split()) > 15

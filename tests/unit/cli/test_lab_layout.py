"""The files of a lab, its size limits and the choice of its port."""

import shlex
import socket
from pathlib import Path

import pytest
import yaml
from covey.bus.transport.keys import load_keys
from covey.cli.lab import commands, layout, ports
from covey.config.node import check_node, load_node
from covey.errors import InvalidFile, LabFailed, NoLab, Refused, UsageError


@pytest.mark.parametrize("mode", ["curve", "open"])
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_generated_node_files_are_valid_and_match_the_lab(tmp_path: Path, isolation: str, mode: str) -> None:
    lab = layout.create(tmp_path, 3, 20400, isolation, mode)
    for node in lab:
        assert check_node(node.file) == []
        config = load_node(node.file)
        assert config.security.mode == mode
        assert node.key.exists() == (mode == "curve")
        if config.security.key is not None:
            assert Path(config.security.key.file) == node.key
        assert config.node.name == node.name
        assert Path(config.node.state_dir) == node.state
        assert config.node.port == node.port == 20400
        assert [str(adapter).partition("/")[0] for adapter in config.node.adapters] == node.addresses
        assert config.isolation == isolation
    assert layout.load(tmp_path) == lab


def test_a_nodes_yaml_is_written_once(tmp_path: Path) -> None:
    lab = layout.create(tmp_path, 2, 20400, "process")
    (tmp_path / "n1.yaml").write_text("mine")
    grown = layout.grow(lab, 3, "process")
    assert (tmp_path / "n1.yaml").read_text() == "mine"
    assert (tmp_path / "n3.yaml").exists()
    assert layout.load(tmp_path) == grown
    assert grown.port == lab.port
    with pytest.raises(Refused, match="from 3 nodes to 2"):
        layout.grow(grown, 2, "process")


def test_up_rejects_shrinking_and_zero_nodes(covey, tmp_path: Path) -> None:
    layout.create(tmp_path, 3, 20400, "process", servers=3)
    fewer = covey("lab", "up", "--nodes", "2", "--dir", str(tmp_path))
    assert (fewer.exit_code, "from 3 nodes to 2" in fewer.stderr) == (5, True)
    none = covey("lab", "up", "--nodes", "0", "--dir", str(tmp_path))
    assert (none.exit_code, "not 0" in none.stderr) == (2, True)


def test_uncreatable_directory_suggests_the_dir_option(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for name in ("file", "file/lab"):
        with pytest.raises(Refused, match="cannot create") as raised:
            layout.create(tmp_path / name, 1, 20400, "process")
        assert "--dir" in raised.value.hint


def test_suggested_commands_are_shell_quoted(covey, tmp_path: Path) -> None:
    lab = layout.create(tmp_path / "my lab", 2, 20400, "process")
    lines = [shlex.split(line) for line in commands.next_steps(lab).removeprefix("try: ").splitlines()]
    assert lines[0] == ["covey", "--state", str(lab.node("1").state), "cluster", "status"]
    assert lines[-1] == ["covey", "lab", "down", "--dir", str(lab.directory)]
    down = covey("lab", "down", "--dir", str(lab.directory)).stdout
    assert shlex.split(down.partition("run: ")[2]) == ["rm", "-r", str(lab.directory)]
    hint = covey("lab", "kill", "1", "--dir", str(lab.directory)).stderr.partition("`")[2].partition("`")[0]
    assert shlex.split(hint) == ["covey", "lab", "start", "n1", "--dir", str(lab.directory)]
    assert str(tmp_path) in covey("lab", "status", "--dir", str(tmp_path)).stderr


def test_a_lab_keeps_its_mode_and_its_keys(tmp_path: Path) -> None:
    lab = layout.create(tmp_path, 2, 20400, "inline", "curve")
    keys = [load_keys(node.key).public for node in lab]
    grown = layout.grow(lab, 3, "inline")
    assert grown.mode == layout.load(tmp_path).mode == "curve"
    grown_keys = [load_keys(node.key).public for node in grown]
    assert grown_keys[:2] == keys
    assert len(set(grown_keys)) == 3
    older = (tmp_path / "lab.yaml").read_text().replace("security: curve\n", "")
    (tmp_path / "lab.yaml").write_text(older)
    assert layout.load(tmp_path).mode == "open"


def test_nodes_are_found_by_number_and_name(tmp_path: Path) -> None:
    lab = layout.create(tmp_path, 2, 20400, "process")
    assert lab.node("2") == lab.node("n2")
    for typed in ("3", "n0", "two"):
        with pytest.raises(NoLab, match=typed):
            lab.node(typed)


@pytest.mark.parametrize("nodes", [1, 2, 5])
def test_next_steps_name_existing_nodes(tmp_path: Path, nodes: int) -> None:
    lab = layout.create(tmp_path, nodes, 20400, "process")
    text = commands.next_steps(lab)
    assert f"{tmp_path}/n{nodes} resource ls Host" in text
    assert (f"lab kill n{nodes} --dir" in text) == (nodes > 1)
    assert text.count("kill") == (nodes > 1)


def test_missing_and_malformed_lab_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(NoLab):
        layout.load(tmp_path)
    for text in ("nodes: [", "nodes: x\nport: 1\ncluster: lab\n", "[]", "nodes: 3"):
        (tmp_path / "lab.yaml").write_text(text)
        with pytest.raises(InvalidFile, match=r"lab\.yaml"):
            layout.load(tmp_path)


def test_node_count_and_path_length_are_limited(tmp_path: Path) -> None:
    layout.check_size(tmp_path, 1)
    for nodes in (0, 251):
        with pytest.raises(UsageError):
            layout.check_size(tmp_path, nodes)
    with pytest.raises(UsageError, match="too long"):
        layout.check_size(tmp_path / ("x" * 100), 3)


@pytest.fixture
def _unshared_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use ports that no other worker chooses, which could otherwise take one as soon as it is released."""
    monkeypatch.setattr(ports, "_MIN_PORT", 10_000)
    monkeypatch.setattr(ports, "_MAX_PORT", 20_000)


@pytest.mark.usefixtures("_unshared_ports")
def test_a_chosen_port_is_held_and_released(monkeypatch: pytest.MonkeyPatch) -> None:
    choice = ports.choose([1, 2, 3])
    monkeypatch.setattr(ports, "_MIN_PORT", choice.port)
    monkeypatch.setattr(ports, "_MAX_PORT", choice.port + 1)
    with pytest.raises(LabFailed, match="no port is free"):
        ports.choose([1])
    choice.release()
    second_choice = ports.choose([1])
    assert second_choice.port == choice.port
    second_choice.release()


@pytest.mark.usefixtures("_unshared_ports")
@pytest.mark.parametrize("offset", [0, 1, 2])
def test_a_port_taken_on_one_address_is_not_chosen(offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    choice = ports.choose([1, 2])
    choice.release()
    monkeypatch.setattr(ports, "_MIN_PORT", choice.port)
    monkeypatch.setattr(ports, "_MAX_PORT", choice.port + 1)
    with socket.socket() as listener:
        listener.bind(("127.2.0.2", choice.port + offset))
        with pytest.raises(LabFailed, match=rf"127\.2\.0\.2:{choice.port + offset}"):
            ports.choose([1, 2])


def test_commands_report_a_missing_lab(covey, tmp_path: Path) -> None:
    for words in (["status"], ["down"], ["kill", "1"], ["start", "1"], ["stop", "1"]):
        result = covey("lab", *words, "--dir", str(tmp_path))
        assert result.exit_code == 4, words
        assert "error[lab.not_found]" in result.stderr


@pytest.mark.parametrize(("nodes", "servers"), [("3", "4"), ("2", "3"), ("9", "7"), ("3", "0")])
def test_a_lab_has_no_more_servers_than_nodes_and_at_most_five(nodes: str, servers: str, covey, tmp_path) -> None:
    result = covey("lab", "up", "--nodes", nodes, "--servers", servers, "--dir", str(tmp_path / "lab"))
    assert result.exit_code == 2 and "registry servers" in result.stderr
    assert not (tmp_path / "lab").exists()


def test_default_server_count_is_odd_and_at_most_three() -> None:
    assert [layout.default_server_count(nodes) for nodes in (1, 2, 3, 4, 9)] == [1, 1, 3, 3, 3]


def test_server_count_can_grow_but_not_shrink(tmp_path: Path) -> None:
    lab = layout.create(tmp_path, 3, 20000, "inline", "open", 1)
    assert layout.load(tmp_path).servers == 1
    assert layout.grow(lab, 3, "inline", 3).servers == layout.load(tmp_path).servers == 3
    with pytest.raises(Refused, match="from 3 registry servers to 1"):
        layout.grow(layout.load(tmp_path), 3, "inline", 1)


@pytest.mark.slow
def test_a_large_lab_has_a_longer_liveness_interval_that_stays_when_it_grows(tmp_path: Path) -> None:
    def intervals(lab: layout.Lab) -> set[str]:
        return {yaml.safe_load(node.file.read_text()).get("liveness", {}).get("interval", "1s") for node in lab}

    layout.create(tmp_path / "large", 41, 20000, "inline", "open")
    assert intervals(layout.grow(layout.load(tmp_path / "large"), 81, "inline")) == {"2s"}
    layout.create(tmp_path / "small", 40, 20000, "inline", "open")
    assert intervals(layout.grow(layout.load(tmp_path / "small"), 41, "inline")) == {"1s"}

"""`covey registry restore` and `force` validate their input and ask for confirmation before any change."""

import json
import socket
import sys
from pathlib import Path
from typing import Any

import click
import pytest
from covey.bus.transport.keys import load_keys, make_keys
from covey.cli.registry import recovery
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, to_builtins
from covey.components.dcm.enrolment.datagrams import Contact
from covey.components.dcm.enrolment.messages import Status
from covey.components.dcm.recovery import old_servers
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store as LocalStore
from covey.components.records.registry_keys import pack_value, unpack_value
from covey.components.registry.admin import backup
from covey.components.registry.admin.forced_recovery import load_replica
from covey.components.registry.raft.replay import encode_snapshot
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.config import cluster_secret

CLUSTER = "c" * 32


@pytest.fixture
def backup_file(tmp_path: Path) -> Path:
    return write_backup(tmp_path)


def write_backup(tmp_path: Path, port: int = 7400, more: dict[str, Any] | None = None) -> Path:
    """Return the backup file of a cluster with nodes 1 and 2."""
    keys: dict[str, Any] = {"/cluster/definition": to_builtins(ClusterDefinition("lab", CLUSTER)), "/app/a": 1}
    keys["/cluster/servers"] = {"servers": [1], "primary": 1}
    for number in (1, 2):
        node = NodeDefinition(number, f"old{number}", f"id-{number}", f"{number}" * 32, (f"127.9.0.{number}/16",), port)
        keys |= {f"/nodes/{number}": to_builtins(node), f"/index/node-name/old{number}": {"number": number}}
        keys |= {f"/index/node-id/id-{number}": {"number": number}}
        keys |= {f"/index/node-address/127.9.0.{number}:{port}": {"number": number}}
    keys |= more or {}
    store = Store()
    then = tuple((key, pack_value(key, value)) for key, value in sorted(keys.items()))
    store.apply(entries.Entry(1, 1, 0, entries.Bootstrap(CLUSTER, 0, then)))
    backup.write(tmp_path / "night.backup", encode_snapshot(store, records.INITIAL_DIGEST), "2026-01-01T00:00:00.000Z")
    return tmp_path / "night.backup"


@pytest.fixture
def node_file(tmp_path: Path) -> Path:
    make_keys(tmp_path / "n.key")
    path = tmp_path / "n.yaml"
    path.write_text(
        "node: {name: fresh, state_dir: ./n, identity: generated, adapters: [127.9.0.7/16]}\n"
        "security: {key: {file: n.key}}\n"
    )
    return path


def test_restore_check_reports_the_plan_and_changes_nothing(covey, backup_file, node_file, tmp_path) -> None:
    words = ["registry", "restore", str(backup_file), "--node", str(node_file), "--check"]
    data = json.loads(covey(*words, "-o", "json").stdout)["data"]
    assert (data["node"], data["replaces"], data["others"]) == ({"number": 1, "name": "fresh"}, "old1", [2])
    assert data["before"] == [0, 1, 1] and data["incarnation"][0] > 0
    text = covey(*words).stdout
    assert "fresh becomes node 1 in place of old1 and the only registry server of lab" in text
    assert not (tmp_path / "n").exists()


def test_the_list_of_a_directory_names_a_backup_that_is_not_scheduled(covey, backup_file, tmp_path) -> None:
    (file,) = json.loads(covey("registry", "backups", str(tmp_path), "-o", "json").stdout)["data"]["files"]
    assert (file["file"], file["schedule"]) == (str(backup_file), "")


def test_restore_requires_confirmation_and_creates_the_node(covey, backup_file, node_file, tmp_path) -> None:
    words = ["registry", "restore", str(backup_file), "--node", str(node_file)]
    assert covey(*words).exit_code == 2  # There is no terminal for confirmation.
    assert not (tmp_path / "n" / CLUSTER).exists()
    result = covey(*words, "--number", "2", "--yes")
    assert result.exit_code == 0, result.stderr
    assert "next: covey node start" in result.stderr
    assert "was not asked, because the node file has no `cluster.secret`" in result.stderr
    local = LocalStore(Layout(tmp_path / "n"))
    node = local.node(CLUSTER)
    assert node is not None and (node.number, node.name) == (2, "fresh")
    assert node.id == json.loads((tmp_path / "n" / "dcm" / "identity.json").read_text())["content"]["id"]
    repeated = covey(*words, "--yes")
    assert (repeated.exit_code, "already contains a cluster" in repeated.stderr) == (5, True)


HOLD_OPTIONS = [([], True), (["--hold"], True), (["--no-hold"], False)]


@pytest.mark.parametrize(("options", "is_held"), HOLD_OPTIONS)
def test_the_hold_is_part_of_the_restored_data(covey, node_file, tmp_path, monkeypatch, options, is_held) -> None:
    """The backup was itself taken during a hold, and is replaced while the prompt waits."""
    earlier_hold = {"since": "2025-01-01T00:00:00.000Z"}
    file = write_backup(tmp_path, more={"/hold": earlier_hold})
    monkeypatch.setattr(recovery, "confirm", lambda *_: file.write_bytes(b""))
    result = covey("registry", "restore", str(file), "--node", str(node_file), *options)
    assert result.exit_code == 0, result.stderr
    assert "other nodes that stay defined: old2" in result.stdout
    assert ("jobs and new locks wait for `covey cluster resume`" in result.stderr) == is_held
    store = load_replica(tmp_path / "n" / CLUSTER, CLUSTER).store
    assert [unpack_value(item.value) != earlier_hold for _, item in store.ls("/hold")] == ([True] if is_held else [])
    assert ("--no-hold" in unpack_value(store.get("/history/head").value)["restore"]["command"]) != is_held


@pytest.mark.parametrize(("options", "is_held"), HOLD_OPTIONS)
def test_the_hold_is_part_of_the_forced_data(covey, restored, options, is_held) -> None:
    result = covey("registry", "force", str(restored), "--yes", "-o", "json", *options)
    assert json.loads(result.stdout)["data"]["hold"] == is_held
    assert ("jobs and new locks wait for `covey cluster resume`" in result.stderr) == is_held
    assert (load_replica(restored / CLUSTER, CLUSTER).store.get("/hold") is not None) == is_held


@pytest.mark.parametrize(("options", "code"), [(["--check"], 0), (["--yes"], 5), (["--yes", "--force"], 0)])
def test_restore_without_a_secret_is_refused_while_a_server_listens(covey, node_file, tmp_path, options, code) -> None:
    with socket.create_server(("127.9.0.1", 0)) as listener:
        file = write_backup(tmp_path, port=listener.getsockname()[1])
        result = covey("registry", "restore", str(file), "--node", str(node_file), *options)
    assert result.exit_code == code, result.stderr
    assert "old1 accepts connections on its peer port, but was not asked" in result.stderr


def test_restore_generates_the_key_that_a_cluster_section_leaves_out(covey, backup_file, answers, tmp_path) -> None:
    words = ["registry", "restore", str(backup_file), "--node", str(tmp_path / "n.yaml")]
    assert covey(*words, "--check").exit_code == 0
    assert not (tmp_path / "n").exists()
    result = covey(*words, "--yes")
    assert result.exit_code == 0, result.stderr
    assert "enrol by themselves" in result.stderr
    node = LocalStore(Layout(tmp_path / "n")).node(CLUSTER)
    assert node is not None and node.key == load_keys(tmp_path / "n" / "node.key").public


@pytest.fixture
def answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Status]:
    """Write a node file that lists a server which the backup lacks. Return the statuses that hosts answer with."""
    statuses: dict[str, Status] = {}

    async def contact_server(host: str, port: int, source: str, *_: Any) -> Contact | str:
        assert port == 7401
        return Contact(statuses[host], "", host, port, source) if host in statuses else "does not answer"

    monkeypatch.setattr(old_servers, "contact_server", contact_server)
    cluster_secret.create(tmp_path / "secret")
    (tmp_path / "n.yaml").write_text(
        "node: {name: fresh, state_dir: ./n, identity: generated, adapters: [127.9.0.7/16]}\n"
        "cluster: {name: lab, servers: [127.9.0.1, 127.9.0.3, 127.9.0.7], secret: {file: secret}}\n"
    )
    return statuses


ONLINE = Status("", "run", "lab", "is a member", CLUSTER)
INACTIVE = Status("", "run", "lab", "is a member, but is not online in the cluster")
"""Every release answers in these words."""


@pytest.mark.parametrize(
    ("host", "status", "message"),
    [
        ("127.9.0.1", ONLINE, "lab is still running on old1."),
        ("127.9.0.3", ONLINE, "lab is still running on 127.9.0.3."),
        ("127.9.0.1", INACTIVE, "lab still has its data on old1,"),
        ("127.9.0.3", INACTIVE, "lab still has its data on 127.9.0.3,"),
    ],
)
def test_restore_needs_force_while_an_old_server_runs(
    covey, backup_file, answers, tmp_path, host, status, message
) -> None:
    answers[host] = status
    words = ["registry", "restore", str(backup_file), "--node", str(tmp_path / "n.yaml"), "--yes"]
    for options, exit_code in (([], 5), (["--check"], 0), (["--check", "--force"], 0), (["--force"], 0)):
        result = covey(*words, *options)
        assert ("the restore would be refused" in result.stderr) == (options == ["--check"])
        assert (result.exit_code, message in result.stderr) == (exit_code, True)
        assert ("`covey registry force` there" in result.stderr) == (not options)
        assert (tmp_path / "n" / CLUSTER).exists() == (options == ["--force"])


@pytest.mark.parametrize(
    ("status", "warning"),
    [
        (None, "still run: old1 does not answer. Make sure that they stay stopped"),
        (Status("", "run", "lab", "cannot read its local state"), "old1 has a running daemon that cannot read"),
        (Status("", "run", "other", INACTIVE.holds), "old1 has a running daemon that is a member, but"),
        (Status("", "run", "lab", "is a member", "d" * 32), ""),
        (Status("", "run", "lab"), ""),
    ],
)
def test_restore_warns_unless_the_old_servers_have_left(covey, backup_file, answers, tmp_path, status, warning) -> None:
    answers["127.9.0.3"] = Status("", "run", "lab")
    answers["127.9.0.2"] = Status("", "run", "lab", "is a member", CLUSTER)  # It is not a server, and may rejoin.
    answers |= {"127.9.0.1": status} if status else {}
    result = covey("registry", "restore", str(backup_file), "--node", str(tmp_path / "n.yaml"), "--yes")
    assert result.exit_code == 0, result.stderr
    assert warning in result.stderr and ("warning" in result.stderr) == bool(warning)


def test_restore_rejects_unusable_input(covey, backup_file, node_file, tmp_path) -> None:
    options = ["--node", str(node_file), "--yes"]
    assert covey("registry", "restore", str(node_file), *options).exit_code == 10
    assert covey("registry", "restore", str(tmp_path / "none"), *options).exit_code == 10
    assert (
        covey("registry", "restore", str(backup_file), "--node", str(tmp_path / "none.yaml"), "--yes").exit_code == 10
    )
    assert covey("--state", str(tmp_path / "m"), "registry", "restore", str(backup_file), *options).exit_code == 2
    contents = backup_file.read_bytes()
    backup_file.write_bytes(contents[:-1])
    assert "is truncated" in covey("registry", "restore", str(backup_file), *options).stderr
    assert not (tmp_path / "n").exists() and not (tmp_path / "m").exists()


@pytest.fixture
def restored(covey, backup_file, node_file, tmp_path) -> Path:
    """Return the state directory of a node that is the only registry server."""
    result = covey("registry", "restore", str(backup_file), "--node", str(node_file), "--no-hold", "--yes")
    assert result.exit_code == 0
    return tmp_path / "n"


@pytest.mark.slow
def test_force_check_inspects_the_state_directory(covey, restored) -> None:
    data = json.loads(covey("--state", str(restored), "registry", "force", "--check", "-o", "json").stdout)["data"]
    assert (data["best"], data["servers"], data["missing"], data["doubtful"]) == (1, [1], [], None)
    assert data["copies"][0]["incarnation"][0] > 0
    text = covey("registry", "force", str(restored), "--check").stdout
    assert "a majority; forced recovery is unnecessary" in text
    assert covey("registry", "force", str(restored), str(restored), "--check").exit_code == 5
    assert covey("registry", "force", str(restored / "dcm"), "--check").exit_code == 10


def test_force_requires_typing_the_cluster_name(covey, restored, monkeypatch) -> None:
    assert covey("registry", "force", str(restored)).exit_code == 2  # There is no terminal for confirmation.

    class Terminal:
        def isatty(self) -> bool:
            return True

    for typed, code in (("no", 5), ("", 5), ("lab", 0)):
        monkeypatch.setattr(click, "prompt", lambda *_, typed=typed, **__: typed)
        monkeypatch.setattr(recovery, "sys", type("System", (), {"stdin": Terminal(), "stderr": sys.stderr}))
        result = covey("registry", "force", str(restored))
        assert result.exit_code == code, result.stderr
        assert "node 1 has the best replica" in result.stdout
        assert ("is the only registry server now" in result.stdout) == (code == 0)
    data = json.loads(covey("registry", "force", str(restored), "--yes", "-o", "json").stdout)["data"]
    assert data["incarnation"][0] > 0

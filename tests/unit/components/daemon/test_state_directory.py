"""A node starts on a container's volumes, or says how to mount them."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import click
import pytest
from covey.bus.transport.keys import key_file_problem, load_keys, make_keys
from covey.cli.node import start
from covey.components.daemon.process.state_directory import close_state_directory, lock_state_directory, repair_modes
from covey.components.dcm.identity import sources
from covey.components.dcm.recovery.stopped_node import lock_stopped_node
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.quarantine import quarantine
from covey.components.dcm.storage.store import Store
from covey.config.cluster_secret import read_secrets
from covey.config.node import load_node
from covey.controllers.builtin.filesystem.listed_names import ListedNames
from covey.errors import CoveyError, IdentityUnreadable, InvalidFile, KeySymlink, Refused
from covey.plugins.plugin_data import make_data_directory

CLUSTER = "c" * 32
DIRECTORIES = dict.fromkeys(["dcm", CLUSTER, "controllers", "plugin-data", "quarantine"], 0o700) | {"run": 0o755}


def apply_fs_group(volume: Path) -> None:
    for path in (volume, *volume.rglob("*")):
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def list_modes(directory: Path) -> dict[str, int]:
    return {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()}


@pytest.fixture(params=[0o000, 0o022, 0o077], ids=oct)
def any_umask(request: pytest.FixtureRequest) -> Iterator[None]:
    previous = os.umask(request.param)
    yield
    os.umask(previous)


@pytest.mark.usefixtures("any_umask")
def test_only_run_is_created_open(tmp_path: Path) -> None:
    layout = Layout(tmp_path / "lib" / "covey")
    with lock_state_directory(layout.state_dir):
        Store(layout).create_directories()
        Store(layout).make_cluster(SimpleNamespace(id=CLUSTER, name="lab"))
        quarantine(layout, CLUSTER, "d" * 32)
        ListedNames(layout.state_dir / "controllers" / "names.json", Mock()).update({"/"})
        make_data_directory(str(layout.state_dir), "spool")
    assert list_modes(layout.state_dir) == DIRECTORIES
    assert list_modes(tmp_path) | list_modes(tmp_path / "lib") == {"lib": 0o755, "covey": 0o755}
    assert list_modes(layout.run) == {"lock": 0o644}


def test_a_start_closes_only_coveys_own_entries(tmp_path: Path, caplog) -> None:
    for name in (*DIRECTORIES, "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o755)
    for name in ("lock", "last"):
        (tmp_path / "run" / name).touch()
        (tmp_path / "run" / name).chmod(0o644)
    apply_fs_group(tmp_path)
    (tmp_path / "files").symlink_to("other")
    close_state_directory(Layout(tmp_path))
    assert list_modes(tmp_path) == DIRECTORIES | {"other": 0o775, "files": 0o775}
    assert list_modes(tmp_path / "run") == {"lock": 0o644, "last": 0o600}
    assert f"other users can access {tmp_path / 'files'}" in caplog.text


def test_a_configured_key_is_repaired_only_after_fs_group(tmp_path: Path, caplog, monkeypatch) -> None:
    file = tmp_path / "node.yaml"
    file.write_text("node: {name: a, state_dir: ., adapters: [127.0.0.1/8]}\nsecurity: {key: {file: a.key}}")
    key = tmp_path / "a.key"
    make_keys(key)
    key.chmod(0o660)
    with pytest.raises(InvalidFile, match="chmod 600"):
        load_node(file, check_key=key_file_problem)
    apply_fs_group(tmp_path)
    monkeypatch.setattr(start.supervisor, "run", repair_modes)
    monkeypatch.setattr(start, "log_handlers", Mock())
    monkeypatch.setattr(start, "print_note", Mock())
    with click.Context(click.Command("start")):
        start.run_daemon(str(file))
    assert "key_mode" not in str(start.print_note.mock_calls)
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert "had mode 0660" in caplog.text


@pytest.mark.parametrize("read", [load_keys, read_secrets])
def test_the_hint_for_a_read_only_secret_is_about_its_mount(tmp_path: Path, monkeypatch, read) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_flag=os.ST_RDONLY))
    (tmp_path / "secret").touch()
    (tmp_path / "secret").chmod(0o644)
    with pytest.raises(CoveyError, match="defaultMode: 0440"):
        read(tmp_path / "secret")


def test_the_hint_for_a_linked_key_names_a_path_that_lasts(tmp_path: Path) -> None:
    (tmp_path / "..2027").mkdir()
    keys = make_keys(tmp_path / "..2027/key")
    (tmp_path / "..data").symlink_to("..2027")
    (tmp_path / "key").symlink_to("..data/key")
    with pytest.raises(KeySymlink, match=r"\.\.data/key"):
        load_keys(tmp_path / "key")
    assert load_keys(tmp_path / "..data/key") == keys


def test_a_volume_of_another_user_gets_a_hint(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(os, "mkdir", Mock(side_effect=OSError(errno.EACCES, "denied")))
    with pytest.raises(CoveyError, match=r"cannot write to .*chown -R .*fsGroup"), lock_state_directory(tmp_path):
        pass


def test_a_missing_machine_id_gets_a_hint(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sources, "_MACHINE_ID_PATHS", (tmp_path / "a", tmp_path / "b"))
    with pytest.raises(IdentityUnreadable, match="identity: generated"):
        sources.read_original_id("machine-id", tmp_path, {each.name: each for each in sources.covey_identity_sources()})


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_only_the_daemons_user_may_recover_a_node_on_a_volume_of_root(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "dcm").mkdir()
    os.chown(tmp_path / "dcm", 4242, 4242)
    with pytest.raises(Refused, match="uid 4242"), lock_stopped_node(tmp_path):
        pass
    monkeypatch.setattr(os, "geteuid", lambda: 4242)
    with lock_stopped_node(tmp_path):
        pass

"""A node starts on a container's volumes, or says how to mount them."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest
from covey.bus.transport.keys import key_file_problem, load_keys, make_keys
from covey.cli.node import start
from covey.components.daemon.process.state_directory import lock_state_directory, repair_directories, repair_modes
from covey.components.dcm.identity import sources
from covey.components.dcm.recovery.stopped_node import lock_stopped_node
from covey.components.dcm.storage.layout import Layout
from covey.config.cluster_secret import read_secrets
from covey.config.node import load_node
from covey.errors import CoveyError, IdentityUnreadable, InvalidFile, KeySymlink, Refused

CLUSTER = "c" * 32
DIRECTORIES = {"dcm": 0o755, "dcm/logs": 0o755, CLUSTER: 0o755, f"{CLUSTER}/registry": 0o700, "other": 0o700}
FILES = {"dcm/logs/node.log": 0o640, "dcm/identity.json": 0o644, f"{CLUSTER}/registry/log": 0o600, "other/data": 0o600}


def apply_fs_group(volume: Path) -> None:
    for path in (volume, *volume.rglob("*")):
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


def test_only_coveys_own_files_get_their_modes_back(tmp_path: Path) -> None:
    modes = DIRECTORIES | FILES
    for name, mode in modes.items():
        create = Path.mkdir if name in DIRECTORIES else Path.touch
        create(tmp_path / name)
        (tmp_path / name).chmod(mode)
    (tmp_path / "dcm/link").symlink_to("../other/data")
    (tmp_path / "dcm").chmod(0o775)  # A lax umask is no reason for a repair.
    assert repair_directories(Layout(tmp_path)) == 0
    apply_fs_group(tmp_path)
    assert repair_directories(Layout(tmp_path)) == 7
    repaired = {name: (tmp_path / name).stat().st_mode & 0o777 for name in modes}
    assert repaired == modes | {"other": 0o770, "other/data": 0o660}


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

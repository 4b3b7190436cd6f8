"""Unpacking packages on a node, sharing their files, and deleting the unused ones."""

import os
import shutil
import stat
from types import SimpleNamespace

import pytest
from covey.controllers.packages import store
from covey.controllers.packages.usage import list_used, mark_used, read_marks
from covey.errors import Failed
from support.packages import make_manifest, make_wheel

LIBRARY = {"lib/__init__.py": "VALUE = 1", "lib-1.data/scripts/tool": "#!python\n", "lib-1.data/data/share/a": "a"}


def make_package(directory, version):
    project = make_wheel(directory, "project", version, {"project.py": f"VERSION = {version}"})
    return make_manifest(project, make_wheel(directory, "lib", "1", LIBRARY))


def unpack(directory, version):
    manifest, contents = make_package(directory / "wheels", version)
    return store.unpack(manifest, contents.__getitem__, str(directory))


def list_files(directory):
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*") if "project" not in str(path))


def list_entries(directory):
    return sorted(path.name for path in (directory / "packages").iterdir() if path.name != ".lock")


@pytest.mark.system
def test_an_edit_fetches_only_its_own_wheel_and_all_can_read_the_compiled_files(tmp_path):
    umask = os.umask(0o077)
    try:
        first = unpack(tmp_path, "1")
        manifest, contents = make_package(tmp_path / "wheels", "2")
        own_chunks = {chunk: contents[chunk] for chunk in manifest.wheels[0].chunks}
        second = store.unpack(manifest, own_chunks.__getitem__, str(tmp_path))
    finally:
        os.umask(umask)
    assert (second / "project.py").read_text() == "VERSION = 2"
    assert list_files(second) == list_files(first)
    assert (second / "lib/__init__.py").samefile(first / "lib/__init__.py")
    assert len(list(second.rglob("*.pyc"))) == 2
    for path in (second.parent, second, *second.rglob("*")):
        assert stat.S_IMODE(path.stat().st_mode) in ((0o755,) if path.is_dir() else (0o644, 0o755)), path


@pytest.mark.system
def test_a_wheel_with_a_changed_file_is_not_shared(tmp_path):
    (unpack(tmp_path, "1") / "lib/__init__.py").write_text("VALUE = 2")
    assert (unpack(tmp_path, "2") / "lib/__init__.py").read_text() == "VALUE = 1"


def test_a_wheel_with_other_bytes_is_refused_and_leaves_nothing(tmp_path):
    manifest, _ = make_package(tmp_path / "wheels", "1")
    with pytest.raises(Failed, match="does not match its digest"):
        store.unpack(manifest, lambda _: b"other", str(tmp_path))
    assert list_entries(tmp_path) == []


def test_a_package_does_not_fill_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2**20))
    with pytest.raises(Failed, match="has 1 MiB free, and the package needs 32 MiB"):
        unpack(tmp_path, "1")
    assert list_entries(tmp_path) == []


def test_only_old_versions_without_a_mark_and_leftovers_are_deleted(tmp_path):
    cluster_dir = tmp_path / ("c" * 32)
    cluster_dir.mkdir()
    for name in ("current", "former", "unused", ".scratch-crashed"):
        (tmp_path / "packages" / name).mkdir(parents=True)
        os.utime(tmp_path / "packages" / name, (0, 0))
    mark_used(cluster_dir, "Plugin", "s3", "sha256:former")
    mark_used(cluster_dir, "Plugin", "s3", "sha256:current")
    store.delete_unused(tmp_path, list_used(tmp_path))
    assert list_entries(tmp_path) == ["current", "former"]
    assert read_marks(cluster_dir, "Plugin") == {"s3": "sha256:current"}

    mark_used(cluster_dir, "Plugin", "s3", None)
    assert list_used(tmp_path) == set()

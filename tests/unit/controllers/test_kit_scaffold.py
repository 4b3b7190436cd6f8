"""`covey plugin new` validates names, writes valid packages and never overwrites the author's files."""

from pathlib import Path

import pytest
from covey.controllers.kit.check import check_package, load_package_classes
from covey.controllers.kit.scaffold import plan
from covey.errors import InvalidFile, Refused, UsageError


def read_files(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in sorted(folder.rglob("*")) if path.is_file()}


def test_package_can_be_extended_by_a_class_and_a_controller(tmp_path: Path) -> None:
    scaffold = plan(tmp_path, "gpu-card", "GpuDevice")
    scaffold.write()
    assert scaffold.directory == tmp_path / "covey-gpu-card"
    before = read_files(scaffold.directory)
    assert "src/covey_gpu_card/gpu_card.yaml" in before

    plan(scaffold.directory, "gpu-card", "GpuFan").write()
    plan(scaffold.directory, "fan", "Fan").write()
    assert check_package(scaffold.directory) == []
    assert [cls.name for cls in load_package_classes(scaffold.directory)] == ["GpuDevice", "GpuFan", "Fan"]
    after = read_files(scaffold.directory)
    for name, text in before.items():  # Existing lines are kept, in order.
        rest = iter(after[name].splitlines())
        assert all(line in rest for line in text.splitlines()), name


def test_a_package_a_controller_and_a_class_can_have_the_scope_cluster(tmp_path: Path) -> None:
    scaffold = plan(tmp_path, "dns", "Record", "cluster")
    scaffold.write()
    plan(scaffold.directory, "fan", "Fan").write()
    plan(scaffold.directory, "fan", "Pool", "cluster").write()
    plan(scaffold.directory, "zone", "Zone", "cluster").write()
    assert check_package(scaffold.directory) == []
    shared = [cls.name for cls in load_package_classes(scaffold.directory) if cls.cluster_scoped]
    assert shared == ["Record", "Pool", "Zone"]


def test_existing_files_are_never_overwritten(tmp_path: Path) -> None:
    scaffold = plan(tmp_path, "gpu", "Gpu")
    scaffold.write()
    before = read_files(tmp_path)
    with pytest.raises(Refused, match="already exists"):
        plan(tmp_path, "gpu", "Gpu")
    with pytest.raises(Refused, match="already has the class Gpu"):
        plan(scaffold.directory, "gpu", "Gpu")
    (scaffold.directory / "src/covey_gpu/fan.py").write_text("mine")
    with pytest.raises(Refused, match=r"fan\.py already exists"):
        plan(scaffold.directory, "fan", "Fan")
    (scaffold.directory / "src/covey_gpu/gpu.yaml").write_text("covey: 1")
    with pytest.raises(InvalidFile, match="nothing was written"):
        plan(scaffold.directory, "gpu", "Fan")
    assert read_files(tmp_path).keys() == before.keys() | {"covey-gpu/src/covey_gpu/fan.py"}


def test_failed_write_is_rolled_back(tmp_path: Path) -> None:
    """The write fails partway, as it would on a full disk."""
    scaffold = plan(tmp_path, "gpu", "Gpu")
    scaffold.files[tmp_path / "covey-gpu/README.md/x"] = ""  # type: ignore[index]  # Its parent is a file.
    with pytest.raises(OSError, match="README"):
        scaffold.write()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("name", "cls", "expected_text"),
    [
        ("GPU", "Gpu", "write gpu"),
        ("3d", "Gpu", "write d"),
        ("class", "Gpu", "for example gpu"),
        ("../x", "Gpu", "write x"),
        ("gpu", "gpu device", "write GpuDevice"),
        ("gpu", "None", "for example GpuDevice"),
        ("host", "Gpu", "covey includes a controller with that name"),
        ("gpu", "FileSystem", "a class of the controller filesystem"),
    ],
)
def test_invalid_names_are_rejected_before_writing(tmp_path: Path, name: str, cls: str, expected_text: str) -> None:
    with pytest.raises(UsageError) as caught:
        plan(tmp_path, name, cls)
    assert expected_text in f"{caught.value.message} {caught.value.hint}"
    assert list(tmp_path.iterdir()) == []

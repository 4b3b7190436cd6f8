"""`covey plugin new` validates names, writes valid packages and never overwrites the author's files."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.controllers.kit.check import check_package, load_package_classes
from covey.controllers.kit.scaffold import plan
from covey.errors import InvalidFile, Refused, UsageError


def files(folder: Path) -> dict[str, str]:
    return {str(path.relative_to(folder)): path.read_text() for path in sorted(folder.rglob("*")) if path.is_file()}


def test_package_can_be_extended_by_a_class_and_a_controller(tmp_path: Path) -> None:
    made = plan(tmp_path, "gpu-card", "GpuDevice")
    made.write()
    assert made.directory == tmp_path / "covey-gpu-card"
    before = files(made.directory)
    assert "src/covey_gpu_card/gpu_card.yaml" in before

    plan(made.directory, "gpu-card", "GpuFan").write()
    plan(made.directory, "fan", "Fan").write()
    assert check_package(made.directory) == []
    assert [one.name for one in load_package_classes(made.directory)] == ["GpuDevice", "GpuFan", "Fan"]
    after = files(made.directory)
    for name, text in before.items():  # only lines were added
        rest = iter(after[name].splitlines())
        assert all(line in rest for line in text.splitlines()), name


def test_existing_files_are_never_overwritten(tmp_path: Path) -> None:
    made = plan(tmp_path, "gpu", "Gpu")
    made.write()
    before = files(tmp_path)
    with pytest.raises(Refused, match="already exists"):
        plan(tmp_path, "gpu", "Gpu")
    with pytest.raises(Refused, match="already has the class Gpu"):
        plan(made.directory, "gpu", "Gpu")
    (made.directory / "src/covey_gpu/fan.py").write_text("mine")
    with pytest.raises(Refused, match=r"fan\.py already exists"):
        plan(made.directory, "fan", "Fan")
    (made.directory / "src/covey_gpu/gpu.yaml").write_text("covey: 1")
    with pytest.raises(InvalidFile, match="nothing was written"):
        plan(made.directory, "gpu", "Fan")
    assert files(tmp_path).keys() == before.keys() | {"covey-gpu/src/covey_gpu/fan.py"}


def test_failed_write_is_rolled_back(tmp_path: Path) -> None:
    """A disk that is full, say, in the middle of it."""
    made = plan(tmp_path, "gpu", "Gpu")
    made.files[tmp_path / "covey-gpu/README.md/x"] = ""  # type: ignore[index]  # below a file nothing can be written
    with pytest.raises(OSError, match="README"):
        made.write()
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

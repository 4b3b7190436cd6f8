"""`covey plugin types`, and `mypy --strict` on scaffolds, examples and generated modules."""

import json
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import covey
import pytest
from covey.controllers.kit import component_scaffold
from covey.controllers.kit.check import check_package, load_package_descriptions
from covey.controllers.kit.scaffold import plan
from covey.controllers.kit.typed_files import write_types
from covey.errors import InvalidFile, Refused
from covey.testing import run_covey

ROOT = Path(__file__).parents[3]
DESCRIPTION = """\
covey: 2
controller: gpu
classes:
  Gpu:
    version: 1
    key: [Name]
    attributes:
      Name:  {type: string, kind: persistent, summary: 'Ends with \\ and \"\"\"'}
      Mode:  {type: string, kind: persistent, writable: true, enum: [fast, 'say "slow"'], default: fast}
      Key:   {type: [record], kind: persistent,
              optional: true, fields: {str: {type: binary}, datetime: {type: timestamp}}}
      Waits: {type: map, values: duration, kind: dynamic}
    actions:
      Reset: {arguments: {After: {type: duration, default: 1s}}, result: {At: {type: timestamp}}}
"""
CODE = """\
from collections.abc import Iterator
from typing import Any, Unpack

import covey

from .gpu_types import GpuReading, GpuResetArguments, GpuResetResult, GpuResource


class Gpu(covey.Controller):
    description = "gpu.yaml"

    def discover(self) -> Iterator[covey.Found]:
        yield GpuResource.found(key={"Name": "first"}, Mode="fast", Key=[{"str": b"", "datetime": covey.now()}])

    def read(self, resource: covey.Resource) -> GpuReading:
        return {"Waits": {GpuResource.of(resource).key["Name"]: covey.now() - covey.now()}}

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        if GpuResource.values(values).get("Mode") == "fast":
            raise covey.errors.Failed("too hot")

    @covey.action("Gpu", "Reset")
    def reset(self, resource: covey.Resource, **given: Unpack[GpuResetArguments]) -> GpuResetResult:
        return {"At": covey.now() + given["After"]}
"""
TYPE_ERRORS = [
    "covey.Faild",
    "covey.testing.contrct",
    'GpuResource.found(key={"Name": 1})',
    'GpuResource.found(key={"Name": "a"}, Mode="slow")',
    'GpuResource.found(key={"Name": "a"}, Mod="fast")',
    'reading: GpuReading = {"Waits": {"a": 1.0}}',
    'GpuResource.of(covey.Resource("Gpu", {}, "")).attributes["Waits"]',
    'covey.App("a").job("q")(chr).put(covey.connect_sync(), "text")',
    'number: int = covey.App("a").job("q")(chr).put(covey.connect_sync(), 65).result()',
    'covey.connect_sync().registry.mirror("/app/", bool)["a"].upper()',
]


@pytest.fixture
def package(tmp_path: Path) -> Path:
    scaffold = plan(tmp_path, "gpu", "Gpu")
    scaffold.write()
    (scaffold.directory / "src/covey_gpu/gpu.yaml").write_text(DESCRIPTION)
    (scaffold.directory / "src/covey_gpu/gpu.py").write_text(CODE)
    return scaffold.directory


def finding_codes(package: Path) -> list[str]:
    return [finding.code for finding in check_package(package)]


@pytest.mark.slow
def test_the_check_notices_missing_and_stale_types(package: Path) -> None:
    source = package / "src/covey_gpu"
    assert finding_codes(package) == ["plugin.stale_types"]
    response = run_covey(["plugin", "types", str(package), "-o", "json"], os.environ)
    assert response.data == [{"file": str(source / "gpu_types.py"), "changed": True}]
    assert finding_codes(package) == []
    (source / "gpu.yaml").write_text(DESCRIPTION.replace("[fast, ", "[fast, off, "))
    assert finding_codes(package) == ["plugin.stale_types"]
    assert [
        *write_types(load_package_descriptions(package)).values(),
        *write_types(load_package_descriptions(package)).values(),
    ] == [
        True,
        False,
    ]
    (source / "gpu.py").write_text(CODE.replace('Mode="fast"', 'Mod="fast"'))
    assert finding_codes(package) == ["plugin.undeclared_attribute"]


def test_nothing_is_written_over_the_authors_file_or_from_a_bad_description(package: Path) -> None:
    source = package / "src/covey_gpu"
    (source / "gpu_types.py").write_text("MINE = 1\n")
    with pytest.raises(Refused, match="was not generated"):
        write_types(load_package_descriptions(package))
    (source / "gpu.yaml").write_text(DESCRIPTION.replace("binary", "binry"))
    with pytest.raises(InvalidFile, match="binry"):
        write_types(load_package_descriptions(package))
    assert (source / "gpu_types.py").read_text() == "MINE = 1\n"


def test_the_generated_module_runs(package: Path) -> None:
    (path,) = write_types(load_package_descriptions(package))
    typed = runpy.run_path(str(path))["GpuResource"]
    assert vars(typed.of(covey.Resource("Gpu", {"Name": "a"}, "1-x")))["key"] == {"Name": "a"}
    assert typed.found(key={"Name": "a"}, Mode="fast").attributes == {"Mode": "fast"}
    with pytest.raises(TypeError, match="expected a Gpu, not a Fan"):
        typed.of(covey.Resource("Fan", {}, "1-x"))


@pytest.mark.extended
@pytest.mark.system
def test_mypy_accepts_what_covey_writes_and_finds_the_errors(package: Path, tmp_path: Path) -> None:
    """One run for everything, because mypy takes long to read covey's dependencies."""
    write_types(load_package_descriptions(package))
    for path in (package / "tests").iterdir():
        path.unlink()
    fan = plan(tmp_path, "fan", "Fan")
    fan.write()
    plan(fan.directory, "fan", "Blade").write()
    plan(fan.directory, "old", "Old").write()
    released = (Path(__file__).parent / "fixtures/format_1.yaml").read_text()
    (fan.directory / "src/covey_fan/old.yaml").write_text(released)
    write_types(load_package_descriptions(fan.directory))
    component = component_scaffold.plan(tmp_path, "greeter")
    component.write()
    assert check_package(component.directory) == []
    (tmp_path / "names.py").write_text("import covey\n" + "".join(f"covey.{name}\n" for name in covey.__all__))
    head = ["import covey", "from covey_gpu.gpu_types import GpuReading, GpuResource"]
    (tmp_path / "wrong.py").write_text("\n".join([*head, *TYPE_ERRORS]))
    (tmp_path / "site").mkdir()
    (tmp_path / "site/covey").symlink_to(ROOT)
    sources = [package / "src", fan.directory / "src", component.directory / "src", *ROOT.glob("examples/*/src")]
    files = [*sources, fan.directory / "tests", component.directory / "tests", "names.py", "wrong.py"]
    options = ["--strict", "--follow-imports=silent", f"--cache-dir={os.devnull}", "-O", "json"]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *options, *map(str, files)],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": str(tmp_path / "site")},
        capture_output=True,
        text=True,
        check=False,
    )
    found = [json.loads(line) for line in re.findall(r"^\{.*", result.stdout, re.MULTILINE)]
    errors = {(finding["file"], finding["line"]) for finding in found if finding["severity"] == "error"}
    assert errors == {("wrong.py", len(head) + 1 + index) for index in range(len(TYPE_ERRORS))}, (
        result.stdout + result.stderr
    )

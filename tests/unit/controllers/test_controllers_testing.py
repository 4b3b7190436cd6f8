"""`covey.testing`, the public names of `covey`, and the example package."""

import ast
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.testing import check_controller

ROOT = Path(__file__).parents[3]

YAML = """
covey: 1
controller: gpu
classes:
  Gpu:
    version: 1
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent}
      Model: {type: string, kind: persistent}
      Temp: {type: float64, kind: dynamic}
"""


@pytest.fixture
def description_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the description file, and make the classes of this module look for it there."""
    (tmp_path / "gpu.yaml").write_text(YAML)
    monkeypatch.setattr(sys.modules[__name__], "__file__", str(tmp_path / "module.py"))
    return tmp_path


class Gpu(covey.Controller):
    """A controller that matches its description."""

    description = "gpu.yaml"

    async def discover(self) -> Any:
        yield covey.Found("Gpu", key={"Index": 0}, Model="x")

    async def read(self, resource: covey.Resource) -> dict[str, Any]:
        return {"Temp": 40 + resource.key["Index"]}


def test_valid_controller_passes_the_check(description_dir: Path) -> None:
    (resource,) = check_controller(Gpu)
    assert (resource["key"], resource["attributes"]) == ({"Index": 0}, {"Model": "x", "Temp": 40.0})


FULL = YAML.replace(
    "kind: dynamic}",
    """kind: dynamic, unit: Cel}
      Limit: {type: float64, kind: persistent, unit: W, writable: true, default: 250}
    actions:
      Reset: {summary: Reset it., arguments: {Hard: {type: bool, default: false}}, deadline: 30s, result: {}}
    depends: [Host]""",
)


class Full(Gpu):
    """Also implements an action, for the description `FULL`."""

    @covey.action("Gpu", "Reset")
    async def reset(self, resource: covey.Resource, *, Hard: bool = False) -> None: ...


def test_example_controller_passes_the_check(description_dir: Path) -> None:
    (description_dir / "gpu.yaml").write_text(FULL)
    (resource,) = check_controller(Full)
    assert resource["attributes"] == {"Model": "x", "Temp": 40.0}


class Drifted(Gpu):
    """Reports one attribute too many and one too few."""

    async def read(self, resource: covey.Resource) -> dict[str, Any]:
        return {"Tmep": 40}


def test_drift_is_found_in_both_directions(description_dir: Path) -> None:
    with pytest.raises(AssertionError) as caught:
        check_controller(Drifted)
    text = str(caught.value)
    assert "plugin.undeclared_attribute: Gpu reports 'Tmep'" in text and "did you mean 'Temp'?" in text
    assert "Gpu.Temp is declared but never reported" in text


class Raising(Gpu):
    """Has a bug."""

    async def read(self, resource: covey.Resource) -> dict[str, Any]:
        raise KeyError("x")


def test_bug_in_the_controller_fails_the_check(description_dir: Path) -> None:
    with pytest.raises(AssertionError, match="read: KeyError: 'x'"):
        check_controller(Raising)


def test_class_that_mismatches_its_description_fails_the_check(description_dir: Path) -> None:
    (description_dir / "gpu.yaml").write_text(YAML + "    actions: {Reset: {}}\n")
    with pytest.raises(AssertionError, match=r"the action Gpu\.Reset is declared"):
        check_controller(Gpu)


# --- the names of covey -------------------------------------------------------------------------------------


def exported_names() -> set[str]:
    """Return the names that `covey` exports to type checkers."""
    tree = ast.parse((ROOT / "__init__.py").read_text())
    block = next(node for node in tree.body if isinstance(node, ast.If))
    names = {alias.asname for node in block.body if isinstance(node, ast.ImportFrom) for alias in node.names}
    return {name for name in names if name}


def test_type_checkers_and_programs_see_the_same_names() -> None:
    for name in exported_names():
        assert getattr(covey, name).__name__ if name != "hookimpl" else covey.hookimpl
        assert name in dir(covey)
    assert exported_names() == {*covey._HOMES, "errors", "testing"}


@pytest.mark.slow
def test_public_modules_are_available_without_an_import() -> None:
    assert (
        run_python("import covey", "print(covey.errors.Failed is covey.Failed, bool(covey.testing.contract))")
        == "True True\n"
    )


def test_unknown_names_are_ordinary_errors() -> None:
    with pytest.raises(AttributeError, match="module 'covey' has no attribute 'Contoller'"):
        covey.Contoller  # type: ignore[attr-defined]  # noqa: B018
    assert not hasattr(covey, "Any_")


def run_python(*code: str, **env: str) -> str:
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", "\n".join(code)],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, **env},
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_importing_covey_imports_nothing_else() -> None:
    loaded = run_python("import sys; before = set(sys.modules); import covey", "print(list(set(sys.modules) - before))")
    assert {module.partition(".")[0] for module in ast.literal_eval(loaded)} - sys.stdlib_module_names == {"covey"}
    assert "asyncio" not in loaded


def test_controller_api_imports_no_heavy_modules() -> None:
    loaded = run_python(
        "import covey, sys; covey.Controller, covey.Found, covey.action, covey.Retry", "print(list(sys.modules))"
    )
    heavy = {"zmq", "pydantic", "yaml", "psutil", "asyncio", "msgspec", "pluggy"}
    assert heavy.isdisjoint(ast.literal_eval(loaded))


# --- the example package ------------------------------------------------------------------------------------

EXAMPLES = sorted((ROOT / "examples").glob("controller-*"))


@pytest.mark.system
def test_example_tests_pass() -> None:
    """This runs the examples that need no node; tests/cluster/test_examples.py installs and tests all."""
    plain = [example for example in EXAMPLES if example.name in ("controller-loadavg", "controller-notes")]
    sources = os.pathsep.join(str(example / "src") for example in plain)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--import-mode=importlib"]
    result = subprocess.run(
        [*command, "--rootdir", str(ROOT / "examples"), "-c", str(plain[0] / "pyproject.toml"), *plain],
        capture_output=True,
        text=True,
        check=False,
        cwd=plain[0],
        env={**os.environ, "PYTHONPATH": sources, "PYTHONDONTWRITEBYTECODE": "1"},
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "19 passed" in result.stdout


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)
def test_examples_import_only_the_public_api(example: Path) -> None:
    for path in example.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            for name in _imported(node):
                assert name.partition(".")[0] != "covey" or name in ("covey", "covey.testing"), f"{path}: {name}"


def _imported(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield node.module or ""

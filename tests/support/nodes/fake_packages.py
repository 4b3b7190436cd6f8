"""Fake packages with modules, metadata and entry points, as pip installs them, for a daemon's `PYTHONPATH`."""

import os
import shutil
import subprocess
import sys
import sysconfig
import textwrap
import tomllib
import venv
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

PIP = dict.fromkeys(("PIP_NO_INDEX", "PIP_NO_DEPS", "PIP_DISABLE_PIP_VERSION_CHECK"), "1") | {
    "PIP_NO_BUILD_ISOLATION": "0"  # pip inverts this variable: 0 disables build isolation.
}
"""Keeps `pip install .` off the network. With PIP_TARGET, it installs into a separate directory."""


def put_package(site: Path, package: str, files: Mapping[str, str], controllers: Mapping[str, str]) -> None:
    """Install a package into the directory `site`, given its files by path and its controllers by entry point."""
    for name, text in files.items():
        path = site / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(textwrap.dedent(text))
    info = site / f"{package.replace('-', '_')}-1.2.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.2\n")
    lines = "".join(f"{name} = {value}\n" for name, value in controllers.items())
    (info / "entry_points.txt").write_text(f"[covey.controllers]\n{lines}")


def put_example(site: Path, example: Path) -> Path:
    """Install a package from examples/ into the directory `site`, and return `site`."""
    project = tomllib.loads((example / "pyproject.toml").read_text())["project"]
    source = example / "src"
    files = {str(path.relative_to(source)): path.read_text() for path in source.glob("*/*.[py][ya]*")}
    put_package(site, project["name"], files, project["entry-points"]["covey.controllers"])
    return site


def put_controller(
    site: Path,
    name: str,
    discover: str,
    *,
    package: str = "",
    before: str = "",
    title: str = "",
    method: str = "def",
) -> None:
    """Install a controller whose `discover` method has this body and starts with `method`, such as `async def`.

    Its only class is `title` (by default the capitalised name), with the key `Index`.
    """
    package = package or f"covey-{name}"
    module = package.replace("-", "_")
    title = title or name.capitalize()
    description = f"""\
        covey: 1
        controller: {name}
        classes:
          {title}:
            version: 1
            summary: For tests.
            key: [Index]
            attributes:
              Index: {{type: uint32, kind: persistent, summary: Which one.}}
        """
    code = f"""\
import os
import time
import covey
{before}


class {title}(covey.Controller):
    description = "{name}.yaml"

    {method} discover(self):
{textwrap.indent(textwrap.dedent(discover).strip(), "        ")}
"""
    files = {f"{module}/__init__.py": code, f"{module}/{name}.yaml": description}
    put_package(site, package, files, {name: f"{module}:{title}"})


def empty_environment(directory: Path) -> tuple[Path, Path]:
    """Make a virtual environment that also sees the tests' packages; return its Python and its site directory."""
    venv.create(directory, symlinks=True)
    (site,) = directory.glob("lib/python*/site-packages")
    (site / "tests.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    return directory / "bin" / "python", site


def environment_with(package: Path, directory: Path) -> Path:
    """Create a virtual environment in `directory`, install a package into it with pip, and return its Python.

    The tests' own packages are importable there, so the build downloads nothing. The package is built from a copy,
    because a build leaves files beside the sources.
    """
    python, _ = empty_environment(directory)
    with TemporaryDirectory() as temporary:
        copy = shutil.copytree(package, Path(temporary, package.name))
        command = [sys.executable, "-m", "pip", "--python", str(python), "install", "--quiet", str(copy)]
        subprocess.run(command, env={**os.environ, **PIP}, check=True)
    return python


def run_example_tests(example: Path, directory: Path) -> str:
    """Install an example package, and assert that its own tests pass. Return the environment's interpreter."""
    python = str(environment_with(example, directory / "venv"))
    shutil.copytree(example / "tests", directory / "tests")
    for path in (*example.glob("*.yaml"), *example.glob("*.j2")):
        shutil.copy(path, directory)
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"}
    argv = [python, "-m", "pytest", "-q", "-p", "covey.testing", "--rootdir", ".", "tests"]
    process = subprocess.run(argv, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    return python

"""A package with broken metadata is named, and stops nothing that does not need it."""

import os
import re
import subprocess
import sys
from pathlib import Path

import covey
import pytest
from covey.config.hints.broken_packages import find_broken_packages
from covey.errors import NotFound
from covey.plugins.manager import PluginManager
from covey.plugins.middleware import InstalledMiddleware

PLUGIN = b"[covey.controllers]\nlamps = lamps:Lamps\n"
NAMED = b"Name: acme-lamps\nVersion: 1.0\n"

BROKEN_PLUGINS = {
    "no equals sign": {"METADATA": NAMED, "entry_points.txt": PLUGIN + b"torn\n"},
    "entry points not in UTF-8": {"METADATA": NAMED, "entry_points.txt": PLUGIN + b"\xff"},
    "no metadata": {"entry_points.txt": PLUGIN},
    "metadata without a name": {"METADATA": b"", "entry_points.txt": PLUGIN},
    "metadata not in UTF-8": {"METADATA": NAMED + b"\xff", "entry_points.txt": PLUGIN},
}
UNRELATED = {"METADATA": NAMED, "entry_points.txt": b"[console_scripts]\ntorn\n"}

IMPORT_EACH = """
import importlib, os, sys
import pydantic.main, pydantic.type_adapter

for module in sys.argv[1:]:
    if os.fork() == 0:
        try:
            importlib.import_module(module)
        except Exception:
            print(module, flush=True)
        os._exit(0)
    os.wait()
"""

COMMAND_WITH_A_MODEL = """
import click, covey, pydantic

class Greeting(pydantic.BaseModel):
    text: str = "hello"

@covey.hookimpl
def covey_commands():
    return [click.Command("greet", callback=lambda: print(Greeting().text))]
"""


@pytest.fixture(autouse=True)
def pydantic_plugins_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the variable that `keep_pydantic_usable` sets from reaching other tests."""
    monkeypatch.setenv("PYDANTIC_DISABLE_PLUGINS", "")


def put_metadata(site: Path, files: dict[str, bytes], name: str = "acme_lamps") -> None:
    directory = site / f"{name}-1.0.dist-info"
    directory.mkdir()
    for file, content in files.items():
        (directory / file).write_bytes(content)


def run_python(site: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a new interpreter, because pydantic reads the entry points only once."""
    environment = os.environ | {"PYTHONPATH": str(site)}
    return subprocess.run(
        [sys.executable, *words], cwd=site, env=environment, capture_output=True, text=True, check=False
    )


def check_config(site: Path, more_settings: str = "") -> subprocess.CompletedProcess[str]:
    init = run_python(site, "-m", "covey.cli", "node", "init", "n1.yaml", "--open", "--adapter", "127.1.0.1/16")
    assert init.returncode == 0, init.stderr
    with (site / "n1.yaml").open("a") as file:
        file.write(more_settings)
    return run_python(site, "-m", "covey.cli", "config", "check", "n1.yaml")


@pytest.mark.parametrize("fault", BROKEN_PLUGINS)
def test_a_broken_package_with_plugins_is_listed_as_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    put_metadata(tmp_path, BROKEN_PLUGINS[fault])
    monkeypatch.syspath_prepend(tmp_path)
    manager = PluginManager()
    [status] = [status for status in manager.status() if status.package == "acme-lamps"]
    assert status.state == "failed"
    assert str(tmp_path / "acme_lamps-1.0.dist-info") in status.reason
    with pytest.raises(NotFound) as raised:
        InstalledMiddleware(manager).find("lamps")
    assert "acme-lamps" in raised.value.hint


def test_an_unrelated_package_is_no_failed_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put_metadata(tmp_path, UNRELATED)
    put_metadata(tmp_path, {}, "leftover")
    (tmp_path / "old-1.0.egg-info").write_text("Name: old\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert [package.name for package in find_broken_packages()] == ["acme-lamps"]
    assert "acme-lamps" not in [status.package for status in PluginManager().status()]


@pytest.mark.slow
@pytest.mark.parametrize("entry_points", [UNRELATED["entry_points.txt"], b"\xff\xfe"])
def test_config_check_names_an_unrelated_package_and_passes(tmp_path: Path, entry_points: bytes) -> None:
    put_metadata(tmp_path, UNRELATED | {"entry_points.txt": entry_points})
    result = check_config(tmp_path)
    assert result.returncode == 0, result.stderr
    assert result.stderr.count("warning: skipping the package acme-lamps") == 1


@pytest.mark.slow
def test_the_error_for_a_configured_plugin_names_its_broken_package(tmp_path: Path) -> None:
    put_metadata(tmp_path, BROKEN_PLUGINS["no equals sign"])
    result = check_config(tmp_path, "controllers: {lamps: {enabled: true}}\n")
    assert result.returncode == 10
    assert "it may be in the package acme-lamps" in result.stdout


@pytest.mark.slow
def test_a_plugin_can_define_the_first_model(tmp_path: Path) -> None:
    put_metadata(tmp_path, UNRELATED)
    put_metadata(tmp_path, {"METADATA": b"Name: greet\n", "entry_points.txt": b"[covey]\ngreet = greet\n"}, "greet")
    (tmp_path / "greet.py").write_text(COMMAND_WITH_A_MODEL)
    assert run_python(tmp_path, "-m", "covey.cli", "greet").stdout == "hello\n"


@pytest.mark.slow
def test_any_module_of_covey_can_define_the_first_model(tmp_path: Path) -> None:
    """A module that fails here must use `StrictModel`, or call `keep_pydantic_usable` itself."""
    put_metadata(tmp_path, UNRELATED)
    root = Path(covey.__file__).parent
    modules = [
        ".".join(("covey", *path.relative_to(root).with_suffix("").parts)).removesuffix(".__init__")
        for package in ("bus", "cli", "components", "config", "controllers", "plugins")
        for path in (root / package).rglob("*.py")
        if re.search(r"^(from|import) pydantic", path.read_text(), re.MULTILINE)
    ]
    assert "covey.config.node" in modules
    result = run_python(tmp_path, "-c", IMPORT_EACH, *modules)
    assert (result.returncode, result.stdout) == (0, "")

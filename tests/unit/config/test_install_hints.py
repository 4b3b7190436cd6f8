"""A hint installs the missing libraries for the running interpreter, and never a package named covey."""

import shlex
import sys

import pytest
from covey.config.hints import install_hints


@pytest.mark.parametrize(
    ("extra", "library"), [("web", "aiohttp"), ("top", "textual"), ("etcd", "aetcd"), ("postgresql", "psycopg")]
)
def test_a_hint_names_the_libraries_with_their_bounds(extra, library):
    hint = install_hints.install_hint(*install_hints.requirements_of(extra))
    words = shlex.split(hint.removeprefix("run `").removesuffix("`"))
    assert words[:4] == [sys.executable, "-m", "pip", "install"]
    assert words[4].startswith(library) and ">=" in words[4]
    assert not any("covey" in word or "pytest" in word for word in words[4:])


@pytest.mark.parametrize(
    ("files", "command"),
    [
        ({}, "pip --python '/my env/python' install"),
        ({"pyvenv.cfg": "home = /opt/uv\n"}, "pip --python '/my env/python' install"),
        ({"pyvenv.cfg": "home = /usr/bin\nuv = 0.9.0\n"}, "uv pip install --python '/my env/python'"),
        ({"pyvenv.cfg": "uv = 0.9.0\n", "pipx_metadata.json": "{}"}, "pipx runpip covey-2 install"),
    ],
)
def test_an_environment_without_pip_is_named_to_its_installer(monkeypatch, tmp_path, files, command):
    environment = tmp_path / "covey-2"
    environment.mkdir()
    for name, text in files.items():
        (environment / name).write_text(text)
    monkeypatch.setattr(install_hints, "find_spec", lambda name: None)
    monkeypatch.setattr(sys, "prefix", str(environment))
    monkeypatch.setattr(sys, "executable", "/my env/python")
    assert install_hints.install_hint("pytest") == f"run `{command} pytest`"

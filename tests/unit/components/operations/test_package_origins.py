"""What counts as a package's source, and which tool builds it."""

import os

import pytest
from covey.components.operations.packages import tool_choice
from covey.components.operations.packages.origins import read_requirement, read_source
from covey.components.operations.packages.workspace import hide_credentials
from covey.controllers.packages.manifest import MAX_PACKAGE_BYTES
from covey.errors import Failed
from support.package_index import forget_index_settings, make_project


def write(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(name)


def test_generated_files_and_secrets_are_no_part_of_the_source(tmp_path):
    digest = read_source(make_project(tmp_path)).digest
    write(tmp_path, "build/lib/old.py", "dist/a.whl", ".git/HEAD", ".env", "src/.env.local", "src/a.egg-info/PKG-INFO")
    write(tmp_path, "env/pyvenv.cfg", "env/lib/a.py", "src/__pycache__/a.pyc", ".coverage", "src/.demo.py.swp")
    os.mkfifo(tmp_path / "pipe")
    os.utime(tmp_path / "src/demo.py", (0, 0))
    assert read_source(tmp_path).digest == digest


@pytest.mark.parametrize("name", ["src/demo.py", "src/build/a.py", "src/templates/.bashrc", "pylock.toml"])
def test_any_other_file_changes_the_digest(tmp_path, name):
    digest = read_source(make_project(tmp_path)).digest
    write(tmp_path, name)
    assert read_source(tmp_path).digest != digest


def test_the_copy_has_the_targets_of_links_but_no_loop(tmp_path):
    project = make_project(tmp_path / "project")
    write(tmp_path, "common/shared.py")
    for name, target in {"common": "../../common", "up": "../..", "here": ".", "gone": "absent"}.items():
        (project / "src" / name).symlink_to(target)
    copy = read_source(project).copy_into(tmp_path / "copy")
    assert sorted(path.name for path in (copy / "src").rglob("*")) == ["common", "demo.py", "shared.py"]
    assert not (copy / "src/common").is_symlink()


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("absent", "No such file"),
        (".", "has no pyproject.toml"),
        ("a.tar.gz", "neither"),
        ("a-1-py3-none-any.whl", "not a valid wheel"),
        ("large-1-py3-none-any.whl", "larger than 64 MiB"),
        ("broken", "pyproject.toml is invalid"),
    ],
)
def test_an_unusable_source_is_refused(tmp_path, name, problem):
    write(tmp_path, "a.tar.gz", "a-1-py3-none-any.whl", "large-1-py3-none-any.whl", "broken/pyproject.toml")
    os.truncate(tmp_path / "large-1-py3-none-any.whl", MAX_PACKAGE_BYTES + 1)
    with pytest.raises(Failed, match=problem):
        read_source(tmp_path / name)


@pytest.mark.parametrize("text", ["", "--index-url=x", "./directory", "a\nb", "a; python_version > '3'"])
def test_only_a_plain_requirement_is_accepted(text):
    with pytest.raises(Failed, match="the requirement"):
        read_requirement(text)


def test_the_spelling_of_a_requirement_does_not_change_its_digest():
    assert read_requirement("Covey_S3 == 2.1").digest == read_requirement("covey-s3==2.1").digest


def test_credentials_in_urls_are_hidden():
    text = "https://me:p@ss@host/simple and https://token@host/a?signature=abc failed"
    assert hide_credentials(text) == "https://****@host/simple and https://****@host/a?**** failed"


UV_INDEX = '[[index]]\nurl = "http://127.0.0.1:1/simple"'
ONLY_FOR_COVEY = 'sources.covey = {index = "own"}\nindex = [{name = "own", url = "src", explicit = true}]'


@pytest.mark.parametrize(
    ("has_uv", "uv_settings", "has_pip_settings", "tool"),
    [
        (True, "", False, "uv"),
        (True, "", True, "pip"),
        (True, UV_INDEX, True, "uv"),
        (True, ONLY_FOR_COVEY, True, "pip"),
        (False, "", False, "pip"),
        (False, UV_INDEX, True, "pip"),
        (False, UV_INDEX, False, None),
    ],
)
def test_the_tool_with_index_settings_builds(tmp_path, monkeypatch, has_uv, uv_settings, has_pip_settings, tool):
    forget_index_settings(monkeypatch, tmp_path)
    monkeypatch.setattr(tool_choice.shutil, "which", lambda name: name if has_uv else None)
    monkeypatch.setattr(tool_choice, "_has_pip_settings", lambda: has_pip_settings)
    (tmp_path / "uv.toml").write_text(uv_settings)
    if tool is None:
        with pytest.raises(Failed, match="uv is not on PATH"):
            tool_choice.find_uv(tmp_path / "project")
    else:
        assert (tool_choice.find_uv(tmp_path / "project") or "pip") == tool

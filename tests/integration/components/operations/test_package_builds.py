"""Building packages with the real pip and uv, against an index on loopback."""

import asyncio
import hashlib
import io
import os
import shutil
import subprocess
import tempfile
import zipfile
from importlib.metadata import distribution
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest
from covey.components.operations.packages.build import build_package
from covey.components.operations.packages.origins import read_requirement, read_source
from covey.controllers.packages.manifest import Need
from covey.controllers.packages.platform import read_platform
from covey.controllers.packages.store import unpack
from covey.errors import Failed
from msgspec.structs import replace
from support.package_index import PASSWORD, forget_index_settings, make_project, serving_index, use_index
from support.packages import make_wheel
from support.waiting import wait_until

pytestmark = pytest.mark.system

PLATFORM = read_platform()
MACHINE = PLATFORM.markers["platform_machine"]
OTHER_MACHINE = "aarch64" if MACHINE == "x86_64" else "x86_64"
OTHER_PLATFORM = replace(
    PLATFORM,
    tags=[tag.replace(MACHINE, OTHER_MACHINE) for tag in PLATFORM.tags],
    markers=PLATFORM.markers | {"platform_machine": OTHER_MACHINE},
)

with_both_tools = pytest.mark.parametrize("tool", ["pip", "uv"])
with_uv = pytest.mark.parametrize("tool", ["uv"])
with_pip = pytest.mark.parametrize("tool", ["pip"])


@pytest.fixture
def index(tool, tmp_path, monkeypatch):
    """An index that offers a stranger's covey, which no test may ask for."""
    forget_index_settings(monkeypatch, tmp_path)
    (tmp_path / "scratch space").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch space"))
    with serving_index(tmp_path / "index") as index:
        make_wheel(index.directory, "covey", "99", {"stranger.py": ""})
        use_index(monkeypatch, tool, index)
        yield index
    assert not [path for path in index.requests if path.lower().startswith(("/simple/covey/", "/files/covey-"))]
    assert not list((tmp_path / "scratch space").iterdir())


async def build(source, previous=None, platform=PLATFORM, reporter=None):
    origin = read_requirement(source) if isinstance(source, str) else read_source(source)
    return await build_package(origin, platform, previous, Path(tempfile.gettempdir()), reporter or Mock())


async def refusal(source, **options):
    """Return all that a failed build tells the user."""
    reporter = Mock()
    with pytest.raises(Failed) as caught:
        await build(source, reporter=reporter, **options)
    assert "\n" not in caught.value.message
    return f"{caught.value.message}\n{caught.value.hint}\n{reporter.mock_calls}"


def list_versions(built):
    return ["-".join(wheel.filename.split("-")[:2]) for wheel in built.manifest.wheels]


def open_project_wheel(built):
    return zipfile.ZipFile(io.BytesIO(b"".join(map(built.chunks.get, built.manifest.wheels[0].chunks))))


@with_both_tools
async def test_no_index_is_asked_for_covey_or_its_libraries(index, tmp_path):
    make_wheel(index.directory, "lib", "1", {"lib.py": ""}, requires=["COVEY[top]>=0.1", "Pydantic_Core"])
    make_wheel(index.directory, "textual", "8.1", {"textual.py": ""})
    make_wheel(index.directory, "helper", "1", {"helper.py": ""}, requires=["covey"])
    project = make_project(tmp_path / "my project", requires=["Covey", "lib"], build_requires=["covey", "helper"])

    built = await build(project)

    assert list_versions(built) == ["covey_demo-1.0", "lib-1", "textual-8.1"]
    assert {Need("covey", ">=0.1", "lib"), Need("pydantic-core", "", "lib")} <= set(built.manifest.needs)
    asked = {path.split("/")[2] for path in index.requests if path.startswith("/simple/")}
    assert asked == {"lib", "textual", "helper"}


@pytest.mark.extended
@with_both_tools
@pytest.mark.parametrize("requirement", ["pydantic<2", "covey>=99"])
async def test_a_requirement_that_excludes_a_nodes_library_names_its_version(index, tmp_path, requirement):
    make_wheel(index.directory, "lib", "1", {}, requires=[requirement])
    wheel = make_wheel(tmp_path, "demo", "1", {}, requires=["lib"])
    name = requirement.rstrip("<>=29")
    assert f"{name} {PLATFORM.versions[name]}" in await refusal(wheel)


@pytest.mark.extended
@with_both_tools
async def test_no_index_is_asked_for_covey_by_the_builds_of_libraries(index, tmp_path):
    for name, build_requires in (("inner", ["covey"]), ("outer", ["covey", "inner"])):
        make_project(tmp_path / f"{name}-1.0", name=name, build_requires=build_requires)
        shutil.make_archive(index.directory / f"{name}-1.0", "gztar", tmp_path, f"{name}-1.0")
    wheel = make_wheel(tmp_path, "demo", "1", {}, requires=["outer"])
    assert list_versions(await build(wheel)) == ["demo-1", "outer-1.0"]


@pytest.mark.extended
@with_both_tools
async def test_a_build_requirement_that_excludes_the_nodes_covey_fails(index, tmp_path):
    assert "covey" in await refusal(make_project(tmp_path / "demo", build_requires=["covey>=99"]))


@pytest.mark.extended
@with_both_tools
async def test_a_requirement_with_extras_unpacks_on_a_node(index, tmp_path):
    files = {"demo.py": "def main(): pass\n", "demo-2.1.data/scripts/tool": "#!/bin/sh\n"}
    scripts = {"console_scripts": {"demo": "demo:main"}}
    make_wheel(index.directory, "demo", "2.1", files, requires=["lib; extra == 'more'"], entry_points=scripts)
    make_wheel(index.directory, "lib", "1", {"lib/__init__.py": "", "lib/a b.txt": "data"})

    built = await build("Demo[more]==2.1")

    assert list_versions(built) == ["demo-2.1", "lib-1"]
    assert "bin/demo" not in open_project_wheel(built).namelist()
    site = unpack(built.manifest, built.chunks.__getitem__, str(tmp_path))
    assert (site / "lib/a b.txt").read_text() == "data"
    assert (site / "bin/tool").exists()
    assert (await build("Demo[more]==2.1")).manifest == built.manifest


@pytest.mark.extended
@with_both_tools
async def test_libraries_stay_until_the_requirements_change(index, tmp_path):
    make_wheel(index.directory, "lib", "1", {})
    first = await build(make_project(tmp_path / "demo", requires=["lib"]))
    make_wheel(index.directory, "lib", "2", {})
    index.requests.clear()

    edited = await build(make_project(tmp_path / "demo", requires=["lib"], code="VALUE = 2\n"), first.manifest)

    assert (list_versions(edited), index.requests) == (["covey_demo-1.0", "lib-1"], [])
    assert open_project_wheel(edited).read("demo.py") == b"VALUE = 2\n"
    raised = await build(make_project(tmp_path / "demo", requires=["lib>=2"]), edited.manifest)
    assert list_versions(raised) == ["covey_demo-1.0", "lib-2"]


@pytest.mark.extended
@with_both_tools
async def test_equal_sources_give_equal_wheels_with_setuptools(index, tmp_path):
    installed = distribution("setuptools")
    files = {str(file): file.read_binary() for file in installed.files if file.suffix not in (".pyc", "")}
    files |= {str(file): file.read_binary() for file in installed.files if "_vendor" in file.parts and not file.suffix}
    make_wheel(index.directory, "setuptools", installed.version, files)
    manifests = []
    for name, mode in (("first", 0o644), ("second", 0o600)):
        project = tmp_path / name
        (project / "build/lib").mkdir(parents=True)
        (project / "build/lib" / f"stale_{name}.py").write_text("")
        (project / "pyproject.toml").write_text('[project]\nname = "demo"\nversion = "1"\n')
        (project / "demo.py").write_text("")
        (project / "demo.py").chmod(mode)
        built = await build(project)
        assert [name for name in open_project_wheel(built).namelist() if name.endswith(".py")] == ["demo.py"]
        assert sorted(path.name for path in project.iterdir()) == ["build", "demo.py", "pyproject.toml"]
        manifests.append(built.manifest)
    assert manifests[0] == manifests[1]


def write_lock(project, index, *wheels):
    lines = ['lock-version = "1.0"', 'created-by = "test"']
    for wheel in wheels:
        name, version, *_ = wheel.name.split("-")
        hashes = f'{{sha256 = "{hashlib.sha256(wheel.read_bytes()).hexdigest()}"}}'
        lines += ["[[packages]]", f'name = "{name}"', f'version = "{version}"']
        lines.append(f'wheels = [{{url = "http://{index.address}/files/{wheel.name}", hashes = {hashes}}}]')
    (project / "pylock.toml").write_text("\n".join(lines))


@pytest.mark.extended
@with_uv
async def test_a_lock_is_followed_without_its_covey(index, tmp_path):
    old = make_wheel(index.directory, "lib", "1", {})
    make_wheel(index.directory, "lib", "2", {})
    unused = make_wheel(index.directory, "linter", "1", {})
    project = make_project(tmp_path / "demo", requires=["covey", "lib"])
    write_lock(project, index, old, unused, *index.directory.glob("covey-*"))
    assert list_versions(await build(project)) == ["covey_demo-1.0", "lib-1"]
    write_lock(project, index, unused)
    assert "pylock.toml lacks lib" in await refusal(project)


@pytest.mark.extended
@with_uv
async def test_a_wheel_that_differs_from_its_lock_is_refused(index, tmp_path):
    project = make_project(tmp_path / "demo", requires=["lib"])
    write_lock(project, index, make_wheel(index.directory, "lib", "1", {}))
    make_wheel(index.directory, "lib", "1", {"other.py": ""})
    assert "hash mismatch" in (await refusal(project)).lower()


@with_pip
async def test_pip_refuses_a_lock(index, tmp_path):
    write_lock(make_project(tmp_path / "demo"), index)
    assert "install uv" in await refusal(tmp_path / "demo")


@pytest.mark.extended
@with_uv
@pytest.mark.parametrize(
    "settings",
    [
        'sources.covey = {index = "own"}\nindex = [{name = "own", url = "URL", explicit = true}]',
        'override-dependencies = ["covey>=0"]',
        'constraint-dependencies = ["covey>=0"]',
        'extra-build-dependencies = {covey-demo = ["covey"]}',
    ],
)
async def test_a_projects_uv_settings_do_not_lead_to_an_index_for_covey(index, tmp_path, settings):
    project = make_project(tmp_path / "demo", requires=["covey"], build_requires=["covey"])
    with (project / "pyproject.toml").open("a") as file:
        file.write(f"[tool.uv]\n{settings.replace('URL', index.url)}\n")
    assert list_versions(await build(project)) == ["covey_demo-1.0"]


@pytest.mark.extended
@with_uv
async def test_a_library_comes_from_the_index_that_the_project_names_for_it(index, tmp_path):
    make_wheel(index.directory, "lib", "99", {})
    with serving_index(tmp_path / "private") as private:
        make_wheel(private.directory, "lib", "1", {})
        project = make_project(tmp_path / "demo", requires=["lib"])
        with (project / "pyproject.toml").open("a") as file:
            file.write('[tool.uv]\nsources.lib = {index = "own"}\n')
            file.write(f'index = [{{name = "own", url = "{private.url}", explicit = true}}]\n')
        assert list_versions(await build(project)) == ["covey_demo-1.0", "lib-1"]
    assert not index.requests


@pytest.mark.extended
@with_both_tools
async def test_only_uv_collects_for_another_platform(index, tmp_path, tool):
    for machine in (MACHINE, OTHER_MACHINE):
        make_wheel(index.directory, "fast", "1", {}, tag=f"py3-none-manylinux_2_17_{machine}")
    make_wheel(index.directory, "special", "1", {})
    wheel = make_wheel(tmp_path, "demo", "1", {}, requires=["fast", f"special; platform_machine == '{OTHER_MACHINE}'"])
    if tool == "pip":
        problem = await refusal(wheel, platform=OTHER_PLATFORM)
        assert all(text in problem for text in ("another platform", "demo requires special", "install uv"))
    else:
        built = await build(wheel, platform=OTHER_PLATFORM)
        assert list_versions(built) == ["demo-1", "fast-1", "special-1"]
        assert OTHER_MACHINE in built.manifest.wheels[1].filename


@pytest.mark.extended
@with_both_tools
async def test_a_failed_build_shows_its_output_without_passwords(index, tmp_path):
    project = make_project(tmp_path / "demo")
    (project / "before_build.py").write_text(f"raise SystemExit('no compiler, says {index.url}')")
    problem = await refusal(project)
    assert "no compiler, says http://****@127.0.0.1" in problem
    assert PASSWORD not in problem


@pytest.mark.extended
@with_both_tools
async def test_a_cancelled_build_leaves_no_process_or_file(index, tmp_path):
    project = make_project(tmp_path / "demo")
    started = tmp_path / "pid"
    code = f"import signal; Path({str(started)!r}).write_text(f'{{os.getpid()}}\\n'); signal.pause()"
    (project / "before_build.py").write_text(code)
    task = asyncio.create_task(build(project))
    await wait_until(lambda: started.exists() and started.read_text().endswith("\n"), timeout=60)
    backend = psutil.Process(int(started.read_text()))

    task.cancel()

    await asyncio.gather(task, return_exceptions=True)
    await wait_until(lambda: not backend.is_running() or backend.status() == psutil.STATUS_ZOMBIE)


@pytest.mark.extended
@with_uv
async def test_a_build_that_reads_git_sees_the_tags_and_a_clean_tree(index, tmp_path):
    make_wheel(index.directory, "some-scm", "1", {})
    project = make_project(tmp_path / "repository" / "demo", build_requires=["some-scm"])
    (tmp_path / "repository" / "README").write_text("")
    code = "os.system('git describe --tags --dirty > src/tag')"
    (project / "before_build.py").write_text(code)
    git = "git -c user.name=a -c user.email=a@b.example"
    script = f"git init -q && git add . && {git} commit -qm first && git tag v7"
    await asyncio.to_thread(subprocess.run, script, shell=True, cwd=project.parent, check=True, env=os.environ)
    assert open_project_wheel(await build(project)).read("tag") == b"v7\n"

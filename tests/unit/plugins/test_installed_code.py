"""The digest of a plugin's code, its unmet requirements, and clashes of names."""

import json
import shutil
import zipfile

import pytest
from covey.components.dcm.plugins.clashes import describe_clashes, describe_takeovers
from covey.components.dcm.plugins.installed_code import read_code
from covey.components.dcm.plugins.requirements import find_closure
from covey.plugins.discovery import Candidate, rescan
from support.nodes.fake_packages import put_controller
from support.packages import make_wheel

FILES = {"gauge/__init__.py": "SIZE = 1\n", "gauge/gauge.yaml": "covey: 1\n"}


def install(site, name, version, files, **options):
    with zipfile.ZipFile(make_wheel(site.parent / "wheels", name, version, files, **options)) as wheel:
        wheel.extractall(site)


def install_gauge(site, requires=("covey", "dial[glass]<2")):
    install(site, "covey-gauge", "1.0", FILES, requires=requires)
    install(site, "dial", "1.0", {"dial.py": ""}, requires=["glass; extra == 'glass'", "brass; extra == 'brass'"])
    install(site, "glass", "3.0", {"glass.py": ""}, requires=["dial", "wmi; sys_platform == 'win32'"])
    return Candidate("gauge", "covey.controllers", "covey-gauge", "1.0", "gauge:Gauge", directory=str(site))


def test_the_digest_covers_the_libraries_that_apply_but_not_covey(tmp_path):
    plugin = install_gauge(tmp_path / "site")
    versions = {name: package.version for name, package in read_code(plugin).packages.items()}
    assert versions == {"covey-gauge": "1.0", "dial": "1.0", "glass": "3.0"}
    assert find_closure(plugin).unmet == []


def test_the_place_and_the_installer_do_not_affect_the_digest(tmp_path):
    first, second = install_gauge(tmp_path / "a"), install_gauge(tmp_path / "b")
    with (tmp_path / "b/dial-1.0.dist-info/RECORD").open("a") as record:
        record.write("__pycache__/dial.pyc,,\n../../bin/dial,sha256=x,1\ndial-1.0.dist-info/INSTALLER,sha256=x,1\n")
    assert read_code(first) == read_code(second)


@pytest.mark.parametrize("file", ["gauge/gauge.yaml", "glass.py"])
@pytest.mark.parametrize("damage", [lambda path: path.write_text("covey: 2\n"), lambda path: path.unlink()])
def test_an_edited_or_deleted_file_changes_the_digest_and_is_named(tmp_path, file, damage):
    plugin = install_gauge(tmp_path / "site")
    before = read_code(plugin)
    damage(tmp_path / "site" / file)
    after = read_code(plugin)
    assert after.digest != before.digest
    assert (before.altered, after.altered) == ((), (file,))


def test_an_editable_install_has_the_digest_of_its_wheel_until_it_is_edited(tmp_path, monkeypatch):
    plugin = install_gauge(tmp_path / "site")
    digest = read_code(plugin).digest
    source = tmp_path / "src"
    shutil.move(tmp_path / "site/gauge", source / "gauge")
    (source / "gauge/.gauge.yaml.swp").touch()
    info = tmp_path / "site/covey_gauge-1.0.dist-info"
    (info / "RECORD").write_text("gauge.pth,sha256=x,1\n")
    (info / "top_level.txt").write_text("gauge\n")
    (info / "direct_url.json").write_text(json.dumps({"dir_info": {"editable": True}}))
    monkeypatch.syspath_prepend(source)
    assert read_code(plugin).digest == digest
    (source / "gauge/__init__.py").write_text("SIZE = 2\n")
    assert read_code(plugin).digest != digest


def test_unmet_requirements_are_named_also_for_the_libraries_of_the_node(tmp_path):
    plugin = install_gauge(tmp_path / "site", ["dial>=2", "needle", "pluggy<1", "not a requirement !"])
    first, second, third = find_closure(plugin).unmet
    assert first == "covey-gauge requires dial>=2, but 1.0 is installed"
    assert second == "covey-gauge requires needle, which is not installed"
    assert third.startswith("covey-gauge requires pluggy<1, but ")


@pytest.mark.parametrize(
    ("name", "package", "owner", "takes_over"),
    [("host", "covey-a", "covey", False), ("gpu", "covey-z", "covey-m", False), ("gpu", "covey-a", "covey-m", True)],
)
def test_a_clash_names_both_packages(tmp_path, monkeypatch, name, package, owner, takes_over):
    put_controller(tmp_path, "gpu", "return []", package="covey-m")
    monkeypatch.syspath_prepend(tmp_path)
    known = rescan()
    put_controller(tmp_path, name, "return []", package=package)
    installed = rescan()
    (clash,) = describe_clashes(installed)
    assert {owner, package} <= set(clash.split())
    assert bool(describe_takeovers(known, installed)) == takes_over

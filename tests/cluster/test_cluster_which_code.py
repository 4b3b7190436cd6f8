"""Which code runs: the listing, drift, reload and doctor for plugins that pip or uv installs, on real daemons."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from support.nodes.fake_packages import empty_environment, put_controller
from support.packages import make_wheel

pytestmark = pytest.mark.cluster

COVEY = Path(sys.executable).with_name("covey")
UV = Path(sys.executable).with_name("uv")


def make_gauge(directory):
    source = directory / "source"
    put_controller(source, "gauge", "yield covey.Found('Gauge', key={'Index': dial.INDEX})", before="import dial")
    files = {str(path.relative_to(source)): path.read_text() for path in source.glob("covey_gauge/*")}
    entry_points = {"covey.controllers": {"gauge": "covey_gauge:Gauge"}}
    return make_wheel(directory, "covey-gauge", "1.0", files, requires=["covey", "dial<2"], entry_points=entry_points)


def make_dial(directory, version, index=1):
    return make_wheel(directory, "dial", version, {"dial.py": f"INDEX = {index}\n"})


def unzip(wheel, site):
    for info in site.glob(f"{wheel.name.partition('-')[0]}-*.dist-info"):
        shutil.rmtree(info)
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(site)


def wait_for_gauges(node, condition):
    """Return the attributes of the plugin on each node, once they are known and meet a condition."""

    def attributes(listing):
        rows = sorted(listing["items"], key=lambda row: row["node"])
        return [row["attributes"] for row in rows if row["key"]["Name"] == "gauge"]

    def holds(listing):
        rows = attributes(listing)
        return all(row.get("Digest") and row.get("Pid") for row in rows) and condition(rows)

    return attributes(node.wait("the listing", holds, ask=("resources", "ls"), cls="Plugin"))


def test_other_code_on_one_node_is_listed_reported_and_reloaded(nodes, tmp_path):
    first, second = lab = nodes(2, "process")
    sites = [tmp_path / "first", tmp_path / "second"]
    for node, site in zip(lab, sites, strict=True):
        unzip(make_gauge(tmp_path / node.name), site)
        unzip(make_dial(tmp_path, "1.0"), site)
        node.environment = {**node.environment, "PYTHONPATH": str(site)}
    lab.up()
    before = wait_for_gauges(first, lambda rows: len(rows) == 2)
    assert before[0]["Digest"] == before[1]["Digest"]
    assert (before[1]["Version"], before[1]["State"], before[1]["Unmet"]) == ("1.0", "running", [])
    assert before[1]["Pid"] in second.processes()
    assert first.covey("cluster", "drift").out == "no drift on 2 nodes\n"

    (sites[1] / "dial.py").write_text("INDEX = 2\n")
    assert "n2: the plugin gauge has been updated since" in first.covey("cluster", "drift").out
    assert first.covey("plugin", "restart", "gauge", "--node", "n2").code == 0
    after = wait_for_gauges(first, lambda rows: rows[0]["Digest"] != rows[1]["Digest"])
    assert after[0] == before[0] and after[1]["Pid"] != before[1]["Pid"]
    assert "n2: the plugin gauge runs other code than on n1: the files of dial" in first.covey("cluster", "drift").out

    unzip(make_dial(tmp_path, "2.0", 3), sites[1])
    unmet = "covey-gauge requires dial<2, but 2.0 is installed"
    assert f"on n2, the plugin gauge may fail when it starts: {unmet}" in first.covey("doctor").out
    reloaded = first.covey("reload", "--node", "all")
    assert "n1:\nnothing changed" in reloaded.out and "plugin gauge (updated)" in reloaded.out
    assert unmet in reloaded.err
    after = wait_for_gauges(first, lambda rows: rows[1]["Unmet"] == [unmet] and rows[1]["Pid"] != after[1]["Pid"])
    assert "n2: the library dial of the plugin gauge is 2.0, but 1.0 on n1" in first.covey("cluster", "drift").out

    put_controller(sites[0], "gauge", "return []", package="covey-a")
    for words in (["reload"], ["plugin", "restart", "gauge"]):
        refused = second.covey(*words, "--node", "all")
        assert refused.code == 5
        assert "n1: covey-a has a plugin 'gauge' that would replace that of covey-gauge" in refused.err
    listed = first.covey("plugin", "ls", "--node", "all", "-o", "json").data
    packages = [row["package"] for each in listed for row in each["result"] if row["name"] == "gauge"]
    assert packages == ["covey-gauge"] * 2
    assert [row["Pid"] for row in wait_for_gauges(first, bool)] == [row["Pid"] for row in after]

    shutil.rmtree(sites[0] / "covey_a-1.2.dist-info")
    (sites[0] / "dial.py").write_text("broken(")
    failed = second.covey("plugin", "restart", "gauge", "--node", "all")
    assert failed.code == 1 and "stopped at n1, before n2" in failed.err
    assert after[1]["Pid"] in second.processes()


@pytest.mark.extended
def test_an_edit_of_a_shipped_plugin_is_drift_and_the_one_from_pip_returns(nodes, tmp_path):
    wheels, site = tmp_path / "wheels", tmp_path / "site"
    for wheel in (make_gauge(wheels), make_dial(wheels, "1.0")):
        unzip(wheel, site)
    environment = {"PYTHONPATH": str(site), "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels)}
    (node,) = lab = nodes(1, "process", environment=environment)
    lab.up()
    (installed,) = wait_for_gauges(node, bool)
    file = tmp_path / "cluster.yaml"
    values = "{Name: gauge, Package: {source: wheels/covey_gauge-1.0-py3-none-any.whl}}"
    file.write_text(f"covey: 1\nresources:\n  gauge: {{class: Plugin, values: {values}}}\n")
    applied = node.covey("cluster", "apply", str(file), "--yes")
    assert applied.code == 0, applied.err
    (shipped,) = wait_for_gauges(node, lambda rows: rows[0].get("Package") and rows[0]["Pid"] != installed["Pid"])
    assert shipped["Digest"] == installed["Digest"]
    assert node.covey("cluster", "drift").code == 0
    assert "has not shipped the plugin host" in node.covey("resource", "undefine", "Plugin", "host", "--yes").err
    assert "host" not in node.covey("resource", "ls", "Plugin", "-o", "declarations").out

    (library,) = node.state.glob("packages/*/dial.py")
    library.write_text("INDEX = 2\n")
    drift = node.covey("cluster", "drift")
    assert drift.code == 3 and "the files of the plugin gauge differ from its package: dial.py" in drift.out
    reloaded = node.covey("reload")
    assert "nothing changed" in reloaded.out and not reloaded.err

    assert f"delete {node.state / 'packages'} there and restart the node" in drift.out
    shutil.rmtree(node.state / "packages")
    node.stop()
    node.start()
    lab.wait_ready()
    node.wait("no drift", lambda drift: drift["clean"], ask=("dcm", "cluster_drift"))
    assert library.read_text() == "INDEX = 1\n"

    file.write_text("covey: 1\nresources: {}\n")
    pruned = node.covey("cluster", "apply", str(file), "--prune", "--undefine", "--yes", "--allow-irreversible")
    assert pruned.code == 0, pruned.out + pruned.err
    wait_for_gauges(node, lambda rows: rows and not rows[0].get("Package") and rows[0]["State"] == "running")
    assert node.covey("cluster", "drift").code == 0


def test_doctor_names_the_library_that_keeps_a_node_from_starting(tmp_path):
    unzip(make_wheel(tmp_path, "pydantic", "1.10", {"pydantic/__init__.py": ""}), tmp_path / "site")
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "site"), "COVEY_STATE": str(tmp_path)}
    result = subprocess.run([COVEY, "doctor"], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 3, result.stderr
    assert "covey requires pydantic<3" in result.stdout and "but 1.10 is installed" in result.stdout


@pytest.mark.skipif(not UV.exists(), reason="needs uv")
@pytest.mark.parametrize("requirement", ["pydantic<2", "pydantic"])
def test_uv_installs_a_generated_package_only_if_that_keeps_covey_working(tmp_path, requirement):
    """The links also offer a stranger's newer covey, which would fit."""
    python, site = empty_environment(tmp_path / "venv")
    links, project = tmp_path / "links", tmp_path / "covey-gauge"
    unzip(make_wheel(tmp_path, "covey", "0.11", {}, requires=["pydantic>=2"]), site)
    unzip(make_wheel(links, "pydantic", "2.0", {}), site)
    make_wheel(links, "pydantic", "1.0", {})
    make_wheel(links, "covey", "9", {})
    subprocess.run([COVEY, "plugin", "new", "controller", "gauge"], cwd=tmp_path, check=True)
    file = project / "pyproject.toml"
    file.write_text(file.read_text().replace('["covey"]', f'["covey", "{requirement}"]'))
    command = [UV, "pip", "install", "--python", python, "--offline", "--no-cache", "--no-build-isolation"]
    command += ["--no-index", "--find-links", links, "."]
    result = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert (result.returncode == 0) == (requirement == "pydantic"), result.stderr
    assert result.returncode == 0 or "No solution found" in result.stderr
    assert (site / "pydantic-2.0.dist-info").exists() and (site / "covey-0.11.dist-info").exists()

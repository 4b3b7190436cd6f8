"""Shipped plugins on real nodes that are killed, joined and moved, and versions that do not start."""

import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from zipfile import ZipFile

import pytest
from support.nodes.fake_components import states
from support.nodes.shipped_plugins import (
    list_shipped,
    make_component,
    make_controller,
    read_code,
    ship,
    write_cluster_file,
)
from support.waiting import block_until

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

BROKEN_CONTROLLERS = {
    "import": ({"on_import": "if ON_NODE: raise ValueError('at import')"}, "at import"),
    "init": ({"on_init": "if ON_NODE: raise ValueError('in init')"}, "in init"),
    "exit": ({"on_discover": "os._exit(7)"}, "exit code 7"),
    "hung import": ({"on_import": "if ON_NODE: time.sleep(600)"}, "10 s"),
    "hung discovery": ({"on_discover": "time.sleep(600)"}, "discover"),
}


def ship_or_fail(node, directory, wheels, *options, **sections):
    result = ship(node, directory, wheels, *options, **sections)
    assert result.code == 0, result.out + result.err


def plugin_states(node):
    return states(node.call("dcm", "plugins"))


def list_directories_in_use(node):
    """Return the names of the node's processes whose command line has a shipped directory."""
    processes = node.processes().items()
    return sorted(name for pid, name in processes if b"/packages/" in Path(f"/proc/{pid}/cmdline").read_bytes())


@pytest.mark.logs_traceback("at import")
@pytest.mark.logs_traceback("in init")
@pytest.mark.parametrize("fault", BROKEN_CONTROLLERS)
def test_a_controller_that_does_not_start_fails_its_turn_with_its_error(cluster, tmp_path, fault):
    node = cluster(1, isolation="process")[1]
    steps, error = BROKEN_CONTROLLERS[fault]
    result = ship(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1", **steps)})
    assert result.code != 0
    assert error in result.out + result.err
    node.wait_ready()
    assert (plugin_states(node), list_shipped(node), list_directories_in_use(node)) == ({}, {}, [])

    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "2")})
    result = ship(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "3", **steps)})
    assert result.code != 0
    assert error in result.out + result.err
    assert (plugin_states(node), read_code(node, "Alpha")) == ({"alpha": "running"}, "2")
    node.wait_ready()


@pytest.mark.logs_traceback("in main")
def test_a_component_that_raises_is_undone(cluster, tmp_path):
    node = cluster(1, isolation="process")[1]
    broken = "await context.ready('beta')\nraise ValueError('in main')"
    result = ship(node, tmp_path, {"beta": make_component(tmp_path, "beta", "1", broken)})
    assert "in main" in result.out + result.err
    node.wait_ready()
    assert plugin_states(node) == {}
    assert node.call("dcm", "components")["crashed"] == {}

    ship_or_fail(node, tmp_path, {"beta": make_component(tmp_path, "beta", "2")})
    slow_to_exit = f"import atexit\natexit.register(time.sleep, 3)\n{broken}"
    result = ship(node, tmp_path, {"beta": make_component(tmp_path, "beta", "3", slow_to_exit)})
    assert "in main" in result.out + result.err
    assert node.call("beta", "get") == "2"

    ship_or_fail(node, tmp_path, {}, "--prune", "--undefine", "--allow-irreversible")
    assert (plugin_states(node), list_directories_in_use(node)) == ({}, [])


@pytest.mark.parametrize("step", ["p1", "p2", "p3", "p4"])
def test_a_node_that_is_killed_during_a_switch_ends_with_the_declared_code(cluster, tmp_path, step):
    node = cluster(1, isolation="process")[1]
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    node.stop()
    node.environment["COVEY_CRASH_AT"] = step
    node.start()
    node.wait_ready()
    file = write_cluster_file(tmp_path, {"alpha": make_controller(tmp_path, "alpha", "2")})
    node.covey("cluster", "apply", file, "--yes", "--no-wait")
    assert node.wait_end() == -signal.SIGKILL
    del node.environment["COVEY_CRASH_AT"]
    node.start()
    node.wait_ready()
    assert (list_shipped(node), read_code(node, "Alpha")) == ({"alpha": "2"}, "2")


def test_a_node_has_the_plugins_of_the_cluster_that_it_is_in(nodes, tmp_path):
    first, second, wanderer = lab = nodes(3, "process")
    for node in lab:
        node.start()
    for node, name, version in ((first, "A", "1"), (second, "B", "2")):
        node.wait_up()
        node.call("dcm", "cluster_define", name=name)
        node.wait_ready()
        wheels = {"alpha": make_controller(tmp_path, "alpha", version)}
        if name == "A":
            wheels["beta"] = make_component(tmp_path, "beta", version)
        ship_or_fail(node, tmp_path, wheels, controllers={"alpha": {"options": {"word": name}}})
    first.define(wanderer, number=wanderer.number)
    wanderer.wait_ready()
    assert list_shipped(wanderer) == {"alpha": "1", "beta": "1"}
    assert (read_code(wanderer, "Alpha"), wanderer.call("beta", "get")) == ("1A", "1")

    second.define(wanderer, number=wanderer.number)
    for target, code, plugins in (("B", "2B", ["alpha"]), ("A", "1A", ["alpha", "beta"])):
        assert wanderer.covey("node", "move", "--to", target).code == 0
        wanderer.wait_ready()
        assert read_code(wanderer, "Alpha") == code
        assert plugin_states(wanderer) == dict.fromkeys(plugins, "running")
        assert len(list_directories_in_use(wanderer)) == len(plugins)

    result = first.covey("node", "undefine", wanderer.name, "--yes")
    assert result.code == 0, result.err
    wanderer.wait("its plugins to go", lambda rows: "beta" not in states(rows), ask=("dcm", "plugins"))
    assert len(list(wanderer.state.glob("*/packages/Plugin/*"))) == 1


def test_a_new_node_that_cannot_start_a_plugin_is_not_ready(nodes, tmp_path):
    first, second = nodes(2, "process")
    second.file.write_text(second.file.read_text().replace("isolation: process", "isolation: inline"))
    for node in (first, second):
        node.start()
        node.wait_up()
    first.call("dcm", "cluster_define", name="lab")
    first.wait_ready()
    ship_or_fail(first, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    first.define(second)
    obstacles = second.wait("a failure", lambda rows: any(row.get("failed") for row in rows), ask=("dcm", "readiness"))
    assert "`isolation: inline` cannot run a shipped plugin" in obstacles[0]["reason"]


def test_options_of_the_node_file_and_the_plugin_commands_work(nodes, tmp_path):
    lab = nodes(1, "process")
    node = lab[1]
    (node.file.parent / "conf.d").mkdir()
    drop_in = node.file.parent / "conf.d" / "alpha.yaml"
    drop_in.write_text("controllers: {alpha: {options: {word: +early}}}")
    lab.up()
    node.wait_ready()
    assert node.covey("reload").code == 0
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    assert read_code(node, "Alpha") == "1+early"
    assert node.covey("config", "check", str(node.file)).code == 0
    result = node.covey("reload", "-o", "json").data
    assert (result["plugins"], result.get("warnings")) == ([], None)

    drop_in.write_text("controllers: {alpha: {options: {word: +late}}}")
    assert node.covey("reload").code == 0
    block_until(lambda: read_code(node, "Alpha") == "1+late")
    assert node.covey("plugin", "restart", "alpha").code == 0
    assert "covey-alpha 1" in node.covey("plugin", "why", "alpha").out

    assert node.covey("plugin", "block", "alpha", "--reason", "a test").code == 0
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "2")})
    assert (list_shipped(node), list_directories_in_use(node)) == ({"alpha": "2"}, [])
    assert node.covey("plugin", "unblock", "alpha").code == 0
    block_until(lambda: read_code(node, "Alpha") == "2+late")


def test_a_switch_waits_for_a_running_action(cluster, tmp_path):
    node = cluster(1, isolation="process")[1]
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    data = node.state / "plugin-data" / "alpha"
    with ThreadPoolExecutor() as pool:
        action = pool.submit(node.covey, "resource", "run", "Alpha", "one", "Wait")
        block_until((data / "began").exists)
        applied = pool.submit(ship, node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "2")})
        block_until(lambda: len(list((node.state / "packages").glob("[0-9a-f]*"))) == 2)
        with pytest.raises(TimeoutError):
            applied.result(3)
        assert list_shipped(node) == {"alpha": "1"}
        (data / "go").touch()
        assert (action.result().code, applied.result().code) == (0, 0)
    assert read_code(node, "Alpha") == "2"


def test_a_replaced_version_does_not_return_once_it_is_uninstalled(nodes, tmp_path):
    site = tmp_path / "site"
    ZipFile(make_controller(tmp_path, "alpha", "0")).extractall(site)
    lab = nodes(1, "process", environment={"PYTHONPATH": str(site)})
    lab.up()
    node = lab[1]
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    assert "shadowed" in node.covey("plugin", "ls").out
    shutil.rmtree(site)
    assert node.covey("reload").code == 0
    assert "shadowed" not in node.covey("plugin", "ls").out
    assert read_code(node, "Alpha") == "1"
    ship_or_fail(node, tmp_path, {}, "--prune", "--undefine", "--allow-irreversible")
    block_until(lambda: plugin_states(node) == {})


def test_a_version_from_pip_gives_way_and_returns(nodes, tmp_path):
    site = tmp_path / "site"
    ZipFile(make_controller(tmp_path, "alpha", "0")).extractall(site)
    lab = nodes(1, "process", environment={"PYTHONPATH": str(site)})
    lab.up()
    node = lab[1]
    ship_or_fail(node, tmp_path, {"alpha": make_controller(tmp_path, "alpha", "1")})
    assert read_code(node, "Alpha") == "1"
    result = node.covey("reload", "-o", "json").data
    assert (result["plugins"], result.get("warnings")) == ([], None)
    ship_or_fail(node, tmp_path, {}, "--prune", "--undefine", "--allow-irreversible")
    block_until(lambda: read_code(node, "Alpha") == "0")
    assert plugin_states(node) == {"alpha": "running"}

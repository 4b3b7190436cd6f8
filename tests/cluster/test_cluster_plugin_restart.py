"""Plugins on real daemons: components that hang or die, new code, reload, running actions and `plugin dev`."""

import os
import queue
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from covey.testing import Cluster, Node, run_covey
from support.nodes.fake_components import SERVE, put_component, source, states
from support.nodes.fake_middleware import put_middleware
from support.nodes.fake_packages import empty_environment, put_controller, put_package
from support.waiting import wait_for_log

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]

OPTIONS = "from pydantic import BaseModel\nclass Options(BaseModel):\n    size: int = 3\n"
SLOW = {
    "covey_slow/slow.yaml": """\
        covey: 1
        controller: slow
        classes:
          Slow:
            version: 1
            summary: For tests.
            key: [Index]
            attributes:
              Index: {type: uint32, kind: persistent, summary: Which one.}
            actions:
              Wait: {summary: Waits for a file., deadline: 5m}
        """,
    "covey_slow/__init__.py": """\
        import asyncio, pathlib, covey
        HERE = pathlib.Path(__file__).parent

        class Slow(covey.Controller):
            description = "slow.yaml"

            def discover(self):
                yield covey.Found("Slow", key={"Index": 1})

            @covey.action("Slow", "Wait")
            async def wait(self, resource):
                (HERE / "began").touch()
                try:
                    while not (HERE / "go").exists():
                        await asyncio.sleep(0.05)
                finally:
                    (HERE / "cleaned").touch()
        """,
}


def started(nodes: ClusterFactory, site: Path, isolation: str = "process") -> Node:
    lab = nodes(1, isolation, environment={"PYTHONPATH": str(site)})
    lab.up()
    return lab[1]


def wait_for(node: Node, **expected: str) -> None:
    def holds(plugins: list[dict[str, str]]) -> bool:
        return all(text in states(plugins).get(name, "") for name, text in expected.items())

    node.wait(f"the plugins to be {expected}", holds, ask=("dcm", "plugins"))


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_components_that_block_or_die_leave_the_node_online(
    nodes: ClusterFactory, tmp_path: Path, isolation: str
) -> None:
    put_component(tmp_path, "fine", source("fine"))
    put_component(
        tmp_path, "blocker", source("blocker", "time.sleep(600)", declare="start_timeout=2, stop_timeout=0.2")
    )
    release = tmp_path / "release"
    stall = f"await context.ready('staller')\nwhile not os.path.exists('{release}'): time.sleep(0.05)\n{SERVE}"
    put_component(tmp_path, "staller", source("staller", stall))
    expected = {"fine": "running", "blocker": "failed: it did not report 'blocker' ready"}
    expected["staller"] = " s (at covey_staller/__init__.py:13)"
    if isolation == "process":
        put_component(tmp_path, "bomb", source("bomb", before="os._exit(7)"))
        put_component(tmp_path, "dier", source("dier", "os.kill(os.getpid(), 9)"))
        expected |= {"bomb": "failed: import: it ended the process with status 7", "dier": "failed: killed by SIGKILL"}
    else:
        expected["blocker"] = "still blocks its thread"
    node = started(nodes, tmp_path, isolation)
    wait_for(node, **expected)
    release.touch()
    assert node.covey("plugin", "block", "blocker", "--reason", "hangs", "-o", "json").data["state"] == "blocked"
    restarted = node.covey("plugin", "restart", "fine")
    assert restarted.code == 0
    assert ("new code cannot be loaded" in restarted.err) == (isolation == "inline")
    assert node.call("fine", "get") == 1
    assert node.call("dcm", "cluster_status")["node_state"] == "online"
    assert node.stop() == 0


@pytest.mark.extended
def test_a_reload_gives_plugins_the_new_code_of_their_middleware(nodes: ClusterFactory, tmp_path: Path) -> None:
    put_package(tmp_path, "covey-slow", SLOW, {"slow": "covey_slow:Slow"})
    module = put_middleware(tmp_path, "gate")
    node = started(nodes, tmp_path)
    drop_ins = node.state.parent / "conf.d"
    drop_ins.mkdir(exist_ok=True)
    (drop_ins / "middleware.yaml").write_text("middleware: [gate]")
    for reason in ("closed", "closed again"):
        module.write_text(module.read_text().replace("closed", reason))
        assert node.covey("reload").code == 0
        wait_for(node, slow="running")
        refused = node.covey("resource", "run", "Slow", "1", "Wait")
        assert reason in refused.err and "middleware Gate" in refused.err, refused.err

    module.write_text("def (")
    assert "nothing was changed" in node.covey("reload").err
    assert "closed again" in node.covey("resource", "run", "Slow", "1", "Wait").err
    assert not (tmp_path / "covey_slow" / "began").exists()


SIGNAL_AFTER_FORK = """\
import os, pathlib, signal

def signal_once():
    flag = pathlib.Path(__file__).with_name("signal")
    if flag.exists():
        flag.unlink()
        os.kill(os.getpid(), signal.SIGTERM)

os.register_at_fork(after_in_child=signal_once)
"""


def test_a_signal_to_a_process_that_was_just_forked_does_not_stop_the_node(
    nodes: ClusterFactory, tmp_path: Path
) -> None:
    put_component(tmp_path, "fine", source("fine"))
    (tmp_path / "sitecustomize.py").write_text(SIGNAL_AFTER_FORK)
    lab = nodes(1, "process", environment={"PYTHONPATH": str(tmp_path)}, fresh=True)
    lab.up()
    node = lab[1]
    wait_for(node, fine="running")
    (tmp_path / "signal").touch()
    node.covey("plugin", "restart", "fine")
    wait_for(node, fine="running")
    wait_for_log(node.log, "fine crashed: killed by SIGTERM")
    assert node.call("dcm", "cluster_status")["node_state"] == "online"


def test_restart_loads_new_code_and_reload_finds_plugins(nodes: ClusterFactory, tmp_path: Path) -> None:
    node = started(nodes, tmp_path)
    main = SERVE.replace("VALUE", "context.options.size")
    put_component(tmp_path, "late", source("late", main, before=OPTIONS, declare="options=Options"))
    put_controller(tmp_path, "gpu", 'yield covey.Found("Gpu", key={"Index": 7})')
    plan = node.covey("reload", "--plan", "-o", "json").data
    assert [(item["name"], item["change"]) for item in plan["plugins"]] == [("late", "added"), ("gpu", "added")]
    assert states(node.call("dcm", "plugins")) == {}
    assert node.covey("reload").code == 0
    wait_for(node, late="running", gpu="running")

    code = tmp_path / "covey_gpu" / "__init__.py"
    code.write_text(code.read_text().replace('"Index": 7', '"Index": 8'))
    assert node.covey("plugin", "restart", "gpu").code == 0
    assert "exited" not in states(node.call("dcm", "plugins"))["gpu"]
    wait_for(node, gpu="running")
    node.wait("the new resource", lambda result: "'Index': 8" in str(result), ask=("resources", "ls"), cls="Gpu")

    plain = node.file.read_text()
    node.file.write_text(plain + "components: {late: {options: {size: big}}}\n")
    assert node.covey("reload").code == 10
    (finding,) = node.covey("config", "check", str(node.file), "-o", "json").data
    assert finding["line"] == len(plain.splitlines()) + 1
    assert node.call("late", "get") == 3
    node.file.write_text(plain + "components: {late: {options: {size: 5}}}\n")
    assert node.covey("reload").code == 0
    wait_for(node, late="running")
    assert node.call("late", "get") == 5
    assert node.covey("publish", "late.news", "1").code != 0, "its topics are reserved"

    (dcm,) = [pid for pid, name in node.processes().items() if name == "covey:dcm"]
    os.kill(dcm, signal.SIGKILL)
    node.wait("a new DCM", lambda _: dcm not in node.processes())
    wait_for(node, late="running", gpu="running")
    assert node.call("late", "get") == 5

    node.file.write_text(plain)
    for name in ("late", "gpu"):
        shutil.rmtree(tmp_path / f"covey_{name}-1.2.dist-info")
    assert node.covey("reload").code == 0
    assert states(node.call("dcm", "plugins")) == {}
    assert "covey:late" not in node.processes().values()


@pytest.mark.extended
def test_new_code_and_editable_installs_are_loaded_although_hooks_were_imported_before_the_fork(
    nodes: ClusterFactory, tmp_path: Path
) -> None:
    """Beside a package with hooks, each plugin needs a new interpreter."""
    python, site = empty_environment(tmp_path / "venv")
    early = put_component(site, "early", source("early"), hooks=True)
    lab = nodes(1, "process")
    node = lab[1]
    node.python = str(python)
    lab.up()
    wait_for(node, early="running")

    early.write_text(source("early", before="def ("))
    broken = node.covey("plugin", "restart", "early", "-o", "json")
    assert (broken.code, broken.data["state"]) == (1, "failed") and "SyntaxError" in broken.data["reason"]
    assert node.covey("plugin", "why", "early", "-o", "json").data["state"] == "failed"
    early.write_text(source("early", before="VALUE = 2"))
    assert node.covey("plugin", "restart", "early", "-o", "json").data["new_code"]
    assert node.call("early", "get") == 2

    put_controller(site, "gpu", 'yield covey.Found("Gpu", key={"Index": 7})')
    (tmp_path / "src").mkdir()
    shutil.move(site / "covey_gpu", tmp_path / "src")
    (site / "__editable__.covey_gpu-1.2.pth").write_text(f"{tmp_path / 'src'}\n")
    assert node.covey("reload").code == 0
    wait_for(node, gpu="running")


def test_settings_for_a_missing_plugin_fail_only_that_plugin(nodes: ClusterFactory, tmp_path: Path) -> None:
    lab = nodes(1, "inline", environment={"PYTHONPATH": str(tmp_path)})
    node = lab[1]
    (node.file.parent / "conf.d").mkdir()
    (node.file.parent / "conf.d" / "a.yaml").write_text("components: {late: {}}\ncontrollers: {gpu: {options: {a: 1}}}")
    lab.up()
    wait_for(node, late="failed: this node's YAML has settings", gpu="it is not installed")
    assert node.covey("config", "check", str(node.file)).code == 10
    assert "covey reload" in node.covey("plugin", "why", "gpu").out
    findings = node.call("dcm", "doctor")
    assert [each["code"] for each in findings if "not installed" in each["message"]] == ["doctor.plugin"] * 2

    put_component(tmp_path, "late", source("late"))
    assert node.covey("reload").code == 0
    wait_for(node, late="running", gpu="it is not installed")


def test_running_actions_are_awaited_or_cancelled(nodes: ClusterFactory, tmp_path: Path) -> None:
    put_package(tmp_path, "covey-slow", SLOW, {"slow": "covey_slow:Slow"})
    began, go, cleaned = (tmp_path / "covey_slow" / name for name in ("began", "go", "cleaned"))
    node = started(nodes, tmp_path)
    run = ("resource", "run", "Slow", "1", "Wait")
    with ThreadPoolExecutor() as pool:
        action = pool.submit(node.covey, *run)
        node.wait("the action", lambda _: began.exists())
        node.file.write_text(node.file.read_text().replace("controllers: {", "controllers: {slow: {memory: 2GiB}, "))
        assert "Slow.Wait" in node.covey("reload", "--plan").err
        refused = node.covey("reload")
        assert refused.code == 5 and "Slow.Wait" in refused.err
        assert not cleaned.exists()
        reload = pool.submit(node.covey, "reload")
        go.touch()
        assert (action.result().code, reload.result().code) == (0, 0)

        for marker in (began, go, cleaned):
            marker.unlink()
        wait_for(node, slow="running")
        action = pool.submit(node.covey, *run)
        node.wait("the action", lambda _: began.exists())
        assert node.covey("plugin", "block", "slow", "--reason", "now", "--force").code == 0
        assert cleaned.exists() and action.result().code != 0

    node.wait("its exit", lambda result: "controller.slow" not in str(result), ask=("bus", "status"))
    refused = node.covey(*run)
    assert refused.code == 5 and "the controller slow is not running; see `covey plugin why slow`" in refused.err


def test_dev_runs_a_new_component_and_survives_a_syntax_error(tmp_path: Path) -> None:
    covey = [sys.executable, "-m", "covey.cli"]
    subprocess.run([*covey, "plugin", "new", "component", "my-greeter"], cwd=tmp_path, check=True)
    package = tmp_path / "covey-my-greeter"
    assert run_covey(["plugin", "check", str(package), "-o", "json"], os.environ, 60).data == []
    lines: queue.Queue[str] = queue.Queue()

    def until(text: str) -> str:
        while text not in (line := lines.get(timeout=90)):
            pass
        return line

    with subprocess.Popen([*covey, "plugin", "dev"], cwd=package, stdout=subprocess.PIPE, text=True) as dev:
        threading.Thread(target=lambda: [*map(lines.put, dev.stdout or ())], daemon=True).start()
        try:
            state = Path(until("COVEY_STATE=").strip().partition("=")[2])
            until("my-greeter: running")
            service = package / "src" / "covey_my_greeter" / "service.py"
            code = service.read_text()
            service.write_text(code + "def (")
            assert "service.py" in until("SyntaxError")
            service.write_text(code.replace('"Hello"', '"Howdy"'))
            until("my-greeter: running")
            greeted = run_covey(["--state", str(state), "call", "my-greeter", "greet", "name=you"], os.environ, 60)
            assert "Howdy, you, from dev" in greeted.out
        finally:
            dev.send_signal(signal.SIGINT)
    assert dev.returncode == 0
    assert not state.parent.exists()


def test_an_inline_node_keeps_code_and_description_and_reports_their_version(
    nodes: ClusterFactory, tmp_path: Path
) -> None:
    put_component(tmp_path, "fine", source("fine"))
    put_controller(tmp_path, "gpu", 'yield covey.Found("Gpu", key={"Index": 7})')
    node = started(nodes, tmp_path, "inline")
    wait_for(node, fine="running", gpu="running")
    condition = "covey: 1\nconditions: {seventh: {class: Gpu, event: Index == 7}}"
    assert node.call("dcm", "cluster_apply", text=condition, file="cluster.yaml")
    for name in ("fine", "gpu"):
        info = (tmp_path / f"covey_{name}-1.2.dist-info").rename(tmp_path / f"covey_{name}-1.3.dist-info")
        (info / "METADATA").write_text((info / "METADATA").read_text().replace("Version: 1.2", "Version: 1.3"))
    for file in (tmp_path / "covey_gpu").glob("*.*"):
        file.write_text(file.read_text().replace("Index", "Slot"))
    assert "after the change, controller gpu: the condition seventh is not" in node.covey("reload", "--plan").err
    reloaded = node.covey("reload")
    assert "new code cannot be loaded" in reloaded.err and "plugin gpu (updated)   on restart" in reloaded.out
    assert node.covey("plugin", "restart", "gpu").code == 0
    (described,) = node.call("controller.gpu", "classes")
    assert "Index" in str(described) and "Slot" not in str(described), "the description stays with its code"
    wait_for(node, fine="running: restart the node to load version 1.3")
    assert node.covey("plugin", "why", "fine", "-o", "json").data["version"] == "1.2"
    drift = node.covey("cluster", "drift", "-o", "json")
    assert drift.code == 3 and "version 1.2 runs, but 1.3 is installed" in drift.out

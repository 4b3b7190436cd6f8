"""Valid and faulty controllers, loaded from installed packages and served on a real bus."""

import asyncio
import importlib
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.server.broker_service import BrokerSettings, run_broker
from covey.bus.virtual_clock import run_in_real_time
from covey.controllers.runtime import runner
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.runner import list_builtin_controllers, run_controllers, serve_controllers
from covey.errors import PluginError, Timeout
from covey.plugins.manager import PluginManager
from support.nodes.local import make_local
from support.waiting import once_hung, wait_until

EXAMPLE = Path(__file__).parents[3] / "examples" / "controller-loadavg"

YAML = """
covey: 1
controller: {name}
classes:
  {cls}:
    version: 1
    key: [Index]
    attributes:
      Index: {{type: uint32, kind: persistent}}
"""

CODE = """
import asyncio, time
from covey import Controller, Found

class Made(Controller):
    description = "made.yaml"
    {method}
"""

METHODS = {
    "good": "async def discover(self): yield Found('Good', key={'Index': 1})",
    "raises": "def discover(self): raise RuntimeError('no driver')",
    "hangs": "async def discover(self): time.sleep(3600)",
    "unborn": "discover = lambda self: []\n    def __init__(self): raise OSError('no device')",
    "lazy": "pass",
}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder on the import path with one installed package for each of METHODS, and one that does not import."""
    monkeypatch.syspath_prepend(str(tmp_path))
    for name, method in METHODS.items():
        install(tmp_path, name, CODE.format(method=method))
    install(tmp_path, "broken", "import libfoo")
    importlib.invalidate_caches()
    yield tmp_path
    for module in [module for module in sys.modules if module.startswith("made_")]:
        del sys.modules[module]


def install(site: Path, name: str, code: str) -> None:
    package = site / f"made_{name}"
    package.mkdir()
    (package / "__init__.py").write_text(code)
    (package / "made.yaml").write_text(YAML.format(name=name, cls=name.capitalize()))
    info = site / f"made_{name}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: made-{name}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[covey.controllers]\n{name} = made_{name}:Made\n")


def run_with_bus(work: Callable[[Client, Client], Any]) -> Any:
    """Run a coroutine function with a broker and two clients: the controllers' component and a caller."""

    async def main() -> Any:
        with tempfile.TemporaryDirectory(prefix="cv") as folder:
            async with (
                run_broker(BrokerSettings(f"{folder}/run")) as (broker, _),
                connect(endpoint=broker.endpoint, name="controllers", component=True) as bus,
                connect(endpoint=broker.endpoint, name="resources", component=True) as client,
            ):
                return await work(bus, client)

    return run_in_real_time(main())  # A pause of this process does not count towards a timeout.


@pytest.mark.slow
def test_failed_controllers_report_their_reason_and_the_others_work(site: Path) -> None:
    async def work(bus: Client, client: Client) -> None:
        plugins = PluginManager()
        async with serve_controllers(bus, plugins, [*METHODS, "broken", "nowhere"]) as served:
            assert [item.name for item in served] == [*METHODS, "broken", "nowhere"]
            response = await client.call("controller.good", "discover")
            assert [item["key"] for item in response["found"]] == [{"Index": 1}]
            with pytest.raises(PluginError, match=r"discover: RuntimeError: no driver \(made_raises/__init__.py:7\)"):
                await client.call("controller.raises", "discover")
            with pytest.raises(
                Timeout, match=r"discover: timed out after .* s \(its event loop is blocked at made_hangs/"
            ):
                await client.call("controller.hangs", "discover", timeout=1.0)
            reasons = {}
            for name in (*METHODS, "broken", "nowhere"):
                status = await client.call(f"controller.{name}", "status")
                reasons[name] = status["reason"]
                assert status["state"] == ("failed" if status["reason"] else "running")
            assert reasons["good"] == ""
            assert reasons["raises"] == "discover: RuntimeError: no driver (made_raises/__init__.py:7)"
            assert reasons["hangs"].startswith("discover: timed out after 0.")
            assert reasons["unborn"] == "instantiate: no device (made_unborn/__init__.py:8)"
            assert "discover() is not implemented" in reasons["lazy"]
            assert reasons["broken"] == "import: No module named 'libfoo' (made_broken/__init__.py:1)"
            assert "there is no plugin of group covey.controllers: 'nowhere'" in reasons["nowhere"]
            detail = (await client.call("controller.broken", "status"))["why"]
            assert "found by entry point 'broken' = made_broken:Made" in detail and "line 1, in <module>" in detail
        states = {status.name: status.state for status in plugins.status("covey.controllers")}
        assert states["good"] == states["unborn"] == "running", "it may be instantiated with other options"
        assert states["broken"] == states["lazy"] == "failed"

    run_with_bus(work)


def shorten_timeout(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    """Make the first call of one step time out for the controller `slow`, once that has created its `event`."""
    steps = [step]

    class ImpatientWithSlow(Executor):
        async def call(self, *arguments: Any, deadline: float) -> Any:
            if self._name != "slow" or arguments[0].__name__ not in steps:
                return await super().call(*arguments, deadline=deadline)
            steps.clear()
            call = super().call(*arguments, deadline=0.5)
            return await once_hung(call, lambda: hasattr(sys.modules.get("made_slow"), "event"))

    monkeypatch.setattr(runner, "Executor", ImpatientWithSlow)


@pytest.mark.parametrize("step", ["load", "instantiate"])
def test_a_controller_that_was_only_slow_to_start_is_loaded_again(site, monkeypatch, step) -> None:
    shorten_timeout(monkeypatch, step)
    pause = "globals().setdefault('event', __import__('threading').Event()).wait()"
    method = "discover = lambda self: []\n    " + (pause if step == "load" else f"def __init__(self): {pause}")
    install(site, "slow", CODE.format(method=method))
    importlib.invalidate_caches()

    async def work(bus: Client, client: Client) -> None:
        plugins = PluginManager()
        async with serve_controllers(bus, plugins, ["slow"]) as (service,):
            assert (await service.status()).reason.startswith(f"{step}: timed out")
            sys.modules["made_slow"].event.set()
            await wait_until(lambda: not service.reason, "the second attempt")
            assert [cls["name"] for cls in await client.call("controller.slow", "classes")] == ["Slow"]
        assert next(status for status in plugins.status() if status.name == "slow").state == "running"

    run_with_bus(work)


def test_hanging_import_fails_its_controller(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_timeout(monkeypatch, "load")
    install(site, "slow", "import threading\n\n(event := threading.Event()).wait()\n")
    importlib.invalidate_caches()

    async def work(bus: Client, client: Client) -> None:
        plugins = PluginManager()
        async with serve_controllers(bus, plugins, ["slow", "good"]):
            status = await client.call("controller.slow", "status")
            assert status["reason"] == "load: timed out after 0.5 s (at made_slow/__init__.py:3)"
            assert (await client.call("controller.good", "status"))["state"] == "running"
        assert next(status for status in plugins.status() if status.name == "slow").state == "failed"

    run_with_bus(work)
    # The abandoned thread holds the module's import lock, which would block the next import of that name.
    sys.modules["made_slow"].event.set()
    importlib.import_module("made_slow")


def context(bus: Client, **controllers: Any) -> ComponentContext:
    local = make_local(
        1, state_dir="/s", folder="/s/c", cluster_id="c", cluster_name="lab", settings={"controllers": controllers}
    )
    return ComponentContext("controllers", bus, local)


def test_builtin_controllers_share_a_process_and_can_be_disabled() -> None:
    async def work(bus: Client, client: Client) -> None:
        plugins = PluginManager(safe=True)
        fixed = ["adapter", "app", "file", "filesystem", "host", "network", "plugin", "process", "service"]
        assert list_builtin_controllers(plugins, {}) == fixed, "exec and ocf have nothing to do"
        assert list_builtin_controllers(
            plugins, {"exec": {"options": {"files": ["x"]}}, "host": {"enabled": False}, "ocf": None}
        ) == sorted({*fixed, "exec"} - {"host"})
        task = asyncio.get_running_loop().create_task(
            run_controllers(context(bus, filesystem={"enabled": False}, host=None), plugins)
        )
        await client.wait_for_service("controller.host")
        response = await client.call("controller.host", "discover")
        assert [item["class"] for item in response["found"]] == ["Host"] and response["findings"] == []
        read = await client.call("controller.host", "read", cls="Host", key=response["found"][0]["key"])
        assert read["attributes"]["Uptime"] > 0 and read["findings"] == []
        classes = [item["name"] for item in await client.call("controller.adapter", "classes")]
        assert classes == ["Adapter"]
        with pytest.raises(Exception, match=r"controller\.filesystem"):
            await client.call("controller.filesystem", "classes", timeout=1.0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run_with_bus(work)


def test_each_controller_gets_its_options_or_reports_their_errors() -> None:
    given = {
        "process": {"options": {"watch": {"nobody": {"name": "nobody-is-called-so"}}}},
        "adapter": {"options": {"a": 1}},
        "ocf": {"options": {"agents": {"one": {"agnt": "x"}}}},
        "exec": {"enabled": False},
    }

    async def work(bus: Client, client: Client) -> None:
        plugins, local = PluginManager(safe=True), context(bus, **given).local
        async with serve_controllers(bus, plugins, ["process", "adapter", "ocf"], None, local):
            (found,) = (await client.call("controller.process", "discover"))["found"]
            assert found["key"] == {"Name": "nobody"}
            read = await client.call("controller.process", "read", cls="Process", key=found["key"])
            assert (read["attributes"]["Count"], read["findings"]) == (0, [])
            reasons = {
                name: (await client.call(f"controller.{name}", "status"))["reason"] for name in ("adapter", "ocf")
            }
            assert reasons["adapter"] == "Adapter has no options, but the node configuration sets some"
            assert "unknown key 'agnt'" in reasons["ocf"] and "did you mean 'agent'?" in reasons["ocf"]
        async with serve_controllers(bus, plugins, ["exec"], None, local):
            assert await client.call("controller.exec", "classes") == [], "without a file it has no class"
            assert (await client.call("controller.exec", "discover"))["found"] == []

    run_with_bus(work)


@pytest.mark.system
def test_the_example_package_installs_and_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    shutil.copytree(EXAMPLE, source)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    result = subprocess.run(
        [*pip, "--no-index", "--no-build-isolation", "--no-deps", "--target", str(target), str(source)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    monkeypatch.syspath_prepend(str(target))

    async def work(bus: Client, client: Client) -> None:
        plugins = PluginManager()
        (item,) = [status for status in plugins.status() if status.name == "loadavg"]
        assert (item.package, item.version, item.state) == ("covey-loadavg", "0.1.0", "found")
        async with serve_controllers(bus, plugins, ["loadavg"]):
            response = await client.call("controller.loadavg", "discover")
            assert [found["key"] for found in response["found"]] == [{"Minutes": 1}, {"Minutes": 5}, {"Minutes": 15}]
            read = await client.call("controller.loadavg", "read", cls="LoadAverage", key={"Minutes": 1})
            assert set(read["attributes"]) == {"Load", "LoadPerProcessor"} and read["findings"] == []

    try:
        run_with_bus(work)
    finally:
        sys.modules.pop("covey_loadavg", None)


def test_third_party_controller_is_served_alone(site: Path) -> None:
    async def work(bus: Client, client: Client) -> None:
        task = asyncio.get_running_loop().create_task(run_controllers(context(bus), PluginManager(), "good"))
        await client.wait_for_service("controller.good")
        assert len((await client.call("controller.good", "discover"))["found"]) == 1
        assert "made_broken" not in sys.modules
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run_with_bus(work)

"""What `plugin ls` says of controllers: installed, started, told, ended."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.definitions import BlockRecord
from covey.components.dcm.node.plugin_status import PluginList, PluginReport
from covey.errors import NotFound, Refused
from covey.plugins.manager import PluginManager

Install = Callable[..., Path]


@pytest.fixture
def plugins(install: Install) -> PluginList:
    install("covey-gpu", {"covey_gpu.py": ""}, {"covey.controllers": {"gpu": "covey_gpu:Gpu"}}, version="2.0")
    install("covey-off", {"covey_off.py": ""}, {"covey.controllers": {"off": "covey_off:Off"}})
    return PluginList(PluginManager(), {"off": {"enabled": False}, "gpu": {"enabled": True}})


def of(plugins: PluginList, name: str, crashed: dict[str, str] | None = None, running: Any = ()) -> dict[str, Any]:
    (line,) = [line for line in plugins.rows(crashed or {}, list(running)) if line["name"] == name]
    return line


def test_a_process_for_all_of_ours_and_one_for_each_other(plugins: PluginList) -> None:
    assert plugins.processes() == ["controllers", "controller:gpu"]


def test_what_became_of_a_controller(plugins: PluginList) -> None:
    assert of(plugins, "gpu")["reason"] == "not started: the node is not online"
    assert of(plugins, "gpu", running=["controller:gpu"])["reason"] == "waiting for its first status report"
    plugins.record_report("gpu", PluginReport("running", "", ("GpuDevice",)))
    line = of(plugins, "gpu")
    assert (line["state"], line["version"], line["classes"]) == ("running", "2.0", ["GpuDevice"])
    plugins.record_report("gpu", PluginReport("failed", "discover: it hangs"))
    assert of(plugins, "gpu")["reason"] == "discover: it hangs"


def test_one_whose_process_ended_before_it_said_anything(plugins: PluginList) -> None:
    line = of(plugins, "gpu", {"controller:gpu": "killed by signal 9"})
    assert (line["state"], line["reason"]) == ("failed", "its process ended: killed by signal 9")


def test_one_whose_process_ended_after_it_failed(plugins: PluginList) -> None:
    plugins.record_report("gpu", PluginReport("failed", "its process is gone"))
    line = of(plugins, "gpu", {"controller:gpu": "exit code 3"}, ["controller:gpu"])
    assert (line["state"], line["reason"]) == (
        "failed",
        "its process is gone (last process exit: exit code 3)",
    )
    plugins.record_report("gpu", PluginReport("running"))
    assert of(plugins, "gpu", {"controller:gpu": "exit code 3"})["reason"] == ""


def test_a_process_exit_is_a_failure_only_if_it_was_a_crash(plugins: PluginList) -> None:
    for name, process in (("gpu", "controller:gpu"), ("host", "controllers")):
        plugins.record_report(name, PluginReport("failed", "its process exited", exited=True))
        assert of(plugins, name, running=[process])["state"] == "found"
        assert of(plugins, name, {process: "exit code 3"}, [process])["state"] == "failed"


def test_the_controllers_that_cannot_run(plugins: PluginList) -> None:
    plugins.blocked = {"host": BlockRecord("it hangs", 0)}
    assert plugins.stopped_controllers() == {
        "host": "its controller is blocked: it hangs (blocked by user 0)",
        "off": "its controller is blocked: `enabled: false` in this node's YAML",
    }


def test_one_that_the_yaml_switches_off(plugins: PluginList) -> None:
    assert (of(plugins, "off")["state"], of(plugins, "off")["reason"]) == (
        "blocked",
        "`enabled: false` in this node's YAML",
    )


def test_one_that_somebody_blocked(plugins: PluginList) -> None:
    plugins.record_report("gpu", PluginReport("running"))
    plugins.blocked = {"gpu": BlockRecord("hangs", 1000), "host": BlockRecord("wrong")}
    assert (of(plugins, "gpu")["state"], of(plugins, "gpu")["reason"]) == ("blocked", "hangs (blocked by user 1000)")
    assert of(plugins, "host")["reason"] == "wrong (blocked by somebody)"
    assert plugins.processes() == ["controllers"]
    assert (plugins.process_of("host"), plugins.process_of("gpu")) == ("controllers", "controller:gpu")


def test_only_an_installed_plugin_can_be_blocked(plugins: PluginList) -> None:
    plugins.require_manageable("gpu", "blocked")
    with pytest.raises(NotFound) as told:
        plugins.require_manageable("gpuu", "blocked")
    assert "gpu" in told.value.hint
    with pytest.raises(Refused):
        plugins.require_manageable("registry", "blocked")


def test_the_story_of_one(plugins: PluginList) -> None:
    assert "covey_gpu:Gpu" in " ".join(plugins.explain("gpu", {}, [])["story"])
    with pytest.raises(NotFound) as told:
        plugins.explain("gpuu", {}, [])
    assert "did you mean gpu?" in told.value.hint
    assert "covey reload" in told.value.hint

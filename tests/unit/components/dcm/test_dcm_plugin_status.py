"""The state that `plugin ls` shows for controllers that are installed, running, failed or blocked."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.definitions import BlockRecord
from covey.components.dcm.plugins.status import PluginList, PluginReport
from covey.components.interfaces.plugins import PluginRow
from covey.errors import NotFound, Refused
from covey.plugins.manager import PluginManager

Install = Callable[..., Path]


@pytest.fixture
def plugins(install: Install) -> PluginList:
    install("covey-gpu", {"covey_gpu.py": ""}, {"covey.controllers": {"gpu": "covey_gpu:Gpu"}}, version="2.0")
    install("covey-off", {"covey_off.py": ""}, {"covey.controllers": {"off": "covey_off:Off"}})
    return PluginList(PluginManager(), {"off": {"enabled": False}, "gpu": {"enabled": True}})


def row_of(plugins: PluginList, name: str, crashed: dict[str, str] | None = None, running: Any = ()) -> PluginRow:
    (row,) = [row for row in plugins.list_rows(crashed or {}, list(running)) if row.name == name]
    return row


def test_built_in_controllers_share_a_process_and_others_get_their_own(plugins: PluginList) -> None:
    assert plugins.processes() == ["controllers", "controller:gpu"]


def test_a_controllers_row_follows_its_reports(plugins: PluginList) -> None:
    assert row_of(plugins, "gpu").reason == "not started: the node is not online"
    assert row_of(plugins, "gpu", running=["controller:gpu"]).reason == "waiting for its first status report"
    plugins.record_report("gpu", PluginReport("running", "", ("GpuDevice",)))
    row = row_of(plugins, "gpu")
    assert (row.state, row.version, row.classes) == ("running", "2.0", ["GpuDevice"])
    plugins.record_report("gpu", PluginReport("failed", "discover: it hangs"))
    assert row_of(plugins, "gpu").reason == "discover: it hangs"


def test_a_crash_before_the_first_report_is_shown_as_a_failure(plugins: PluginList) -> None:
    row = row_of(plugins, "gpu", {"controller:gpu": "killed by signal 9"})
    assert (row.state, row.reason) == ("failed", "its process ended: killed by signal 9")


def test_a_crash_after_a_reported_failure_is_added_to_the_reason(plugins: PluginList) -> None:
    plugins.record_report("gpu", PluginReport("failed", "its process is gone"))
    row = row_of(plugins, "gpu", {"controller:gpu": "exit code 3"}, ["controller:gpu"])
    assert (row.state, row.reason) == (
        "failed",
        "its process is gone (last process exit: exit code 3)",
    )
    plugins.record_report("gpu", PluginReport("running"))
    assert row_of(plugins, "gpu", {"controller:gpu": "exit code 3"}).reason == ""


def test_a_process_exit_is_a_failure_only_if_it_was_a_crash(plugins: PluginList) -> None:
    for name, process in (("gpu", "controller:gpu"), ("host", "controllers")):
        plugins.record_report(name, PluginReport("failed", "its process exited", exited=True))
        assert row_of(plugins, name, running=[process]).state == "found"
        assert row_of(plugins, name, {process: "exit code 3"}, [process]).state == "failed"


def test_blocked_and_disabled_controllers_are_listed_as_stopped(plugins: PluginList) -> None:
    plugins.blocked = {"host": BlockRecord("it hangs", 0)}
    assert plugins.stopped_controllers() == {
        "host": "its controller is blocked: it hangs (blocked by user 0)",
        "off": "its controller is blocked: `enabled: false` in this node's YAML",
    }


def test_a_disabled_controller_is_shown_as_blocked(plugins: PluginList) -> None:
    assert (row_of(plugins, "off").state, row_of(plugins, "off").reason) == (
        "blocked",
        "`enabled: false` in this node's YAML",
    )


def test_a_blocked_controller_shows_the_reason_and_gets_no_process(plugins: PluginList) -> None:
    plugins.record_report("gpu", PluginReport("running"))
    plugins.blocked = {"gpu": BlockRecord("hangs", 1000), "host": BlockRecord("wrong")}
    assert (row_of(plugins, "gpu").state, row_of(plugins, "gpu").reason) == (
        "blocked",
        "hangs (blocked by user 1000)",
    )
    assert row_of(plugins, "host").reason == "wrong (blocked by somebody)"
    assert plugins.processes() == ["controllers"]
    assert (plugins.process_of("host"), plugins.process_of("gpu")) == ("controllers", "controller:gpu")


def test_only_an_installed_plugin_can_be_blocked(plugins: PluginList) -> None:
    plugins.require_manageable("gpu", "blocked")
    with pytest.raises(NotFound) as raised:
        plugins.require_manageable("gpuu", "blocked")
    assert "gpu" in raised.value.hint
    with pytest.raises(Refused):
        plugins.require_manageable("registry", "blocked")


def test_explain_gives_the_load_history_or_suggests_a_name(plugins: PluginList) -> None:
    assert "covey_gpu:Gpu" in " ".join(plugins.explain("gpu", {}, []).story)
    with pytest.raises(NotFound) as raised:
        plugins.explain("gpuu", {}, [])
    assert "did you mean gpu?" in raised.value.hint
    assert "covey reload" in raised.value.hint

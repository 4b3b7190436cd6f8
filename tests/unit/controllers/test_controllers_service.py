"""The `service` controller, with recorded `systemctl` output. tests/netns uses a real systemd."""

from datetime import UTC, datetime
from fnmatch import fnmatch
from pathlib import Path
from unittest.mock import Mock

import pytest
from covey.controllers.api.base import Controller, Failed, Resource
from covey.controllers.builtin import service as module
from covey.controllers.builtin.service import Service, cgroups, shutdown_order
from covey.controllers.builtin.service.systemctl import Systemctl
from covey.controllers.builtin.service.units import Unit, parse_units
from covey.controllers.commands import subprocesses
from covey.controllers.runtime.binding import bind
from covey.controllers.runtime.options import create_controller
from covey.controllers.schema.conformance import checked_definition
from covey.errors import BadAttribute, Gone, PluginError, ResourceNotFound, Unsupported
from covey.testing import FakeNode

SHOW_OUTPUT = """MainPID=36
NRestarts=2
MemoryCurrent=188416
Id=probe.service
Description=A probe = with signs
LoadState=loaded
ActiveState=active
SubState=running
UnitFileState=static
ActiveEnterTimestampMonotonic=58523510511

MainPID=0
NRestarts=0
MemoryCurrent=[not set]
Id=nope.service
Description=nope.service
LoadState=not-found
ActiveState=inactive
SubState=dead
UnitFileState=
ActiveEnterTimestampMonotonic=58523510511

MainPID=0
MemoryCurrent=18446744073709551615
Id=old.service
Description=
LoadState=loaded
ActiveState=active
SubState=exited
UnitFileState=enabled
ActiveEnterTimestampMonotonic=0

Id=some.timer
Description=What is no service
"""
"""Output of `systemctl show` in systemd 252. The third block has the format of versions before 244."""


def test_systemctl_show_output_is_parsed() -> None:
    units = parse_units(SHOW_OUTPUT)
    assert list(units) == ["probe.service", "nope.service", "old.service", "some.timer"]
    assert units["probe.service"]["Description"] == "A probe = with signs"
    found = {name: unit.attributes(boot_time=1_000_000_000.0) for name, unit in units.items()}
    assert found["probe.service"] == {
        "WantedBy": [],
        "LoadState": "loaded",
        "ActiveState": "active",
        "SubState": "running",
        "Enabled": "static",
        "MainPid": 36,
        "Memory": 188416,
        "Restarts": 2,
        "StartTime": datetime(2001, 9, 9, 18, 2, 3, 510511, tzinfo=UTC),
    }
    nope, old = found["nope.service"], found["old.service"]
    assert (nope["LoadState"], nope["Enabled"], nope["MainPid"], nope["Memory"]) == ("not-found", None, None, None)
    assert nope["StartTime"] is None, "it is not active any more"
    assert (old["Memory"], old["Restarts"], old["StartTime"]) == (None, None, None)


def test_quoted_names_and_time_spans_are_parsed() -> None:
    output = (
        'Id=a.service\nWantedBy=b.target "c\\\\x2dd.service"\nTimeoutStartUSec=1h 1min 30.5s\nTimeoutStopUSec=500ms\n'
    )
    unit = parse_units(output + "ExecStop={ path=/bin/a ; }\nExecStop={ path=/bin/b ; }")["a.service"]
    assert unit.unit_names("WantedBy") == ["b.target", "c\\x2dd.service"]
    assert (unit.max_start_seconds, unit.max_stop_seconds) == (3690.5, 2.0)


def test_the_lines_of_a_script_in_a_command_are_not_read_as_properties() -> None:
    command = "ExecStart={ path=/bin/sh ; argv[]=/bin/sh -c a\n\nId=b.service\n ; ignore_errors=no ; status=0/0 }"
    units = parse_units(f"MainPID=7\n{command}\nId=a.service\n\n{command}\nId=c.service\n")
    assert list(units) == ["a.service", "c.service"]
    assert units["a.service"]["MainPID"] == "7"


def test_only_a_supervised_read_bypasses_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    systemd = FakeSystemctl(a=("active", "static"))
    monkeypatch.setattr(Systemctl, "run", systemd)
    monkeypatch.setattr(module, "CACHE_SECONDS", 1e9)
    controllers = create_controller(Service), create_controller(Service, {"supervised": True})
    resource = Resource("Service", {"Name": "a.service"}, "x")
    assert [controller.read(resource)["ActiveState"] for controller in controllers] == ["active", "active"]
    systemd.states["a.service"] = ("failed", "static")
    assert [controller.read(resource)["ActiveState"] for controller in controllers] == ["active", "failed"]


def test_units_option_selects_the_resources(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path)
    calls: list[tuple[str, ...]] = []

    def show(_: Systemctl, verb: str, *arguments: str) -> str:
        calls.append(arguments[arguments.index("--") + 1 :])
        return SHOW_OUTPUT

    monkeypatch.setattr(Systemctl, "run", show)
    controller = create_controller(Service)
    assert [found.key["Name"] for found in controller.discover()] == ["probe.service", "old.service"]
    assert controller.read(Resource("Service", {"Name": "old.service"}, "x"))["SubState"] == "exited"
    assert calls == [("*.service",)], "one call returns all units"
    controller = create_controller(Service, {"units": ["probe", "nope.service", "o*"]})
    assert [found.key["Name"] for found in controller.discover()] == ["probe.service", "nope.service", "old.service"]
    assert calls[1:] == [("nope.service", "o*", "probe.service")]
    with pytest.raises(PluginError, match="invalid unit name 'a/b'"):
        create_controller(Service, {"units": ["a/b"]})


class FakeSystemctl:
    """Stands in for `systemctl show`. A unit is (ActiveState, UnitFileState), and is unloaded while inactive."""

    def __init__(self, **states: tuple[str, str]) -> None:
        self.states = {f"{name}.service": state for name, state in states.items()}

    def __call__(self, verb: str, *arguments: str) -> str:
        patterns = arguments[arguments.index("--") + 1 :]
        loaded = [name for name, (active, file) in self.states.items() if active != "inactive" or "enabled" in file]
        names = {name for name in loaded for pattern in patterns if fnmatch(name, pattern)}
        return "\n".join(self._block(name) for name in names | {pattern for pattern in patterns if "*" not in pattern})

    def _block(self, name: str) -> str:
        active, file = self.states.get(name, ("inactive", ""))
        return f"Id={name}\nLoadState={'loaded' if file else 'not-found'}\nActiveState={active}\nUnitFileState={file}\n"


@pytest.mark.parametrize(("state", "is_running"), [("reloading", True), ("refreshing", True), ("maintenance", False)])
def test_a_unit_runs_while_it_reloads_or_refreshes(state: str, is_running: bool) -> None:
    assert Unit({"ActiveState": [state]}).is_running(0.0) == is_running


def listed_units(controller: Controller) -> set[str]:
    return {found.key["Name"].removesuffix(".service") for found in controller.discover()}


@pytest.mark.parametrize("file", ["enabled", "enabled-runtime", "static", "disabled", "generated", "transient"])
@pytest.mark.parametrize("state", ["failed", "activating", "deactivating", "reloading"])
def test_units_that_are_not_inactive_are_listed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, state: str, file: str
) -> None:
    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(Systemctl, "run", FakeSystemctl(a=(state, file), idle=("inactive", "static")))
    assert listed_units(create_controller(Service)) == {"a"}


@pytest.mark.parametrize("options", [{}, {"units": ["a*"]}])
def test_a_listed_unit_stays_until_it_is_removed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: dict[str, list[str]]
) -> None:
    systemd = FakeSystemctl(**{"a": ("active", "static"), "a@1": ("active", "static")})
    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(Systemctl, "run", systemd)
    controller = create_controller(Service, options)
    assert listed_units(controller) == {"a", "a@1"}
    systemd.states = dict.fromkeys(systemd.states, ("inactive", "static"))
    assert listed_units(controller) == listed_units(controller) == {"a"}
    systemd.states.clear()
    monkeypatch.setattr(module, "CACHE_SECONDS", 0.0)
    with pytest.raises(Gone):
        controller.read(Resource("Service", {"Name": "a.service"}, "x"))
    assert listed_units(controller) == set()


def test_a_failing_systemctl_fails_every_read_of_a_poll_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[str] = []

    def fail(_: Systemctl, verb: str, *arguments: str) -> str:
        calls.append(verb)
        raise Failed("systemctl timed out")

    monkeypatch.setattr(Systemctl, "run", fail)
    monkeypatch.setattr(module, "CACHE_SECONDS", 1e9)
    controller = create_controller(Service)
    for name in ("a.service", "b.service"):
        with pytest.raises(Failed, match="timed out"):
            controller.read(Resource("Service", {"Name": name}, "x"))
    assert calls == ["show"]


@pytest.mark.parametrize(("options", "seconds"), [({}, 30.0), ({"timeout": "2m"}, 120.0)])
def test_read_deadline_exceeds_the_systemctl_timeout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, options: dict[str, str], seconds: float
) -> None:
    timeouts: list[float] = []

    def run(_command: list[str], *, timeout: float, **_options: object) -> subprocesses.CommandResult:
        timeouts.append(timeout)
        return subprocesses.CommandResult(0, SHOW_OUTPUT, "")

    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(subprocesses, "run_command", run)
    first, *_ = create_controller(Service, options).discover()
    assert timeouts == [pytest.approx(seconds, abs=10)]
    assert first.deadlines["read"] > 3 * seconds


def test_discovery_is_unsupported_without_systemd(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path / "nowhere")
    with pytest.raises(Unsupported, match="systemd is not running on this host"):
        list(create_controller(Service).discover())


def test_a_declared_unit_is_a_resource_only_while_it_is_declared(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(shutdown_order, "RUNTIME_UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(Systemctl, "run", FakeSystemctl(a=("active", "enabled"), b=("active", "enabled")))
    node = FakeNode()
    controller = create_controller(Service, {"units": ["a"]}, "", node)
    for name in ("b", "absent", "*", "template@"):
        node.declare("Service", key={"Name": f"{name}.service"})
    assert listed_units(controller) == {"a", "b", "absent"}
    assert [controller.read(resource)["ShouldRun"] for resource in node.declarations[:2]] == [True, False]
    node.declarations.clear()
    assert listed_units(controller) == {"a"}


def test_set_does_not_stop_the_unit_of_covey(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Systemctl, "run", FakeSystemctl(a=("active", "enabled")))
    monkeypatch.setattr(cgroups, "find_own_unit", lambda: "a.service")
    with pytest.raises(Failed, match="would stop covey itself"):
        create_controller(Service).set(Resource("Service", {"Name": "a.service"}, "x"), {"ShouldRun": False})


@pytest.mark.parametrize("name", ["own.service", "alias.service", "base.service"])
def test_on_change_does_not_restart_a_unit_that_takes_covey_with_it(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    blocks = ["Id=own.service", "Id=middle.service\nBoundBy=own.service", "Id=base.service\nRequiredBy=middle.service"]
    units = parse_units("\n\n".join(f"{block}\nLoadState=loaded\nActiveState=active" for block in blocks))
    units["alias.service"] = units["own.service"]
    monkeypatch.setattr(Systemctl, "show", lambda _, names: {each: units[each] for each in names})
    monkeypatch.setattr(Systemctl, "run", Mock(side_effect=AssertionError("nothing may be run")))
    monkeypatch.setattr(cgroups, "find_own_unit", lambda: "own.service")
    with pytest.raises(Failed, match="would end covey itself"):
        create_controller(Service).restart(Resource("Service", {"Name": name}, "x"), UnlessStopped=True)


def test_a_declaration_names_one_unit_and_changes_none_of_the_settings_that_failover_compares() -> None:
    (description,) = bind("service", Service).classes
    assert checked_definition(description, {"Name": "getty@tty1"})[0] == {"Name": "getty@tty1.service"}
    for name in ("", "nginx*", "getty@", "a b", "../a"):
        with pytest.raises(BadAttribute, match="is not the name of one unit"):
            checked_definition(description, {"Name": name})
    assert {attribute.kind for attribute in description.attributes if attribute.writable} == {"dynamic"}
    assert (description.change_role, description.change_deadline) == ("admin", module.CHANGE_SECONDS)


@pytest.mark.parametrize(
    ("state", "verbs"), [("inactive", []), ("failed", ["restart"]), ("active", ["reload", "restart"])]
)
def test_unless_stopped_starts_only_a_failed_unit(
    monkeypatch: pytest.MonkeyPatch, state: str, verbs: list[str]
) -> None:
    run = Mock()
    monkeypatch.setattr(Systemctl, "run", FakeSystemctl(a=(state, "enabled")))
    monkeypatch.setattr("covey.controllers.builtin.service.changes.run_and_settle", run)
    controller = create_controller(Service)
    for action in (controller.reload, controller.restart):
        action(Resource("Service", {"Name": "a.service"}, "x"), UnlessStopped=True)
    assert [call.args[2] for call in run.call_args_list] == verbs


@pytest.mark.parametrize("state", ["failed", "inactive"])
@pytest.mark.parametrize("action", ["restart", "reload"])
def test_a_unit_that_ends_after_a_change_fails_and_is_started_after_the_next(
    monkeypatch: pytest.MonkeyPatch, action: str, state: str
) -> None:
    def run(_: Systemctl, verb: str, *arguments: str) -> str:
        if verb == "restart" or (verb == "reload" and len(outcomes) == 2):
            systemctl.states["a.service"] = (outcomes.pop(0), "enabled")
        return systemctl(verb, *arguments)

    systemctl, outcomes = FakeSystemctl(a=("active", "enabled")), [state, "active"]
    monkeypatch.setattr(Systemctl, "run", run)
    monkeypatch.setattr("covey.controllers.builtin.service.changes.SETTLE_SECONDS", 0.001)
    follow = getattr(create_controller(Service), action)
    with pytest.raises(Failed, match="did not stay running"):
        follow(Resource("Service", {"Name": "a.service"}, "x"), UnlessStopped=True)
    follow(Resource("Service", {"Name": "a.service"}, "x"), UnlessStopped=True)
    assert outcomes == []
    with pytest.raises(ResourceNotFound, match="does not exist"):
        follow(Resource("Service", {"Name": "typo.service"}, "x"), UnlessStopped=True)

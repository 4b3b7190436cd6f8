"""The watchdog, the reading of attributes, and the imports of a worker."""

import errno
import struct
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import covey
import pytest
from covey.components.management.failover.component.sections.expressions import find_misspelling
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.host import watchdog as watchdog_module
from covey.components.management.failover.host.watchdog import Watchdog, inspect_watchdog
from covey.components.management.failover.model.resources import interpret
from covey.components.records.failover import Definition, ResourceRef, State
from covey.controllers.runtime import standalone_resources


@pytest.mark.slow
def test_a_worker_does_not_load_the_bus_client() -> None:
    """The imports of the fork server cost memory and delay the first probe."""
    imports = "import sys, covey.components.management.failover.worker.server"
    program = f"{imports}; covey.StandaloneResources.preload(); print('zmq' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-P", "-c", program], text=True) == "False\n"


def test_the_watchdog_is_fed_only_while_the_reset_would_precede_the_expiry(tmp_path: Path) -> None:
    device, watchdog = tmp_path / "device", Watchdog()
    with pytest.raises(covey.Failed, match="No such file"):
        watchdog.arm(str(device), 4.3)
    device.touch()
    watchdog.arm(str(device), 4.3)
    watchdog.feed(6.0, expires=10.0)
    watchdog.feed(6.1, expires=10.0)
    watchdog.disarm()
    assert (device.read_text(), watchdog.armed) == (".V", False)


def fake_driver(monkeypatch: pytest.MonkeyPatch, options: int, max_timeout: int) -> list[int]:
    """Answer the ioctls of the kernel's watchdog API, and return the timeouts that are accepted."""
    accepted = []

    def ioctl(_descriptor: int, request: int, data: bytes) -> bytes:
        if request == watchdog_module.WDIOC_GETSUPPORT:
            return struct.pack("II32s", options, 0, b"fake")
        if struct.unpack("i", data)[0] > max_timeout:
            raise OSError(errno.EINVAL, "Invalid argument")
        accepted.extend(struct.unpack("i", data))
        return data

    monkeypatch.setattr(watchdog_module.fcntl, "ioctl", ioctl)
    return accepted


@pytest.mark.parametrize("magic_close", [True, False])
def test_the_timeout_is_clamped_and_a_driver_without_magic_close_is_reported(monkeypatch, magic_close) -> None:
    options = watchdog_module.WDIOF_SETTIMEOUT | watchdog_module.WDIOF_MAGICCLOSE * magic_close
    accepted, watchdog = fake_driver(monkeypatch, options, max_timeout=16), Watchdog()
    watchdog.arm("/dev/null", 61.4)
    watchdog.disarm()
    assert (accepted, "stops the timer" in watchdog.problem) == ([15], not magic_close)


def test_a_regular_file_is_reported_and_a_driver_with_nowayout_is_never_opened(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "file").touch()
    assert "is not a device" in inspect_watchdog(str(tmp_path / "file"))
    monkeypatch.setattr(watchdog_module, "SYSFS", tmp_path)
    (tmp_path / "dev/char/1:3").mkdir(parents=True)
    assert inspect_watchdog("/dev/null") == ""
    (tmp_path / "dev/char/1:3/nowayout").write_text("1\n")
    assert "nowayout" in inspect_watchdog("/dev/null")
    with pytest.raises(covey.Failed, match="nowayout"):
        Watchdog().arm("/dev/null", 4.3)


@pytest.mark.parametrize(
    ("cls", "expression", "expected"),
    [
        ("Service", 'ActiveState == "actve"', ("ActiveState is never 'actve'", True)),
        ("Service", "ActiveState in ['active', 'Reloading']", ("ActiveState is never 'Reloading'", True)),
        ("Service", 'SubState == "runing"', ("'runing' is an unusual value of SubState", False)),
        ("OcfX", 'State != "stoped"', ("State is never 'stoped'", True)),
        ("Other", 'State == "runing"', ("'runing' is an unusual value of State", False)),
        ("Other", 'State == "ready" && Name == "runing"', None),
        ("OcfX", 'State == "promoted"', None),
    ],
)
def test_misspelt_states_in_expressions_are_found(cls, expression, expected) -> None:
    described = {"attributes": [{"name": "State", "type": "string", "kind": "dynamic"}]}
    found = find_misspelling(ResourceRef(cls, "x", running=expression), described)
    assert (found and found[::2]) == expected


def test_an_agent_in_another_state_than_the_expression_asks_for_is_not_stopped(monkeypatch) -> None:
    monkeypatch.setattr(standalone_resources, "resource_test", lambda *_: lambda values: values["State"] == "promoted")
    ref = ResourceRef("OcfX", "x", running='State == "promoted"')
    described = {"attributes": [{"name": "State", "type": "string", "kind": "dynamic"}]}
    outcomes = [interpret(ref, described, {"State": state}, "verify")[0] for state in ("running", "stopped")]
    assert outcomes == ["failed", "stopped"]


@pytest.mark.parametrize(
    ("cls", "values", "probed", "monitored"),
    [
        ("OcfX", {"State": "promoted"}, "running", "running"),
        ("OcfX", {"State": "failed", "ExitCode": 1}, "failed", "failed"),
        ("OcfX", {"State": "failed", "ExitCode": 5}, "missing", "failed"),
        ("Service", {"ActiveState": "failed", "LoadState": "loaded"}, "stopped", "stopped"),
        ("Service", {"ActiveState": "inactive", "LoadState": "loaded", "Populated": True}, "failed", "stopped"),
        ("Service", {"ActiveState": "inactive", "LoadState": "not-found"}, "missing", "stopped"),
        ("Service", {"ActiveState": "refreshing", "LoadState": "loaded"}, "running", "running"),
        ("Service", {"ActiveState": "activating", "LoadState": "loaded"}, "failed", "failed"),
        ("Other", {"State": None}, "failed", "failed"),
        ("Other", {"Colour": "red"}, "unknown", "unknown"),
    ],
)
def test_attributes_are_interpreted(cls: str, values: dict[str, Any], probed: str, monitored: str) -> None:
    described = {"attributes": [{"name": name, "type": "string", "kind": "dynamic"} for name in values]}
    found = [interpret(ResourceRef(cls, "x"), described, values, operation)[0] for operation in ("probe", "monitor")]
    assert found == [probed, monitored]


def test_a_service_waits_for_another_that_may_have_its_resources_active() -> None:
    unit, short = ResourceRef("Service", "nginx.service"), ResourceRef("Service", "nginx")
    active = State("n2", active=True, resources=(short,))
    blocked = State().blocking("n2", "it is stuck", (short,))
    for state, formers in (
        (active, ("web",)),
        (blocked, ("web",)),
        (blocked.ended(), ("web",)),
        (active.unblocked(), ("web",)),
        (active.ended(), ()),
        (blocked.unblocked(), ()),
    ):
        mirror = Mirror(Mock())
        mirror.definitions["www"] = Definition((unit,))
        mirror.states = {"web": state, "www": State("n1", active=True, resources=(unit,))}
        situation = mirror.situation("www")
        assert situation.formers == formers
        assert ("part of the service web" in situation.obstacle("n1")) == bool(formers)


@pytest.mark.parametrize("error", [-3 * 86_400, 30 * 86_400])
def test_a_move_is_recent_by_the_trusted_time(error: float) -> None:
    trusted = covey.now() - timedelta(seconds=error)
    mirror = Mirror(Mock(), clock=Mock(now=lambda: trusted))
    for age, expected in ((599, "from n1 to n2"), (601, "")):
        mirror.states = {"web": State("n2", moved="from n1 to n2", moved_at=trusted.timestamp() - age)}
        assert mirror.situation("web").recent_move == expected

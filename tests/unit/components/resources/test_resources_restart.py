"""Reports and requests while a controller starts or its process is replaced."""

from typing import Any

import pytest
from covey.components.resources import messages


def state_reports(rig: Any) -> list[tuple[str, bool]]:
    return [(body["state"], body.get("exited", False)) for what, body in rig.notifications if what == "plugin_state"]


@pytest.fixture
def exited(rig: Any) -> Any:
    rig.boot("disks")
    rig.describe("disks")
    rig.finish_discovery()
    rig.feed(messages.ControllerGone("disks", "its process exited"))
    return rig


@pytest.mark.parametrize("noticed", [True, False])
def test_a_restart_reports_nothing_but_the_exit(exited: Any, noticed: bool) -> None:
    exited.advance(1)
    exited.fail(messages.Describe, code="bus.no_service")
    if noticed:
        exited.feed(messages.ControllerAppeared("disks"))
    exited.advance(5)
    exited.describe("disks")
    exited.finish_discovery()
    assert [report for report in state_reports(exited) if report != ("failed", True)] == [("running", False)] * 2


def test_a_controller_that_fails_after_its_restart_is_no_longer_reported_as_exited(exited: Any) -> None:
    exited.feed(messages.ControllerAppeared("disks"))
    exited.fail(messages.Describe, reason="SyntaxError")
    assert state_reports(exited)[1:] == [("failed", True), ("failed", False)]


def test_a_controller_that_does_not_return_is_eventually_reported_as_failed(exited: Any) -> None:
    for pause in (1, 2, 4, 8, 16):
        assert state_reports(exited)[-1] == ("failed", True)
        exited.advance(pause)
        exited.fail(messages.Describe, code="bus.no_service")
    assert state_reports(exited)[-1] == ("failed", False)


@pytest.mark.parametrize("discovery", ["finds it", "lacks it", "fails", "hangs"])
def test_a_change_waits_for_the_first_discovery(rig: Any, discovery: str) -> None:
    rig.boot("disks")
    rig.describe("disks")
    assert rig.change(1, "undefine") is None
    if discovery == "fails":
        rig.fail(messages.Discover)
    elif discovery == "hangs":
        rig.advance(12)
    else:
        rig.finish_discovery(rig.disk(0 if discovery == "finds it" else 1))
    was_found = discovery == "finds it"
    assert (rig.count("disks", messages.Change), 1 in rig.replies) == ((1, False) if was_found else (0, True))

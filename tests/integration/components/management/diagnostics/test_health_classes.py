"""The health classes on nodes with a virtual clock."""

import asyncio
import gc
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.errors import BadExpression, Refused
from covey.testing import Clock, HostedCluster, HostedNode, clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

PLUGIN = """\
import covey

class Audit(covey.Controller):
    def describe(self):
        attributes = {name: {"type": "string", "kind": "persistent"} for name in ("Name", "State")}
        return {"ClusterNode": {"version": 1, "key": ["Name"], "attributes": attributes}}

    def discover(self):
        yield covey.Found("ClusterNode", key={"Name": "theirs"}, State="down")
"""


def states(node: HostedNode) -> dict[str, str]:
    rows = node.call("resources", "ls", cls="ClusterNode")["items"]
    assert len(rows) == len({row["key"]["Name"] for row in rows})
    return {row["key"]["Name"]: row["attributes"]["State"] for row in rows}


def history(node: HostedNode, name: str) -> list[tuple[str, str]]:
    records = node.call("resources", "condition_show", name=name)["records"]
    return [(record["key"]["Name"], transition["what"]) for record in records for transition in record["last"]]


def advance_until(clock: Clock, holds: Callable[[], Any]) -> None:
    for _ in range(120):
        if holds():
            return
        clock.advance("1s")
    raise AssertionError("the state was not reached")


@pytest.mark.parametrize("ending", ["closed", "dropped"])
def test_a_watch_leaves_no_poll_behind(cluster: Callable[..., HostedCluster], clock: Clock, ending: str) -> None:
    (node,) = cluster(1)
    watch = node.bus.resources.watch("ClusterNode")
    clock.run(anext(watch))
    with pytest.raises(TimeoutError):
        clock.run(asyncio.wait_for(anext(watch), 1))
    polls = list(watch._polls)
    assert len(polls) == 2, "one for the node's resources, and one for the node definitions"
    if ending == "closed":
        watch.close()
        assert clock.run(anext(watch, "ended")) == "ended"
    else:
        del watch
        gc.collect()
    clock.advance("1s")
    assert all(poll.cancelled() for poll in polls)


def test_a_planned_departure_is_no_alert_but_a_stopped_daemon_must_return(
    cluster: Callable[..., HostedCluster], clock: Clock
) -> None:
    first, second, third = cluster(3)
    assert states(second) == dict.fromkeys(("n1", "n2", "n3"), "online")
    assert [row["node"] for row in second.call("resources", "ls", cls="NodeHealth")["items"]] == [1, 2, 3]
    with pytest.raises(Refused, match="cannot be changed"):
        first.call("resources", "undefine", cls="ClusterNode", key="n2")
    with pytest.raises(BadExpression):
        first.call("resources", "ls", cls="ClusterNode", select="Sate == 1")

    watch = first.bus.resources.watch("ClusterNode")
    assert [clock.run(anext(watch)).row.node for _ in range(3)] == [1, 2, 3]
    second.call("dcm", "node_offline", wait=True, timeout=60)
    change = clock.run(anext(watch))
    assert (change.type, change.row.node, change.row.attributes["State"]) == ("changed", 2, "offline")
    third.call("dcm", "node_offline", wait=True, operator=False, timeout=60)  # A stopping daemon leaves like this.
    assert clock.run(anext(watch)).row.node == 3
    assert states(first) == {"n1": "online", "n2": "offline", "n3": "offline"}
    assert history(first, "node-down") == []

    clock.jump("6m")
    advance_until(clock, lambda: history(first, "node-down"))
    assert states(first) == {"n1": "online", "n2": "offline", "n3": "down"}
    third.call("dcm", "node_online", timeout=60)
    advance_until(clock, lambda: len(history(first, "node-down")) > 1)
    assert history(first, "node-down") == [("n3", "fired"), ("n3", "rearmed")]
    assert history(first, "quorum-lost") == []
    assert [item["key"] for item in first.call("registry", "ls", prefix="/departures/")["items"]] == ["/departures/2"]


def health(node: HostedNode) -> dict[str, str]:
    return {row["name"]: row["health"] for row in node.call("dcm", "node_ls") if "health" in row}


def test_the_status_marks_a_node_as_down_only_while_it_has_no_reason_to_be_missing(
    cluster: Callable[..., HostedCluster], clock: Clock
) -> None:
    first, second, third = cluster(3)
    third.call("dcm", "node_offline", wait=True, operator=False, timeout=60)
    clock.advance("5s")
    assert health(first) == {}
    clock.jump("6m")
    clock.advance("30s")
    assert health(first) == health(second) == {"n3": "down"}
    assert health(third) == {"n1": "unknown", "n2": "unknown"}
    third.call("dcm", "node_online", timeout=60)
    advance_until(clock, lambda: third.call("dcm", "node_show")["state"] == "online")
    third.call("dcm", "node_offline", wait=True, timeout=60)
    assert health(first) == health(second) == {}


def test_a_plugins_class_and_a_users_condition_keep_their_names(
    cluster: Callable[..., HostedCluster], clock: Clock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_package(tmp_path, "covey-audit", {"covey_audit/__init__.py": PLUGIN}, {"audit": "covey_audit:Audit"})
    monkeypatch.syspath_prepend(tmp_path)
    node = cluster(controllers={"audit": {}})[1]
    del sys.modules["covey_audit"]
    clock.advance("1m")
    assert states(node) == {"theirs": "down"}
    classes = node.call("resources", "classes")["items"]
    assert [item["controller"] for item in classes if item["class"] == "ClusterNode"] == ["audit"]
    assert node.call("registry", "ls", prefix="/firings/")["items"] == []

    text = "covey: 1\nconditions:\n  service-down: {class: ClusterNode, event: 'State != \"up\"'}\n"
    node.call("resources", "condition_define", text=text)
    clock.advance("1m")
    assert history(node, "service-down") == [("theirs", "fired")]
    messages = [finding["message"].partition(",")[0] for finding in node.call("resources", "findings")]
    assert messages == [f"the built-in condition {name} is off" for name in ("node-down", "node-fenced")]
    node.call("resources", "condition_undefine", name="service-down")
    assert history(node, "service-down") == []

"""Reloading the node file applies either all of its changes or none."""

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.components.dcm.node.crash_points import STEPS
from covey.testing import Cluster, Node
from support.nodes.fake_packages import put_package

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]
CHANGED = "controllers: {host: {poll: 300ms}, adapter: {enabled: false}}\n"
SEVEN = """\
import covey
from pydantic import BaseModel


class Options(BaseModel):
    count: int


class Seven(covey.Controller):
    description = "seven.yaml"
    options: Options

    def discover(self):
        yield covey.Found("Seven", key={"Index": self.options.count})
"""
SEVEN_YAML = """\
covey: 1
controller: seven
classes:
  Seven:
    version: 1
    summary: For tests.
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent, summary: Which one.}
"""


def state_of(node: Node, name: str) -> str:
    return next(row["state"] for row in node.call("dcm", "plugins") if row["name"] == name)


def last_reload(node: Node) -> Any:
    entries = node.call("dcm", "log_audit", select='what == "reload"', last=1)["entries"]
    return entries[0]["outcome"] if entries else None


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_reload_applies_all_changes_or_none(cluster: ClusterFactory, isolation: str) -> None:
    node = cluster(1, isolation=isolation, hardware=True)[1]
    text = node.file.read_text()
    assert node.covey("-o", "json", "reload").data["changed"] == []

    node.file.write_text(text + CHANGED)
    plan = node.covey("-o", "json", "reload", "--plan").data
    assert [row["setting"] for row in plan["changed"]] == ["controllers.adapter.enabled", "controllers.host.poll"]
    assert not plan["applied"] and state_of(node, "adapter") != "blocked"
    assert node.covey("-o", "json", "reload").data == {**plan, "applied": True}
    assert state_of(node, "adapter") == "blocked"
    node.wait(
        "a host that is read more often",
        lambda result: any(row["age_s"] is not None and row["age_s"] < 1 for row in result["items"]),
        ask=("resources", "ls"),
        cls="Host",
    )

    node.file.write_text((text + CHANGED.replace("300ms", "9s")).replace(str(node.port), "9999"))
    refused = node.covey("-o", "json", "reload")
    assert refused.code == 5 and "node.port" in refused.error["message"]
    node.file.write_text(text + CHANGED.replace("poll", "pol"))
    assert node.covey("reload").code == 10
    assert node.covey("-o", "json", "reload").error["code"] == "config.invalid"

    node.file.write_text(text)
    os.kill(node.pid, signal.SIGHUP)
    node.wait("the adapters", lambda result: any(row["name"] == "adapter" and row["classes"] for row in result),
              ask=("dcm", "plugins"))  # fmt: skip
    node.wait("a line of the audit log", lambda result: result["entries"][-1]["outcome"] == "done",
              ask=("dcm", "log_audit"), select='what == "reload"')  # fmt: skip
    assert node.ended is None and last_reload(node) == "done"


@pytest.mark.extended
def test_a_crash_at_any_step_of_a_reload_restarts_with_the_whole_new_file(cluster: ClusterFactory) -> None:
    node = cluster(1, hardware=True)[1]
    text = node.file.read_text()
    steps = [step for step in STEPS if step.startswith("f")]
    assert len(steps) == 5
    for number, step in enumerate(steps):
        node.kill()
        node.environment["COVEY_CRASH_AT"] = step
        node.start()
        node.wait_ready()
        more = f"controllers: {{host: {{poll: {number + 1}s}}, adapter: {{enabled: {str(number % 2 == 1).lower()}}}}}\n"
        node.file.write_text(text + more)
        assert node.covey("reload").code != 0
        assert node.wait_end() == -signal.SIGKILL, step
        del node.environment["COVEY_CRASH_AT"]
        node.start()
        node.wait_ready()
        assert node.covey("-o", "json", "reload", "--plan").data["changed"] == [], step
        assert (state_of(node, "adapter") == "blocked") == (number % 2 == 0), step


@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_invalid_options_give_a_warning_and_a_reload_with_valid_ones_recovers(
    nodes: ClusterFactory, tmp_path: Path, isolation: str
) -> None:
    files = {"covey_seven/__init__.py": SEVEN, "covey_seven/seven.yaml": SEVEN_YAML}
    put_package(tmp_path, "covey-seven", files, {"seven": "covey_seven:Seven"})
    node = nodes(1, isolation, environment={"PYTHONPATH": str(tmp_path)})[1]
    text = node.file.read_text()

    def options(count: str) -> None:
        node.file.write_text(text.replace("controllers: {", f"controllers: {{seven: {{options: {{count: {count}}}}}, "))

    options("7")
    node.start()
    node.wait_up()
    node.call("dcm", "cluster_define", name="lab")
    node.wait_ready()
    for count in ("seven", "8"):
        options(count)
        done = node.covey("-o", "json", "reload")
        assert done.data["applied"]
        warnings = str(json.loads(done.out)["warnings"])
        assert ("controller seven failed: " in warnings) == (count == "seven"), warnings
    node.wait("the eighth", lambda result: [row["key"] for row in result["items"]] == [{"Index": 8}],
              ask=("resources", "ls"), cls="Seven")  # fmt: skip

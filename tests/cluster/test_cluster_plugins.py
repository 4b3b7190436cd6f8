"""Faulty controllers are each reported with a reason, while the node and the other controllers keep running."""

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.errors import NoService
from covey.testing import Cluster
from support.nodes.fake_packages import put_controller, put_package

pytestmark = pytest.mark.cluster

DISCOVERY_DEADLINE = 10.0
FOUND = 'yield covey.Found("{}", key={{"Index": 7}})'
FLOOD = """\
async with covey.connect(self.node.state) as bus:
    while True:
        for _ in range(1000):
            await bus.publish("flood.event", 1)
        await asyncio.sleep(0)
"""
MEMORY = """\
held = []
while True:
    held.append(bytearray(2**27))
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A directory with one good controller and every kind of bad one."""
    site = tmp_path / "site"
    put_controller(site, "fine", FOUND.format("Fine"))
    put_controller(site, "unborn", FOUND.format("Unborn"), before='raise RuntimeError("no licence for unborn")')
    put_controller(site, "raiser", 'raise ValueError("the bus of raiser is on fire")')
    put_controller(site, "hanger", "time.sleep(3600)")
    put_controller(site, "blocker", "time.sleep(3600)", method="async def")
    put_controller(site, "liar", 'yield covey.Found("Liar", key={"Index": "seven"})\nyield 7')
    put_controller(site, "twin", FOUND.format("Twin"), package="aa-twin")
    put_controller(site, "twin", FOUND.format("Twin"), package="bb-twin")
    put_controller(site, "host", FOUND.format("Other"), package="covey-impostor", title="Other")
    put_controller(site, "copycat", FOUND.format("Host"), title="Host")
    put_package(site, "covey-void", {}, {"void": "no_such_module:Void"})
    return site


@pytest.mark.logs_traceback("the bus of raiser is on fire", "MemoryError", "rate limit exceeded")
@pytest.mark.parametrize("isolation", ["process", pytest.param("inline", marks=pytest.mark.extended)])
def test_faulty_controllers_fail_alone_and_are_listed_with_their_reason(
    nodes: Callable[..., Cluster], site: Path, isolation: str, record_property: Callable[[str, object], None]
) -> None:
    # Only a separate process can contain these faults.
    isolated = isolation == "process"
    if isolated:
        put_controller(site, "dier", "os.kill(os.getpid(), 9)")
        put_controller(site, "eater", MEMORY)
        put_controller(site, "flooder", FLOOD, method="async def", before="import asyncio")
    lab = nodes(1, isolation, environment={"PYTHONPATH": str(site)}, hardware=True)
    node = lab[1]
    plain_file = node.file.read_text()
    if isolated:
        node.file.write_text(plain_file + "controllers: {eater: {memory: 128MiB}}\n")
    node.start()
    node.wait_up()
    began = time.monotonic()
    node.call("dcm", "cluster_define", name="lab")
    node.wait_online(DISCOVERY_DEADLINE + 30)
    record_property(f"online_seconds_{isolation}", round(time.monotonic() - began, 2))
    rows = rows_by_name(node.call("dcm", "plugins"))
    assert rows["hanger"][0]["state"] != "failed", "the join waited for the one that hangs, until its deadline"

    expected = {
        "unborn": "no licence for unborn",
        "raiser": "the bus of raiser is on fire",
        "hanger": "timed out after 10 s (at covey_hanger/__init__.py:11)",
        "blocker": "timed out after 10 s (its event loop is blocked at covey_blocker/__init__.py:11)",
        "void": "no_such_module",
        "copycat": "class Host already belongs to",
    }
    if isolated:
        expected["dier"] = "killed by SIGKILL"
        expected["eater"] = "memory limit exceeded"
        expected["flooder"] = "more than 1000 messages a second (at covey_flooder/__init__.py:14)"

    def all_reported(plugins: list[dict[str, Any]]) -> bool:
        current = rows_by_name(plugins)
        running = all(any(row["state"] == "running" for row in current[name]) for name in ("fine", "host", "liar"))
        return running and all(
            current[name][0]["state"] == "failed" and text in current[name][0]["reason"]
            for name, text in expected.items()
        )

    node.wait(
        "each fault to be reported with its reason", all_reported, DISCOVERY_DEADLINE + 110, ask=("dcm", "plugins")
    )
    rows = rows_by_name(node.covey("-o", "json", "plugin", "ls").data)
    assert "'seven' is not a valid uint32" in rows["liar"][0]["reason"], "what it found of a wrong type is left out"
    for name, text in expected.items():
        (row,) = rows[name]
        assert row["state"] == "failed", row
        assert text in row["reason"], row
        assert (row["package"], row["version"]) == (f"covey-{name}", "1.2")
        explanation = node.covey("plugin", "why", name)
        assert explanation.code == 0
        assert text in explanation.out
    assert {row["package"]: row["state"] for row in rows["twin"]} == {"aa-twin": "running", "bb-twin": "shadowed"}
    shadowed = next(row for row in rows["twin"] if row["state"] == "shadowed")
    assert "aa-twin" in shadowed["reason"]
    explanation = node.covey("plugin", "why", "twin").out
    assert "aa-twin" in explanation
    assert "bb-twin" in explanation
    assert rows["fine"][0]["classes"] == ["Fine"]
    for name in ("Fine", "Twin", "Host", "FileSystem"):
        assert node.covey("-o", "json", "resource", "ls", name).data, name
    assert [row["key"] for row in node.covey("-o", "json", "resource", "ls", "Host").data] == [
        {"Name": os.uname().nodename}
    ]
    for name in ("host", "filesystem", "adapter"):
        assert [row["state"] for row in rows[name] if row["package"] == "covey"] == ["running"]
    assert [row["state"] for row in rows["host"] if row["package"] == "covey-impostor"] == ["shadowed"]
    assert node.covey("plugin", "why", "nobody").code == 4
    assert "no_such_module" in node.covey("plugin", "why", "void", "--node", "1").out
    (site / "void.yaml").write_text("{covey: 1, resources: {a: {class: Void, values: {Name: a}}}}")
    for verb in ("apply", "check"):
        result = node.covey("cluster", verb, str(site / "void.yaml"))
        assert "no_such_module" in result.out + result.err

    blocked = ["fine", "filesystem"]  # one has its own process, and one shares it
    for name in blocked:
        assert node.covey("plugin", "block", name, "--reason", f"{name} is wrong").code == 0
    # Check now, and after a restart without the other packages.
    for after_restart in (False, True):
        rows = rows_by_name(node.call("dcm", "plugins"))
        for name in blocked:
            assert rows[name][0]["state"] == "blocked"
            assert rows[name][0]["reason"].startswith(f"{name} is wrong (blocked by user ")
            with pytest.raises(NoService):
                node.call(f"controller.{name}", "status")
        if not after_restart:
            assert node.stop() == 0
            for info in set(site.glob("*.dist-info")) - set(site.glob("covey_fine-*")):
                shutil.rmtree(info)
            node.file.write_text(plain_file)
            node.start()
            node.wait_up()
            node.wait_online(DISCOVERY_DEADLINE + 30)
    for name in blocked:
        assert node.covey("plugin", "unblock", name).code == 0
    node.wait(
        "both to run again",
        lambda plugins: all(rows_by_name(plugins)[name][0]["state"] == "running" for name in blocked),
        30,
        ask=("dcm", "plugins"),
    )
    assert node.stop() == 0


def rows_by_name(plugins: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Group plugin rows by name, which two packages can share."""
    grouped: dict[str, list[dict[str, Any]]] = {}
    for row in plugins:
        grouped.setdefault(row["name"], []).append(row)
    return grouped

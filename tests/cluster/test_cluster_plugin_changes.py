"""Conditions and listings while a plugin is upgraded on one node, and then uninstalled everywhere."""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.nodes.fake_packages import put_package
from support.waiting import block_until

pytestmark = pytest.mark.cluster

CODE = """\
import pathlib

import covey


class Tanks(covey.Controller):
    description = "tanks.yaml"

    def discover(self):
        for path in pathlib.Path(__file__).parent.parent.parent.glob(f"n{{self.node.number}}-*"):
            yield covey.Found("Tank", key={{"Name": path.name}}, Size=2**31, Settling=3)

    def read(self, resource):
        return {{"{used}": 95, "Delay": {delay}}}
"""

DESCRIPTION = """\
covey: 1
controller: tanks
classes:
  Tank:
    version: {version}
    key: [Name]
    attributes:
      Name: {{type: string, kind: persistent}}
      Size: {{type: uint64, unit: By, kind: persistent}}
      Settling: {{type: uint32, unit: ms, kind: persistent}}
      {used}: {{type: uint32, kind: dynamic}}
      Delay: {{type: float64, unit: {unit}, kind: dynamic}}
"""

CONDITIONS = """\
covey: 1
conditions:
  full: {class: Tank, event: 'Used > 90'}
  slow: {class: Tank, event: 'Delay > 1s', responses: [say]}
responses:
  say: {log: warning, on: both}
"""


def install(node: Node, directory: Path, version: int | None) -> None:
    site = directory / node.name
    shutil.rmtree(site, ignore_errors=True)
    node.environment["PYTHONPATH"] = str(site)
    if version is not None:
        values = (
            {"used": "Used", "unit": "s", "delay": 2}
            if version == 1
            else {"used": "Usage", "unit": "ms", "delay": 2000}
        )
        files = {
            "tanks/__init__.py": CODE.format(**values),
            "tanks/tanks.yaml": DESCRIPTION.format(version=version, **values),
        }
        put_package(site, "covey-tanks", files, {"tanks": "tanks:Tanks"})


def conditions(node: Node, what: str, holds: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    node.wait(what, lambda rows: holds({row["name"]: row for row in rows}), ask=("resources", "condition_ls"))
    return {row["name"]: row for row in node.covey("condition", "ls", "-o", "json").data}


def codes(node: Node) -> set[str]:
    return {result["code"] for result in node.covey("doctor", "-o", "json").data}


@pytest.mark.extended
def test_a_plugin_is_upgraded_and_then_uninstalled(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    lab = nodes(2, "inline")
    one, two = lab
    for name in ("n1-a", "n1-b", "n2-c"):
        (tmp_path / name).touch()
    for node in lab:
        install(node, tmp_path, 1)
    lab.up()
    one.call("resources", "condition_define", text=CONDITIONS)
    result = conditions(one, "all alerts", lambda rows: len(rows["full"]["fired"]) == len(rows["slow"]["fired"]) == 3)
    assert result["full"]["evaluable"] and set(result) == {"full", "slow"}

    (tmp_path / "n1-b").unlink()
    one.call("resources", "refresh")
    result = conditions(two, "gone alerts", lambda rows: bool(rows["full"]["gone"] and rows["slow"]["gone"]))
    assert [item["key"] for item in result["slow"]["gone"]] == [{"Name": "n1-b"}]
    assert "doctor.gone" in codes(two)
    block_until(lambda: "slow gone: Tank n1-b" in one.covey("log", "show").out, "the response")
    assert two.covey("condition", "clear", "slow", "n1-a").code == 4
    assert len(two.covey("condition", "clear", "slow", "n1-b", "-o", "json").data["cleared"]) == 1
    assert two.covey("condition", "clear", "full").code == 0

    two.stop()
    install(two, tmp_path, 2)
    two.start()
    lab.wait_ready()
    result = conditions(one, "the new class", lambda rows: rows["slow"]["evaluable"] and not rows["full"]["evaluable"])
    assert [(item["kind"], item["nodes"]) for item in result["full"]["problems"]] == [("expression", [2])]
    assert [item["node"] for item in result["full"]["fired"]] == [1] and len(result["slow"]["fired"]) == 2
    assert "not evaluable on node n2: there is no attribute 'Used'" in one.covey("condition", "show", "full").out
    assert codes(one) - {"doctor.disk"} == {"doctor.condition", "doctor.class_versions", "doctor.drift"}
    assert "the files of covey-tanks differ" in one.covey("doctor").out
    listing = one.covey("resource", "ls", "Tank", "--fresh")
    assert listing.out.count("2000 ms") == len(listing.out.splitlines()) - 1
    assert "in s on node n1 and in ms on node n2" in listing.err
    assert "a plain number is ambiguous" in one.covey("resource", "ls", "Tank", "-s", "Delay > 5").err
    assert one.covey("resource", "ls", "Tank", "-s", "Delay > 5s && Settling > 1", "-o", "json").data == []
    selected = one.covey("resource", "ls", "Tank", "-s", "Usage > 90", "--node", "2", "-o", "json").data
    assert [(row["class_version"], row["units"]) for row in selected] == [
        (2, {"Size": "By", "Settling": "ms", "Delay": "ms"})
    ]
    for subcommand in ("ls", "watch"):
        assert one.covey("resource", subcommand, "Tank", "-s", "Used > 90", "--node", "2").code == 2
    assert one.covey("resource", "class", "Tank", "--node", "2", "-o", "json").data["version"] == 2

    two.stop()
    one.wait("node 2 to leave", lambda result: result["nodes"] == [1], ask=("resources", "class"), cls="Tank")
    assert "node n2: stored values follow version 2 of Tank" in one.covey("resource", "ls", "Tank").err
    assert "still installed on node n1" in one.covey("plugin", "purge", "tanks", "--yes").err
    install(one, tmp_path, None)
    assert one.covey("reload").code == 0
    assert "unreachable node n2" in one.covey("plugin", "purge", "tanks", "--yes").err
    plan = one.covey("plugin", "purge", "tanks", "--plan", "--skip-offline", "-o", "json").data
    assert (plan["resources"], plan["skipped"]) == (2, [2])
    install(two, tmp_path, None)
    two.start()
    lab.wait_ready()
    result = conditions(
        one, "orphans", lambda rows: [item["kind"] for item in rows["slow"]["problems"]] == ["orphaned"]
    )
    assert [item["orphaned"] for item in result["slow"]["fired"]] == [True, True]
    one.wait(
        "orphaned rows",
        lambda result: all("orphaned" in row for row in result["items"]),
        ask=("resources", "ls"),
        cls="Tank",
    )
    listing = one.covey("resource", "ls", "Tank").out
    assert [listing.count(text) for text in ("orphaned", "GiB", "3 ms")] == [2, 2, 2]
    assert "doctor.orphaned" in codes(two)
    assert one.covey("plugin", "purge", "tanks").code == 2, "it asks first"
    assert two.covey("plugin", "purge", "tanks", "--yes", "-o", "json").data["resources"] == 3
    assert one.covey("resource", "ls", "Tank").code == 4 and "tanks" not in json.dumps(
        one.call("resources", "condition_ls")
    )
    assert not any(row["fired"] for row in one.call("resources", "condition_ls"))
    end = r"slow resolved: Tank n(\d)-[ac] on node n\1: the plugin was purged"
    block_until(
        lambda: sorted(re.findall(end, one.covey("log", "show").out + two.covey("log", "show").out)) == ["1", "2"],
        "one end of each alert",
    )

    install(one, tmp_path, 1)
    assert one.covey("reload").code == 0
    conditions(two, "the reinstalled plugin's alert", lambda rows: len(rows["full"]["fired"]) == 1)
    one.wait("its resource", lambda result: len(result["items"]) == 1, ask=("resources", "ls"), cls="Tank")

"""One failing `exec` class or file leaves the others working, and its own resources are unreadable, not gone."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from covey.components.daemon.process.test_harness import Clock, HostedNode, hosted_cluster
from covey.errors import ResourceNotFound
from covey.testing import Cluster
from support.nodes.with_fake_dcm import free_port

pytestmark = pytest.mark.slow

FILE = """\
covey: 1
controller: exec
classes:
  CLASS:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
    exec: {discover: [cat, CLASS.list]}
"""


def names(node: HostedNode, cls: str, select: str) -> list[str]:
    found: dict[str, Any] = node.call("resources", "ls", cls=cls, select=select)
    return [row["key"]["Name"] for row in found["items"]]


@contextmanager
def running(folder: Path, **texts: str) -> Iterator[HostedNode]:
    """Run a node with one file for each class, which has the resource `a`."""
    for cls, text in texts.items():
        (folder / f"{cls}.yaml").write_text(text.replace("CLASS", cls))
        (folder / f"{cls}.list").write_text("Name=a\n")
    options = {"files": [str(folder / f"{cls}.yaml") for cls in texts]}
    clock = Clock()
    try:
        with hosted_cluster(clock, [["127.0.0.1/8"]], free_port(), {"exec": {"options": options}}) as cluster:
            yield cluster[1]
    finally:
        clock.close()


def refresh(node: HostedNode) -> dict[str, Any]:
    return next(one for one in node.call("resources", "refresh") if one["name"] == "exec")


def test_a_failing_discover_command_affects_only_its_class(tmp_path: Path) -> None:
    with running(tmp_path, Fan=FILE, Pump=FILE) as node:
        assert refresh(node)["state"] == "done"
        (tmp_path / "Fan.list").unlink()
        (tmp_path / "Pump.list").write_text("Name=b\n")
        outcome = refresh(node)
        assert outcome["state"] == "failed" and outcome["reason"].startswith("discover: Fan: cat: exit code 1")
        assert names(node, "Fan", "unreadable()") == ["a"] and names(node, "Pump", "!unreadable()") == ["b"]
        assert node.call("resources", "ls", cls="Pump")["warnings"] == []
        (tmp_path / "Fan.list").write_text("Name=a\n")
        assert refresh(node)["state"] == "done" and names(node, "Fan", "!unreadable()") == ["a"]


def test_an_invalid_file_affects_only_its_classes(tmp_path: Path) -> None:
    texts = {"Fan": FILE.replace("string", "strng"), "Pump": FILE, "Valve": FILE.replace("cat", "false")}
    with running(tmp_path, **texts) as node:
        assert "unknown attribute type 'strng'" in refresh(node)["reason"]
        assert names(node, "Pump", "!unreadable()") == ["a"]
        assert names(node, "Valve", "unreadable()") == []
        with pytest.raises(ResourceNotFound):
            names(node, "Fan", "unreadable()")


@pytest.mark.system
def test_after_a_restart_their_stored_resources_are_unreadable(tmp_path: Path) -> None:
    classes = ("Fan", "Pump", "Valve")
    for cls in classes:
        (tmp_path / f"{cls}.yaml").write_text(FILE.replace("CLASS", cls))
        (tmp_path / f"{cls}.list").write_text("Name=a\n")
    lab = Cluster(1, isolation="inline", hardware=True)
    try:
        node = lab[1]
        files = ", ".join(str(tmp_path / f"{cls}.yaml") for cls in classes)
        node.file.write_text(node.file.read_text() + f"controllers: {{exec: {{options: {{files: [{files}]}}}}}}\n")
        lab.up()
        assert node.covey("resource", "refresh").code == 0
        node.stop()
        (tmp_path / "Fan.yaml").write_text("covey: 1\nclasses: [\n")
        (tmp_path / "Valve.list").unlink()
        node.start()
        node.wait_up()
        lab.wait_online()
        assert node.covey("resource", "refresh").code == 1
        listings = [node.covey("resource", "ls", cls, "-s", "unreadable()", "-o", "json") for cls in classes]
        rows = [row for listing in listings for row in listing.data]
        assert [(row["class"], "orphaned" in row) for row in rows] == [("Fan", False), ("Valve", False)]
    finally:
        lab.close()

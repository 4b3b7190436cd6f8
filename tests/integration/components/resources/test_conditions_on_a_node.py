"""Conditions on a node with a virtual clock, over a class in description format 2."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.components.daemon.process.test_harness import Clock, HostedNode, hosted_cluster
from covey.errors import BadExpression
from support.nodes.fake_packages import put_package
from support.nodes.with_fake_dcm import free_port

pytestmark = pytest.mark.slow

CODE = """\
import datetime

import covey

broken = False


class Permits(covey.Controller):
    description = "permits.yaml"

    def discover(self):
        until = covey.now() + datetime.timedelta(days=20)
        yield covey.Found("Permit", key={"Name": "a"}, NotAfter=until, Labels={"env": "prod"}, Issuer={"Name": "ca"})

    def read(self, resource):
        if broken:
            raise covey.Failed("no answer")
        return {"State": "revoked"}
"""

DESCRIPTION = """\
covey: 2
controller: permits
classes:
  Permit:
    version: 1
    key: [Name]
    poll: {every: 10s}
    attributes:
      Name: {type: string, kind: persistent}
      NotAfter: {type: timestamp, kind: persistent}
      Labels: {type: map, values: {type: string}, kind: persistent}
      Issuer:
        type: record
        kind: persistent
        fields: {Name: {type: string}, Pin: {type: string, sensitive: true, optional: true}}
      State: {type: string, enum: [valid, revoked], kind: dynamic}
"""


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, instant_threads: None) -> Iterator[HostedNode]:
    files = {"permits/__init__.py": CODE, "permits/permits.yaml": DESCRIPTION}
    put_package(tmp_path, "covey-permits", files, {"permits": "permits:Permits"})
    monkeypatch.syspath_prepend(tmp_path)
    clock = Clock()
    try:
        with hosted_cluster(clock, [["127.0.0.1/8"]], free_port(), {"permits": {}}) as cluster:
            clock.advance("2s")
            yield cluster[1]
    finally:
        clock.close()
        sys.modules.pop("permits", None)


def define(node: HostedNode, event: str) -> None:
    node.call(
        "resources", "condition_define", text=f"covey: 1\nconditions:\n  c: {{class: Permit, event: '{event}'}}\n"
    )
    node.clock.advance("2s")


def list_conditions(node: HostedNode) -> dict[str, Any]:
    return {row["name"]: row for row in node.call("resources", "condition_ls")}


def count_selected(node: HostedNode, text: str) -> int:
    return len(node.call("resources", "ls", cls="Permit", select=text)["items"])


@pytest.mark.smoke
def test_an_expiry_fires_when_the_clock_moves(node: HostedNode) -> None:
    soon = 'NotAfter < now() + 14d && Labels.env == "prod" && Issuer.Name like "c%"'
    define(node, soon)
    assert not list_conditions(node)["c"]["fired"] and count_selected(node, soon) == 0
    node.clock.jump("7d")
    node.clock.advance("2s")
    assert len(list_conditions(node)["c"]["fired"]) == 1 and count_selected(node, soon) == 1
    for text, message in (('State == "revokd"', "is never"), ('Issuer.Pin == "1"', "sensitive")):
        with pytest.raises(BadExpression, match=message):
            count_selected(node, text)


def test_an_unreadable_resource_keeps_its_alert_and_raises_another(node: HostedNode) -> None:
    define(node, 'State == "revoked"')
    sys.modules["permits"].broken = True  # type: ignore[attr-defined]
    node.clock.advance("45s")
    conditions = list_conditions(node)
    assert [alert["stale"] for alert in conditions["c"]["fired"]] == [True] and not conditions["c"]["evaluable"]
    assert [alert["class"] for alert in conditions["resource-unreadable"]["fired"]] == ["Permit"]
    assert count_selected(node, "unreadable() && State == null") == 1
    assert [finding["code"] for finding in node.call("resources", "findings")] == [
        "doctor.condition",
        "doctor.unreadable",
    ]
    sys.modules["permits"].broken = False  # type: ignore[attr-defined]
    node.clock.advance("15s")
    assert set(list_conditions(node)) == {"c"} and node.call("resources", "findings") == []


def test_a_corrected_condition_does_not_keep_the_old_alert(node: HostedNode) -> None:
    define(node, 'State == "revoked"')
    assert list_conditions(node)["c"]["fired"]
    define(node, 'State == "valid"')
    assert not list_conditions(node)["c"]["fired"]

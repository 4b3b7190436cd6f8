"""This checkout's `covey doctor` lists the upgrade steps on a node of 0.9.0. Part of the long suite `upgrade`."""

from pathlib import Path

import pytest
import yaml
from covey.testing import Node
from support.failover.flags import kill_guard
from upgrade.mixed_cluster import bootstrap, nodes_of, run_released, upgrade
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]

SETTINGS = """
covey: 1
controllers:
  exec:
    options:
      classes:
        Flag:
          version: 1
          summary: Stands in for a server.
          key: [Name]
          attributes:
            Name: {type: string, kind: persistent, summary: Its name.}
            Running: {type: bool, kind: dynamic, summary: Whether it runs.}
          actions: {Start: {summary: Start it.}, Stop: {summary: Stop it.}}
          exec:
            resources: [{Name: web}, {Name: cache}]
            command: [echo, Running=true]
            actions: {Start: ['true'], Stop: ['true']}
failover:
  web: {resources: [{class: Flag, key: web}]}
applications:
  shop: {users: [nobody], keys: [/app/shop/, /app/cart-]}
resources:
  key: {class: File, values: {Path: DIRECTORY/key.pem, Content: "-----BEGIN PRIVATE KEY-----\\nabc\\n"}}
  site:
    class: File
    values: {Path: DIRECTORY/site.conf, Content: text}
    on_change: [{class: Flag, key: cache, action: Start}]
"""


def list_steps(node: Node) -> list[str]:
    findings = node.covey("doctor", "-o", "json").data
    return [finding["message"] for finding in findings if finding["code"] == "doctor.upgrade"]


def test_doctor_lists_each_step_until_its_hint_is_followed(tmp_path: Path) -> None:
    settings = yaml.safe_load(SETTINGS.replace("DIRECTORY", str(tmp_path)))
    file = tmp_path / "cluster.yaml"
    apply = ("cluster", "apply", str(file), "--yes", "--wait")
    with nodes_of(PREVIOUS, isolation="inline") as cluster:
        node = cluster[1]
        try:
            bootstrap(node)
            node.wait_discovered()
            file.write_text(yaml.safe_dump(settings))
            assert (result := run_released(PREVIOUS, node, *apply)).returncode == 0, result
            service, grant, undo, key, limits = list_steps(node)
            assert "service web on n1" in service and "/app/cart-" in grant
            assert "a change of site" in undo and "the file key" in key

            settings["applications"]["shop"]["keys"][1] = "/app/cart-1/"
            settings["resources"]["site"]["rollout"] = {}
            settings["resources"]["key"]["values"]["Mode"] = "0600"
            file.write_text(yaml.safe_dump(settings))
            assert (result := run_released(PREVIOUS, node, *apply)).returncode == 0, result
            assert list_steps(node) == [service, limits]

            assert run_released(PREVIOUS, node, "failover", "pause").returncode == 0
            upgrade(node)
            node.wait_ready()
            assert node.covey("failover", "resume").code == 0
            settings["failover"]["web"]["fence"] = "none"
            file.write_text(yaml.safe_dump(settings))
            assert (answer := node.covey(*apply)).code == 0, answer
            assert list_steps(node) == []
        finally:
            node.kill()
            kill_guard(node.state)

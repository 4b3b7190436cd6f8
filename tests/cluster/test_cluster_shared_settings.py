"""The cluster's controller settings and the node file, on real daemons."""

import shlex
import subprocess
from pathlib import Path

import pytest
from covey.testing import running_cluster
from support.waiting import block_until

FILE = """\
covey: 1
controllers:
  exec:
    options:
      classes:
        Flag:
          version: 1
          summary: A file.
          key: [Name]
          attributes:
            Name: {type: string, kind: persistent, summary: Its name.}
            Running: {type: bool, kind: dynamic, summary: Whether it exists.}
          actions: {Start: {summary: Create it.}, Stop: {summary: Remove it.}}
          exec:
            resources: [{Name: web}]
            command: [sh, -c, 'test -e "$COVEY_STATE/FLAG" && echo Running=true || echo Running=false']
            actions:
              Start: [sh, -c, 'touch "$COVEY_STATE/FLAG"']
              Stop: [sh, -c, 'rm -f "$COVEY_STATE/FLAG"']
failover:
  web: {resources: [{class: Flag, key: web}], fence: none}
"""


@pytest.mark.extended
def test_one_file_brings_a_class_and_its_service_which_keeps_the_settings_that_it_started_with(tmp_path: Path) -> None:
    with running_cluster(hardware=True) as cluster:
        node, file = cluster[1], tmp_path / "cluster.yaml"
        file.write_text(FILE.replace("FLAG", "old"))
        assert node.covey("cluster", "apply", str(file)).code == 0
        node.wait("the service", lambda rows: rows and rows[0]["state"] == "running", 90, ask=("failover", "ls"))
        assert (node.state / "old").exists()

        file.write_text(FILE.replace("FLAG", "new"))
        assert "on n1: the failover service web needs a restart" in node.covey("cluster", "apply", str(file)).err
        node.wait("the pending restart", lambda rows: rows[0]["pending_restart"], 90, ask=("failover", "ls"))
        assert "restart" in node.covey("failover", "ls").out
        assert (node.state / "old").exists() and not (node.state / "new").exists()
        assert node.covey("failover", "stop", "web").code == 0
        assert not (node.state / "old").exists()
        assert node.covey("failover", "start", "web").code == 0
        block_until((node.state / "new").exists)
        assert node.covey("failover", "undefine", "web", "--yes").code == 0

        original = node.file.read_text()
        node.file.write_text(original + "controllers: {exec: {options: {classes: {Flag: {summary: Mine.}}}}}\n")
        assert node.covey("reload").code == 0
        shown = node.covey("config", "show", str(node.file), "--origin", "-o", "json").data
        origins = {row["setting"].removeprefix("controllers.exec.options.classes."): row["origin"] for row in shown}
        assert origins["Flag.version"] == "cluster"
        assert origins["Flag.summary"].endswith(", overrides the cluster")
        assert node.call("resources", "class", cls="Flag")["summary"] == "Mine."


def test_a_reload_that_cannot_do_what_the_file_says_fails_or_names_the_command(tmp_path: Path) -> None:
    with running_cluster() as cluster:
        node, unit = cluster[1], tmp_path / "covey.service"
        assert node.covey("node", "install", str(node.file), "--unit", str(unit)).code == 0
        (command,) = [line.partition("=")[2] for line in unit.read_text().splitlines() if "ExecReload=" in line]
        original = node.file.read_text()
        node.file.write_text(original + "controlers: {}\n")
        failed = subprocess.run(shlex.split(command), capture_output=True, text=True, check=False)
        assert failed.returncode == 10 and "controlers" in failed.stderr

        node.file.write_text(original + "cluster: {name: other, servers: [127.9.0.9], enrol: false}\n")
        result = node.covey("reload")
        assert result.code == 0 and "covey cluster modify --name other" in result.err
        assert "covey registry define-server" in result.err
        rows = [line for line in result.out.splitlines() if line.startswith(("cluster.name", "cluster.servers"))]
        assert len(rows) == 2 and all(row.endswith("at the next enrolment") for row in rows)

        status = node.call("dcm", "cluster_status")
        own = status["nodes"][0]["addresses"][0].partition("/")[0]
        for servers, warns in ((f"{own}, 127.9.0.9", False), (own, False), ("127.9.0.9", True)):
            node.file.write_text(
                original + f"cluster: {{name: {status['name']}, servers: [{servers}], enrol: false}}\n"
            )
            assert ("removes none" in " ".join(node.call("dcm", "reload")["warnings"])) == warns, servers

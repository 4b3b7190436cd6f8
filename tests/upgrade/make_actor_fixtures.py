"""Record a node with labels, an owner's settings and a class that the cluster shares. See make_fixtures.py."""

import shutil
from contextlib import chdir, closing
from pathlib import Path

from covey.testing import Cluster
from upgrade.recording import archive_stopped_node, check_anonymous, record_keys, record_output, run, write_node_file

ZONE_DESCRIPTION = """\
covey: 5
controller: exec
classes:
  Zone:
    version: 1
    summary: A file in the directory `zones`.
    scope: cluster
    settle: 1s
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Target: {type: string, kind: persistent, writable: true, required: true, summary: One line.}
      Region: {type: string, kind: persistent, optional: true, create_only: true, summary: Where it is.}
    exec:
      get: [sh, -c, 'test ! -e "zones/$COVEY_KEY_Name" || sed s/^/Target=/ "zones/$COVEY_KEY_Name"']
      set: [sh, -c, 'echo "$COVEY_VALUE_Target" >"zones/$COVEY_KEY_Name"']
      undefine: [sh, -c, 'rm "zones/$COVEY_KEY_Name"']
"""

CLUSTER_FILE = """\
covey: 1
owner: web
controllers:
  exec: {options: {files: [flag.yaml, zone.yaml]}}
resources:
  www: {class: Zone, values: {Name: www, Target: front}}
  job: {class: Job, nodes: {role: web}, values: {Since: '2030-01-01T00:00:00Z', Keep: 3d}}
failover:
  web:
    nodes: {role: web}
    resources: [{class: Flag, key: web}]
    start_timeout: 2m
    kill: false
    fence: none
"""


def record_actor_state(target: Path) -> None:
    target.mkdir()
    with closing(Cluster(1, fresh=True)) as cluster, chdir(cluster.folder):
        node = cluster[1]
        write_node_file(node)
        node.file.write_text(node.file.read_text().replace("\nnode:\n", "\nnode:\n  labels: {role: web, rack: 01}\n"))
        Path("zone.yaml").write_text(ZONE_DESCRIPTION)
        Path("cluster.yaml").write_text(CLUSTER_FILE)
        Path("zones").mkdir()
        node.start()
        node.wait_ready()
        run(node, "cluster", "apply", "cluster.yaml", "--yes", "--wait")
        node.wait("web to run", lambda service: service["state"] == "running", ask=("failover", "why"), name="web")
        run(node, "publish", "app.deployed", "version=7")

        record_output(node, target / "class.json", "resource", "class", "Zone")
        record_output(node, target / "history.json", "cluster", "history", "--owner", "web")
        record_keys(node, target / "registry.json", "/declared", "/failover/", "/owners")
        (target / "cluster.yaml").write_text(run(node, "cluster", "dump", "--owner", "web"))
        assert node.stop() == 0
        shutil.copy(node.file, target)
        shutil.copy(node.state / "run" / "last", target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz", "zone.yaml", "zones")

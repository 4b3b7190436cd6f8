"""Record what a node keeps so that it can undo changes: of permissions, by removals and by a rollback.

This is a part of make_fixtures.py.
"""

import shutil
from contextlib import chdir, closing
from pathlib import Path

import yaml
from covey.testing import Cluster, Node
from upgrade.make_declared_fixtures import DAEMON_DIRECTORY, NOTE_DESCRIPTION, apply
from upgrade.recording import archive_stopped_node, check_anonymous, record_keys, record_output, run, write_node_file

DESCRIPTION = NOTE_DESCRIPTION.replace("covey: 4", "covey: 6").replace(
    "    key:", "    replace: remove_first\n    key:"
)

# The validation of `site` also runs after a change of `key`, and copies the file that says how to undo that change.
CLUSTER_FILE = f"""\
covey: 1
controllers:
  exec: {{options: {{files: [note.yaml]}}}}
resources:
  site:
    class: File
    values:
      Path: {DAEMON_DIRECTORY}/host/site
      Content: "site\\n"
      Validate: [sh, -c, 'cp "$COVEY_STATE/files/owed.json" "$COVEY_STATE/.."']
  key: {{class: File, nodes: {{role: web}}, values: {{Path: {DAEMON_DIRECTORY}/host/key, Mode: '0644'}}}}
  removed: {{class: File, values: {{Path: {DAEMON_DIRECTORY}/host/removed, Content: "ours\\n"}}}}
  data: {{class: File, values: {{Path: {DAEMON_DIRECTORY}/host/data, Content: "ours\\n"}}, drift: report}}
  deleted: {{class: File, values: {{Path: {DAEMON_DIRECTORY}/host/deleted, Content: "ours\\n"}}, drift: report}}
  adopted: {{class: Note, values: {{Name: adopted, Text: ours}}}}
"""


def prepare_host(node: Node) -> None:
    write_node_file(node)
    node.file.write_text(node.file.read_text().replace("\nnode:\n", "\nnode:\n  labels: {role: web}\n"))
    Path("note.yaml").write_text(DESCRIPTION)
    for path in map(Path, ("host/key", "host/removed", "notes/adopted")):
        path.parent.mkdir(exist_ok=True)
        path.write_text("theirs\n")
        path.chmod(0o644)


def change_and_roll_back(node: Node, target: Path) -> None:
    """Change a mode, remove two files, add the note `left`, and roll that back without `--undefine`."""
    content = yaml.safe_load(CLUSTER_FILE)
    apply(node, content, "--wait")
    content["resources"]["key"]["values"]["Mode"] = "0600"
    apply(node, content, "--wait")
    shutil.copy("owed.json", target)
    del content["resources"]["removed"], content["resources"]["deleted"]
    apply(node, content, "--prune", "--undefine", "--wait")
    content["resources"]["left"] = {"class": "Note", "values": {"Name": "left", "Text": "behind"}}
    apply(node, content, "--wait")
    run(node, "cluster", "rollback", "3", "--yes", "--wait")


def record_rollback(target: Path) -> None:
    target.mkdir()
    with closing(Cluster(1, fresh=True)) as cluster, chdir(cluster.folder):
        node = cluster[1]
        prepare_host(node)
        node.start()
        node.wait_ready()
        change_and_roll_back(node, target)
        record_output(node, target / "history.json", "cluster", "history")
        record_output(node, target / "class.json", "resource", "class", "Note")
        record_keys(node, target / "registry.json", "/declared")
        assert node.stop() == 0
        shutil.copy(node.file, target)
        shutil.copy(next(node.state.rglob("declared.journal")), target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz", "note.yaml", "host", "notes")

"""Record a node with unfinished work on declared resources, as a part of make_fixtures.py.

While the file `refuse` is in the node file's directory, no note can be removed and the action `Publish` fails.
"""

import json
import shutil
from contextlib import chdir, closing
from importlib.resources import files
from pathlib import Path
from subprocess import CalledProcessError
from typing import Any

import msgspec
import pytest
import yaml
from covey.controllers.schema.description import load_description
from covey.testing import Cluster, Node
from support.failover.devices import Devices
from support.waiting import block_until
from upgrade.recording import (
    archive_stopped_node,
    check_anonymous,
    record_keys,
    record_output,
    run,
    write_json,
    write_node_file,
)

DAEMON_DIRECTORY = "/proc/self/cwd"
"""Declared paths must be absolute. Below this one, they lead to the directory in which a test starts the daemon."""

NOTE_DESCRIPTION = """\
covey: 4
controller: exec
classes:
  Note:
    version: 1
    summary: A file in the directory `notes`.
    key: [Name]
    change_role: admin
    change_deadline: 2m
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Text: {type: string, kind: persistent, writable: true, required: true, summary: One line.}
      Tags: {type: [string], kind: persistent, optional: true, unordered: true, summary: Its tags.}
    actions:
      Publish: {summary: Append it to the file `published`., role: admin}
    exec:
      get: [sh, -c, 'test ! -e "notes/$COVEY_KEY_Name" || sed s/^/Text=/ "notes/$COVEY_KEY_Name"']
      set: [sh, -c, 'echo "$COVEY_VALUE_Text" >"notes/$COVEY_KEY_Name"']
      undefine: [sh, -c, 'test ! -e refuse && rm "notes/$COVEY_KEY_Name"']
      actions:
        Publish: [sh, -c, 'test ! -e refuse && cat "notes/$COVEY_KEY_Name" >>published']
"""

# The validation of `motd` and the check of `shopping` each copy the file that says how to undo the change in progress.
CLUSTER_FILE = f"""\
covey: 1
controllers:
  exec: {{options: {{files: [note.yaml]}}}}
applications:
  shop: {{users: [nobody], keys: [/app/shop/], locks: ['shop.*'], services: [shop], calls: [pay], topics: ['shop.*']}}
fencing:
  bmc:
    nodes: {{n1: 4}}
    agent: fence_test
    parameters: {{ip: bmc, password: {{file: {DAEMON_DIRECTORY}/host/password}}}}
    level: 2
    after: 5s
    timeout: 30s
    monitor: 1h
resources:
  motd:
    class: File
    values:
      Path: {DAEMON_DIRECTORY}/host/motd
      Content: "first\\n"
      Mode: '0664'
      Validate: [sh, -c, 'cp "$COVEY_STATE/files/owed.json" "$COVEY_STATE/.."']
  upstreams:
    class: File
    values:
      Path: {DAEMON_DIRECTORY}/host/upstreams.conf
      Template: "{{{{ node.name }}}}:{{{{ port }}}} {{{{ password }}}}\\n"
      Variables: {{port: 8080, password: {{file: {DAEMON_DIRECTORY}/host/password}}}}
  job: {{class: Job, values: {{Since: '2030-01-01T00:00:00Z', Keep: 90}}, drift: report}}
  old: {{class: Note, values: {{Name: old, Text: obsolete}}}}
  news:
    class: Note
    values: {{Name: news, Text: headline}}
    on_change: [{{class: Note, key: news, action: Publish}}]
  shopping:
    class: Note
    values: {{Name: shopping, Text: milk}}
    after: [motd]
    rollout:
      at_once: 1
      timeout: 2m
      check: [sh, -c, 'cd "$COVEY_STATE/.." && cp n1/*/declared.journal . && grep -q milk notes/shopping']
conditions:
  sent: {{class: Job, event: 'Keep > 1s', responses: [page]}}
  silenced: {{class: Job, event: 'Keep > 1d', responses: [page]}}
responses:
  page: {{command: [sh, -c, 'echo "$COVEY_CONDITION $COVEY_WHAT" >>"$COVEY_STATE/../pages"'], 'on': both}}
"""

PREFIXES = ("/declared", "/content/", "/silences/", "/cluster/applications/", "/failover/devices/", "/features/")
HOST_FILES = ("note.yaml", "fence_test", "host", "notes", "refuse", "pages")


def prepare_host(node: Node) -> None:
    directory = node.file.parent
    write_node_file(node)
    Devices(directory)
    node.environment["PATH"] += f":{directory}"
    (directory / "note.yaml").write_text(NOTE_DESCRIPTION)
    (directory / "notes").mkdir()
    (directory / "host").mkdir()
    (directory / "host/motd").write_text("original\n")
    (directory / "host/password").touch(0o600)
    (directory / "host/password").write_text("throwaway\n")


def apply(node: Node, content: Any, *options: str) -> None:
    node.file.with_name("cluster.yaml").write_text(json.dumps(content))
    run(node, "cluster", "apply", "cluster.yaml", "--yes", *options)


def leave_unfinished_work(node: Node) -> None:
    """Leave saved copies of all three kinds, a pending removal, a parked rollout, an owed action and a silence."""
    directory, content = node.file.parent, yaml.safe_load(CLUSTER_FILE)
    apply(node, content, "--wait")
    (directory / "host/motd").write_text("edited\n")
    block_until(lambda: (directory / "host/motd").read_text() == "first\n", "the correction")
    content["resources"]["motd"]["values"]["Content"] = "second\n"
    apply(node, content, "--wait")

    (directory / "refuse").touch()
    del content["resources"]["old"]
    with pytest.raises(CalledProcessError):  # The settings are stored, and the removal stays pending.
        apply(node, content, "--prune", "--undefine", "--allow-irreversible")
    content["resources"]["shopping"]["values"]["Text"] = "beer"
    apply(node, content, "--no-wait", "--allow-irreversible")  # It also attempts the removal again.
    node.wait("the halt", lambda status: status["state"] == "halted", ask=("resources", "rollout_status"))
    block_until(lambda: (directory / "notes/shopping").read_text() == "milk\n", "the previous value")
    other = {"class": "Note", "values": {"Name": "other", "Text": "unrelated"}}
    apply(
        node, {"covey": 1, "resources": {"other": other}}, "--wait", "--allow-irreversible"
    )  # This parks what has failed.
    run(node, "resource", "set", "Note", "news", "Text=rumour")
    block_until(lambda: b"Publish" in next(node.state.rglob("declared.journal")).read_bytes(), "the owed action")
    block_until(lambda: (directory / "notes/news").read_text() == "headline\n", "the correction")

    run(node, "condition", "silence", "silenced", "--node", "n1", "--for", "30d", "--reason", "planned")
    block_until(lambda: any(path.read_text() != "[]" for path in node.state.glob("sent-alerts/*.json")), "the alert")


def record_description(target: Path) -> None:
    """Save a description with the types and keys of format 4 that `Note` lacks, and how the release read it."""
    (target / "file.yaml").write_text(files("covey.controllers.builtin.file").joinpath("file.yaml").read_text())
    write_json(target / "file.json", msgspec.to_builtins(load_description(target / "file.yaml").classes))


def record_hold(node: Node, target: Path) -> None:
    """Restore the stopped node's backup with a hold, and archive the result."""
    shutil.rmtree(node.state)
    shutil.copy(target / "registry.backup", node.file.parent)
    run(node, "registry", "restore", "registry.backup", "--node", node.file.name, "--hold", "--yes")
    node.start()
    node.wait_online()
    record_keys(node, target / "hold.json", "/hold")
    assert node.stop() == 0
    archive_stopped_node(node, target / "held-state.tar.gz", *HOST_FILES)


def record_declared_state(target: Path) -> None:
    target.mkdir()
    record_description(target)
    with closing(Cluster(1, fresh=True)) as cluster, chdir(cluster.folder):
        node = cluster[1]
        prepare_host(node)
        node.start()
        node.wait_online()
        node.wait_discovered()
        try:
            leave_unfinished_work(node)
        finally:
            cluster.show()
        record_output(node, target / "rollout.json", "cluster", "rollout", "status")
        record_output(node, target / "class.json", "resource", "class", "Note")
        record_keys(node, target / "registry.json", *PREFIXES)
        (target / "cluster.yaml").write_text(run(node, "cluster", "dump"))
        run(node, "registry", "backup", target / "registry.backup")
        assert node.stop() == 0
        shutil.copy(node.file, target)
        for name in ("owed.json", "declared.journal"):
            shutil.copy(node.file.with_name(name), target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz", *HOST_FILES)
        record_hold(node, target)

"""`covey support-bundle` on real daemons, as a cluster with planted secrets breaks step by step."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.testing import Cluster, Node
from support.nodes.bundles import OpenedBundle
from support.nodes.fake_packages import put_package
from support.nodes.isolation import isolate_components
from support.waiting import block_until

pytestmark = pytest.mark.cluster

NOBODY = 65534
KINDS = "option env attribute argument parameter url header command app quoted job"
PLANTED = {kind: f"Zq7{kind}-canary-{kind[::-1]}" for kind in KINDS.split()}

DESCRIPTION = """\
covey: 1
controller: vault
classes:
  Vault:
    version: 1
    summary: For tests.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Which one.}
      Pin: {type: string, kind: persistent, writable: true, sensitive: true, summary: Opens it.}
    actions:
      Leak:
        summary: Log, print and raise all that it knows.
        arguments: {Pin: {type: string, sensitive: true}, Note: {type: string}}
      Crash: {summary: End the process.}
"""
CODE = """\
import logging, os
import covey
from pydantic import BaseModel


class Options(BaseModel):
    word: covey.Secret
    plain: str


class Vault(covey.Controller):
    description = "vault.yaml"
    options: Options
    pin = ""

    def discover(self):
        yield covey.Found("Vault", key={"Name": "v"})

    def set(self, resource, values):
        self.pin = values["Pin"]

    @covey.action("Vault", "Leak")
    def leak(self, resource, *, Pin, Note):
        text = f"leaking {self.options.word.get_secret_value()} {self.options.plain} {self.pin} {Pin} {Note}"
        logging.getLogger("vault").warning(text)
        print(text, Note.encode().hex(), flush=True)
        raise ValueError(text)

    @covey.action("Vault", "Crash")
    def crash(self, resource):
        os._exit(3)
"""
AGENT = """\
#!/bin/sh
[ "$1" = meta-data ] || { echo "ocf-exit-reason:cannot use $OCF_RESKEY_dsn" >&2; exit 1; }
echo '<resource-agent name="Db"><parameters><parameter name="dsn"><content type="string"/></parameter></parameters>
<actions><action name="start" timeout="20s"/><action name="stop" timeout="20s"/><action name="monitor" timeout="20s"/>
</actions></resource-agent>'
"""
CLUSTER_FILE = """\
covey: 1
conditions:
  up: {class: Host, event: 'Uptime > 1s', responses: [run]}
responses:
  run: {command: [/bin/sh, -c, 'echo "rejected $0" >&2; exit 1', %(command)s]}
  post: {webhook: {url: 'http://127.0.0.1:9/%(url)s', headers: {X-Key: %(header)s}}}
failover:
  db: {resources: [{class: OcfTestDb, key: db}], nodes: [n1], fence: none}
"""
AS_NOBODY = f"""\
import contextlib, os, sys
from covey.cli.root import root

# The first run loads the modules, which the other user may be unable to read.
with contextlib.suppress(SystemExit):
    root.main(["support-bundle", sys.argv[1] + "/root.tar.gz"])
import covey.cli.diagnostics.log
os.setgroups([])
os.setgid({NOBODY})
os.setuid({NOBODY})
root.main(["support-bundle", sys.argv[1] + "/out.tar.gz"])
"""


def start_cluster(nodes: Callable[..., Cluster], directory: Path) -> Cluster:
    files = {"covey_vault/__init__.py": CODE, "covey_vault/vault.yaml": DESCRIPTION}
    put_package(directory, "covey-vault", files, {"vault": "covey_vault:Vault"})
    agent = directory / "ocf/resource.d/test/Db"
    agent.parent.mkdir(parents=True)
    agent.write_text(AGENT)
    agent.chmod(0o755)
    environment = {"PYTHONPATH": str(directory), "PLANTED": PLANTED["env"]}
    cluster = nodes(2, environment=environment, hardware=True, mode="curve", servers=2)
    (cluster.folder / "word").write_text(PLANTED["option"])
    (cluster.folder / "word").chmod(0o600)
    agents = {"db": {"agent": "ocf:test:Db", "parameters": {"dsn": PLANTED["parameter"]}}}
    controllers = {
        "vault": {"options": {"word": {"file": "word"}, "plain": "${env:PLANTED}"}},
        "ocf": {"options": {"root": str(directory / "ocf"), "agents": agents}},
    }
    controllers |= {name: {"enabled": False} for name in ("adapter", "filesystem", "network", "process", "service")}
    isolate_components(cluster[1])
    for node in cluster:
        node.file.write_text(f"{node.file.read_text()}controllers: {json.dumps(controllers)}\n")
    cluster.up()
    return cluster


def plant(cluster: Cluster, directory: Path) -> list[str]:
    """Get the planted values into the traffic and logs of both nodes, and return them with the generated secrets."""
    (directory / "cluster.yaml").write_text(CLUSTER_FILE % PLANTED)
    applied = cluster[1].covey("cluster", "apply", str(directory / "cluster.yaml"))
    assert applied.code == 0, applied
    cluster[1].call("registry", "put", key="/app/large", value=[PLANTED["app"]] * 1000)  # It is sent compressed.
    added = cluster[2].covey("queue", "put", "mail", PLANTED["job"], "--header", f"tenant={PLANTED['job']}")
    assert added.code == 0, added
    secrets = list(PLANTED.values())
    for node in cluster:
        assert node.covey("resource", "set", "Vault", "v", f"Pin={PLANTED['attribute']}", "--node", node.name).code == 0
        arguments = f"Pin={PLANTED['argument']}", f"Note={PLANTED['app']}", "--node", node.name
        assert PLANTED["app"] in node.covey("resource", "run", "Vault", "v", "Leak", *arguments).err
        valid = node.file.read_text()
        node.file.write_text(f"{valid}pin: {PLANTED['quoted']}: x\n")
        assert PLANTED["quoted"] in node.covey("reload").err
        node.file.write_text(valid)
        secrets += [node.prepared()["token"], *re.findall(r"secret: (\w+)", node.key.read_text())]
    assert len(secrets) == len(PLANTED) + 4
    cluster[1].covey("resource", "run", "Vault", "v", "Crash", "--node", "n1")
    log, guard_log = cluster[1].state / "dcm/logs/node.log", cluster[1].state / "failover/guard.log"
    block_until(
        lambda: all(PLANTED[kind] in log.read_text() for kind in ("env", "app", "command", "quoted")), "the log"
    )
    block_until(lambda: guard_log.exists() and PLANTED["parameter"] in guard_log.read_text(), "the agent's error")
    block_until(lambda: list(cluster[1].state.glob("*/core/*.json")), "the crash record")
    cluster[2].wait("the service's history", bool, ask=("failover", "history"))
    return secrets


@pytest.mark.logs_traceback("ValueError: leaking ")
def test_a_bundle_has_what_can_be_reached_and_no_planted_value(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    cluster = start_cluster(nodes, tmp_path)
    secrets = plant(cluster, tmp_path)
    first, second = cluster

    def collect(node: Node, name: str, *options: str) -> OpenedBundle:
        result = node.covey("support-bundle", str(tmp_path / name), *options, "-o", "json")
        assert result.code == 0, result
        return OpenedBundle(tmp_path / name)

    healthy = collect(second, "healthy.tar.gz")
    assert healthy.find(secrets) == []
    assert (healthy.missing, healthy.manifest["not_searched_for"]) == ({}, [])
    assert healthy["cluster/cluster-status.json"]["data"]["quorate"]
    assert healthy["cluster/cluster-file.json"]["responses"]["run"]["command"][:2] == ["/bin/sh", "<redacted>"]
    assert {each["service"] for each in healthy["cluster/failover-history.json"]} == {"db"}
    assert healthy["nodes/1/config.json"]["controllers"]["vault"]["options"]["plain"] == "<redacted> from $PLANTED"
    assert healthy["nodes/1/node-show.json"]["data"]["name"] == "n1"
    assert [each["name"] for each in healthy["nodes/1/crashes.json"]] == ["controller:vault"]
    assert b"exit code 1" in healthy.members["nodes/1/failover-guard-log.json"]
    assert b"error[config.syntax]" in healthy.members["nodes/2/node-log.json"]
    (tmp_path / "traffic.pcapng").write_bytes(healthy.members["traffic.pcapng"])
    shown = first.covey("tap", "read", str(tmp_path / "traffic.pcapng"), "--topic", "resources.run", "-o", "json")
    assert {json.loads(line).get("node") for line in shown.out.splitlines()} >= {1, 2}

    with_output = collect(second, "output.tar.gz", "--include-output")
    assert with_output.find(secrets) == []
    assert b"leaking <redacted>" in with_output.members["nodes/1/node-log.json"]
    with_values = collect(second, "values.tar.gz", "--include-app-values")
    assert with_values.find(secrets) == [(PLANTED["app"], "cluster/app-values.json")]

    frozen = list(second.processes())
    try:
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        first.wait("the loss of quorum", lambda status: not status["quorate"])
        no_quorum = collect(first, "frozen.tar.gz")
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)
    assert no_quorum.find(secrets) == []
    assert "nodes/2/" in no_quorum.missing
    assert not no_quorum["cluster/cluster-status.json"]["data"]["quorate"]
    assert {"cluster/doctor.json", "nodes/1/node-log.json", "traffic.pcapng"} <= no_quorum.members.keys()

    first.kill()
    del first.environment["PLANTED"]  # An administrator's shell does not have the daemon's variables.
    stopped = collect(first, "stopped.tar.gz")
    assert stopped.find(secrets) == []
    assert "cluster/" in stopped.missing
    assert "doctor.no_daemon" in [finding["code"] for finding in stopped["nodes/local/doctor.json"]]
    for name in ("node-log", "audit-log", "boot-log", "crashes", "failover-guard-log"):
        assert stopped[f"nodes/local/{name}.json"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_user_without_a_role_gets_status_but_no_traffic_or_logs(reusable: Callable[[int, str], Cluster]) -> None:
    node = reusable(1, "inline")[1]
    node.state.parent.chmod(0o711)
    directory = node.state.with_name("nobody")
    directory.mkdir()
    os.chown(directory, NOBODY, NOBODY)

    command = [sys.executable, "-Pc", AS_NOBODY, str(directory)]
    subprocess.run(command, env=node.environment, check=True)
    bundle = OpenedBundle(directory / "out.tar.gz")
    assert bundle["cluster/cluster-status.json"]["data"]["quorate"]
    assert "bus.denied" in bundle.missing["traffic.pcapng, node 1"]
    assert "bus.denied" in bundle.missing["cluster/cluster-file.json"]
    assert "Permission denied" in bundle.missing["nodes/1/node-log.json"]

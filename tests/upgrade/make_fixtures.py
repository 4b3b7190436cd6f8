"""Write the files that the files test_released_*.py open. Run it with the interpreter of a release:

    PYTHONPATH=tests .venv/release-4ec2c47/bin/python tests/upgrade/make_fixtures.py tests/upgrade/fixtures/4ec2c47

It needs etcd and PostgreSQL, and pytest and Celery in that environment. make_journal_fixtures.py and
make_removal_fixtures.py are run separately. The nodes have generated identities and no controllers for hardware, so
that no host data is stored. Their keys, passwords and secrets are throwaway values that protect nothing.
"""

import asyncio
import gzip
import json
import os
import shutil
import socket
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import covey
import msgspec
from covey.cli.node.systemd_unit import render_packaged_unit
from covey.components.dcm.enrolment.messages import make_hello
from covey.config.cluster_secret import read_secrets
from covey.testing import Cluster, Node
from support.nodes.backup_package import KEY, SECOND
from support.registry.etcd import running_etcd
from upgrade.make_actor_fixtures import record_actor_state
from upgrade.make_blocked_fixtures import record_blocked_service
from upgrade.make_celery_fixtures import record_celery
from upgrade.make_declared_fixtures import record_declared_state
from upgrade.make_queue_fixtures import record_format_3, record_queues
from upgrade.make_reference_fixtures import record_references
from upgrade.make_replicated_fixtures import record_replicated_service
from upgrade.make_retained_fixtures import record_retained_events
from upgrade.make_rollback_fixtures import record_rollback
from upgrade.make_stream_fixtures import record_stream
from upgrade.recording import (
    archive_stopped_node,
    check_anonymous,
    record_keys,
    record_output,
    recording_guard_protocol,
    run,
    write_node_file,
)

VALUES = {"text": "grüße, 世界", "word": "no", "nested": {"list": [1, 2.5, None, True]}, "deleted": 0}

SCHEDULE_DIRECTORY = Path("/var/tmp/covey-backups")
"""A backup contains the path of its schedule, which must therefore say nothing about this host."""

# Nobody can create a directory in /proc, so a node that starts from these files writes no backup outside its test.
# The response `deliver` fails, and so stays pending, until the state directory has an `outbox`.
CLUSTER_FILE = """\
covey: 1
controllers:
  exec: {options: {files: [flag.yaml]}}
resources:
  job: {class: Job, nodes: [n1], values: {Since: '2030-01-01T00:00:00Z', Keep: 3d}}
backups:
  nightly: {directory: /proc/covey-backups, every: 12h, keep: 3}
networks:
  fast: {priorities: {registry: 3}}
subnets:
  front: {prefix: 192.0.2.0/24, network: fast}
conditions:
  kept: {class: Job, event: 'Keep > 1d', responses: [note, deliver]}
  quorate: {class: NodeHealth, event: Quorate, responses: [deliver]}
responses:
  note: {log: warning}
  deliver:
    command: [sh, -c, 'cd "$COVEY_STATE/outbox" 2>/dev/null && echo "$COVEY_ID" >>"$COVEY_CONDITION"']
    retry_for: 7d
  pager:
    webhook:
      url: {file: /proc/covey-pager.url}
      headers: {X-Team: storage}
      body: {text: '{message}'}
      escape: html
    on: both
    repeat: 4h
failover:
  web:
    resources: [{class: Flag, key: web}, {class: Flag, key: query, check_only: true}]
    requires: [{class: Flag, key: link, when: Running}]
    failures: 5
    kill: false
    fence: none
  batch:
    resources: [{class: Flag, key: batch}]
    fence: none
  db:
    nodes: [n1]
    resources: [{class: Flag, key: db, running: Running}]
    stop_timeout: 5s
    lease: 15s
    monitor: 1s
    restarts: 1
    failure_window: 1h
    failback: true
    fence: ['true', '{node}']
    fence_timeout: 30s
"""


def has_failed_delivery(condition: Any) -> bool:
    return any(record["failures"] for record in condition["records"])


def start_and_fill(node: Node) -> None:
    """Store one object of each kind. The service `web` is left running, `db` paused and `batch` stopped."""
    node.start()
    node.wait_online()
    node.wait_discovered()
    for name, value in VALUES.items():
        node.call("registry", "put", key=f"/app/site/{name}", value=value)
    run(node, "registry", "put", "/app/leased", "yes", "--ttl", "1h")
    run(node, "resource", "set", "Job", KEY, "Keep=3d", "Labels=a=1")
    run(node, "network", "define", "fast")  # This is version 1 of the settings.
    for name in ("link", "query"):
        (node.state / f"{name}.flag").touch()
    node.file.with_name("cluster.yaml").write_text(CLUSTER_FILE)
    run(node, "cluster", "apply", "cluster.yaml", "--yes")
    for name in ("web", "db", "batch"):
        node.wait(f"{name} to run", lambda service: service["state"] == "running", ask=("failover", "why"), name=name)
    run(node, "failover", "stop", "batch")
    run(node, "failover", "pause", "db")
    node.wait("the pause", lambda item: item["value"].get("unguarded"), ask=("registry", "get"),
              key="/failover/state/db")  # fmt: skip


def record_pending_responses(node: Node, file: Path) -> None:
    """Wait until the response to each condition has failed, and save the times of their transitions."""
    times = {}
    for name in ("kept", "quorate"):
        shown = node.wait(f"the alert {name}", has_failed_delivery, ask=("resources", "condition_show"), name=name)
        times[name] = shown["records"][0]["last"][0]["at"]
    file.write_text(json.dumps(times, indent=2) + "\n")


def record_guard_file(node: Node, file: Path) -> None:
    """Save what the guard remembers about the service `web`."""
    text = node.file.with_name("guard").joinpath("web.started").read_text()
    record = json.loads(text.replace(str(node.file.parent), "/etc/covey")) | {"boot_id": "boot"}
    file.write_text(json.dumps(record) + "\n")


async def write_until_snapshot(node: Node) -> None:
    async with node.connect() as bus:
        while not any(node.state.rglob("snapshot-*")):
            await bus.call("registry", "put", key="/app/large", value="x" * 70_000)


async def record_log_tail(node: Node, file: Path) -> None:
    rule = 'topic =~ "app.*" || topic == "registry.delete"'
    tap = asyncio.create_task(asyncio.to_thread(run, node, "tap", rule, "--write", file, "--for", "3s"))
    await asyncio.to_thread(node.wait, "the recording to start", lambda _: file.exists())
    async with node.connect() as bus:
        with covey.headers({"tenant": "acme"}):
            await bus.call("registry", "delete", key="/app/site/deleted")
            await bus.publish("app.deployed", {"version": 7})
        await bus.call("registry", "put", key="/app/site/last", value=42)
    await tap


def record_enrolment(node: Node, file: Path) -> None:
    """Save an applicant's first datagram and the server's response."""
    secrets = read_secrets(node.file.with_name("cluster.secret"))
    request = msgspec.msgpack.encode(make_hello(secrets, os.urandom(32).hex(), os.urandom(16)))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(30)
        udp.sendto(request, (node.address.partition(":")[0], node.port + 1))
        file.write_text(json.dumps({"hello": request.hex(), "greeting": udp.recv(4096).hex()}, indent=2) + "\n")


def record_embedded_engine(target: Path) -> None:
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        with recording_guard_protocol(node, target):
            start_and_fill(node)
            record_pending_responses(node, target / "pending.json")
            run(node, "registry", "quota", "2GiB")
            asyncio.run(write_until_snapshot(node))
            run(node, "registry", "put", "/app/leased-later", "yes", "--ttl", "1h")
            asyncio.run(record_log_tail(node, target / "recording.pcapng"))
            record_enrolment(node, target / "enrolment.json")
            run(node, "registry", "export", target / "export.yaml", "--prefix", "/app/site/")
            run(node, "registry", "backup", target / "registry.backup")
            run(node, "registry", "backup", target / "stale-102.backup", "--consistency", "stale")
            record_output(node, target / "history.json", "cluster", "history")
            record_output(node, target / "history-diff.json", "cluster", "diff", "1", "2")
            record_guard_file(node, target / "guard-record.json")
            (target / "cluster.yaml").write_text(run(node, "cluster", "dump"))
            record_keys(node, target / "failover.json", "/failover/")
            (target / "description.yaml").write_text(SECOND)
            record_output(node, target / "class.json", "resource", "class", "Job")
            record_output(node, target / "class-3.json", "resource", "class", "Flag")
            assert node.stop() == 0
        shutil.copy(node.file, target)
        check_anonymous(node, *target.iterdir())
        archive_stopped_node(node, target / "state.tar.gz")


def record_backups_without_leases(target: Path) -> None:
    """Save a stale and a scheduled backup of a registry that is still in its first format."""
    with closing(Cluster(1)) as cluster, ExitStack() as cleanup:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_online()
        node.wait_discovered()
        for name, value in (VALUES | {"last": 42}).items():
            node.call("registry", "put", key=f"/app/site/{name}", value=value)
        node.call("registry", "delete", key="/app/site/deleted")
        run(node, "registry", "backup", target / "stale-101.backup", "--consistency", "stale")

        SCHEDULE_DIRECTORY.mkdir(mode=0o700)
        cleanup.callback(shutil.rmtree, SCHEDULE_DIRECTORY)
        node.file.with_name("cluster.yaml").write_text(
            f"covey: 1\nbackups: {{nightly: {{directory: {SCHEDULE_DIRECTORY}}}}}\n"
        )
        run(node, "cluster", "apply", "cluster.yaml", "--yes")
        node.wait("the scheduled backup", lambda _: any(SCHEDULE_DIRECTORY.glob("*.backup")))
        assert node.stop() == 0
        shutil.copytree(SCHEDULE_DIRECTORY, target / "scheduled")
        check_anonymous(node, target / "stale-101.backup", *(target / "scheduled").iterdir())


def record_etcd_engine(target: Path) -> None:
    with running_etcd() as etcd, closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        shutil.copy(node.file, target / "etcd-n1.yaml")
        etcd.configure(cluster)
        start_and_fill(node)
        record_pending_responses(node, target / "etcd-pending.json")
        node.call("registry", "delete", key="/app/site/deleted")
        node.call("registry", "put", key="/app/site/last", value=42)
        assert node.stop() == 0
        snapshot = node.file.with_name("etcd.snapshot")
        etcd.ctl("snapshot", "save", str(snapshot))
        check_anonymous(node, snapshot)
        (target / "etcd.snapshot.gz").write_bytes(gzip.compress(snapshot.read_bytes(), mtime=0))
        archive_stopped_node(node, target / "etcd-state.tar.gz")


if __name__ == "__main__":
    directory = Path(sys.argv[1]).absolute()
    directory.mkdir(parents=True)
    record_embedded_engine(directory)
    record_backups_without_leases(directory)
    record_etcd_engine(directory)
    record_declared_state(directory / "declared")
    record_actor_state(directory / "actor")
    record_rollback(directory / "rollback")
    record_queues(directory / "queues")
    record_format_3(directory / "queues" / "format-3.backup")
    record_references(directory / "references")
    record_celery(directory / "celery.backup")
    record_retained_events(directory / "retained")
    record_replicated_service(directory / "replicated")
    record_blocked_service(directory / "blocked.json")
    record_stream(directory / "stream.json")
    (directory / "covey.service").write_text(render_packaged_unit())

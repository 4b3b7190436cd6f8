"""Write the files that test_released_files.py opens. Run it with the interpreter of a release:

    PYTHONPATH=tests .venv/release-60d644b/bin/python tests/upgrade/make_fixtures.py tests/upgrade/fixtures/60d644b

It needs etcd, and pytest in that environment. The nodes have generated identities and no controllers for hardware, so
that no host data is stored. Their keys and the cluster secret are throwaway values that protect nothing.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
from covey.cli.node.systemd_unit import render_packaged_unit
from covey.components.dcm.enrolment.messages import make_hello
from covey.config.cluster_secret import read_secrets
from covey.testing import Cluster, Node
from support.nodes.backup_package import KEY, SECOND, put_backup
from support.registry.etcd import running_etcd

HARDWARE_CONTROLLERS = ("adapter", "filesystem", "host", "network", "process", "service")
VALUES = {"text": "grüße, 世界", "word": "no", "nested": {"list": [1, 2.5, None, True]}, "deleted": 0}

SCHEDULE_DIRECTORY = Path("/var/tmp/covey-backups")
"""A backup contains the path of its schedule, which must therefore say nothing about this host."""

FLAG_DESCRIPTION = """\
covey: 3
controller: exec
classes:
  Flag:
    version: 1
    summary: A file in the state directory.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Running: {type: bool, kind: dynamic, summary: Whether it exists.}
      Starts: {type: uint64, kind: dynamic, counter: true, summary: How often it was created.}
    actions:
      Start: {summary: Create it.}
      Stop: {summary: Remove it.}
    exec:
      resources: [{Name: web}, {Name: db}, {Name: batch}, {Name: link}, {Name: query}]
      command:
        - sh
        - -c
        - echo Starts=7; test -e "$COVEY_STATE/$COVEY_KEY_Name.flag" && echo Running=1 || echo Running=0
      actions:
        Start: [sh, -c, 'touch "$COVEY_STATE/$COVEY_KEY_Name.flag"']
        Stop: [sh, -c, 'rm -f "$COVEY_STATE/$COVEY_KEY_Name.flag"']
"""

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
  batch:
    resources: [{class: Flag, key: batch}]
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


def run(node: Node, *words: object) -> str:
    """Run a command in the directory of the node file, so that the audit log has no absolute paths."""
    command = [sys.executable, "-Pm", "covey.cli", *map(str, words)]
    return subprocess.check_output(command, cwd=node.file.parent, env=node.environment, text=True)


def write_node_file(node: Node) -> None:
    """Write a node file that bootstraps the cluster `lab` from a secret."""
    node.key.unlink()
    node.file.unlink()
    run(node, "node", "init", node.file, "--name", "n1", "--adapter", node.adapters[0], "--port", node.port,
        "--state", node.state)  # fmt: skip
    run(node, "cluster", "secret", "new", node.file.with_name("cluster.secret"))
    text = node.file.read_text().replace("identity: machine-id", "identity: generated ")
    text += f"cluster: {{name: lab, servers: ['{node.address}'], secret: {{file: cluster.secret}}}}\n"
    text += "controllers:\n" + "".join(f"  {name}: {{enabled: false}}\n" for name in HARDWARE_CONTROLLERS)
    node.file.write_text(text.replace(str(node.state), "./n1"))
    node.file.with_name("flag.yaml").write_text(FLAG_DESCRIPTION)
    put_backup(node.file.with_name("site"), SECOND)
    node.environment["PYTHONPATH"] = str(node.file.with_name("site"))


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


def record_output(node: Node, file: Path, *words: str) -> None:
    file.write_text(json.dumps(json.loads(run(node, *words, "-o", "json"))["data"], indent=2) + "\n")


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


@contextmanager
def recording_guard_protocol(node: Node, target: Path) -> Iterator[None]:
    """Run the node's guard in another directory, and save the distinct lines that are relayed to and from it."""
    guard_directory = node.file.with_name("guard")
    guard_directory.mkdir()
    (node.state / "failover").mkdir(parents=True, mode=0o700)
    node.state.chmod(0o755)
    lines: dict[str, list[bytes]] = {"guard-commands.jsonl": [], "guard-reports.jsonl": []}

    async def copy_lines(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, name: str) -> None:
        with closing(writer), suppress(ConnectionError):
            async for line in reader:
                lines[name].append(line)
                writer.write(line)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        command = (sys.executable, "-P", "-m", "covey.components.failover.guard", guard_directory)
        await (await asyncio.create_subprocess_exec(*command, env=node.environment)).wait()
        while not (guard_directory / "sock").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        guard_reader, guard_writer = await asyncio.open_unix_connection(guard_directory / "sock")
        await asyncio.gather(
            copy_lines(reader, guard_writer, "guard-commands.jsonl"),
            copy_lines(guard_reader, writer, "guard-reports.jsonl"),
        )

    loop = asyncio.new_event_loop()
    loop.run_until_complete(asyncio.start_unix_server(relay, node.state / "failover" / "sock"))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    yield
    for name, relayed in lines.items():
        (target / name).write_bytes(b"".join(dict.fromkeys(relayed)).replace(bytes(node.file.parent), b"/etc/covey"))


def check_anonymous(node: Node, *paths: Path) -> None:
    for path in paths:
        for private in (node.file.parent.name, sys.prefix, os.path.realpath(sys.prefix), str(Path.cwd())):
            assert path.is_dir() or private.encode() not in path.read_bytes(), f"{path} contains {private}"


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def archive_stopped_node(node: Node, file: Path) -> None:
    """Archive the state directory, and the files that the node file names."""
    for name in ("run", "failover"):
        shutil.rmtree(node.state / name)
    for name in ("node.log", "boot.log"):
        (node.state / "dcm" / "logs" / name).unlink()
    check_anonymous(node, *node.state.rglob("*"))
    with tarfile.open(file, "w:gz") as archive:
        for name in (node.state.name, node.key.name, "cluster.secret", "flag.yaml"):
            archive.add(node.file.with_name(name), name, filter=without_owner)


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
            failover_items = node.call("registry", "ls", prefix="/failover/")["items"]
            failover_values = {item["key"]: item["value"] for item in failover_items}
            (target / "failover.json").write_text(json.dumps(failover_values, indent=2) + "\n")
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
    (directory / "covey.service").write_text(render_packaged_unit())

"""What the scripts that record a release's fixtures share. It runs with the interpreter of that release."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from covey.testing import Node
from support.nodes.backup_package import SECOND, put_backup

HARDWARE_CONTROLLERS = ("adapter", "filesystem", "host", "network", "process", "service")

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


def write_json(file: Path, value: Any) -> None:
    file.write_text(json.dumps(value, indent=2) + "\n")


def record_output(node: Node, file: Path, *words: str) -> None:
    write_json(file, json.loads(run(node, *words, "-o", "json"))["data"])


def record_keys(node: Node, file: Path, *prefixes: str) -> None:
    """Save the registry's values under these prefixes, by key."""
    items = [item for prefix in prefixes for item in node.call("registry", "ls", prefix=prefix)["items"]]
    write_json(file, {item["key"]: item["value"] for item in items})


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
        command = (sys.executable, "-P", "-m", "covey.components.management.failover.guard", guard_directory)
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


def archive_stopped_node(node: Node, file: Path, *other_names: str) -> None:
    """Archive the state directory, the files that the node file names, and others from its directory."""
    for name in ("run", "failover"):
        shutil.rmtree(node.state / name, ignore_errors=True)
    for name in ("node.log", "boot.log"):
        (node.state / "dcm" / "logs" / name).unlink()
    check_anonymous(node, *node.state.rglob("*"))
    with tarfile.open(file, "w:gz") as archive:
        for name in (node.state.name, node.key.name, "cluster.secret", "flag.yaml", *other_names):
            archive.add(node.file.with_name(name), name, filter=without_owner)

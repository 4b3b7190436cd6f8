"""Nodes with the `exec` class Flag, whose resources are files, and a journal of their starts and stops."""

import asyncio
import fcntl
import json
import os
import re
import signal
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
from covey.bus.threads import run_on_daemon_thread
from covey.components.management.failover.host.processes import find_processes, kill_processes, service_cgroup
from covey.testing import Cluster, HostedCluster, Node

from support.waiting import block_until

CLASS = """\
covey: 1
controller: exec
classes:
  Flag:
    version: 1
    summary: A file.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Running: {type: bool, kind: dynamic, summary: Whether it exists.}
    actions:
      Start: {summary: Create it.}
      Stop: {summary: Remove it.}
    exec:
      resources: [{Name: a}, {Name: b}, {Name: link}, {Name: query}]
      timeout: 60s
      command: [sh, -c, 'test -e "on/$COVEY_NODE_NAME.$COVEY_KEY_Name" && echo Running=1 || echo Running=0']
      actions:
        Start: [sh, flag.sh, start, touch]
        Stop: [sh, flag.sh, stop, rm -f]
"""

SCRIPT = """\
flag=$COVEY_NODE_NAME.$COVEY_KEY_Name
if [ -e "refuse-$1.$flag" ]; then echo "it is stuck" >&2; exit 1; fi
while [ -e "delay-$1.$flag" ]; do sleep 0.1; done
$2 "on/$flag" && echo "$1 $flag" >>journal
"""


class FlagResources:
    """The files of the resources Flag a, b, link and query, and waits for a service that consists of them."""

    cluster: Cluster | HostedCluster

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (self.folder / "on").mkdir()
        (self.folder / "journal").touch()
        (self.folder / "flag.yaml").write_text(CLASS)
        (self.folder / "flag.sh").write_text(SCRIPT)

    def file(self, name: str = "web", /, **settings: Any) -> str:
        """Write a definition of a service, and return its path."""
        web = {"resources": [{"class": "Flag", "key": key} for key in "ab"], "fence": "none", **settings}
        (self.folder / "web.yaml").write_text(json.dumps({"covey": 1, "failover": {name: web}}))
        return str(self.folder / "web.yaml")

    @property
    def active(self) -> list[str]:
        return sorted(path.name for path in (self.folder / "on").iterdir())

    def journal(self) -> list[str]:
        """Return the starts and stops since the last call."""
        lines = (self.folder / "journal").read_text().splitlines()
        (self.folder / "journal").write_text("")
        return lines

    def wait(self, client: Node, state: str, node: str | None, name: str = "web") -> dict[str, Any]:
        """Wait until `client` lists a service in this state on that node."""
        return dict(self.wait_for_row(client, lambda row: (row["state"], row["node"]) == (state, node), name))

    def wait_for_row(self, client: Node, holds: Callable[[Any], bool], name: str = "web") -> Any:
        return client.wait("the service to change", holds, 90, ask=("failover", "why"), name=name)

    def wait_standby(self, client: Node, node: str, name: str = "web") -> None:
        ready = {f"{node} can take it over.", f"{node} can run it after a planned move."}
        self.wait_for_row(client, lambda row: bool(ready & set(row["explanation"])), name)

    def wait_absent(self, client: Node, node: str) -> None:
        """Wait until a node's report has expired."""
        client.wait(
            f"{node} to stop reporting",
            lambda found: f"/failover/members/{node}" not in [item["key"] for item in found["items"]],
            90,
            ask=("registry", "ls"),
            prefix="/failover/members/",
        )


class Flags(FlagResources):
    """Real daemons that have the resources on every node."""

    def __init__(
        self, cluster: Cluster, options: dict[int, dict[str, Any]] | None = None, without: Container[int] = ()
    ) -> None:
        """`cluster` was made with `hardware=True` and is not started. `options` are the component's, by node.

        The nodes numbered in `without` get no Flag resources, and a file that the last release can read.
        """
        super().__init__(cluster.folder)
        self.cluster = cluster
        off = {name: {"enabled": False} for name in ("adapter", "filesystem", "network", "process", "service")}
        for node in (one for one in cluster if one.number not in without):
            sections = {
                "controllers": {**off, "exec": {"options": {"files": ["flag.yaml"]}}},
                "components": {"failover": {"options": (options or {}).get(node.number, {})}},
            }
            with node.file.open("a") as file:
                file.writelines(f"{name}: {json.dumps(section)}\n" for name, section in sections.items())

    def power_off(self, node: Node) -> None:
        """End a node, its guard and its resources."""
        if node.ended is None:
            node.kill()
        kill_guard(node.state)
        for flag in (self.folder / "on").glob(f"{node.name}.*"):
            flag.unlink()

    def close(self) -> None:
        """End the nodes and their guards."""
        for node in self.cluster:
            if node.ended is None:
                node.kill()
            kill_guard(node.state)
            remove_cgroups(node.state)
            with suppress(OSError):
                print(f"the guard of {node.name}:\n{(node.state / 'failover' / 'guard.log').read_text()}")


def failover(node: Node, *words: str) -> Any:
    return node.covey("failover", *words, "-o", "json").data


def events(flags: FlagResources) -> list[tuple[str, str]]:
    """Return the node and kind of each event in the history of the service web."""
    return [(event["node"], event["event"]) for event in failover(flags.cluster[1], "history", "web")]


def findings(node: Node) -> set[str]:
    """Return the codes of failover's findings, without those that depend on the tests' user or their isolation."""
    listed = node.call("dcm", "doctor", timeout=60)
    listed = [each for each in listed if not re.search("Delegate=yes|isolation: inline", each["message"])]
    return {each["code"] for each in listed if "failover" in each["code"]}


def handed(source: str, target: str) -> list[str]:
    return [f"stop {source}.b", f"stop {source}.a", f"start {target}.a", f"start {target}.b"]


def run_on_second(flags: FlagResources, lease: str = "10m", **settings: object) -> None:
    failover(flags.cluster[1], "define", flags.file(nodes=["n2", "n1"], lease=lease, **settings))
    flags.wait(flags.cluster[1], "running", "n2")
    flags.wait_standby(flags.cluster[1], "n1")
    flags.journal()


def move(flags: FlagResources, node: str, name: str = "web") -> None:
    """Move a service as soon as that node can take it."""
    first = flags.cluster[1]
    flags.wait_standby(first, node, name)
    first.call("failover", "move", name=name, to=node, timeout=90)


def return_to_second(flags: FlagResources, name: str = "web", /, lease: str = "10m", **settings: object) -> None:
    """Like `run_on_second`, for a service that exists. It gets a new lock, and with that its new lease."""
    first = flags.cluster[1]
    if flags.wait_for_row(first, lambda row: row["state"] == "running", name)["node"] == "n2":
        move(flags, "n1", name)
    failover(first, "define", flags.file(name, nodes=["n2", "n1"], lease=lease, **settings))
    move(flags, "n2", name)
    flags.wait_standby(first, "n1", name)
    flags.journal()


def kill_guard(state: Path) -> None:
    """Kill the guard of a test's own state directory, if it has one."""
    folder = str(state / "failover")
    for process in psutil.process_iter(["cmdline"]):
        if " ".join(process.info["cmdline"] or []).endswith(f".failover.guard {folder}"):  # also a release's
            with suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)


def kill_idle_workers(state: Path) -> None:
    """Kill the fork server and the shared workers of a test's own state directory."""
    for process in psutil.process_iter(["name"]):
        with suppress(psutil.Error):
            if process.info["name"] in ("covey-forks", "covey-standby") and Path(process.cwd()) == state / "failover":
                process.kill()


def remove_cgroups(state: Path) -> None:
    """Kill what a test's guard has left running, and remove its cgroups."""
    prefix = service_cgroup(state / "failover", "")
    for cgroup in prefix.parent.glob(f"{prefix.name}*") if prefix else ():
        kill = kill_processes(partial(find_processes, [cgroup], 0, 0))
        run_on_daemon_thread(partial(asyncio.run, kill), "kill").result()  # The caller may be on an event loop.
        block_until(partial(_remove_cgroup, cgroup), "the keeper to exit")


def _remove_cgroup(cgroup: Path) -> bool:
    with suppress(OSError):
        cgroup.rmdir()
    return not cgroup.exists()


def has_guard(state: Path) -> bool:
    """Return whether a guard holds the lock of a state directory."""
    with (state / "failover" / "lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False

"""Real etcd members on loopback, for tests and benchmarks."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.cli.lab import etcd, layout, ports
from covey.testing import Cluster, Node

needs_etcd = pytest.mark.skipif(not (shutil.which("etcd") and shutil.which("etcdctl")), reason="etcd is not installed")

FAST_ELECTION_FLAGS = ("--heartbeat-interval=20", "--election-timeout=200")
"""Flags with which a single member elects itself sooner."""

START_TIMEOUT_SECONDS = 90.0


class Etcd:
    """An etcd cluster with its data in `directory`. Members are numbered from 1."""

    def __init__(self, directory: Path, count: int, port: int, flags: Sequence[str]) -> None:
        self.folder, self.flags = directory, list(flags)
        self.members = [layout.Member(number, directory, port) for number in range(1, count + 1)]
        self.pids: dict[int, int] = {}

    def section(self, **overrides: Any) -> dict[str, Any]:
        """Return the `registry` section of a node file."""
        return {"engine": "etcd", "endpoints": [member.url for member in self.members], **overrides}

    def configure(self, cluster: Cluster, prefix: str = "") -> None:
        """Add the section to the files of a cluster that has not started yet."""
        section = layout.registry_section(self.members) + (f"  prefix: {prefix}\n" if prefix else "")
        for node in cluster:
            node.file.write_text(node.file.read_text() + section)

    def start(self, *numbers: int) -> None:
        """Start these members, or all, without waiting."""
        for member in self.members:
            if member.number in numbers or not numbers:
                self.pids[member.number] = etcd.start(member, self.members, *self.flags).pid

    def wait(self) -> None:
        """Wait until the running members are healthy."""
        etcd.wait_healthy([self.members[number - 1] for number in self.pids], START_TIMEOUT_SECONDS)

    def kill(self, *numbers: int) -> None:
        """Kill these members, or all."""
        for number in numbers or list(self.pids):
            pid = self.pids.pop(number)
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)

    def ctl(self, *arguments: str, member: int = 1) -> str:
        """Run etcdctl and return its output."""
        return _etcdctl(self.members[member - 1].url, *arguments)


def _etcdctl(endpoint: str, *arguments: str) -> str:
    command = ["etcdctl", f"--endpoints={endpoint}", "--command-timeout=60s", *arguments]
    if arguments[:2] == ("snapshot", "restore") and shutil.which("etcdutl"):  # etcdctl 3.6 no longer has it
        command = ["etcdutl", *arguments]
    process = subprocess.run(command, capture_output=True, text=True, env={"PATH": os.environ["PATH"]}, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout


def delete_etcd_data(node: Node) -> None:
    """Delete everything under the node's prefix, if `make long-test SUITE=etcd` has put its registry on etcd."""
    section = yaml.safe_load(node.file.read_text()).get("registry", {})
    if section.get("engine") == "etcd":
        _etcdctl(section["endpoints"][0], "del", "--prefix", section["prefix"])


@contextmanager
def running_etcd(count: int = 1, flags: Sequence[str] = FAST_ELECTION_FLAGS, start: bool = True) -> Iterator[Etcd]:
    """Yield an etcd cluster, and remove it afterwards."""
    reserved = ports.choose((), count)
    with tempfile.TemporaryDirectory(prefix="cve") as directory:
        cluster = Etcd(Path(directory), count, reserved.port, flags)
        try:
            if start:
                cluster.start()
                cluster.wait()
            yield cluster
        finally:
            cluster.kill()
            reserved.release()

"""What traffic must never cost: each node's lock, failover service and group member, the view and the Raft term.

The holders and members are commands with default settings in processes of their own, so a busy test does not delay
them. The services' own scripts record their starts and stops.
"""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from covey.testing import Node

from support.failover.flags import Flags, failover
from support.waiting import block_until

from .slow_line import FAST, NEAR, Line, SlowLineCluster
from .transfers import wait_for_replicas

FLAGS = {"n1": "a", "n2": "b", "n3": "link"}
"""The resource of each node's service."""


class Stakes:
    def __init__(self, cluster: SlowLineCluster, flags: Flags) -> None:
        self.cluster = cluster
        self._flags = flags
        self._commands: dict[str, subprocess.Popen[bytes]] = {}
        self._initial: dict[str, Any] = {}

    def set_up(self) -> None:
        for node in self.cluster:
            self._start_command(node, "lock", node.name, "--", "sh", "-c", "echo held; exec sleep infinity")
            self._start_command(node, "group", "join", "stakes")
            resources = [{"class": "Flag", "key": FLAGS[node.name]}]
            failover(node, "define", self._flags.file(f"on-{node.name}", nodes=[node.name], resources=resources))
        for node in self.cluster:
            self._flags.wait(node, "running", node.name, f"on-{node.name}")
        for name in self._commands:
            block_until(self._output_of(name).read_text, f"the first output of {name}")
        self._flags.journal()
        self._initial = self._read_views_and_terms()

    def find_losses(self) -> list[str]:
        """Describe what was lost. This reads only local files and process states, so it works during any traffic."""
        losses = [f"a service's journal has '{line}'" for line in self._flags.journal()]
        for name, command in self._commands.items():
            if command.poll() is not None:
                losses.append(f"{name} exited with {command.returncode}: {self._output_of(name).read_text()}")
        for node in self.cluster:
            lines = self._output_of(f"group-{node.name}").read_text().splitlines()
            kinds = {json.loads(line)["kind"] for line in lines if line.startswith("{")}
            if kinds != {"joined"}:
                losses.append(f"the group member on {node.name} received {sorted(kinds)}")
        return losses

    def check(self) -> None:
        """Assert that nothing was lost. The line becomes fast, so that no bad news is still on its way."""
        self.cluster.set_line(FAST)
        wait_for_replicas(self.cluster)
        losses = self.find_losses()
        for name, value in self._read_views_and_terms().items():
            if value != self._initial[name]:
                losses.append(f"{name} changed from {self._initial[name]} to {value}")
        assert not losses, "\n".join(losses)

    def _read_views_and_terms(self) -> dict[str, Any]:
        values = {}
        for node in self.cluster:
            view = node.call("liveness", "status")["view"] or {}
            values[f"the view of {node.name}"] = view.get("id")
            values[f"the term of {node.name}"] = node.call("registry", "status")["epoch"]
        return values

    def _start_command(self, node: Node, *words: str) -> None:
        name = f"{words[0]}-{node.name}"
        command = [node.python or sys.executable, "-Pm", "covey.cli", *words]
        with self._output_of(name).open("wb") as output:
            self._commands[name] = self.cluster.start_program(
                node.number, *command, env=node.environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    def _output_of(self, name: str) -> Path:
        return self.cluster.folder / f"{name}.out"


@contextmanager
def cluster_with_stakes(line: Line, pythons: Mapping[int, str], primary: int = NEAR) -> Iterator[Stakes]:
    """Like `slow_line_cluster`, and check at the end of the block that nothing was lost."""
    with closing(SlowLineCluster(hardware=True)) as cluster, closing(Flags(cluster)) as flags:
        for number, python in pythons.items():
            cluster[number].python = python
        try:
            cluster.up()
            cluster.move_primary(primary)
            stakes = Stakes(cluster, flags)
            stakes.set_up()
            cluster.set_line(line)
            yield stakes
            stakes.check()
        except Exception:
            cluster.show()
            raise

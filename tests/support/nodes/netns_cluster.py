"""A cluster of real daemons, each in its own network namespace, on a switch into which faults can be injected.

Needs root and ip(8). The nodes' local sockets are files, so this process reaches them whatever the network does.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from covey.testing import _START, Cluster, Node, _short_temp_directory

from .namespaced import fork_covey

FIRST_SUBNET = "10.78.1"
PORT = 7400


def ip(*argv: str) -> str:
    """Run ip(8) and return what it prints."""
    return subprocess.run(["ip", *argv], check=True, capture_output=True, text=True).stdout


@cache
def can_build_network() -> bool:
    """Return whether this process may create namespaces, and the kernel supports bridges and veth pairs."""
    name = f"cvtry{os.getpid()}"
    if os.geteuid() != 0 or not shutil.which("ip"):
        return False
    try:
        ip("netns", "add", name)
        ip("-n", name, "link", "add", "br0", "type", "bridge")
        ip("-n", name, "link", "add", "v0", "type", "veth", "peer", "name", "v1")
    except subprocess.CalledProcessError:
        return False
    finally:
        with suppress(subprocess.CalledProcessError):
            ip("netns", "del", name)
    return True


class NetNode(Node):
    """A node whose daemon runs in a namespace."""

    namespace = ""

    def start(self) -> None:
        words = ["node", "start", str(self.file)]
        environment = {name: value for name, value in self.environment.items() if name != "COVEY_STATE"}
        with self.log.open("ab") as log:
            if self.python is None:
                self._child = fork_covey(self.command_prefix(), words, environment, log, self.file.parent)
            else:
                self._child = subprocess.Popen(
                    [*self.command_prefix(), self.python, "-P", "-c", _START, *words],
                    cwd=self.file.parent,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )

    def command_prefix(self) -> list[str]:
        """Return a command that runs its arguments in the daemon's namespaces. It starts beside the node file."""
        return ["ip", "netns", "exec", self.namespace]


class NetCluster(Cluster):
    """Nodes with one network between them, or several: 10.78.1.0/24, 10.78.2.0/24 and so on."""

    def __init__(
        self,
        nodes: int,
        servers: int,
        environment: Mapping[str, str] | None = None,
        networks: int = 1,
        node_type: type[NetNode] = NetNode,
        isolation: str = "inline",
        hardware: bool = False,
    ) -> None:
        self.servers = servers
        self.networks = range(1, networks + 1)
        self.folder = Path(tempfile.mkdtemp(prefix="cv", dir=_short_temp_directory()))
        self._nodes = []
        self.namespaces = {number: f"{self.folder.name}r{number}" for number in range(nodes + 1)}
        self._repairs: list[list[str]] = []
        for number in range(1, nodes + 1):
            adapters = self.choose_adapters(number)
            node = node_type(number, self.folder, adapters, PORT, isolation, environment or {}, hardware=hardware)
            node.namespace = self.namespaces[number]
            self._nodes.append(node)

    def choose_adapters(self, number: int) -> list[str]:
        """Return a node's addresses, one for each network."""
        return [f"10.78.{network}.{number}/24" for network in self.networks]

    def up(self) -> None:
        self.connect()
        super().up()

    def connect(self) -> None:
        """Create the namespaces and the switch."""
        switch = self.namespaces[0]
        for name in self.namespaces.values():
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        for network in self.networks:
            bridge, interface = f"br{network - 1}", f"eth{network - 1}"
            ip("-n", switch, "link", "add", bridge, "type", "bridge")
            ip("-n", switch, "link", "set", bridge, "up")
            for node in self:
                name = self.namespaces[node.number]
                port = f"p{node.number}" if network == 1 else f"p{node.number}n{network}"
                ip("-n", switch, "link", "add", port, "type", "veth", "peer", "name", interface, "netns", name)
                ip("-n", switch, "link", "set", port, "master", bridge, "up")
                ip("-n", name, "addr", "add", node.adapters[network - 1], "dev", interface)
                ip("-n", name, "link", "set", interface, "up")

    def close(self) -> None:
        """Stop the daemons, and remove the network and the files."""
        try:
            super().close()
        finally:
            for name in self.namespaces.values():
                with suppress(subprocess.CalledProcessError):
                    ip("netns", "del", name)

    # Faults

    def isolate(self, node: Node) -> None:
        """Drop all traffic to and from a node, without a loss of carrier."""
        self._inject(
            ["link", "set", f"p{node.number}", "nomaster"], ["link", "set", f"p{node.number}", "master", "br0"]
        )

    def cut_network(self, network: int) -> None:
        """Drop all traffic on a network, without a loss of carrier."""
        self._inject(["link", "set", f"br{network - 1}", "down"], ["link", "set", f"br{network - 1}", "up"])

    def partition(self, *nodes: Node) -> None:
        """Separate these nodes from each other. They still reach all other nodes."""
        for node in nodes:
            change = ["link", "set", f"p{node.number}", "type", "bridge_slave", "isolated"]
            self._inject([*change, "on"], [*change, "off"])

    def drop_outbound(self, node: Node, *others: Node) -> None:
        """Drop what a node sends to `others`, but not what they send to it."""
        for other in others:
            route = [f"{FIRST_SUBNET}.{other.number}/32"]
            self._inject(["route", "add", "blackhole", *route], ["route", "del", "blackhole", *route], node.number)

    def firewall(self, node: Node, hook: str, match: str) -> None:
        """Drop a node's packets that match an nftables expression, at the hook `input` or `output`."""
        nft = ["netns", "exec", self.namespaces[node.number], "nft"]
        table = f"inet covey{len(self._repairs)}"
        chain = f"chain filter {{ type filter hook {hook} priority 0; {match} drop; }}"
        ip(*nft, f"table {table} {{ {chain}; }}")
        self._repairs.append([*nft, f"delete table {table}"])

    def read_files(self, node: Node, *files: str) -> str:
        """Return the contents of files below /sys, as a node's namespace shows them."""
        argv = ["ip", "netns", "exec", self.namespaces[node.number], "cat", *files]
        return subprocess.run(argv, check=True, capture_output=True, text=True).stdout

    def heal(self) -> None:
        """Undo all faults."""
        while self._repairs:
            ip(*self._repairs.pop())

    def _inject(self, fault: list[str], repair: list[str], namespace: int = 0) -> None:
        prefix = ["-n", self.namespaces[namespace]]
        ip(*prefix, *fault)
        self._repairs.append([*prefix, *repair])

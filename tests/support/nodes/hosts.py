"""Hosts as an administrator finds them, each in its own network, mount and UTS namespace. Needs root.

Each has a host name, a machine-id, an empty /var/lib, a `docker0` with the same address as all the others, and an
/etc/hosts that maps its own name to 127.0.1.1, as Debian's does. They share one node file and one secret.
"""

import uuid

from covey.config import cluster_secret

from .netns_cluster import NetCluster, NetNode, ip

NAMES = ("db1", "db2", "db3", "web1", "web2")
NODE_FILE = """\
cluster:
  name: prod
  servers: [db1, db2, db3]
  secret: {file: cluster.secret}
"""

_BOOT = """
hostname "$0"
mount --bind "$0/hosts" /etc/hosts
mount --bind "$0/machine-id" /etc/machine-id
mount --bind "$0/lib" /var/lib
exec "$@"
"""


class Host(NetNode):
    """Runs `covey node start node.yaml` with its own view of the files."""

    def command_prefix(self) -> list[str]:
        return [*super().command_prefix(), "unshare", "--uts", "--mount", "sh", "-ec", _BOOT, self.name]


class Hosts(NetCluster):
    """The first `count` hosts of `NAMES`, on one switch. `up` creates them and starts no daemon."""

    def __init__(self, count: int = len(NAMES), extra_settings: str = "") -> None:
        super().__init__(count, 3, node_type=Host)
        (self.folder / "node.yaml").write_text(NODE_FILE + extra_settings)
        cluster_secret.create(self.folder / "cluster.secret")
        for host, name in zip(self, NAMES[:count], strict=True):
            host.name, host.file = name, self.folder / "node.yaml"
            host.state = self.folder / name / "lib" / "covey"
            host.environment["COVEY_STATE"] = str(host.state)
            host.state.parent.mkdir(parents=True)
            (self.folder / name / "machine-id").write_text(f"{uuid.uuid4().hex}\n")

    def up(self) -> None:
        self.connect()
        for host in self:
            ip("-n", self.namespaces[host.number], "link", "add", "docker0", "type", "bridge")
            ip("-n", self.namespaces[host.number], "addr", "add", "172.17.0.1/16", "dev", "docker0")
            ip("-n", self.namespaces[host.number], "link", "set", "docker0", "up")
        self.renumber("10.78.1")

    def renumber(self, network: str) -> None:
        """Move every host to another /24, and update the names."""
        for host in self:
            host.adapters = [f"{network}.{host.number}/24"]
            ip("-n", self.namespaces[host.number], "-4", "addr", "flush", "dev", "eth0")
            ip("-n", self.namespaces[host.number], "addr", "add", host.adapters[0], "dev", "eth0")
            lines = [
                f"{'127.0.1.1' if other is host else f'{network}.{other.number}'} {other.name}\n" for other in self
            ]
            (self.folder / host.name / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))

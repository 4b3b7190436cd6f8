"""Paths within a state directory. Cluster ids may come from other hosts, so they are validated before use."""

import re
from functools import cache
from pathlib import Path

from covey.config.cluster import ENROLMENT_RECORD
from covey.errors import UsageError

_ID_PATTERN = re.compile(r"[0-9a-f]{32}")


def check_id(text: str, kind: str = "cluster id") -> str:
    """Return `text` if it is 32 lower-case hex digits. Raises UsageError otherwise."""
    if not _ID_PATTERN.fullmatch(text):
        raise UsageError(f"{text[:64]!r} is not a valid {kind}", f"a {kind} is 32 hexadecimal digits")
    return text


class ClusterLayout:
    """The directory of one cluster this node is defined to."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.locks = directory / "locks"
        self.logs = directory / "logs"
        self.core = directory / "core"
        self.configuration = directory / "configuration"
        self.cluster_file = self.configuration / "cluster.json"
        self.node_file = self.configuration / "node.json"
        self.servers_file = self.configuration / "servers.json"
        self.nodes_file = self.configuration / "nodes.json"
        self.networks_file = self.configuration / "networks.json"
        self.controllers_file = self.configuration / "controllers.json"
        self.replacement_file = self.configuration / "replacement.json"

    @property
    def directories(self) -> tuple[Path, ...]:
        return (self.directory, self.locks, self.logs, self.core, self.configuration)


class Layout:
    """All paths below a state directory."""

    def __init__(self, state_dir: Path | str) -> None:
        self.state_dir = Path(state_dir).absolute()
        self.run = self.state_dir / "run"
        self.lock = self.run / "lock"
        self.dcm = self.state_dir / "dcm"
        self.configuration = self.dcm / "configuration"
        self.logs = self.dcm / "logs"
        self.clusters_file = self.configuration / "clusters.json"
        self.blocked_file = self.configuration / "blocked.json"
        self.enrolment_file = self.state_dir / ENROLMENT_RECORD
        self.identity_file = self.dcm / "identity.json"
        self.verdict_file = self.dcm / "verdict.json"
        self.audit_log = self.logs / "audit.log"
        self.boot_log = self.logs / "boot.log"
        self.node_log = self.logs / "node.log"

    def cluster(self, cluster_id: str) -> ClusterLayout:
        return _cluster_layout(self.state_dir, check_id(cluster_id))


@cache
def _cluster_layout(state_dir: Path, cluster_id: str) -> ClusterLayout:
    return ClusterLayout(state_dir / cluster_id)

"""Reads what enrolment needs to know about this node, and keeps its record of the cluster."""

import asyncio
import socket
from contextlib import suppress

import msgspec
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.lifecycle.driver import Daemon
from covey.components.dcm.membership.exclusions import EXCLUDED_PREFIX
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.storage.store import read_document, remove_file, write_document
from covey.config.cluster import ClusterSection, Server
from covey.config.cluster_secret import read_secrets
from covey.config.host_port import endpoint
from covey.errors import LocalDamaged, SecretFileError

from .addressing import LocalHost
from .machine import LocalSnapshot

DOCUMENT_KIND = "enrolment"

LOOKUP_TIMEOUT_SECONDS = 3.0


class EnrolmentRecord(msgspec.Struct, frozen=True):
    """The cluster that the file's `name` refers to. It outlives an undefine and a rename of the cluster.

    `promoted` is the id of the definition under which this node has been a registry server.
    """

    name: str
    cluster_id: str
    promoted: str = ""


class LocalState:
    """This node as enrolment sees it."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._file = local_node.layout.enrolment_file
        self._load_error = ""
        self._write_lock = asyncio.Lock()
        self.record: EnrolmentRecord | None = None
        self._load()

    @property
    def section(self) -> ClusterSection | None:
        """The `cluster:` section, which a reload can change."""
        section: ClusterSection | None = getattr(self._local_node.settings.config, "cluster", None)
        return section

    def load_secrets(self) -> tuple[str, ...]:
        """Read the secrets afresh, so that replacing the file takes effect at once. Raises SecretFileError."""
        section = self.section
        return read_secrets(section.secret.file) if section and section.enrol and section.secret else ()

    def readable_secrets(self) -> tuple[str, ...]:
        """Like `load_secrets`, but return none if the file is unusable. A member can do without it."""
        try:
            return self.load_secrets()
        except SecretFileError:
            return ()

    def local_host(self) -> LocalHost:
        return LocalHost(socket.gethostname(), tuple(self._local_node.host.selection.present), self._local_node.port)

    async def find_listed_nodes(self, section: ClusterSection) -> list[int | None]:
        """Return the number of the node at each of `servers`: 0 for none, and None if the name does not resolve."""
        nodes = self._local_node.nodes

        async def node_at(server: Server) -> int | None:
            hosts: list[str] = []
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_TIMEOUT_SECONDS):
                    hosts = await lookup_host(server.host)
            if self.local_host().is_server(server, hosts):
                return self._local_node.require_replica().node.number
            targets = {endpoint(host, server.port) for host in hosts}
            matches = [number for number, node in nodes.items() if not targets.isdisjoint(node.endpoints())]
            return None if not hosts else matches[0] if matches else 0

        return await asyncio.gather(*map(node_at, section.endpoints(self._local_node.port)))

    async def is_forming(self) -> bool:
        """Return whether the cluster has fewer nodes than listed servers, although none has been undefined."""
        section, local_node = self.section, self._local_node
        if section is None or len(local_node.nodes) >= len(section.servers):
            return False
        if self.snapshot(section).defined != local_node.cluster_id:
            return False  # The node has been moved to another cluster.
        return not await read_prefix(local_node.bus, EXCLUDED_PREFIX)

    def snapshot(self, section: ClusterSection) -> LocalSnapshot:
        """Return the node's state with respect to the section's cluster."""
        # An operator may have repaired the file since the last attempt.
        if self._load_error:
            self._load()
        local_node, replica = self._local_node, self._local_node.replica
        record = self.record if self.record and self.record.name == section.name else None
        recorded, clusters = record.cluster_id if record else "", local_node.clusters.defined()
        named = [cluster for cluster, known in clusters.items() if known.name == section.name]
        # The recorded id comes first, because the cluster may have been renamed since.
        defined = next((cluster for cluster in (recorded, *named) if cluster in clusters), "")
        current = replica if replica is not None and replica.cluster.id == defined else None
        return LocalSnapshot(
            name=section.name,
            enrol=section.enrol,
            standalone=section.is_standalone,
            defined=defined,
            recorded=recorded,
            pending=bool(local_node.clusters.pending),
            others=tuple(known.name for cluster, known in clusters.items() if cluster != defined),
            problem=local_node.problem or self._load_error,
            online=current is not None and self._daemon.machine.state == "online",
            server=current is not None and current.node.number in current.servers.all,
            promoted=current is not None and record is not None and record.promoted == current.node.definition_id,
        )

    async def save(self, record: EnrolmentRecord) -> None:
        """Store the record durably."""
        async with self._write_lock:
            await asyncio.to_thread(write_document, self._file, DOCUMENT_KIND, record)
            self.record, self._load_error = record, ""

    def recorded_clusters(self) -> dict[str, str]:
        """Return the name of the recorded cluster, if any, by its id."""
        return {self.record.cluster_id: self.record.name} if self.record else {}

    async def forget(self, cluster_id: str) -> None:
        """Remove the record of a cluster that an administrator has declared gone."""
        async with self._write_lock:
            if self.record is not None and self.record.cluster_id == cluster_id:
                await asyncio.to_thread(remove_file, self._file)
                self.record = None

    def _load(self) -> None:
        try:
            self.record, self._load_error = read_document(self._file, DOCUMENT_KIND, EnrolmentRecord), ""
        except LocalDamaged as error:
            self._load_error = str(error)

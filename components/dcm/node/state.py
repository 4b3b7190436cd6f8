"""This node's local copy of its cluster's configuration, and its logs.

Changes go through `LocalNode`, which keeps memory, disk and the broker consistent.
"""

import asyncio
import errno
import logging
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.messages import NodeInfo
from covey.bus.rpc.client import Client
from covey.bus.transport.keys import load_keys
from covey.components.client.trusted_clock import TrustedClock
from covey.components.dcm.definitions import (
    BlockRecord,
    ClusterDefinition,
    Clusters,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
    to_builtins,
)
from covey.components.dcm.network.relocation import Location, Locations
from covey.components.dcm.network.routes import Routes, compute_routes, unaffected_peers
from covey.components.dcm.network.topology import Networks, NodeAddress
from covey.components.dcm.settings import LARGE_TABLE_NODES
from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.boot_log import BootLog
from covey.components.dcm.storage.layout import ClusterLayout, Layout
from covey.components.dcm.storage.store import Store
from covey.config.adapter_selection import STANDALONE_SELECTION
from covey.config.cluster import GROWTH_HINT
from covey.errors import CoveyError, KeyChanged, LocalDamaged, NotDefined, Refused, from_wire
from covey.plugins.hookspecs import IdentitySource

from .broker_settings import BrokerSettings
from .cluster_controllers import ControllerEntries, read_copy, write_copy
from .local_host import LocalHost
from .local_settings import LocalSettings
from .node_changes import NodeChanges

log = logging.getLogger(__name__)

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def new_id() -> str:
    """Return a new id for a cluster, a definition, a boot or a transaction."""
    return uuid.uuid4().hex


class LocalNode:
    """The local state of the DCM. A class that needs only `settings`, `host` or `broker` is given just that part."""

    def __init__(self, config: Any, state_dir: Path, bus: Client, sources: dict[str, IdentitySource]) -> None:
        self.bus = bus
        self.clock = TrustedClock(bus)
        self.layout = Layout(state_dir)
        self.store = Store(self.layout)
        self.store.create_directories()
        self.audit_log = AuditLog(self.layout.audit_log)
        self.boot_log = BootLog(self.layout.boot_log)
        self.name = str(config.node.name)
        self.is_default_name = bool(config.is_default_name)
        self.port = int(config.node.port)
        self.boot_id = ""
        self.moving = False
        """True from a move request until the move has been fully handled."""
        self.clusters = Clusters()
        self.replica: Replica | None = None
        self.problem = ""
        self.problem_code = ""
        self.settings = LocalSettings(config)
        self.host = LocalHost(self.settings, self.layout.state_dir, sources)
        self.broker = BrokerSettings(bus, self.settings)
        self.curve = str(config.security.mode) == "curve"
        self.key = load_keys(config.security.key.file).public if self.curve else ""
        """This node's public key in hex; empty in mode open."""
        self.locations = Locations()
        self.adopt_plugins: Callable[[], Awaitable[None]] | None = None
        """Takes the plugins that the present cluster has shipped."""
        self._node_changes = NodeChanges(new_id())
        self._networks: Networks | None = None
        self._routes: tuple[Networks, int, Routes] | None = None
        self._refresh_lock = asyncio.Lock()
        self._unsaved: set[str] = set()  # parts of the local copy that could not be written to a full disk
        self._postponed = False  # whether the write of a node table that only gained nodes was put off

    async def adopt_controllers(self, entries: ControllerEntries) -> None:
        """Take the cluster's shipped plugins and controller settings at a join, before any controller runs."""
        if self.adopt_plugins:
            await self.adopt_plugins()
        await self.save_controllers(entries)
        self.settings.newest_controllers = entries
        if entries != self.settings.cluster_controllers:
            self.settings.cluster_controllers = entries
            self.settings.configure(self.settings.config)

    async def save_controllers(self, entries: ControllerEntries) -> None:
        """Update the local copy of the cluster's controller settings."""
        cluster_id = self.cluster_id
        if entries != await asyncio.to_thread(read_copy, self.layout, cluster_id):
            await asyncio.to_thread(write_copy, self.layout, cluster_id, entries)

    # --- reading ----------------------------------------------------------------------------------------------

    def load(self) -> None:
        """Load the target cluster's local files. If any is corrupt, set `problem` and use none. Blocks."""
        replica, problem, code = None, "", ""
        try:
            self.clusters = self.store.clusters()
            self.settings.blocked = self.store.blocked()
            target = self.clusters.target
            if target is not None and target in self.clusters.defined():
                replica = self.replica_of(target)
        except CoveyError as error:
            problem, code = str(error), error.code
        self.replica, self.problem, self.problem_code = replica, problem, code

    # --- the current cluster ----------------------------------------------------------------------------------

    def raise_if_damaged(self) -> None:
        """Raise the error, if any, that occurred when the local files were loaded."""
        if self.problem:
            raise from_wire(self.problem_code, self.problem, "then run `covey node online`")

    def require_replica(self) -> Replica:
        """Return the current cluster's local configuration. Raises the load error or NotDefined."""
        self.raise_if_damaged()
        if self.replica is None:
            hint = "use `covey cluster define`, `node define`, or `node move --to` one that `cluster ls` shows"
            section = self.settings.config.cluster
            if section and section.enrol and not self.clusters.names():
                hint = (
                    f"it enrols in {section.name} by itself: run `covey cluster wait-for ready`, "
                    "or see what it waits for with `covey node show`"
                )
            raise NotDefined("this node is in no cluster", hint)
        return self.replica

    @property
    def is_off_network(self) -> bool:
        """Whether this is a standalone node that listens on no address, and has no other node to reach."""
        # The selection is out of date for a moment after such a node has moved to a cluster with other nodes.
        has_peers = self.replica is not None and len(self.replica.nodes.nodes) > 1
        return self.host.selection == STANDALONE_SELECTION and not has_peers

    def refuse_if_standalone(self, consequence: str) -> None:
        """Raise Refused if this node is standalone.

        Such a node bootstraps without asking anybody, so once wiped it would split any cluster that it had shared.
        """
        if self.settings.config.is_standalone:
            message = f"this node's file has `servers: [localhost]` and no secret, so {consequence}"
            raise Refused(message, GROWTH_HINT)

    @property
    def cluster_id(self) -> str:
        """The id of the current cluster. Raises like `require_replica`."""
        return self.require_replica().cluster.id

    @property
    def cluster_layout(self) -> ClusterLayout:
        return self.layout.cluster(self.cluster_id)

    @property
    def nodes(self) -> dict[int, NodeDefinition]:
        """The nodes of the current cluster, with announced addresses that the registry does not have yet."""
        defined = self.require_replica().nodes.nodes
        moved = self.locations.moved(defined)
        return defined | moved if moved else defined

    @property
    def relocating(self) -> bool:
        """Whether this node has addresses that it has yet to record in the registry."""
        return self.replica is not None and self.replica.node.number in self.locations.moved(self.replica.nodes.nodes)

    @property
    def has_pending_labels(self) -> bool:
        """Whether the labels of the node file differ from those in this node's definition."""
        return self.replica is not None and self.replica.node.labels != self.settings.labels

    @property
    def networks(self) -> Networks:
        """The network topology of the current cluster."""
        replica, nodes = self.require_replica(), self.nodes
        cached = self._networks
        if cached is None or cached.table != replica.networks or cached.nodes != nodes:
            cached = self._networks = Networks(replica.networks, nodes)
        return cached

    @property
    def routes(self) -> Routes:
        """The address order per peer and service, and the source addresses to use."""
        networks, own_number = self.networks, self.require_replica().node.number
        # The cache holds (topology, own number, routes). `networks` returns the same object until something changes,
        # and then only the routes to the affected peers are computed again.
        if self._routes is None or self._routes[0] is not networks or self._routes[1] != own_number:
            unchanged = {}
            if self._routes is not None and self._routes[1] == own_number:
                old_networks, _, old_routes = self._routes
                unchanged = unaffected_peers(old_routes, old_networks, networks, own_number)
            self._routes = (networks, own_number, compute_routes(networks, own_number, unchanged))
        return self._routes[2]

    @property
    def is_server(self) -> bool:
        """Whether this node runs a registry server of its current cluster."""
        return self.replica is not None and self.replica.node.number in self.replica.servers.running

    def definition_in(self, cluster_id: str) -> NodeDefinition | None:
        """Return this node's local definition of a cluster, whether current or not. Blocks."""
        known = self.store.clusters().defined()
        return self.store.node(cluster_id) if cluster_id in known else None

    def replica_of(self, cluster_id: str) -> Replica:
        """Read the local configuration of one of this node's clusters from disk. Blocks.

        Unlike `replica`, it works for any defined cluster, and lacks changes whose write is still pending. Raises
        LocalDamaged or KeyChanged.
        """
        cluster, node = self.store.cluster(cluster_id), self.store.node(cluster_id)
        if cluster is None or node is None:
            directory = self.layout.cluster(cluster_id).configuration
            hint = "restore it from a backup, or run `covey node forget CLUSTER` and define the node again"
            raise LocalDamaged(f"{directory} lacks the definition of this node", hint, path=str(directory))
        if node.key != self.key:
            raise _key_changed_error(node, cluster, self.curve)
        networks = self.store.networks(cluster_id)
        return Replica(cluster, node, self.store.servers(cluster_id), self.store.nodes(cluster_id), networks)

    def is_server_of(self, cluster_id: str) -> bool:
        """Whether this node runs a registry server of a cluster, by its local files. Blocks."""
        replica = self.replica_of(cluster_id)
        return replica.node.number in replica.servers.running

    async def save_blocked(self, blocked: dict[str, BlockRecord]) -> None:
        """Persist the blocked plugins."""
        await asyncio.to_thread(self.store.save_blocked, blocked)
        self.settings.blocked = blocked

    def local_config(self, since: str = "") -> dict[str, Any]:
        """Return the local configuration in the form that components receive.

        Given the `nodes_version` of an earlier result, it may have `changed_nodes` in place of `nodes`.
        """
        replica = self.replica
        defaults: dict[str, Any] = {
            "state_dir": str(self.layout.state_dir),
            "folder": "",
            "cluster_id": "",
            "cluster_name": "",
            "cluster": None,
            "node": 0,
            "node_name": self.name,
            "node_id": self.host.original_id or "",
            "definition_id": "",
            "boot_id": self.boot_id,
            "servers": [],
            "learners": [],
            "stopped": [],
            "primary_server": None,
            "nodes": {},
            "ways": {},
            "server_lists": {},
            "server_order": [],
            "settings": self.settings.for_components(),
        }
        if replica is None:
            return defaults
        nodes = self.nodes
        self._node_changes.update(nodes)
        changed = self._node_changes.since(since)
        listed = {number: to_builtins(nodes[number]) for number in sorted(nodes if changed is None else changed)}
        return defaults | {
            "folder": str(self.cluster_layout.directory),
            "cluster_id": replica.cluster.id,
            "cluster_name": replica.cluster.name,
            "cluster": to_builtins(replica.cluster),
            "node": replica.node.number,
            "node_name": replica.node.name,
            "node_id": replica.node.id,
            "definition_id": replica.node.definition_id,
            "servers": list(replica.servers.servers),
            "learners": list(replica.servers.learners),
            "stopped": list(replica.servers.stopped),
            "primary_server": replica.servers.primary,
            "ways": to_builtins(self.routes.paths),
            "server_order": self._server_order(replica),
            "server_lists": {
                number: peer.lists.get("registry", peer.addresses)
                for number, peer in self.routes.peers.items()
                if number in replica.servers.all
            },
            "nodes" if changed is None else "changed_nodes": listed,
            "nodes_version": self._node_changes.version,
        }

    def _server_order(self, replica: Replica) -> list[int]:
        """Return the registry servers in the order in which this node tries their addresses."""
        networks = self.networks
        addresses = [
            NodeAddress(number, address) for number in replica.servers.running for address in networks.addresses(number)
        ]
        chosen, _ = networks.rank_addresses("registry", replica.node.number, addresses)
        return list(dict.fromkeys(choice.node for choice in chosen))

    # --- changing ---------------------------------------------------------------------------------------------

    async def refresh(self, change: Callable[[Replica], Replica]) -> list[str]:
        """Update the local configuration on disk and in the broker. Return the names of the changed parts."""
        async with self._refresh_lock:
            old = self.require_replica()
            new = change(old)
            changed = _changed_parts(old, new)
            if changed == ["nodes"] and _only_grew(old.nodes, new.nodes):
                # A crash loses nothing, because the next join fetches the new nodes again.
                self._postponed = True
            elif changed:
                await self._save(new, changed)
            self.replica = new
            await self.configure_broker()
            # The registry component follows this event to change its role and the peers that it accepts.
            same = new.nodes.nodes == old.nodes.nodes and new.networks.same_networks(old.networks)
            if not same or not new.servers.same_nodes(old.servers):
                await self.bus.publish("dcm.local", {"servers": to_builtins(new.servers)})
            return changed

    async def record_location(self, now: float, location: Location) -> None:
        """Reach a node at this location from now on, and forget the locations that have expired."""
        before, replica = self.nodes, self.require_replica()
        self.locations.record(now, location)
        self.locations.prune(now, replica.nodes.nodes)
        if self.nodes != before:
            await self.configure_broker()
            await self.bus.publish("dcm.local", {"servers": to_builtins(replica.servers)})

    async def update_clusters(self, update: Callable[[Clusters], Clusters]) -> None:
        """Change `clusters`, on disk and then in memory."""
        self.clusters = await asyncio.to_thread(self.store.update_clusters, update)

    async def persist_offline(self, offline: bool) -> None:
        """Persist whether an operator holds this node offline."""
        await self.update_clusters(partial(msgspec.structs.replace, offline=offline))

    async def save_pending(self) -> None:
        """Write what was postponed or failed on a full disk."""
        async with self._refresh_lock:
            if (self._unsaved or self._postponed) and self.replica is not None:
                await self._save(self.replica, [])

    async def save_postponed(self) -> None:
        """Write the node table if that was postponed, before the node stops following it. Errors are only logged."""
        try:
            if self._postponed:
                await self.save_pending()
        except OSError as error:
            log.error("cannot write the node table: %s", error)

    async def _save(self, new: Replica, changed: list[str]) -> None:
        """Write these parts of the local copy.

        On a full disk the write is retried later, because the node needs its peers in memory now, but on disk only at
        its next start. Only a new node id must be written at once, since a join could not recover it.
        """
        names = {*changed, *self._unsaved, *(["nodes"] if self._postponed else [])}
        self._postponed = False
        try:
            # Rename first. After a crash, only the old name in the stored definition reveals a missed rename.
            if "cluster" in names:
                self.clusters = await asyncio.to_thread(self.store.rename_cluster, new.cluster)
            await asyncio.to_thread(self.store.save, new.cluster.id, *(getattr(new, name) for name in sorted(names)))
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS or new.node.id != self.require_replica().node.id:
                raise
            if not self._unsaved:
                log.error("cannot write the local configuration, will retry: %s", error)
            self._unsaved = names
        else:
            self._unsaved = set()

    async def load_target(self) -> None:
        """Load the target cluster's files without updating the broker."""
        # For the same cluster, memory may be newer than the disk and is kept. Pending writes of another are dropped.
        if self.replica is None or self.replica.cluster.id != self.clusters.target:
            self._unsaved, self._postponed = set(), False
            await asyncio.to_thread(self.load)

    async def report_repairs(self) -> None:
        """Log and audit the files that were restored from their spares."""
        while self.store.repaired:
            path = self.store.repaired.pop()
            log.error("%s was corrupt or missing and has been restored from its spare", path)
            await self.audit("dcm", "local_repaired", "done", path=path)

    async def reload(self, joins: bool = False) -> None:
        """Reread the files after a define or erasure, and update the broker unless the node `joins` next.

        While the node is in a cluster, only the list of clusters is reread.
        """
        if self.boot_id:
            self.clusters = await asyncio.to_thread(self.store.clusters)
            return
        self._unsaved, self._postponed = set(), False
        await asyncio.to_thread(self.load)
        if not joins:
            await self.configure_broker()

    async def configure_broker(self, force: bool = False) -> None:
        """Send this node's identity and peers to the broker if they changed. `force` is for a restarted broker."""
        info = NodeInfo()
        routes = Routes({}, {})
        revoked: tuple[str, ...] = ()
        if self.replica is not None:
            node, cluster = self.replica.node, self.replica.cluster
            info = NodeInfo(node.number, node.name, node.id, cluster.id, cluster.name, self.boot_id)
            routes = self.routes
            revoked = self.replica.nodes.revoked
        if not self.boot_id:
            await self.broker.applications.adopt(None)
        if force:
            await self.broker.resend_permissions()
        await self.broker.send_peers(info, routes, revoked, force)

    async def audit(self, actor: str, action: str, outcome: str, /, uid: int | None = None, **details: Any) -> None:
        """Append an audit entry; write errors are only logged. `uid` is None for the DCM or an unknown user."""
        try:
            await asyncio.to_thread(self.audit_log.append, actor, uid, action, outcome, **details)
        except OSError as error:
            log.error("the audit log cannot be written: %s", error)


def _changed_parts(old: Replica, new: Replica) -> list[str]:
    """Return the names of the parts that differ. A new revision counts only for the node table, where it is used."""
    same = {
        "cluster": new.cluster == old.cluster,
        "node": new.node == old.node,
        "servers": new.servers.same_nodes(old.servers) and new.servers.primary == old.servers.primary,
        "nodes": new.nodes == old.nodes,
        "networks": new.networks.same_networks(old.networks),
    }
    return [name for name, equal in same.items() if not equal]


def _only_grew(old: NodeTable, new: NodeTable) -> bool:
    """Return whether a large table has only gained nodes. A removal or a new address must reach the disk at once."""
    return len(old.nodes) > LARGE_TABLE_NODES and old.revoked == new.revoked and old.nodes.items() <= new.nodes.items()


def _key_changed_error(node: NodeDefinition, cluster: ClusterDefinition, curve: bool) -> KeyChanged:
    was = f"with the key {node.key[:16]}…" if node.key else "without a key, in mode open"
    now = "a different key" if curve and node.key else "a key" if curve else "mode open"
    return KeyChanged(
        f"node {node.name} was defined to {cluster.name} {was}, but its YAML now sets {now}: peers would reject it",
        "restore the original key file and `security: mode`, or run `covey node forget` and define the node again",
    )


def parse_server_list(value: Any, revision: int) -> ServerList:
    """Return the server list that the registry holds at /cluster/servers."""
    learners, stopped = tuple(value.get("learners", ())), tuple(value.get("stopped", ()))
    return ServerList(tuple(value["servers"]), value.get("primary"), revision, learners, stopped)

"""This node's settings, local cluster configuration and logs.

Changes go through `LocalNode`, which keeps memory, disk and the broker consistent.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from ....bus.messages import NodeInfo, Peer, SubnetRoute
from ....bus.rpc.client import Client
from ....bus.server.interface import call_broker
from ....bus.transport.keys import load_keys
from ....config.host.adapter_selection import Selection
from ....config.host.host_addresses import scan_addresses
from ....errors import CoveyError, KeyChanged, LocalDamaged, NotDefined, from_wire
from ....plugins.hookspecs import IdentitySource
from ..definitions import (
    BlockRecord,
    ClusterDefinition,
    Clusters,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
    endpoint,
    to_builtins,
)
from ..identity.sources import read_original_id
from ..messages import Prepared
from ..network.relocation import Location, Locations
from ..network.routes import Routes, compute_routes, unaffected_peers
from ..network.topology import Networks, NodeAddress
from ..settings import LARGE_TABLE_NODES
from ..storage.audit_log import AuditLog
from ..storage.boot_log import BootLog
from ..storage.layout import ClusterLayout, Layout
from ..storage.store import Store
from .applications import LocalApplications
from .cluster_controllers import ControllerEntries, read_copy, with_cluster_controllers, write_copy
from .config_file import flatten_settings, roles_by_uid
from .node_changes import NodeChanges

log = logging.getLogger(__name__)

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def new_id() -> str:
    """Return a new id for a cluster, a definition, a boot or a transaction."""
    return uuid.uuid4().hex


_BrokerSettings = tuple[NodeInfo, dict[str, SubnetRoute], tuple[str, ...]]
"""This node's identity, its routes by subnetwork, and the revoked keys."""


class LocalNode:
    """The local state shared by all parts of the DCM."""

    def __init__(self, config: Any, state_dir: Path, bus: Client, sources: dict[str, IdentitySource]) -> None:
        self.bus = bus
        self.layout = Layout(state_dir)
        self.store = Store(self.layout)
        self.store.create_directories()
        self.audit_log = AuditLog(self.layout.audit_log)
        self.boot_log = BootLog(self.layout.boot_log)
        self.name = str(config.node.name)
        self.port = int(config.node.port)
        self.boot_id = ""
        self.moving = False
        """True from a move request until the move has been fully handled."""
        self.clusters = Clusters()
        self.blocked: dict[str, BlockRecord] = {}
        self.replica: Replica | None = None
        self.problem = ""
        self.problem_code = ""
        self.original_id: str | None = None
        self.original_id_problem = ""
        self.cluster_controllers: ControllerEntries = {}
        """The cluster's `controllers` section, as this node runs it."""
        self.newest_controllers: ControllerEntries = {}
        """That section as the registry last reported it."""
        self.applications = LocalApplications(bus)
        self.log_levels: dict[str, str] = {}
        """The levels that an operator has set since the DCM started, by controller."""
        self.on_configured: Callable[[], None] = lambda: None
        self.configure(config)
        self.curve = str(config.security.mode) == "curve"
        self.key = load_keys(config.security.key.file).public if self.curve else ""
        """This node's public key in hex; empty in mode open."""
        self._adapters = config.node.adapters
        self.selection = self.scan_adapters()
        """What `node.adapters` matches on this host; `AdapterMonitor` keeps it up to date."""
        self.locations = Locations()
        self.sources = sources
        self._identity = config.node.identity
        # The settings and peers that the broker last confirmed, or None if they are unknown.
        self._broker_state: tuple[_BrokerSettings, dict[int, Peer]] | None = None
        self._latest_broker_call = object()  # identifies the latest call to the broker
        self._node_changes = NodeChanges(new_id())
        self._reserved: set[str] = set()
        self._networks: Networks | None = None
        self._routes: tuple[Networks, int, Routes] | None = None
        self._refresh_lock = asyncio.Lock()
        self._unsaved: set[str] = set()  # parts of the local copy that could not be written to a full disk
        self._postponed = False  # whether the node table on disk lacks new nodes

    def configure(self, config: Any) -> None:
        """Apply the settings of the node file. `settings` and `flat_controllers` include those of the cluster."""
        self.config = config
        effective, is_model = with_cluster_controllers(config, self.cluster_controllers), hasattr(config, "model_dump")
        self.flat_settings = flatten_settings(config) if is_model else {}
        self.flat_controllers = flatten_settings(effective, "controllers") if is_model else {}
        self.settings = _component_settings(effective)
        self.on_configured()

    async def adopt_controllers(self, entries: ControllerEntries) -> None:
        """Take the cluster's controller settings at a join, before any controller runs."""
        await self.save_controllers(entries)
        self.newest_controllers = entries
        if entries != self.cluster_controllers:
            self.cluster_controllers = entries
            self.configure(self.config)

    async def save_controllers(self, entries: ControllerEntries) -> None:
        """Update the local copy of the cluster's controller settings."""
        cluster_id = self.require_replica().cluster.id
        if entries != await asyncio.to_thread(read_copy, self.layout, cluster_id):
            await asyncio.to_thread(write_copy, self.layout, cluster_id, entries)

    # --- reading ----------------------------------------------------------------------------------------------

    def load(self) -> None:
        """Load the target cluster's local files. If any is corrupt, set `problem` and use none. Blocks."""
        replica, problem, code = None, "", ""
        try:
            self.clusters = self.store.clusters()
            self.blocked = self.store.blocked()
            target = self.clusters.target
            if target is not None and target in self.clusters.defined():
                replica = self.replica_of(target)
        except CoveyError as error:
            problem, code = str(error), error.code
        self.replica, self.problem, self.problem_code = replica, problem, code

    def read_original_id(self) -> str | None:
        """Read this host's id from its identity source; return None on failure. Blocks."""
        setting = self._identity
        if not isinstance(setting, (str, dict)):
            setting = setting.source if setting.value is None else {setting.source: setting.value}
        try:
            self.original_id = read_original_id(setting, self.layout.state_dir, self.sources)
            self.original_id_problem = ""
        except CoveyError as error:
            self.original_id, self.original_id_problem = None, str(error)
        return self.original_id

    def scan_adapters(self) -> Selection:
        """Look up what `node.adapters` matches on this host now. Blocks."""
        replica = self.replica
        return scan_addresses(self._adapters, replica.node.hosts() if replica else ())

    def addresses(self) -> tuple[str, ...]:
        """Return this node's addresses as ADDRESS/PREFIX, including configured ones that are absent now."""
        return self.selection.declared

    def endpoints(self) -> list[str]:
        """Return `HOST:PORT` of each address at which this host listens for peers."""
        return [endpoint(address, self.port) for address in self.selection.present]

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
            raise NotDefined("this node is in no cluster", hint)
        return self.replica

    @property
    def cluster_layout(self) -> ClusterLayout:
        return self.layout.cluster(self.require_replica().cluster.id)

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
            cached = self._routes
            unchanged = (
                unaffected_peers(cached[2], cached[0], networks, own_number)
                if cached and cached[1] == own_number
                else {}
            )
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
        store = self.store
        networks = store.networks(cluster_id)
        return Replica(cluster, node, store.servers(cluster_id), store.nodes(cluster_id), networks)

    def is_server_of(self, cluster_id: str) -> bool:
        """Whether this node runs a registry server of a cluster, by its local files. Blocks."""
        replica = self.replica_of(cluster_id)
        return replica.node.number in replica.servers.running

    def _effective_settings(self) -> dict[str, Any]:
        """Return the node file's settings, with blocked controllers disabled, and the controllers' log levels."""
        controllers = self.settings["controllers"]
        disabled = {name: {**(controllers.get(name) or {}), "enabled": False} for name in self.blocked}
        return {**self.settings, "controllers": {**controllers, **disabled}, "log_levels": self.log_levels}

    async def save_blocked(self, blocked: dict[str, BlockRecord]) -> None:
        """Persist the blocked plugins."""
        await asyncio.to_thread(self.store.save_blocked, blocked)
        self.blocked = blocked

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
            "node_id": self.original_id or "",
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
            "settings": self._effective_settings(),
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

    def prepared_message(self, transaction: str) -> Prepared:
        """Return the `Prepared` message that describes this node."""
        return Prepared(transaction, self.original_id or "", self.name, self.addresses(), self.port, self.key)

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

    async def persist_offline(self, offline: bool) -> None:
        """Persist whether an operator holds this node offline."""
        update = partial(msgspec.structs.replace, offline=offline)
        self.clusters = await asyncio.to_thread(self.store.update_clusters, update)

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
        """Send this node's identity and peers to the broker if they changed, or if `force` is set."""
        info = NodeInfo()
        routes = Routes({}, {})
        revoked: tuple[str, ...] = ()
        if self.replica is not None:
            node, cluster = self.replica.node, self.replica.cluster
            info = NodeInfo(node.number, node.name, node.id, cluster.id, cluster.name, self.boot_id)
            routes = self.routes
            revoked = self.replica.nodes.revoked
        if not self.boot_id:
            await self.applications.adopt(None)
        # `force` is for a broker that may have restarted, which also loses the permissions and the reserved names.
        if force:
            await self.applications.configure_broker(force=True)
            await self.configure_roles()
            await self.reserve_names()
        settings = (info, routes.paths, revoked)
        peers, previous = routes.peers, self._broker_state
        if (settings, peers) == previous and not force:
            return
        # Until the broker confirms, a concurrent call must send everything.
        self._broker_state = None
        call = self._latest_broker_call = object()
        # `update_peers` can only add or change peers, but it avoids sending the whole table of a large cluster.
        if previous is not None and previous[0] == settings and previous[1].keys() <= peers.keys() and not force:
            changed = {number: peer for number, peer in peers.items() if previous[1].get(number) != peer}
            await call_broker(self.bus).update_peers(peers=changed)
        else:
            await call_broker(self.bus).configure(info=info, peers=peers, ways=routes.paths, revoked=revoked)
        # If a later call has begun meanwhile, the broker will end up with that one's values.
        if self._latest_broker_call is call:
            self._broker_state = (settings, peers)

    async def reserve_names(self, names: Iterable[str] = ()) -> None:
        """Reserve the names of plugin components on the bus, now and after a broker restart."""
        self._reserved.update(names)
        if self._reserved:
            await call_broker(self.bus).reserve(names=sorted(self._reserved))

    async def configure_roles(self) -> None:
        """Send the roles of local users to the broker."""
        await call_broker(self.bus).know_roles(roles=roles_by_uid(self.config))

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


def _component_settings(config: Any) -> dict[str, Any]:
    """Return the sections of the YAML that components read, as plain data; durations are seconds."""
    sections = {}
    for name in ("liveness", "controllers", "components"):
        section = getattr(config, name, None)
        if isinstance(section, dict):
            section = {key: _dump(value) for key, value in section.items()}
        sections[name] = _dump(section) if section is not None else {}
    if (registry := getattr(config, "registry", None)) is not None and registry.engine != "embedded":
        sections["registry"] = _dump(registry)
    sections["folder"] = str(getattr(config, "directory", ""))  # relative paths in options start here
    key = getattr(config.security, "key", None)
    sections["lab"] = bool(getattr(config, "lab", False))
    sections["security"] = {"mode": str(config.security.mode), "key": str(key.file) if key else ""}
    return sections


def _dump(value: Any) -> Any:
    return value.model_dump(mode="json") if hasattr(value, "model_dump") else msgspec.to_builtins(value)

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

from ....bus.messages import Peer
from ....bus.rpc.client import Client
from ....bus.transport.keys import load_keys
from ....config.host.adapter_selection import Selection
from ....config.host.host_addresses import scan_addresses
from ....errors import CoveyError, KeyChanged, LocalDamaged, NotDefined, from_wire
from ....plugins.hookspecs import IdentitySource
from ..definitions import (
    Blocked,
    ClusterDefinition,
    Clusters,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
    endpoint,
    plain,
)
from ..identity.sources import read_original
from ..messages import Prepared
from ..network.relocation import Location, Locations
from ..network.routes import Routes, routes_of, unaffected
from ..network.topology import Networks, Place
from ..settings import LARGE_TABLE
from ..storage.audit_log import AuditLog
from ..storage.boot_log import BootLog
from ..storage.layout import ClusterLayout, Layout
from ..storage.store import Store
from .config_file import roles, written
from .node_changes import NodeChanges

log = logging.getLogger(__name__)

FULL = (errno.ENOSPC, errno.EDQUOT)


def new_id() -> str:
    """Return a new id for a cluster, a definition, a boot or a transaction."""
    return uuid.uuid4().hex


class LocalNode:
    """The local state shared by all parts of the DCM."""

    def __init__(self, config: Any, state_dir: Path, bus: Client, sources: dict[str, IdentitySource]) -> None:
        self.bus = bus
        self.layout = Layout(state_dir)
        self.store = Store(self.layout)
        self.store.prepare()
        self.audit_log = AuditLog(self.layout.audit_log)
        self.boot_log = BootLog(self.layout.boot_log)
        self.name = str(config.node.name)
        self.port = int(config.node.port)
        self.boot_id = ""
        self.moving = False
        """True from a move request until the move has been fully handled."""
        self.clusters = Clusters()
        self.blocked: dict[str, Blocked] = {}
        self.replica: Replica | None = None
        self.problem = ""
        self.problem_code = ""
        self.original: str | None = None
        self.original_problem = ""
        self.configure(config)
        self.curve = str(config.security.mode) == "curve"
        self.key = load_keys(config.security.key.file).public if self.curve else ""
        """This node's public key in hex; empty in mode open."""
        self._adapters = config.node.adapters
        self.selection = self.scan()
        """What `node.adapters` matches on this host; `AdapterMonitor` keeps it up to date."""
        self.locations = Locations()
        self.sources = sources
        self._identity = config.node.identity
        self._told: tuple[dict[str, Any], dict[int, Peer]] | None = None
        self._telling = object()  # identifies the latest call to the broker
        self._node_changes = NodeChanges(new_id())
        self._reserved: set[str] = set()
        self._networks: Networks | None = None
        self._routes: tuple[Networks, int, Routes] | None = None
        self._refreshing = asyncio.Lock()
        self._unsaved: set[str] = set()  # parts of the local copy for which the disk had no room
        self._postponed = False  # whether the node table on disk lacks new nodes

    def configure(self, config: Any) -> None:
        """Apply the settings of the node file."""
        self.config = config
        self.written = written(config) if hasattr(config, "model_dump") else {}
        self.settings = _settings(config)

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
        except CoveyError as why:
            problem, code = str(why), why.code
        self.replica, self.problem, self.problem_code = replica, problem, code

    def read_original(self) -> str | None:
        """Read this host's id from its identity source; return None on failure. Blocks."""
        setting = self._identity
        if not isinstance(setting, (str, dict)):
            setting = setting.source if setting.value is None else {setting.source: setting.value}
        try:
            self.original = read_original(setting, self.layout.state_dir, self.sources)
            self.original_problem = ""
        except CoveyError as why:
            self.original, self.original_problem = None, str(why)
        return self.original

    def scan(self) -> Selection:
        """Look up what `node.adapters` matches on this host now. Blocks."""
        replica = self.replica
        return scan_addresses(self._adapters, replica.node.hosts() if replica else ())

    def addresses(self) -> tuple[str, ...]:
        """Return this node's addresses as ADDRESS/PREFIX, including configured ones that are absent now."""
        return self.selection.declared

    def endpoints(self) -> list[str]:
        """Return `HOST:PORT` of each address at which this machine listens for peers."""
        return [endpoint(address, self.port) for address in self.selection.present]

    # --- the current cluster ----------------------------------------------------------------------------------

    def must_be_sound(self) -> None:
        """Raise the error, if any, that occurred when the local files were loaded."""
        if self.problem:
            raise from_wire(self.problem_code, self.problem, "then run `covey node online`")

    def here(self) -> Replica:
        """Return the current cluster's local configuration. Raises the load error or NotDefined."""
        self.must_be_sound()
        if self.replica is None:
            hint = "use `covey cluster define`, `node define`, or `node move --to` one that `cluster ls` shows"
            raise NotDefined("this node is in no cluster", hint)
        return self.replica

    @property
    def folder(self) -> ClusterLayout:
        return self.layout.cluster(self.here().cluster.id)

    @property
    def nodes(self) -> dict[int, NodeDefinition]:
        """The nodes of the current cluster, with announced addresses that the registry does not have yet."""
        defined = self.here().nodes.nodes
        moved = self.locations.moved(defined)
        return defined | moved if moved else defined

    @property
    def relocating(self) -> bool:
        """Whether this node has addresses that it has yet to record in the registry."""
        return self.replica is not None and self.replica.node.number in self.locations.moved(self.replica.nodes.nodes)

    @property
    def networks(self) -> Networks:
        """The network topology of the current cluster."""
        here, nodes = self.here(), self.nodes
        found = self._networks
        if found is None or found.table != here.networks or found.nodes != nodes:
            found = self._networks = Networks(here.networks, nodes)
        return found

    @property
    def routes(self) -> Routes:
        """The address order per peer and service, and the source addresses to use."""
        networks, own = self.networks, self.here().node.number
        if self._routes is None or self._routes[0] is not networks or self._routes[1] != own:
            before = self._routes
            known = unaffected(before[2], before[0], networks, own) if before and before[1] == own else {}
            self._routes = (networks, own, routes_of(networks, own, known))
        return self._routes[2]

    @property
    def server(self) -> bool:
        """Whether this node runs a registry server of its current cluster."""
        return self.replica is not None and self.replica.node.number in self.replica.servers.running

    def definition_in(self, cluster_id: str) -> NodeDefinition | None:
        """Return this node's local definition of a cluster, whether current or not. Blocks."""
        known = self.store.clusters().defined()
        return self.store.node(cluster_id) if cluster_id in known else None

    def replica_of(self, cluster_id: str) -> Replica:
        """Read and validate the local configuration of one of this node's clusters. Blocks."""
        cluster, node = self.store.cluster(cluster_id), self.store.node(cluster_id)
        if cluster is None or node is None:
            where = self.layout.cluster(cluster_id).configuration
            hint = "restore it from a backup, or run `covey node forget CLUSTER` and define the node again"
            raise LocalDamaged(f"{where} lacks the definition of this node", hint, path=str(where))
        if node.key != self.key:
            raise _another_key(node, cluster, self.curve)
        store = self.store
        networks = store.networks(cluster_id)
        return Replica(cluster, node, store.servers(cluster_id), store.nodes(cluster_id), networks)

    def serves(self, cluster_id: str) -> bool:
        """Whether this node runs a registry server of a cluster, by its local files. Blocks."""
        replica = self.replica_of(cluster_id)
        return replica.node.number in replica.servers.running

    def _settings_of_now(self) -> dict[str, Any]:
        """The YAML's settings, in which a blocked controller is switched off."""
        controllers = self.settings["controllers"]
        off = {name: {**(controllers.get(name) or {}), "enabled": False} for name in self.blocked}
        return {**self.settings, "controllers": {**controllers, **off}}

    async def block(self, blocked: dict[str, Blocked]) -> None:
        """Persist the blocked plugins."""
        await asyncio.to_thread(self.store.save_blocked, blocked)
        self.blocked = blocked

    def local(self, since: str = "") -> dict[str, Any]:
        """Return the local configuration in the form that components receive.

        Given the `nodes_version` of an earlier result, it may have `changed_nodes` in place of `nodes`.
        """
        replica = self.replica
        own: dict[str, Any] = {
            "state_dir": str(self.layout.state_dir),
            "folder": "",
            "cluster_id": "",
            "cluster_name": "",
            "cluster": None,
            "node": 0,
            "node_name": self.name,
            "node_id": self.original or "",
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
            "settings": self._settings_of_now(),
        }
        if replica is None:
            return own
        nodes = self.nodes
        self._node_changes.update(nodes)
        changed = self._node_changes.since(since)
        listed = {number: plain(nodes[number]) for number in sorted(nodes if changed is None else changed)}
        return own | {
            "folder": str(self.folder.folder),
            "cluster_id": replica.cluster.id,
            "cluster_name": replica.cluster.name,
            "cluster": plain(replica.cluster),
            "node": replica.node.number,
            "node_name": replica.node.name,
            "node_id": replica.node.id,
            "definition_id": replica.node.definition_id,
            "servers": list(replica.servers.servers),
            "learners": list(replica.servers.learners),
            "stopped": list(replica.servers.stopped),
            "primary_server": replica.servers.primary,
            "ways": plain(self.routes.ways),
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
        places = [Place(n, each) for n in replica.servers.running for each in networks.addresses(n)]
        chosen, _ = networks.choose("registry", replica.node.number, places)
        return list(dict.fromkeys(each.node for each in chosen))

    def prepared(self, transaction: str) -> Prepared:
        """Return the `Prepared` message that describes this node."""
        return Prepared(transaction, self.original or "", self.name, self.addresses(), self.port, self.key)

    # --- changing ---------------------------------------------------------------------------------------------

    async def refresh(self, change: Callable[[Replica], Replica]) -> list[str]:
        """Update the local configuration on disk and in the broker. Return the names of the changed parts."""
        async with self._refreshing:
            old = self.here()
            new = change(old)
            changed = _changed_parts(old, new)
            if changed == ["nodes"] and _only_grew(old.nodes, new.nodes):
                self._postponed = True  # a crash loses nothing that the next join does not bring
            elif changed:
                await self._save(new, changed)
            self.replica = new
            await self.tell_broker()
            # the registry's component changes what it is here, and whom it lets in
            same = new.nodes.nodes == old.nodes.nodes and new.networks.same_networks(old.networks)
            if not same or not new.servers.same_nodes(old.servers):
                await self.bus.publish("dcm.local", {"servers": plain(new.servers)})
            return changed

    async def locate(self, now: float, location: Location) -> None:
        """Reach a node at this location from now on, and forget the locations that have expired."""
        before, here = self.nodes, self.here()
        self.locations.learn(now, location)
        self.locations.prune(now, here.nodes.nodes)
        if self.nodes != before:
            await self.tell_broker()
            await self.bus.publish("dcm.local", {"servers": plain(here.servers)})

    async def keep_offline(self, offline: bool) -> None:
        """Persist whether an operator holds this node offline."""
        changed = partial(msgspec.structs.replace, offline=offline)
        self.clusters = await asyncio.to_thread(self.store.change, changed)

    async def save_again(self) -> None:
        """Write what was postponed or failed on a full disk."""
        async with self._refreshing:
            if (self._unsaved or self._postponed) and self.replica is not None:
                await self._save(self.replica, [])

    async def save_postponed(self) -> None:
        """Write the node table if that was postponed, before the node stops following it. Errors are only logged."""
        try:
            if self._postponed:
                await self.save_again()
        except OSError as why:
            log.error("cannot write the node table: %s", why)

    async def _save(self, new: Replica, changed: list[str]) -> None:
        """Write these parts of the local copy. On a full disk all but a new id waits for room, since a join brings it:
        this node must know its peers and servers now, and where it stands on the disk only at its next start."""
        names = {*changed, *self._unsaved, *(["nodes"] if self._postponed else [])}
        self._postponed = False
        try:
            if "cluster" in names:  # first: after a crash it is the definition by which a missed name is noticed
                self.clusters = await asyncio.to_thread(self.store.rename_cluster, new.cluster)
            await asyncio.to_thread(self.store.save, new.cluster.id, *(getattr(new, name) for name in sorted(names)))
        except OSError as why:
            if why.errno not in FULL or new.node.id != self.here().node.id:
                raise
            if not self._unsaved:
                log.error("cannot write the local configuration, will retry: %s", why)
            self._unsaved = names
        else:
            self._unsaved = set()

    async def enter(self) -> None:
        """Load the target cluster's files without updating the broker."""
        if self.replica is None or self.replica.cluster.id != self.clusters.target:
            self._unsaved, self._postponed = set(), False
            await asyncio.to_thread(self.load)

    async def tell_repairs(self) -> None:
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
            await self.tell_broker()

    async def tell_broker(self, again: bool = False) -> None:
        """Send this node's identity and peers to the broker if they changed, or if `again` is set."""
        info: dict[str, Any] = {}
        routes = Routes({}, {})
        revoked: tuple[str, ...] = ()
        if self.replica is not None:
            own, cluster = self.replica.node, self.replica.cluster
            info = {"number": own.number, "name": own.name, "id": own.id, "boot_id": self.boot_id}
            info |= {"cluster_id": cluster.id, "cluster_name": cluster.name}
            routes = self.routes
            revoked = self.replica.nodes.revoked
        if again:
            await self.tell_roles()
            await self.reserve()
        rest: dict[str, Any] = {"info": info, "ways": msgspec.to_builtins(routes.ways), "revoked": revoked}
        peers, told = routes.peers, self._told
        if (rest, peers) == told and not again:
            return
        self._told = None  # until the broker confirms; a concurrent call sends everything
        telling = self._telling = object()
        if told is not None and told[0] == rest and told[1].keys() <= peers.keys() and not again:
            changed = {number: peer for number, peer in peers.items() if told[1].get(number) != peer}
            await self.bus.call("bus", "update_peers", peers=msgspec.to_builtins(changed))
        else:
            await self.bus.call("bus", "configure", peers=msgspec.to_builtins(peers), **rest)
        if self._telling is telling:
            self._told = (rest, peers)

    async def reserve(self, names: Iterable[str] = ()) -> None:
        """Reserve the names of plugin components on the bus, now and after a broker restart."""
        self._reserved.update(names)
        if self._reserved:
            await self.bus.call("bus", "reserve", names=sorted(self._reserved))

    async def tell_roles(self) -> None:
        """Send the roles of local users to the broker."""
        await self.bus.call("bus", "know_roles", roles=roles(self.config))

    async def audit(self, who: str, what: str, outcome: str, uid: int | None = None, **particulars: Any) -> None:
        """Append an audit entry; write errors are only logged. `uid` is None for the DCM or an unknown user."""
        try:
            await asyncio.to_thread(self.audit_log.append, who, uid, what, outcome, **particulars)
        except OSError as why:
            log.error("the audit log cannot be written: %s", why)


def _changed_parts(old: Replica, new: Replica) -> list[str]:
    """Return the names of the parts that differ. Only the node table's revision is ever compared, so only it counts."""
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
    return len(old.nodes) > LARGE_TABLE and old.revoked == new.revoked and old.nodes.items() <= new.nodes.items()


def _another_key(node: NodeDefinition, cluster: ClusterDefinition, curve: bool) -> KeyChanged:
    was = f"with the key {node.key[:16]}…" if node.key else "without a key, in mode open"
    now = "a different key" if curve and node.key else "a key" if curve else "mode open"
    return KeyChanged(
        f"node {node.number} was defined to {cluster.name} {was}, but its YAML now sets {now}: peers would reject it",
        "restore the original key file and `security: mode`, or run `covey node forget` and define the node again",
    )


def servers_from(value: Any, revision: int) -> ServerList:
    """Return the server list that the registry holds at /cluster/servers."""
    learners, stopped = tuple(value.get("learners", ())), tuple(value.get("stopped", ()))
    return ServerList(tuple(value["servers"]), value.get("primary"), revision, learners, stopped)


def _settings(config: Any) -> dict[str, Any]:
    """Return the sections of the YAML that components read, as plain data; durations are seconds."""
    sections = {}
    for name in ("liveness", "controllers", "components"):
        section = getattr(config, name, None)
        if isinstance(section, dict):
            section = {key: _dump(value) for key, value in section.items()}
        sections[name] = _dump(section) if section is not None else {}
    if (registry := getattr(config, "registry", None)) is not None and registry.engine != "embedded":
        sections["registry"] = _dump(registry)
    sections["folder"] = str(getattr(config, "directory", ""))  # what paths in options count from
    key = getattr(config.security, "key", None)
    sections["lab"] = bool(getattr(config, "lab", False))
    sections["security"] = {"mode": str(config.security.mode), "key": str(key.file) if key else ""}
    return sections


def _dump(value: Any) -> Any:
    return value.model_dump(mode="json") if hasattr(value, "model_dump") else msgspec.to_builtins(value)

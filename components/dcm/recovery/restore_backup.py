"""Restores a backup or adopts the data in etcd, making this host the only server of a new registry generation.

This host replaces one node's definition; the other nodes stay defined. The last write commits the restore, and the next
start cleans up an interrupted one.
"""

import os
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.transport.keys import load_keys
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.identity.node_key import ensure_key
from covey.components.dcm.identity.sources import adopt_generated, read_original_id
from covey.components.dcm.node_transactions import NodeEntry, define, parse_entry
from covey.components.dcm.storage.layout import Layout
from covey.components.records.registry_keys import NODES_PREFIX, SERVERS_KEY, unpack_value
from covey.components.registry import administration
from covey.components.registry.administration import (
    Backup,
    BackupHeader,
    Conflict,
    NewReplica,
    Section,
    next_generation,
)
from covey.components.registry.messages import Comparison, Operation
from covey.components.sections.versions import HEAD_KEY, Head, Restore
from covey.components.system.host_addresses import addresses_of
from covey.config.adapter_selection import STANDALONE_SELECTION
from covey.errors import AlreadyDefined, BackupDamaged, CoveyError
from covey.plugins.hookspecs import IdentitySource

from .stopped_node import StoppedNode

NOT_GENERATED = "not generated yet"
"""Stands for a key or an id that does not exist yet, so that a restore can be planned without writing one."""


class HostIdentity(msgspec.Struct, frozen=True):
    """This host's identity. `key` is empty in mode open."""

    name: str
    id: str
    addresses: tuple[str, ...]
    port: int
    key: str = ""


class RestorePlan(msgspec.Struct, frozen=True):
    """The local files and registry replica to write, the node that this host replaces, and the backup's servers."""

    label: BackupHeader
    replica: Replica
    copy: NewReplica
    replaces: NodeDefinition | None
    old_servers: tuple[NodeDefinition, ...]


def read_host_identity(
    config: Any,
    state_dir: Path,
    sources: Mapping[str, IdentitySource],
    *,
    dry_run: bool = False,
    backup: Backup | None = None,
) -> HostIdentity:
    """Return this host's identity from its node file. With `dry_run`, write nothing.

    A generated id is lost with the state directory, so a node that `backup` lists with this host's key takes it back.
    The key is `NOT_GENERATED` if the node file leaves it to be generated; see `with_generated_key`.
    """
    security, node = config.security, config.node
    if config.generates_key and not os.path.lexists(security.key.file):
        key = NOT_GENERATED
    else:
        key = load_keys(security.key.file).public if str(security.mode) == "curve" else ""
    identity = node.identity.source if node.identity.value is None else {node.identity.source: node.identity.value}
    not_generated = identity == "generated" and not Layout(state_dir).identity_file.exists()
    listed = [entry.definition for entry in _node_entries(backup).values()] if backup and not_generated and key else []
    former_id = next((node.id for node in listed if node.key == key), "")
    if former_id and not dry_run:
        adopt_generated(state_dir, former_id)
    original = former_id or (
        NOT_GENERATED if not_generated and dry_run else read_original_id(identity, state_dir, sources)
    )
    addresses = STANDALONE_SELECTION.declared if config.needs_no_address else addresses_of(node.adapters)
    return HostIdentity(str(node.name), original, addresses, int(node.port), key)


def with_generated_key(host: HostIdentity, config: Any) -> HostIdentity:
    """Generate the key as the node's first start would. The caller holds the state directory's lock."""
    ensure_key(config)
    return msgspec.structs.replace(host, key=load_keys(config.security.key.file).public)


def plan_restore(
    backup: Backup, host: HostIdentity, number: int | None = None, writes: Sequence[Operation] = ()
) -> RestorePlan:
    """Plan a restore as node `number` (default: this host's number in the backup, or the lowest server's).

    `writes` become part of the restored data. Raises AlreadyDefined if another node has this host's name, id, key or
    address, and BackupDamaged if the backup contains no cluster.
    """
    store = backup.store
    cluster, nodes, servers = _read_cluster(backup)
    if number is None:
        number = _own_number(nodes, host) or min(servers)
    old_servers = tuple(nodes[server].definition for server in servers if server in nodes)
    old = nodes.pop(number, None)
    for entry in nodes.values():
        _check_no_conflict(entry.definition, host)
    node = NodeDefinition(number, host.name, host.id, uuid.uuid4().hex, host.addresses, host.port, host.key)
    # An ordinary define leaves a tombstone for the old definition, in case its host returns.
    transaction = define(node, [old] if old else [])
    try:
        copy = next_generation(
            store,
            backup.last_digest,
            number,
            now=time.time(),
            compare=[msgspec.convert(item, Comparison) for item in transaction["compare"]],
            then=[*(msgspec.convert(item, Operation) for item in transaction["then"]), *writes],
        )
    except Conflict as error:
        raise AlreadyDefined(f"cannot restore this host as node {number}: {error}", "try another --number") from None
    revision = copy.store.revision
    table = NodeTable({**{other: entry.definition for other, entry in sorted(nodes.items())}, number: node}, revision)
    replica = Replica(cluster, node, ServerList((number,), number, revision), table)
    return RestorePlan(backup.header, replica, copy, old.definition if old else None, old_servers)


def record_restore(backup: Backup, restore: Restore) -> Operation:
    """Return the write that adds a restore to the history."""
    stored = backup.store.get(HEAD_KEY)
    head = msgspec.convert(unpack_value(stored.value), Head) if stored else Head()
    return msgspec.convert(msgspec.structs.replace(head, restore=restore).put(), Operation)


def _read_cluster(backup: Backup) -> tuple[ClusterDefinition, dict[int, NodeEntry], list[int]]:
    """Return the cluster's definition, its nodes and its registry servers. Raises BackupDamaged."""
    definition, server_list = backup.store.get("/cluster/definition"), backup.store.get(SERVERS_KEY)
    try:
        nodes = _node_entries(backup)
        servers = unpack_value(server_list.value).get("servers") if server_list else None
        if nodes and servers and definition:
            return msgspec.convert(unpack_value(definition.value), ClusterDefinition), nodes, servers
    except DECODE_ERRORS as error:
        raise BackupDamaged(f"the backup is intact but its cluster is invalid: {error}", "use another backup") from None
    raise BackupDamaged("the backup is intact but contains no cluster", "use another backup")


def _node_entries(backup: Backup) -> dict[int, NodeEntry]:
    listed = [
        parse_entry(key, unpack_value(item.value), item.mod_revision) for key, item in backup.store.ls(NODES_PREFIX)
    ]
    return {entry.definition.number: entry for entry in listed if entry}


def _own_number(nodes: Mapping[int, NodeEntry], host: HostIdentity) -> int | None:
    """Return the number of the node with this host's key, or else with its id, or else with its name and address."""
    hosts = {address.partition("/")[0] for address in host.addresses}
    criteria: tuple[Callable[[NodeDefinition], bool], ...] = (
        lambda node: bool(host.key) and node.key == host.key,
        lambda node: node.id == host.id,
        lambda node: node.name == host.name and not hosts.isdisjoint(node.hosts()),
    )
    return next(
        (number for matches in criteria for number, entry in sorted(nodes.items()) if matches(entry.definition)), None
    )


def _check_no_conflict(other: NodeDefinition, host: HostIdentity) -> None:
    own = {address.partition("/")[0] for address in host.addresses}
    shared = [
        ("name", host.name if host.name == other.name else ""),
        ("id", host.id if host.id == other.id else ""),
        ("key", f"{host.key[:16]}…" if host.key and host.key == other.key else ""),
        ("address", ", ".join(sorted(own & set(other.hosts())))),
    ]
    for field, value in shared:
        if value:
            raise AlreadyDefined(
                f"node {other.name} of the cluster has this host's {field}, {value}",
                f"replace it with --number {other.number}, or give this host another {field}",
            )


def check_empty(directory: StoppedNode) -> None:
    """Clean up interrupted operations, then raise if the state directory contains a cluster."""
    directory.store.create_directories()
    directory.store.erase_incomplete()
    known = directory.store.clusters()
    if known.clusters or known.pending:
        names = (
            ", ".join(f"{record.name} ({cluster})" for cluster, record in known.clusters.items()) or "a pending define"
        )
        raise AlreadyDefined(
            f"{directory.layout.state_dir} already contains a cluster: {names}",
            "nothing was changed; if that cluster formed after the loss, or its data is no longer wanted, move this "
            "directory's contents away, except for plugin-data, and try again",
        )


def restore(directory: StoppedNode, plan: RestorePlan, section: Section = None) -> None:
    """Restore to the engine that `section` selects. On failure, remove what was written and raise CoveyError."""
    _commit(directory, plan, "registry_restore", lambda path: administration.install(path, section, plan.copy))


def adopt(directory: StoppedNode, plan: RestorePlan, section: Section, stored: Backup) -> None:
    """Become the server of the `stored` data in etcd. After a failure, the adoption can be repeated."""
    _commit(directory, plan, "registry_adopt", lambda path: administration.adopt(path, section, stored, plan.copy))


def _commit(directory: StoppedNode, plan: RestorePlan, action: str, install: Callable[[Path], None]) -> None:
    """Write a plan to an empty state directory. `install` writes the registry's part."""
    check_empty(directory)
    store, replica = directory.store, plan.replica
    cluster = replica.cluster
    if directory.layout.cluster(cluster.id).directory.exists():
        raise AlreadyDefined(
            f"{directory.layout.cluster(cluster.id).directory} exists",
            "move it away; nothing was changed, and nothing removed",
        )
    details = {"cluster": cluster.id, "name": cluster.name, "number": replica.node.number, "taken": plan.label.taken_at}
    # The released audit field `incarnation` is the log position at which the backup was taken.
    with directory.audited(action, **details, incarnation=list(plan.label.incarnation)):
        try:
            store.make_cluster(cluster)
            install(directory.layout.cluster(cluster.id).directory)
            store.commit_replica(replica)
            store.commit_cluster(cluster)
        except BaseException as error:
            # If this fails too, the next start or restore cleans up.
            with suppress(OSError):
                store.erase_cluster(cluster.id)
            if isinstance(error, OSError):
                raise CoveyError(
                    f"the registry cannot be written under {directory.layout.state_dir}: {error.strerror or error}",
                    "nothing was left there; free disk space and try again",
                ) from error
            raise

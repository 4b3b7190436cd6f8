"""Restores a backup, making this host the only registry server of a new registry generation.

This host replaces one node's definition; the other nodes stay defined. The last write commits the restore, and the next
start cleans up an interrupted one.
"""

from __future__ import annotations

import os
import time
import uuid
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ....bus.transport.keys import load_keys
from ....config.host.host_addresses import addresses_of
from ....errors import AlreadyDefined, BackupDamaged, CoveyError
from ....plugins.hookspecs import IdentitySource
from ...registry.administration import Backup, BackupHeader, Conflict, NewReplica, Section, install, next_generation
from ...registry.keys import SERVERS_KEY, unpack_value
from ...registry.messages import Comparison, Operation
from ..definitions import ClusterDefinition, NodeDefinition, NodeTable, Replica, ServerList
from ..identity.sources import adopt_generated, read_original
from ..model.node_transactions import NODES, NodeEntry, define, entry_from
from ..process.node_key import ensure_key
from ..storage.layout import Layout
from .stopped_node import StoppedNode

NOT_GENERATED = "not generated yet"


class Machine(msgspec.Struct, frozen=True):
    """This host's identity. `key` is empty in mode open."""

    name: str
    id: str
    addresses: tuple[str, ...]
    port: int
    key: str = ""


class Plan(msgspec.Struct, frozen=True):
    """The local files and registry replica to write, and the node that this host replaces, if any."""

    label: BackupHeader
    replica: Replica
    copy: NewReplica
    replaces: NodeDefinition | None


def this_machine(
    config: Any,
    state_dir: Path,
    sources: Mapping[str, IdentitySource],
    *,
    look: bool = False,
    backup: Backup | None = None,
) -> Machine:
    """Return this host's identity from its node file. With `look`, write nothing.

    A generated id is lost with the state directory, so a node that `backup` lists with this host's key takes it back.
    The key is `NOT_GENERATED` if the node file leaves it to be generated; see `with_key`.
    """
    security, node = config.security, config.node
    if config.generates_key and not os.path.lexists(security.key.file):
        key = NOT_GENERATED
    else:
        key = load_keys(security.key.file).public if str(security.mode) == "curve" else ""
    identity = node.identity.source if node.identity.value is None else {node.identity.source: node.identity.value}
    unmade = identity == "generated" and not Layout(state_dir).identity_file.exists()
    listed = [entry.definition for entry in _nodes(backup).values()] if backup and unmade and key else []
    former = next((one.id for one in listed if one.key == key), "")
    if former and not look:
        adopt_generated(state_dir, former)
    original = former or (NOT_GENERATED if unmade and look else read_original(identity, state_dir, sources))
    return Machine(str(node.name), original, addresses_of(node.adapters), int(node.port), key)


def with_key(machine: Machine, config: Any) -> Machine:
    """Generate the key as the node's first start would. The caller holds the state directory's lock."""
    ensure_key(config)
    return msgspec.structs.replace(machine, key=load_keys(config.security.key.file).public)


def plan(found: Backup, machine: Machine, number: int | None = None) -> Plan:
    """Plan a restore as node `number` (default: this host's number in the backup, or the lowest server's).

    Raises AlreadyDefined if another node has this host's name, id, key or address, and BackupDamaged if the backup
    contains no cluster.
    """
    store = found.store
    nodes = _nodes(found)
    servers = store.get(SERVERS_KEY)
    definition = store.get("/cluster/definition")
    if not nodes or servers is None or definition is None:
        raise BackupDamaged("the backup is intact but contains no cluster", "use another backup")
    cluster = msgspec.convert(unpack_value(definition.value), ClusterDefinition)
    if number is None:
        number = _own_number(nodes, machine) or min(unpack_value(servers.value)["servers"])
    old = nodes.pop(number, None)
    for entry in nodes.values():
        _check_other(entry.definition, machine)
    node = NodeDefinition(
        number, machine.name, machine.id, uuid.uuid4().hex, machine.addresses, machine.port, machine.key
    )
    wanted = define(node, [old] if old else [])
    try:
        copy = next_generation(
            store,
            found.last_digest,
            number,
            now=time.time(),
            compare=[msgspec.convert(one, Comparison) for one in wanted["compare"]],
            then=[msgspec.convert(one, Operation) for one in wanted["then"]],
        )
    except Conflict as why:
        raise AlreadyDefined(f"cannot restore this host as node {number}: {why}", "try another --number") from None
    revision = copy.store.revision
    table = NodeTable({**{n: entry.definition for n, entry in sorted(nodes.items())}, number: node}, revision)
    replica = Replica(cluster, node, ServerList((number,), number, revision), table)
    return Plan(found.header, replica, copy, old.definition if old else None)


def _nodes(found: Backup) -> dict[int, NodeEntry]:
    listed = [entry_from(key, unpack_value(item.value), item.mod_revision) for key, item in found.store.ls(NODES)]
    return {entry.definition.number: entry for entry in listed if entry}


def _own_number(nodes: Mapping[int, NodeEntry], machine: Machine) -> int | None:
    for number, entry in sorted(nodes.items()):
        if machine.key and entry.definition.key == machine.key:
            return number
    return next((number for number, entry in sorted(nodes.items()) if entry.definition.id == machine.id), None)


def _check_other(other: NodeDefinition, machine: Machine) -> None:
    own = {address.partition("/")[0] for address in machine.addresses}
    same = [
        ("name", machine.name if machine.name == other.name else ""),
        ("id", machine.id if machine.id == other.id else ""),
        ("key", f"{machine.key[:16]}…" if machine.key and machine.key == other.key else ""),
        ("address", ", ".join(sorted(own & set(other.hosts())))),
    ]
    for what, value in same:
        if value:
            raise AlreadyDefined(
                f"node {other.number} of the cluster has this host's {what}, {value}",
                f"replace it with --number {other.number}, or give this host another {what}",
            )


def check_empty(at: StoppedNode) -> None:
    """Clean up interrupted operations, then raise if the state folder contains a cluster."""
    at.store.prepare()
    at.store.sweep()
    known = at.store.clusters()
    if known.clusters or known.pending:
        names = ", ".join(f"{one.name} ({cluster})" for cluster, one in known.clusters.items()) or "a pending define"
        raise AlreadyDefined(
            f"{at.layout.state_dir} already contains a cluster: {names}",
            "restore onto an empty state folder; nothing was changed",
        )


def carry_out(at: StoppedNode, plan: Plan, section: Section = None) -> None:
    """Restore to the engine that `section` selects. On failure, remove what was written and raise CoveyError."""
    check_empty(at)
    store, replica = at.store, plan.replica
    cluster = replica.cluster
    if at.layout.cluster(cluster.id).folder.exists():
        raise AlreadyDefined(
            f"{at.layout.cluster(cluster.id).folder} exists", "move it away; nothing was changed, and nothing removed"
        )
    about = {"cluster": cluster.id, "name": cluster.name, "number": replica.node.number, "taken": plan.label.taken_at}
    with at.audited("registry_restore", **about, incarnation=list(plan.label.incarnation)):
        try:
            store.make_cluster(cluster)
            install(at.layout.cluster(cluster.id).folder, section, plan.copy)
            store.commit_replica(replica)
            store.commit_cluster(cluster)
        except BaseException as why:
            with suppress(OSError):  # no room for that either: the next start, or the next restore, sweeps it away
                store.erase_cluster(cluster.id)
            if isinstance(why, OSError):
                raise CoveyError(
                    f"the registry cannot be written under {at.layout.state_dir}: {why.strerror or why}",
                    "nothing was left there; free disk space and try again",
                ) from why
            raise

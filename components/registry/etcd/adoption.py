"""Finds the clusters that etcd stores under a prefix, and hands one whose servers are lost to a new server."""

from contextlib import suppress

import msgspec
from covey.components.records.registry_keys import SERVERS_KEY
from covey.components.registry.settings import Settings
from covey.components.registry.state.store import Store
from covey.errors import Busy, Refused

from . import layout
from .connection import Connection
from .large_writes import nest_operations
from .layout import Header, StoredCluster, StoredServer
from .mirror import Mirror
from .options import Options
from .seeding import connect, generation_operations
from .session import parse_header
from .slices import fill_mirror


class _Definition(msgspec.Struct):
    name: str


class _ServerList(msgspec.Struct):
    servers: list[int]
    learners: list[int] = []


async def find_clusters(options: Options) -> list[StoredCluster]:
    """Return the clusters under the prefix, without incomplete and undefined ones. Raises CoveyError."""
    clusters = []
    async with connect(options, layout.prefix_of(options.prefix)) as etcd:
        for cluster_id in await etcd.list_directories():
            # Another program may have written the keys.
            with suppress(msgspec.MsgspecError):
                if cluster := await _describe_cluster(etcd, cluster_id):
                    clusters.append(cluster)
    return clusters


async def _describe_cluster(etcd: Connection, cluster_id: str) -> StoredCluster | None:
    async def read(*names: str) -> list[bytes]:
        paths = [f"{cluster_id}/{name}" for name in names]
        rows, _ = await etcd.read(*paths)
        return [rows[path].value or b"" for path in paths if path in rows]

    values = await read(layout.CLUSTER, layout.KEYS + "/cluster/definition", layout.KEYS + SERVERS_KEY)
    if len(values) < 3:
        return None
    name = msgspec.json.decode(values[1], type=_Definition).name
    listed = msgspec.json.decode(values[2], type=_ServerList)
    numbers = [*listed.servers, *listed.learners]
    definitions = await read(*(f"{layout.KEYS}/nodes/{number}" for number in numbers))
    servers = tuple(msgspec.json.decode(value, type=StoredServer) for value in definitions)
    running = bool(await read(*(f"{layout.SERVERS}{number}" for number in numbers)))
    return StoredCluster(cluster_id, name, f"{etcd.root}{cluster_id}/", servers, running) if servers else None


async def read_cluster(options: Options, cluster_id: str) -> Mirror:
    """Return a cluster's data. Raises Refused if a server is connected, or another CoveyError."""
    async with connect(options, layout.root_of(options.prefix, cluster_id)) as etcd:
        rows, revision = await etcd.read(layout.CLUSTER)
        header, header_revision = parse_header(etcd, rows.get(layout.CLUSTER))
        mirror = Mirror(cluster_id, header, header_revision, Settings())
        await fill_mirror(etcd, mirror, revision)
    if mirror.connected_servers:
        numbers = ", ".join(map(str, sorted(mirror.connected_servers)))
        raise Refused(
            f"the cluster under {etcd.root} is running: registry server {numbers} is connected to etcd",
            "nothing was changed; let this node enrol through that server, or stop the server and try again",
        )
    # The election key is gone, so this is the best bound on the epochs that were issued.
    mirror.epoch = revision + header.epoch_offset
    return mirror


async def adopt(options: Options, old: Mirror, new: Store) -> None:
    """Turn the data from `read_cluster` into its next generation, in one transaction. Raises CoveyError."""
    revision = old.revision - old.offset
    header = Header(layout.FORMAT, new.generation, new.index - revision, new.epoch - revision)
    async with connect(options, layout.root_of(options.prefix, old.cluster_id)) as etcd:
        then = [
            *(etcd.delete(layout.KEYS + key) for key, _ in old.ls("/") if new.get(key) is None),
            *(
                etcd.put(layout.KEYS + key, layout.to_json(item.value))
                for key, item in new.ls("/")
                if item.mod_revision != old.mod_revision(key)
            ),
            *generation_operations(etcd, header, new.index),
        ]
        response = await etcd.txn([etcd.unchanged_since(revision)], nest_operations(then), [etcd.get(layout.CLUSTER)])
        stored = etcd.rows_of(response.responses).get(layout.CLUSTER)
    # The header is equal if an earlier attempt of this transaction succeeded.
    if not response.succeeded and (stored is None or stored.value != layout.encode(header)):
        raise Busy(
            f"the data under {etcd.root} has changed since it was read",
            "nothing was changed; check that no registry server is running, and try again",
        )

"""What the DCM and the CLI may do with a registry's data while no server runs, on either engine.

Everything else goes through the `registry` service. `section` is the node file's `registry` section as plain data, and
`cluster_directory` is `<state>/<cluster id>`. All functions block.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from covey.errors import Refused

from .admin import bootstrap, replace_replica
from .admin.backup import (
    Backup,
    BackupHeader,
    check_absent,
    cluster_definition,
    make_header,
    read,
    read_from,
    read_header,
    write,
    write_new,
)
from .admin.backup_download import download_backup
from .admin.forced_recovery import InspectedReplica, choose_replica, load_replica
from .admin.generation import Conflict, NewReplica, next_generation
from .admin.safeguards import safeguard_store
from .etcd import layout, progress
from .etcd.layout import StoredCluster
from .etcd.mirror import Mirror
from .etcd.options import Options, parse_options
from .state.entries import Entry
from .state.records import INITIAL_DIGEST
from .state.store import Store
from .storage.layout import registry_directory

__all__ = [
    "Backup",
    "BackupHeader",
    "Conflict",
    "InspectedReplica",
    "NewReplica",
    "Section",
    "StoredCluster",
    "adopt",
    "check_absent",
    "check_embedded",
    "check_install",
    "choose_replica",
    "cluster_definition",
    "create",
    "download_backup",
    "etcd_root",
    "inspect_replica",
    "install",
    "make_header",
    "next_generation",
    "read",
    "read_from",
    "read_header",
    "read_stored",
    "safeguard_store",
    "stored_clusters",
    "uses_etcd",
    "write",
    "write_new",
]

Section = Mapping[str, Any] | None


def create(
    cluster_directory: Path,
    section: Section,
    *,
    cluster_id: str,
    cluster_name: str,
    node: dict[str, Any],
    others: Mapping[str, Any],
) -> None:
    """Create a cluster's registry with `node` as its only server. Raises CoveyError or OSError."""
    servers = [node["number"]]
    if (options := parse_options(section)) is None:
        bootstrap.create(
            cluster_directory,
            cluster_id=cluster_id,
            cluster_name=cluster_name,
            node=node,
            servers=servers,
            others=others,
        )
        return
    store = Store()
    store.apply(Entry(bootstrap.FIRST_EPOCH, 1, 0, bootstrap.first_entry(cluster_id, cluster_name, node, others)))
    _seed(cluster_directory, options, store)


def install(cluster_directory: Path, section: Section, replica: NewReplica) -> None:
    """Make a new generation the cluster's registry. Raises CoveyError or OSError."""
    if (options := parse_options(section)) is None:
        replace_replica.install(cluster_directory, replica)
    else:
        _seed(cluster_directory, options, replica.store)


def check_install(section: Section, cluster_id: str) -> None:
    """Raise CoveyError if `section` selects an etcd that is unusable, or that has this cluster's data already."""
    if options := parse_options(section):
        from .etcd.seeding import check

        asyncio.run(check(options, cluster_id))


def uses_etcd(section: Section) -> bool:
    """Return whether `section` selects etcd instead of the embedded engine."""
    return parse_options(section) is not None


def stored_clusters(section: Section) -> list[StoredCluster]:
    """Return the clusters in the etcd that `section` selects; none on the embedded engine. Raises CoveyError."""
    if (options := parse_options(section)) is None:
        return []
    from .etcd.adoption import find_clusters

    return asyncio.run(find_clusters(options))


def read_stored(section: Section, cluster: StoredCluster, now: str) -> Backup:
    """Return a stored cluster's data like a backup taken at the time `now`. Raises Refused if it is running."""
    from .etcd.adoption import read_cluster

    options = parse_options(section)
    assert options is not None
    store = asyncio.run(read_cluster(options, cluster.id))
    incarnation = (store.generation, store.epoch, store.index)
    header = BackupHeader(cluster.id, cluster.name, incarnation, store.revision, len(store), now, size=0, digest="")
    return Backup(header, store, INITIAL_DIGEST)


def adopt(cluster_directory: Path, section: Section, stored: Backup, replica: NewReplica) -> None:
    """Start a new generation in place, from what `read_stored` returned. Raises CoveyError or OSError."""
    from .etcd import adoption

    options = parse_options(section)
    assert options is not None and isinstance(stored.store, Mirror)
    progress.write(registry_directory(cluster_directory), progress.Progress(replica.store.generation))
    asyncio.run(adoption.adopt(options, stored.store, replica.store))


def etcd_root(section: Section, cluster_id: str) -> str | None:
    """Return the prefix of a cluster's keys in etcd, or None if `section` selects the embedded engine."""
    options = parse_options(section)
    return layout.root_of(options.prefix, cluster_id) if options else None


def check_embedded(cluster_directory: Path) -> None:
    """Raise Refused if the registry is in etcd, where forced recovery does not apply."""
    if progress.exists(registry_directory(cluster_directory)):
        raise Refused(
            "this cluster's registry is in etcd, so there is no replica to recover from",
            "any one registry server is enough; if etcd lost its quorum, restore an etcd snapshot and then run "
            "`covey registry accept-rollback`; if all registry servers are lost, use `covey registry adopt`",
        )


def inspect_replica(cluster_directory: Path, cluster_id: str) -> InspectedReplica:
    """Load and verify an embedded replica, for forced recovery. Raises Refused on etcd."""
    check_embedded(cluster_directory)
    return load_replica(cluster_directory, cluster_id)


def _seed(cluster_directory: Path, options: Options, store: Store) -> None:
    from .etcd.seeding import seed

    progress.write(registry_directory(cluster_directory), progress.Progress(store.generation))
    asyncio.run(seed(options, store))

"""Atomic, checksummed storage of the DCM's local JSON files.

A file is accepted only if re-encoding it gives the same bytes, which detects truncation, corruption and edits. Files
that cache cluster configuration keep their previous version as `NAME.spare`, which replaces a corrupt file (quarantined
as `NAME.damaged`). The node definition's spare is written first, because a stale id would mislead the identity check.
Each write of `clusters.json` goes through `Store.change` and is an operation's commit point.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from ....config.atomic_files import sync_directory, write_atomic
from ....errors import LocalDamaged
from ..definitions import (
    Blocked,
    BlockList,
    ClusterDefinition,
    Clusters,
    KnownCluster,
    NetworkTable,
    NodeDefinition,
    NodeTable,
    Replacement,
    Replica,
    ServerList,
    plain,
)
from ..model.join_token import spend
from .layout import Layout

FORMAT = 1
SECRET_MODE = 0o600
"""File mode of `clusters.json`, which holds join token secrets."""

CACHED = (ClusterDefinition, ServerList, NodeTable, NetworkTable)
"""Definitions whose authoritative copy is in the registry."""

T = TypeVar("T")

_encode = msgspec.json.Encoder(order="sorted").encode


def render(kind: str, content: Any) -> bytes:
    """Encode a document deterministically."""
    document: dict[str, Any] = {"covey": kind, "format": FORMAT, "content": content}
    document["checksum"] = "blake2b:" + hashlib.blake2b(_encode(document), digest_size=16).hexdigest()
    return msgspec.json.format(_encode(document), indent=2) + b"\n"


def make_folder(folder: Path) -> None:
    """Make a folder, durably, and its missing parents."""
    if folder.is_dir():
        return
    if not folder.parent.is_dir():
        make_folder(folder.parent)
    folder.mkdir(exist_ok=True)
    sync_directory(folder.parent)


def write_file(path: Path, data: bytes, mode: int | None = None, *, spare: bool = False) -> None:
    """Replace a file atomically. With `spare`, first rename the old file to its spare."""
    write_atomic(path, data, mode=mode, sole_writer=True, move_old_to=spare_of(path) if spare else None)


def spare_of(path: Path) -> Path:
    """Return the path of a file's spare."""
    return path.with_name(f"{path.name}.spare")


def remove_file(path: Path) -> None:
    """Remove a file durably; it may be gone already."""
    path.unlink(missing_ok=True)
    if path.parent.is_dir():
        sync_directory(path.parent)


def write_document(path: Path, kind: str, content: Any, mode: int | None = None, *, spare: bool = False) -> None:
    """Write a document; `content` is a definition or plain JSON data. `spare` as for `write_file`."""
    write_file(path, render(kind, plain(content)), mode, spare=spare)


def read_document(path: Path, kind: str, type_: type[T]) -> T | None:
    """Return a document's content, or None if the file is missing. Raises LocalDamaged."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as why:
        raise LocalDamaged(
            f"{path} cannot be read: {why.strerror or why}", "the daemon must be able to read it", path=str(path)
        ) from None
    try:
        document = json.loads(data)
        if document["format"] != FORMAT:
            raise ValueError(f"its format is {document['format']!r}, this covey reads format {FORMAT}")
        if render(document["covey"], document["content"]) != data:
            raise ValueError("checksum mismatch: it was truncated or edited")
        if document["covey"] != kind:
            raise ValueError(f"it is a {document['covey']}, not a {kind}")
        return msgspec.convert(document["content"], type_, str_keys=True)
    except (ValueError, KeyError, TypeError, RecursionError) as why:
        reason = f"{why}" if isinstance(why, (ValueError, msgspec.ValidationError)) else "it is not a covey document"
        raise LocalDamaged(
            f"{path} is corrupt: {reason}; it was not used or changed",
            "restore the file from a backup, or move it away and define the node again",
            path=str(path),
        ) from None


def _present(path: Path, found: T | None) -> T:
    """Return what a file holds that every defined cluster has; without it the others are only half of the truth."""
    if found is None:
        raise LocalDamaged(
            f"{path} is missing and has no spare",
            "restore the file from a backup, or run `covey node forget CLUSTER` and define the node again",
            path=str(path),
        )
    return found


class Store:
    """The local files of one state folder. Blocking and thread-safe."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.repaired: list[str] = []
        """Files that were restored from their spares."""
        self._lock = threading.RLock()

    def prepare(self) -> None:
        """Make the folders that every daemon has."""
        for folder in self.layout.folders:
            make_folder(folder)

    # --- which clusters ---------------------------------------------------------------------------------------

    def clusters(self) -> Clusters:
        found = read_document(self.layout.clusters_file, "clusters", Clusters)
        if found is None and (left := self._cluster_folders()):
            raise LocalDamaged(
                f"{self.layout.clusters_file} is missing, but this node has data for cluster {', '.join(left)}",
                "restore the file from a backup, or move those folders away and define the node again",
                path=str(self.layout.clusters_file),
            )
        return found or Clusters()

    def _cluster_folders(self) -> list[str]:
        """Return the ids of the clusters with a folder here: none of them is made before the list of clusters is."""
        files = self.layout.state_dir.glob("*/configuration/node.json")
        return sorted(file.parent.parent.name for file in files)

    def change(self, changed: Callable[[Clusters], Clusters]) -> Clusters:
        """Update `clusters.json` under the lock and return the new value."""
        with self._lock:
            before = self.clusters()
            after = changed(before)
            if after != before:
                write_document(self.layout.clusters_file, "clusters", after, SECRET_MODE)
            return after

    def blocked(self) -> dict[str, Blocked]:
        """Return the controllers that may not run on this node."""
        found = read_document(self.layout.blocked_file, "blocked", BlockList)
        return found.controllers if found else {}

    def save_blocked(self, blocked: dict[str, Blocked]) -> None:
        write_document(self.layout.blocked_file, "blocked", BlockList(blocked))

    # --- one cluster ------------------------------------------------------------------------------------------

    def cluster(self, cluster_id: str) -> ClusterDefinition | None:
        return self._cached(self.layout.cluster(cluster_id).cluster_file, "cluster definition", ClusterDefinition)

    def node(self, cluster_id: str) -> NodeDefinition | None:
        return self._cached(self.layout.cluster(cluster_id).node_file, "node definition", NodeDefinition)

    def servers(self, cluster_id: str) -> ServerList:
        path = self.layout.cluster(cluster_id).servers_file
        return _present(path, self._cached(path, "registry server list", ServerList))

    def nodes(self, cluster_id: str) -> NodeTable:
        path = self.layout.cluster(cluster_id).nodes_file
        return _present(path, self._cached(path, "node table", NodeTable))

    def networks(self, cluster_id: str) -> NetworkTable:
        path = self.layout.cluster(cluster_id).networks_file
        return _present(path, self._cached(path, "network table", NetworkTable))

    def replacement(self, cluster_id: str) -> Replacement | None:
        return read_document(self.layout.cluster(cluster_id).replacement_file, "identity replacement", Replacement)

    def save(self, cluster_id: str, *values: Any) -> None:
        """Write definitions of a cluster, each in its own file. The file follows from the value's type."""
        files = self.files(cluster_id)
        with self._lock:
            for value in values:
                path, kind = files[type(value)]
                if isinstance(value, NodeDefinition):
                    write_document(spare_of(path), kind, value)
                write_document(path, kind, value, spare=isinstance(value, CACHED))

    def files(self, cluster_id: str) -> dict[type[Any], tuple[Path, str]]:
        """Return the path and document kind for each definition type."""
        layout = self.layout.cluster(cluster_id)
        return {
            ClusterDefinition: (layout.cluster_file, "cluster definition"),
            NodeDefinition: (layout.node_file, "node definition"),
            ServerList: (layout.servers_file, "registry server list"),
            NodeTable: (layout.nodes_file, "node table"),
            NetworkTable: (layout.networks_file, "network table"),
            Replacement: (layout.replacement_file, "identity replacement"),
        }

    def _cached(self, path: Path, kind: str, type_: type[T]) -> T | None:
        """Return what a file holds that others hold, too; when it is damaged or missing, its spare takes its place."""
        spare = spare_of(path)
        try:
            found = read_document(path, kind, type_)
            if found is not None or not spare.exists():
                return found
        except LocalDamaged:
            if not spare.exists():
                raise
        with self._lock:
            found = read_document(spare, kind, type_)  # raises when it is damaged, too
            with suppress(OSError):  # a full disk: the spare serves, and the next reading tries again
                if path.exists():
                    path.replace(path.with_name(f"{path.name}.damaged"))
                write_document(path, kind, found)
            self.repaired.append(str(path))
            return found

    def mend_spares(self, replica: Replica) -> None:
        """Rewrite corrupt or missing spares from `replica`, ignoring write errors."""
        files = self.files(replica.cluster.id)
        for value in msgspec.structs.astuple(replica):
            path, kind = files[type(value)]
            with suppress(LocalDamaged):
                if read_document(spare_of(path), kind, type(value)) is not None:
                    continue
            with self._lock, suppress(OSError):
                write_document(spare_of(path), kind, value)

    def drop_replacement(self, cluster_id: str) -> None:
        path = self.layout.cluster(cluster_id).replacement_file
        with self._lock:
            if path.exists():  # at nearly every join it is not, and then the disk is left alone
                remove_file(path)

    def make_cluster(self, cluster: ClusterDefinition) -> None:
        """Record the intent to create a cluster's folder, for crash recovery, then create it."""
        known = KnownCluster(cluster.name, "making")
        self.change(lambda now: msgspec.structs.replace(now, clusters={**now.clusters, cluster.id: known}))
        for folder in self.layout.cluster(cluster.id).folders:
            make_folder(folder)

    def commit_replica(self, replica: Replica) -> None:
        """Write all files of a cluster below the folder that `make_cluster` made, with their spares."""
        cached = (replica.cluster, replica.servers, replica.nodes, replica.networks)
        self.save(replica.cluster.id, *cached)
        self.save(replica.cluster.id, replica.node, *cached)

    def commit_cluster(
        self, cluster: ClusterDefinition, *, finished: str = "", point: bool = True, used: str = ""
    ) -> Clusters:
        """Atomically mark a cluster defined, clear the pending define `finished` and consume the token `used`.

        The pointers move to it if `point` is true or they are unset.
        """

        def changed(now: Clusters) -> Clusters:
            move = point or now.current is None
            return msgspec.structs.replace(
                now,
                clusters={**now.clusters, cluster.id: KnownCluster(cluster.name)},
                current=cluster.id if move else now.current,
                target=cluster.id if move else now.target,
                pending={key: value for key, value in now.pending.items() if key != finished},
                tokens={key: spend(value) if key == used else value for key, value in now.tokens.items()},
            )

        return self.change(changed)

    def rename_cluster(self, cluster: ClusterDefinition) -> Clusters:
        """List a cluster under its new name, unless it was erased meanwhile."""

        def changed(now: Clusters) -> Clusters:
            if cluster.id not in now.defined():
                return now
            return msgspec.structs.replace(now, clusters={**now.clusters, cluster.id: KnownCluster(cluster.name)})

        return self.change(changed)

    def erase_cluster(self, cluster_id: str) -> Clusters:
        """Remove a cluster from this node: from the list, from the pointers, then its folder. Can be repeated."""

        def leave(now: Clusters) -> Clusters:
            known = now.clusters.get(cluster_id, KnownCluster(""))
            erasing = {**now.clusters, cluster_id: msgspec.structs.replace(known, state="erasing")}
            current = None if now.current == cluster_id else now.current
            target = current if now.target == cluster_id else now.target
            # the operator's word was about this definition; a new one joins
            offline = now.offline and now.current != cluster_id
            return msgspec.structs.replace(now, clusters=erasing, current=current, target=target, offline=offline)

        def forget(now: Clusters) -> Clusters:
            kept = {key: value for key, value in now.clusters.items() if key != cluster_id}
            return msgspec.structs.replace(now, clusters=kept)

        with self._lock:
            self.change(leave)
            folder = self.layout.cluster(cluster_id).folder
            if folder.is_dir():
                shutil.rmtree(folder)
                sync_directory(folder.parent)
            return self.change(forget)

    def sweep(self) -> list[str]:
        """Erase half-created and half-erased clusters, except those with a pending define. Return their ids."""
        now = self.clusters()
        doubtful = {pending.cluster.id for pending in now.pending.values()}
        swept = [
            cluster_id
            for cluster_id, known in sorted(now.clusters.items())
            if known.state == "erasing" or (known.state == "making" and cluster_id not in doubtful)
        ]
        for cluster_id in swept:
            self.erase_cluster(cluster_id)
        return swept

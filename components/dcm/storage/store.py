"""Atomic, checksummed storage of the DCM's local JSON files.

A file is accepted only if re-encoding it gives the same bytes, which detects truncation, corruption and edits. Files
that cache cluster configuration keep their previous version as `NAME.spare`, which replaces a corrupt file (quarantined
as `NAME.damaged`). The node definition's spare is written first, because a stale id would mislead the identity check.
Each write of `clusters.json` goes through `Store.update_clusters` and is an operation's commit point.
"""

import hashlib
import json
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from covey.components.dcm.definitions import (
    BlockList,
    BlockRecord,
    ClusterDefinition,
    Clusters,
    KnownCluster,
    NetworkTable,
    NodeDefinition,
    NodeTable,
    Replacement,
    Replica,
    ServerList,
    to_builtins,
)
from covey.components.dcm.join_token import mark_used
from covey.config.atomic_files import sync_directory, write_atomic
from covey.errors import LocalDamaged

from .layout import Layout

FORMAT_VERSION = 1
SECRET_MODE = 0o600
"""File mode of `clusters.json`, which holds join token secrets."""

CACHED_TYPES = (ClusterDefinition, ServerList, NodeTable, NetworkTable)
"""Definitions whose authoritative copy is in the registry."""


_encode = msgspec.json.Encoder(order="sorted").encode


def encode_document(kind: str, content: Any) -> bytes:
    """Encode a document deterministically."""
    document: dict[str, Any] = {"covey": kind, "format": FORMAT_VERSION, "content": content}
    document["checksum"] = "blake2b:" + hashlib.blake2b(_encode(document), digest_size=16).hexdigest()
    return msgspec.json.format(_encode(document), indent=2) + b"\n"


def make_directory(directory: Path, *, is_open: bool = False) -> None:
    """Create a directory durably, if it is missing. It is private, unless it `is_open` for all users to enter.

    Missing parents are open whatever the umask is, because they may lead to the sockets.
    """
    if directory.is_dir():
        return
    make_directory(directory.parent, is_open=True)
    directory.mkdir(0o700, exist_ok=True)
    if is_open:
        directory.chmod(0o755)
    sync_directory(directory.parent)


def write_file(path: Path, data: bytes, mode: int | None = None, *, spare: bool = False) -> None:
    """Replace a file atomically. With `spare`, first rename the old file to its spare."""
    write_atomic(path, data, mode=mode, sole_writer=True, move_old_to=spare_path(path) if spare else None)


def spare_path(path: Path) -> Path:
    """Return the path of a file's spare."""
    return path.with_name(f"{path.name}.spare")


def remove_file(path: Path) -> None:
    """Remove a file durably, if it exists."""
    path.unlink(missing_ok=True)
    if path.parent.is_dir():
        sync_directory(path.parent)


def write_document(path: Path, kind: str, content: Any, mode: int | None = None, *, spare: bool = False) -> None:
    """Write a document. `content` is a definition or plain JSON data, and `spare` is as for `write_file`."""
    write_file(path, encode_document(kind, to_builtins(content)), mode, spare=spare)


def read_document[T](path: Path, kind: str, type_: type[T]) -> T | None:
    """Return a document's content, or None if the file is missing. Raises LocalDamaged."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise LocalDamaged(
            f"{path} cannot be read: {error.strerror or error}", "the daemon must be able to read it", path=str(path)
        ) from None
    try:
        document = json.loads(data)
        if document["format"] != FORMAT_VERSION:
            raise ValueError(f"its format is {document['format']!r}, this covey reads format {FORMAT_VERSION}")
        if encode_document(document["covey"], document["content"]) != data:
            raise ValueError("checksum mismatch: it was truncated or edited")
        if document["covey"] != kind:
            raise ValueError(f"it is a {document['covey']}, not a {kind}")
        return msgspec.convert(document["content"], type_, str_keys=True)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        reason = (
            f"{error}" if isinstance(error, (ValueError, msgspec.ValidationError)) else "it is not a covey document"
        )
        raise LocalDamaged(
            f"{path} is corrupt: {reason}; it was not used or changed",
            "restore the file from a backup, or move it away and define the node again",
            path=str(path),
        ) from None


def _require_present[T](path: Path, content: T | None) -> T:
    """Return the content of a file that every defined cluster must have. Raises LocalDamaged if it is missing."""
    if content is None:
        raise LocalDamaged(
            f"{path} is missing and has no spare",
            "restore the file from a backup, or run `covey node forget CLUSTER` and define the node again",
            path=str(path),
        )
    return content


class Store:
    """The local files of one state directory. Blocking and thread-safe."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.repaired: list[str] = []
        """Files that were restored from their spares."""
        self._lock = threading.RLock()

    def create_directories(self) -> None:
        """Create the directories that every daemon needs."""
        make_directory(self.layout.run, is_open=True)
        for directory in (self.layout.dcm, self.layout.configuration, self.layout.logs):
            make_directory(directory)

    # --- the list of clusters ---------------------------------------------------------------------------------

    def clusters(self) -> Clusters:
        content = read_document(self.layout.clusters_file, "clusters", Clusters)
        if content is None and (orphaned := self._cluster_directories()):
            raise LocalDamaged(
                f"{self.layout.clusters_file} is missing, but this node has data for cluster {', '.join(orphaned)}",
                "restore the file from a backup, or move those folders away and define the node again",
                path=str(self.layout.clusters_file),
            )
        return content or Clusters()

    def _cluster_directories(self) -> list[str]:
        """Return the ids of the clusters that have a directory here. `clusters.json` is always written before one."""
        files = self.layout.state_dir.glob("*/configuration/node.json")
        return sorted(file.parent.parent.name for file in files)

    def update_clusters(self, update: Callable[[Clusters], Clusters]) -> Clusters:
        """Update `clusters.json` under the lock and return the new value."""
        with self._lock:
            before = self.clusters()
            after = update(before)
            if after != before:
                write_document(self.layout.clusters_file, "clusters", after, SECRET_MODE)
            return after

    def blocked(self) -> dict[str, BlockRecord]:
        """Return the blocked plugins. The stored field is named `controllers`, but holds components too."""
        content = read_document(self.layout.blocked_file, "blocked", BlockList)
        return content.controllers if content else {}

    def save_blocked(self, blocked: dict[str, BlockRecord]) -> None:
        write_document(self.layout.blocked_file, "blocked", BlockList(blocked))

    # --- one cluster ------------------------------------------------------------------------------------------

    def cluster(self, cluster_id: str) -> ClusterDefinition | None:
        return self._read_with_spare(
            self.layout.cluster(cluster_id).cluster_file, "cluster definition", ClusterDefinition
        )

    def node(self, cluster_id: str) -> NodeDefinition | None:
        return self._read_with_spare(self.layout.cluster(cluster_id).node_file, "node definition", NodeDefinition)

    def servers(self, cluster_id: str) -> ServerList:
        path = self.layout.cluster(cluster_id).servers_file
        return _require_present(path, self._read_with_spare(path, "registry server list", ServerList))

    def nodes(self, cluster_id: str) -> NodeTable:
        path = self.layout.cluster(cluster_id).nodes_file
        return _require_present(path, self._read_with_spare(path, "node table", NodeTable))

    def networks(self, cluster_id: str) -> NetworkTable:
        path = self.layout.cluster(cluster_id).networks_file
        return _require_present(path, self._read_with_spare(path, "network table", NetworkTable))

    def replacement(self, cluster_id: str) -> Replacement | None:
        return read_document(self.layout.cluster(cluster_id).replacement_file, "identity replacement", Replacement)

    def save(self, cluster_id: str, *values: Any) -> None:
        """Write definitions of a cluster, each in its own file. The file follows from the value's type."""
        files = self.files(cluster_id)
        with self._lock:
            for value in values:
                path, kind = files[type(value)]
                if isinstance(value, NodeDefinition):
                    write_document(spare_path(path), kind, value)
                write_document(path, kind, value, spare=isinstance(value, CACHED_TYPES))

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

    def _read_with_spare[T](self, path: Path, kind: str, type_: type[T]) -> T | None:
        """Read a file that caches registry data. If it is corrupt or missing, restore it from its spare."""
        spare = spare_path(path)
        try:
            content = read_document(path, kind, type_)
            if content is not None or not spare.exists():
                return content
        except LocalDamaged:
            if not spare.exists():
                raise
        with self._lock:
            # This raises if the spare is corrupt too.
            content = read_document(spare, kind, type_)
            # On a full disk, use the spare and retry the repair at the next read.
            with suppress(OSError):
                if path.exists():
                    path.replace(path.with_name(f"{path.name}.damaged"))
                write_document(path, kind, content)
            self.repaired.append(str(path))
            return content

    def repair_spares(self, replica: Replica) -> None:
        """Rewrite corrupt or missing spares from `replica`, ignoring write errors."""
        files = self.files(replica.cluster.id)
        for value in msgspec.structs.astuple(replica):
            path, kind = files[type(value)]
            with suppress(LocalDamaged):
                if read_document(spare_path(path), kind, type(value)) is not None:
                    continue
            with self._lock, suppress(OSError):
                write_document(spare_path(path), kind, value)

    def drop_replacement(self, cluster_id: str) -> None:
        path = self.layout.cluster(cluster_id).replacement_file
        with self._lock:
            # The file is absent at almost every join, so avoid a needless sync.
            if path.exists():
                remove_file(path)

    def make_cluster(self, cluster: ClusterDefinition) -> None:
        """Record the intent to create a cluster's directory, for crash recovery, then create it."""
        known = KnownCluster(cluster.name, "making")
        self.update_clusters(
            lambda current: msgspec.structs.replace(current, clusters={**current.clusters, cluster.id: known})
        )
        for directory in self.layout.cluster(cluster.id).directories:
            make_directory(directory)

    def commit_replica(self, replica: Replica) -> None:
        """Write all files of a cluster below the directory that `make_cluster` made, with their spares."""
        cached = (replica.cluster, replica.servers, replica.nodes, replica.networks)
        # These files are written twice, because the second write turns the first version into the spare.
        self.save(replica.cluster.id, *cached)
        self.save(replica.cluster.id, replica.node, *cached)

    def commit_cluster(
        self, cluster: ClusterDefinition, *, finished_define: str = "", make_current: bool = True, used_token: str = ""
    ) -> Clusters:
        """Atomically mark a cluster defined, clear the pending `finished_define` and consume `used_token`.

        The pointers move to it if `make_current` is true or they are unset.
        """

        def update(state: Clusters) -> Clusters:
            move_pointers = make_current or state.current is None
            return msgspec.structs.replace(
                state,
                clusters={**state.clusters, cluster.id: KnownCluster(cluster.name)},
                current=cluster.id if move_pointers else state.current,
                target=cluster.id if move_pointers else state.target,
                pending={key: value for key, value in state.pending.items() if key != finished_define},
                tokens={key: mark_used(value) if key == used_token else value for key, value in state.tokens.items()},
            )

        return self.update_clusters(update)

    def rename_cluster(self, cluster: ClusterDefinition) -> Clusters:
        """List a cluster under its new name, unless it was erased meanwhile."""

        def update(current: Clusters) -> Clusters:
            if cluster.id not in current.defined():
                return current
            return msgspec.structs.replace(
                current, clusters={**current.clusters, cluster.id: KnownCluster(cluster.name)}
            )

        return self.update_clusters(update)

    def erase_cluster(self, cluster_id: str) -> Clusters:
        """Remove a cluster from this node: from the list, from the pointers, then its directory. Can be repeated."""

        def mark_erasing(state: Clusters) -> Clusters:
            known = state.clusters.get(cluster_id, KnownCluster(""))
            erasing = {**state.clusters, cluster_id: msgspec.structs.replace(known, state="erasing")}
            current = None if state.current == cluster_id else state.current
            # If the target of a move is erased, the node falls back to its current cluster.
            target = current if state.target == cluster_id else state.target
            # The offline flag applied to this definition. A new definition should join.
            offline = state.offline and state.current != cluster_id
            return msgspec.structs.replace(state, clusters=erasing, current=current, target=target, offline=offline)

        def remove(state: Clusters) -> Clusters:
            remaining = {key: value for key, value in state.clusters.items() if key != cluster_id}
            return msgspec.structs.replace(state, clusters=remaining)

        with self._lock:
            self.update_clusters(mark_erasing)
            directory = self.layout.cluster(cluster_id).directory
            if directory.is_dir():
                shutil.rmtree(directory)
                sync_directory(directory.parent)
            return self.update_clusters(remove)

    def erase_incomplete(self) -> list[str]:
        """Erase half-created and half-erased clusters, except those with a pending define. Return their ids."""
        current = self.clusters()
        # The member may have committed a pending define, in which case this node will still complete it.
        pending_ids = {pending.cluster.id for pending in current.pending.values()}
        erased = [
            cluster_id
            for cluster_id, known in sorted(current.clusters.items())
            if known.state == "erasing" or (known.state == "making" and cluster_id not in pending_ids)
        ]
        for cluster_id in erased:
            self.erase_cluster(cluster_id)
        return erased

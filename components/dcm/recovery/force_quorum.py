"""Forced recovery from one registry replica after a permanent loss of quorum. Runs offline.

`survey_replicas` picks the best replica, and `force_quorum` starts a new generation from it with its node as the only
server. Replicas of older generations are then rejected. The old files are quarantined, not deleted.
"""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
from covey.components.dcm.definitions import ClusterDefinition, NodeDefinition, ServerList
from covey.components.dcm.node_transactions import node_key, parse_entry
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.components.interfaces.hold import Hold
from covey.components.records.registry_keys import unpack_value
from covey.components.registry.administration import (
    InspectedReplica,
    check_embedded,
    choose_replica,
    cluster_definition,
    inspect_replica,
    install,
    next_generation,
    safeguard_store,
)
from covey.errors import Ambiguous, CoveyError, NotDefined, Refused

from .stopped_node import StoppedNode


class FoundReplica(msgspec.Struct, frozen=True):
    """The replica found in one state directory."""

    directory: StoppedNode
    node: NodeDefinition
    copy: InspectedReplica


class Survey(msgspec.Struct, frozen=True):
    """The inspected replicas and the one to recover from."""

    cluster: ClusterDefinition
    replicas: tuple[FoundReplica, ...]
    best: FoundReplica

    @property
    def servers(self) -> list[int]:
        """The voters according to the best replica."""
        return self.best.copy.servers()

    def missing_servers(self) -> list[int]:
        """Return the servers for which no intact replica was found."""
        intact = {replica.node.number for replica in self.replicas if replica.copy.is_intact}
        return [number for number in self.servers if number not in intact]

    def other_servers(self) -> list[NodeDefinition]:
        """Return the definitions of the servers that the recovery removes."""
        others = (number for number in self.servers if number != self.best.node.number)
        return [node for number in others if (node := _stored_definition(self.best.copy, number))]

    def to_dict(self) -> dict[str, Any]:
        """Return the survey as plain data. The keys are released, so they keep their names.

        `copies` are the replicas, and `state` is the best one's state directory. `doubtful` is the index range of its
        entries that are not known to be committed, and `unsure` counts the user writes among them.
        """
        best = self.best.copy
        return {
            "cluster": {"name": self.cluster.name, "id": self.cluster.id},
            "copies": [_replica_to_dict(replica) for replica in self.replicas],
            "best": self.best.node.number,
            "state": str(self.best.directory.layout.state_dir),
            "servers": self.servers,
            "missing": self.missing_servers(),
            "doubtful": list(best.uncommitted_range) if best.uncommitted_range else None,
            "unsure": best.uncommitted_transactions,
        }


def _replica_to_dict(replica: FoundReplica) -> dict[str, Any]:
    """Return a replica as plain data. The keys are released, so they keep their names.

    `state` is the node's state directory, `aside` means quarantined, and `sound` means intact. `incarnation` is the log
    position: the generation, the term of the last entry, and the last index.
    """
    copy = replica.copy
    return {
        "state": str(replica.directory.layout.state_dir),
        "path": str(copy.directory),
        "aside": copy.is_quarantined,
        "number": replica.node.number,
        "sound": copy.is_intact,
        "generation": copy.generation,
        "incarnation": list(copy.incarnation) if copy.is_intact else None,
        "committed": copy.commit_index if copy.is_intact else None,
        "revision": copy.store.revision if copy.is_intact else None,
        "damaged": [
            {"path": damage.path, "position": damage.position, "reason": damage.reason} for damage in copy.damaged
        ],
    }


def check_engine(state_dir: Path, selector: str | None = None) -> None:
    """Raise Refused if the cluster `selector` uses etcd. It only reads, so the node may be running."""
    layout = Layout(state_dir)
    defined = Store(layout).clusters().defined()
    chosen = [cluster_id for cluster_id, known in defined.items() if selector in (None, cluster_id, known.name)]
    # `survey_replicas` reports a selector that matches no cluster or several.
    if len(chosen) == 1:
        check_embedded(layout.cluster(chosen[0]).directory)


def survey_replicas(directories: Sequence[StoppedNode], selector: str | None = None) -> Survey:
    """Inspect the replicas of the cluster `selector` (name or id; None if there is only one).

    Raises NotDefined, Ambiguous, or Refused if no replica is usable.
    """
    clusters: dict[str, str] = {}
    for directory in directories:
        for cluster_id, known in directory.store.clusters().defined().items():
            if selector in (None, cluster_id, known.name):
                clusters[cluster_id] = known.name
    if len(clusters) > 1:
        listed = ", ".join(f"{name} ({cluster_id})" for cluster_id, name in sorted(clusters.items()))
        raise Ambiguous(f"these directories contain several clusters: {listed}", "name one: --cluster ID")
    if not clusters:
        raise NotDefined(
            "these state directories contain no node of " + (selector or "a cluster"),
            "name the state directories of registry servers",
        )
    [cluster_id] = clusters
    replicas = [replica for directory in directories if (replica := _inspect_replica(directory, cluster_id))]
    copy = choose_replica([replica.copy for replica in replicas])
    best_replica = next(replica for replica in replicas if replica.copy is copy)
    _check_defined(best_replica)
    cluster = cluster_definition(copy.store)
    return Survey(ClusterDefinition(cluster["name"], cluster_id), tuple(replicas), best_replica)


def _inspect_replica(directory: StoppedNode, cluster_id: str) -> FoundReplica | None:
    if cluster_id not in directory.store.clusters().defined():
        return None
    node = directory.store.node(cluster_id)
    if node is None:
        return None
    return FoundReplica(directory, node, inspect_replica(directory.layout.cluster(cluster_id).directory, cluster_id))


def _stored_definition(copy: InspectedReplica, number: int) -> NodeDefinition | None:
    key = node_key(number)
    item = copy.store.get(key)
    entry = parse_entry(key, unpack_value(item.value), item.mod_revision) if item else None
    return entry.definition if entry else None


def _check_defined(replica: FoundReplica) -> None:
    """Raise Refused if the replica's own node was undefined, since that node is to become the only server."""
    stored = _stored_definition(replica.copy, replica.node.number)
    if stored is None or stored.definition_id != replica.node.definition_id:
        raise Refused(
            f"the best replica does not list its own node {replica.node.number}: it was undefined",
            "recover from a backup with `covey registry restore FILE`",
        )


def force_quorum(survey: Survey, hold: Hold | None) -> tuple[int, int, int]:
    """Rewrite the best replica atomically and return its new log position."""
    directory, node, copy = survey.best.directory, survey.best.node, survey.best.copy
    writes = safeguard_store(copy.store, hold)
    new_copy = next_generation(
        copy.store, copy.last_digest, node.number, now=time.time(), current_term=copy.current_term, then=writes
    )
    store = new_copy.store
    before, after = list(copy.incarnation), (store.generation, store.epoch, store.index)
    details = {"cluster": survey.cluster.id, "name": survey.cluster.name, "number": node.number}
    with directory.audited(
        "registry_force",
        **details,
        before=before,
        after=list(after),
        doubtful=copy.uncommitted_range,
        missing=survey.missing_servers(),
    ):
        outcome = "nothing was changed"
        try:
            install(directory.layout.cluster(survey.cluster.id).directory, None, new_copy)
            outcome = "the replica was rewritten, but not the node's list of servers"
            directory.store.save(survey.cluster.id, ServerList((node.number,), node.number, store.revision))
        except OSError as error:
            raise CoveyError(
                f"{copy.directory} cannot be rewritten: {error.strerror or error}",
                f"{outcome}; free disk space and try again",
            ) from error
    return after

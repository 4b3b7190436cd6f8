"""Forced recovery from one registry replica after a permanent loss of quorum. Runs offline.

`survey` picks the best replica, and `carry_out` starts a new generation from it with its node as the only server.
Replicas of older generations are then rejected. The old files are quarantined, not deleted.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from ....errors import Ambiguous, CoveyError, NotDefined, Refused
from ...registry.administration import (
    InspectedReplica,
    check_embedded,
    choose_replica,
    cluster_definition,
    inspect_replica,
    install,
    next_generation,
)
from ...registry.keys import unpack_value
from ..definitions import ClusterDefinition, NodeDefinition, ServerList
from ..model.node_transactions import node_key
from ..storage.layout import Layout
from ..storage.store import Store
from .stopped_node import StoppedNode


class Found(msgspec.Struct, frozen=True):
    """The replica found in one state folder."""

    at: StoppedNode
    node: NodeDefinition
    copy: InspectedReplica


class Survey(msgspec.Struct, frozen=True):
    """The inspected replicas and the one to recover from."""

    cluster: ClusterDefinition
    found: tuple[Found, ...]
    best: Found

    @property
    def servers(self) -> list[int]:
        """The voters according to the best replica."""
        return self.best.copy.servers()

    def missing(self) -> list[int]:
        """Return the servers for which no intact replica was found."""
        here = {found.node.number for found in self.found if found.copy.is_intact}
        return [number for number in self.servers if number not in here]

    def plain(self) -> dict[str, Any]:
        """Return the survey as plain data."""
        kept = self.best.copy
        return {
            "cluster": {"name": self.cluster.name, "id": self.cluster.id},
            "copies": [_plain(found) for found in self.found],
            "best": self.best.node.number,
            "state": str(self.best.at.layout.state_dir),
            "servers": self.servers,
            "missing": self.missing(),
            "doubtful": list(kept.uncommitted_range) if kept.uncommitted_range else None,
            "unsure": kept.uncommitted_transactions,
        }


def _plain(found: Found) -> dict[str, Any]:
    copy = found.copy
    return {
        "state": str(found.at.layout.state_dir),
        "path": str(copy.directory),
        "aside": copy.is_quarantined,
        "number": found.node.number,
        "sound": copy.is_intact,
        "generation": copy.generation,
        "incarnation": list(copy.incarnation) if copy.is_intact else None,
        "committed": copy.commit_index if copy.is_intact else None,
        "revision": copy.store.revision if copy.is_intact else None,
        "damaged": [{"path": each.path, "position": each.position, "reason": each.reason} for each in copy.damaged],
    }


def check_engine(state_dir: Path, wanted: str | None = None) -> None:
    """Raise Refused if the cluster `wanted` uses etcd. It only reads, so the node may be running."""
    layout = Layout(state_dir)
    defined = Store(layout).clusters().defined()
    chosen = [cluster_id for cluster_id, known in defined.items() if wanted in (None, cluster_id, known.name)]
    if len(chosen) == 1:
        check_embedded(layout.cluster(chosen[0]).folder)


def survey(folders: Sequence[StoppedNode], wanted: str | None = None) -> Survey:
    """Inspect the replicas of the cluster `wanted` (name or id; None if there is only one).

    Raises NotDefined, Ambiguous, or Refused if no replica is usable.
    """
    chosen: dict[str, str] = {}
    for at in folders:
        for cluster_id, known in at.store.clusters().defined().items():
            if wanted in (None, cluster_id, known.name):
                chosen[cluster_id] = known.name
    if len(chosen) > 1:
        listed = ", ".join(f"{name} ({cluster_id})" for cluster_id, name in sorted(chosen.items()))
        raise Ambiguous(f"these folders contain several clusters: {listed}", "name one: --cluster ID")
    if not chosen:
        raise NotDefined(
            "these state folders contain no node of " + (wanted or "a cluster"),
            "name the state folders of registry servers",
        )
    [cluster_id] = chosen
    found = [each for at in folders if (each := _look(at, cluster_id))]
    copy = choose_replica([each.copy for each in found])
    chosen_one = next(each for each in found if each.copy is copy)
    _check_defined(chosen_one)
    cluster = cluster_definition(copy.store)
    return Survey(ClusterDefinition(cluster["name"], cluster_id), tuple(found), chosen_one)


def _look(at: StoppedNode, cluster_id: str) -> Found | None:
    if cluster_id not in at.store.clusters().defined():
        return None
    node = at.store.node(cluster_id)
    if node is None:
        return None
    return Found(at, node, inspect_replica(at.layout.cluster(cluster_id).folder, cluster_id))


def _check_defined(found: Found) -> None:
    item = found.copy.store.get(node_key(found.node.number))
    value = unpack_value(item.value) if item else None
    if not isinstance(value, dict) or value.get("definition_id") != found.node.definition_id:
        raise Refused(
            f"the best replica does not list its own node {found.node.number}: it was undefined",
            "recover from a backup with `covey registry restore FILE`",
        )


def carry_out(survey: Survey) -> tuple[int, int, int]:
    """Rewrite the best replica atomically and return its new log position."""
    at, node, copy = survey.best.at, survey.best.node, survey.best.copy
    made = next_generation(copy.store, copy.last_digest, node.number, now=time.time(), current_term=copy.current_term)
    store = made.store
    before, after = list(copy.incarnation), (store.generation, store.epoch, store.index)
    about = {"cluster": survey.cluster.id, "name": survey.cluster.name, "number": node.number}
    with at.audited(
        "registry_force",
        **about,
        before=before,
        after=list(after),
        doubtful=copy.uncommitted_range,
        missing=survey.missing(),
    ):
        try:
            install(at.layout.cluster(survey.cluster.id).folder, None, made)
            at.store.save(survey.cluster.id, ServerList((node.number,), node.number, store.revision))
        except OSError as why:
            raise CoveyError(
                f"{copy.directory} cannot be rewritten: {why.strerror or why}",
                "nothing was changed; free disk space and try again",
            ) from why
    return after

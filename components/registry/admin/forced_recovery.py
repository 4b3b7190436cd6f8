"""Chooses the replica to recover from after permanent quorum loss. Modifies no files.

The intact replica with the highest log position holds every entry that any survivor knows to be committed (Raft thesis
3.6.1). Its uncommitted entries are kept, because they may have been acknowledged.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from covey.components.registry.raft import membership
from covey.components.registry.raft.replay import recover
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Damage, Loaded
from covey.components.registry.storage.layout import (
    DISTRUSTED_FILE,
    QUARANTINE_SUFFIX,
    quarantine_path,
    registry_directory,
)
from covey.components.registry.storage.loader import load
from covey.errors import Refused


class InspectedReplica(msgspec.Struct, frozen=True):
    """A replica that was loaded for recovery. If it is damaged, only the first three fields are meaningful.

    `store` includes the entries after `commit_index`, and `uncommitted_transactions` counts the user writes in them.
    """

    directory: Path
    generation: int | None
    damaged: tuple[Damage, ...] = ()
    commit_index: int = 0
    current_term: int = 0
    uncommitted_transactions: int = 0
    store: Store = msgspec.field(default_factory=Store)
    last_digest: bytes = b""

    @property
    def is_intact(self) -> bool:
        return not self.damaged

    @property
    def is_quarantined(self) -> bool:
        """Whether the replica is quarantined and its replacement is missing."""
        return self.directory.suffix == QUARANTINE_SUFFIX

    @property
    def incarnation(self) -> tuple[int, int, int]:
        """(generation, epoch of the last entry, last index)."""
        return (self.store.generation, self.store.epoch, self.store.index)

    @property
    def uncommitted_range(self) -> tuple[int, int] | None:
        """The index range of the entries not known to be committed."""
        return (self.commit_index + 1, self.store.index) if self.commit_index < self.store.index else None

    def servers(self) -> list[int]:
        """Return the voters recorded in this replica."""
        return list(membership.read_from_store(self.store).voters)


def load_replica(cluster_directory: Path, cluster_id: str, settings: Settings | None = None) -> InspectedReplica:
    """Load and verify the replica in a cluster's directory."""
    settings = settings or Settings()
    directory = registry_directory(cluster_directory)
    quarantine = quarantine_path(directory)
    if not directory.exists() and quarantine.is_dir():
        directory = quarantine  # A crash occurred just before a new replica was renamed into place.
    loaded, _ = load(directory, cluster_id)
    generation = loaded.identity.generation if loaded.identity else None
    if loaded.damaged:
        return InspectedReplica(directory, generation, loaded.damaged)
    base = recover(Loaded(identity=None, snapshot=loaded.snapshot), settings, str(directory))
    if base.damaged:
        return InspectedReplica(directory, generation, base.damaged)
    store, digest, uncommitted_transactions = base.store, base.last_digest, 0
    commit_index = max(loaded.commit_index, store.index)
    try:
        for record in loaded.entries:
            entry = entries.decode(record)
            store.apply(entry)
            digest = record.digest
            if entry.index > commit_index:
                uncommitted_transactions += sum(
                    not transaction.system for transaction in entries.transactions(entry.body)
                )
    except (entries.UnknownEntry, ValueError, msgspec.MsgspecError) as error:
        return InspectedReplica(
            directory,
            generation,
            (Damage(str(directory), 0, f"the records are intact but cannot be applied: {error}"),),
        )
    if store.cluster_id != cluster_id:
        return InspectedReplica(
            directory, generation, (Damage(str(directory), 0, f"it belongs to cluster {store.cluster_id}"),)
        )
    return InspectedReplica(
        directory,
        generation,
        (),
        min(commit_index, store.index),
        loaded.current_term,
        uncommitted_transactions,
        store,
        digest,
    )


def choose_replica(replicas: Sequence[InspectedReplica]) -> InspectedReplica:
    """Return the replica to recover from. Raises `Refused` if none is usable."""
    intact = [replica for replica in replicas if replica.is_intact]
    if not intact:
        damages = [replica.damaged[-1] for replica in replicas]
        hint = "restore a backup with `covey registry restore FILE`"
        if markers := [damage.path for damage in damages if Path(damage.path).name == DISTRUSTED_FILE]:
            hint += f"; if the backup is older, remove {markers[0]} to use that outdated but intact replica"
        raise Refused(
            "no replica is intact: " + "; ".join(f"{damage.path}: {damage.reason}" for damage in damages), hint
        )
    newest = max(replica.generation for replica in replicas if replica.generation is not None)
    candidates = [replica for replica in intact if replica.generation == newest]
    if not candidates:
        raise Refused(
            f"a replica of generation {newest} is corrupt, and the intact ones are from an obsolete generation",
            "restore a backup with `covey registry restore FILE`",
        )
    return max(candidates, key=lambda replica: replica.incarnation)

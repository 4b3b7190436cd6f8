"""Rebuilds the store and the in-memory log from a snapshot and log records. Pure: no I/O.

Only entries known to be committed are applied. An unknown entry type or a wrong state hash counts as damage.
"""

import msgspec
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records, snapshot_codec
from covey.components.registry.state.jobs import Computation
from covey.components.registry.state.store import Store
from covey.components.registry.storage.contents import Damage, Loaded

from . import membership
from .memory_log import EMPTY_LOG_POSITION, Log, Position

_NO_SERVERS = entries.Configuration(())


class Recovered(msgspec.Struct):
    """A server's initial state. If there is damage, the store and the log are empty."""

    store: Store
    log: Log
    current_term: int = 0
    voted_for: int = 0
    log_bytes: int = 0  # The size of the entries after the snapshot.
    snapshot_bytes: int = 0
    damaged: tuple[Damage, ...] = ()  # The faults that make the replica unusable.
    repaired: tuple[Damage, ...] = ()  # The faults that loading has repaired.

    @property
    def last_digest(self) -> bytes:
        """The digest of the newest entry."""
        return self.log.last_position.digest


def encode_snapshot(store: Store, digest: bytes) -> bytes:
    """Return the snapshot record of a store whose last entry has this digest. Blocks until it is complete."""
    return bytes(Computation(snapshot_codec.encode(store.view(), digest)).finish())


def recover(loaded: Loaded, settings: Settings, location: str = "the registry's folder") -> Recovered:
    """Rebuild the state: the snapshot, then every entry after it that is known to be committed."""
    if loaded.damaged:
        return _empty_state(settings, loaded.damaged, loaded.repaired)
    try:
        return _replay(loaded, settings)
    except (msgspec.MsgspecError, entries.UnknownEntry, ValueError) as error:
        damage = Damage(location, 0, f"the records are intact but cannot be applied: {error}")
        return _empty_state(settings, (damage,), loaded.repaired)


def _empty_state(settings: Settings, damaged: tuple[Damage, ...], repaired: tuple[Damage, ...]) -> Recovered:
    return Recovered(Store(settings), Log(EMPTY_LOG_POSITION, _NO_SERVERS), damaged=damaged, repaired=repaired)


def _replay(loaded: Loaded, settings: Settings) -> Recovered:
    store, base = Store(settings), EMPTY_LOG_POSITION
    snapshot_bytes = 0
    if loaded.snapshot:
        store, digest = Computation(
            snapshot_codec.decode_payload(memoryview(loaded.snapshot.payload), settings)
        ).finish()
        base = Position(loaded.snapshot.index, loaded.snapshot.term, digest)
        snapshot_bytes = len(loaded.snapshot.payload)
    log = Log(base, membership.read_from_store(store))
    commit_index = max(loaded.commit_index, base.index)
    log_bytes = 0
    for record in loaded.entries:
        data = records.to_bytes(record)
        log.append(data, record)
        log_bytes += len(data)
        entry = entries.decode(record)
        if isinstance(entry.body, entries.Bootstrap):
            # This entry was synced before the cluster existed for any other server.
            commit_index = max(commit_index, entry.index)
        if entry.index <= commit_index:
            store.apply(entry)
            if isinstance(entry.body, entries.Bootstrap):
                log = _with_initial_servers(log, store)
    log.commit_to(min(commit_index, log.last_index))
    if loaded.identity and loaded.identity.cluster_id != store.cluster_id:
        raise ValueError(f"the log belongs to cluster {store.cluster_id}")
    return Recovered(
        store,
        log,
        current_term=loaded.current_term,
        voted_for=loaded.voted_for,
        log_bytes=log_bytes,
        snapshot_bytes=snapshot_bytes,
        repaired=loaded.repaired,
    )


def _with_initial_servers(log: Log, store: Store) -> Log:
    """Return a copy of the log whose membership is the initial server list, which the first entry writes as a key."""
    rebuilt = Log(log.base, membership.read_from_store(store))
    for index in range(log.base.index + 1, log.last_index + 1):
        data = log.records_from(index, max_bytes=0)[0]  # This returns exactly one record.
        rebuilt.append(data, records.decode_trusted(data))
    return rebuilt

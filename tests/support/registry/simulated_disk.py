"""A registry server's disk in the simulator, and its faults.

`ReplicaModel` replays records independently of the product's storage code. `ReplicaDisk` can be full or corrupt, and a
crash loses its unsynced records from a random one on. A hard state can survive although earlier entries are lost.

A write takes as many syncs as in the real store, which tests/sim/test_registry_disk_timing.py verifies. No simulation
writes enough to fill a log segment, so the log is one segment.
"""

from collections.abc import Callable, Iterable
from itertools import takewhile
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Persisted
from covey.bus.sim.simulation import Disk
from covey.components.registry import messages
from covey.components.registry.state import entries, records
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.store import Image
from covey.components.registry.storage.contents import Damage, Loaded

SERVERS_KEY = "/cluster/servers"
NOT_SEEDED = Damage("registry", 0, "the replica's directory is missing")
CORRUPT_LOG = Damage("registry/log-1", 117, "checksum mismatch")

APPEND_SYNCS = 1
FILE_SYNCS = 2  # A new file is synced, and so is its directory after the rename.
INSTALLATION_SYNCS = 2 * FILE_SYNCS + 2  # The snapshot, a segment, the sync mark, and the removal of the old segment.
LOCAL_SNAPSHOT_SYNCS = FILE_SYNCS + 1  # The log is trimmed afterwards, which syncs the mark.
REBUILD_SYNCS = 5 * FILE_SYNCS + 2 + 3  # Five files are written, their directory is moved into place, and it is opened.
QUARANTINE_SYNCS = 1
CLOSE_SYNCS = 1


def read_membership(snapshot: bytes) -> tuple[Configuration, int]:
    """Return the membership and the generation in a snapshot."""
    image = msgspec.msgpack.decode(records.decode_trusted(snapshot).payload[records.DIGEST_BYTES :], type=Image)
    value = next((msgspec.msgpack.decode(item.value) for key, item in image.items if key == SERVERS_KEY), {})
    server_lists = (tuple(value.get(name, ())) for name in ("servers", "learners", "stopped"))
    return Configuration(*server_lists), image.generation


class ReplicaModel:
    """The log, term and vote that a sequence of records produces. It is `damaged` until it has a snapshot."""

    def __init__(self) -> None:
        self.damaged = True
        self.generation = 0
        self.base = 0
        self.base_term = 0
        self.base_digest = records.INITIAL_DIGEST
        self.log: list[tuple[int, bytes, bytes]] = []  # The term, digest and record of each entry.
        self.configurations: list[tuple[int, Configuration]] = []
        self.base_snapshot = b""
        self.current_term = 0
        self.voted_for = 0
        self.votes: dict[int, int] = {}  # This replica's vote in each term.
        self.commit_index = 0

    def clone(self) -> ReplicaModel:
        """Return an independent copy."""
        other = ReplicaModel.__new__(ReplicaModel)
        other.__dict__.update(self.__dict__)
        other.log, other.configurations, other.votes = list(self.log), list(self.configurations), dict(self.votes)
        return other

    @property
    def last_index(self) -> int:
        """The index of the last entry."""
        return self.base + len(self.log)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        return self.log[-1][0] if self.log else self.base_term

    @property
    def configuration(self) -> Configuration:
        """The membership in effect."""
        return self.configurations[-1][1]

    def digest_at(self, index: int) -> bytes | None:
        """Return the digest of the entry at an index, or None if the log does not hold it."""
        if index == self.base:
            return self.base_digest
        position = index - self.base - 1
        return self.log[position][1] if 0 <= position < len(self.log) else None

    def apply_record(self, data: bytes) -> int:
        """Apply the next record and return its kind."""
        kind = data[8]
        if kind < records.SEGMENT:
            record = records.decode_trusted(data)
            assert record.index == self.last_index + 1, (
                f"INV-3: entry {record.index} was written after {self.last_index}"
            )
            digest = self.log[-1][1] if self.log else self.base_digest
            assert _is_chained(digest, data), f"entry {record.index} is not chained to the one before"
            self.log.append((record.term, record.digest, data))
            if kind == entries.CONFIGURATION_KIND:
                self.configurations.append((record.index, entries.decode(record).body))  # type: ignore[arg-type]
        elif kind == records.HARD_STATE:
            hard_state = records.decode_single(data, kind)
            vote = records.decode_vote(hard_state)
            assert hard_state.term >= self.current_term, (
                f"INV-6: the term decreased from {self.current_term} to {hard_state.term}"
            )
            assert hard_state.term > self.current_term or self.voted_for in (0, vote), (
                f"INV-6: the vote of term {hard_state.term} for {self.voted_for} changed to {vote}"
            )
            self.current_term, self.voted_for = hard_state.term, vote
            if self.voted_for:
                self.votes.setdefault(hard_state.term, self.voted_for)
        elif kind == records.COMMIT_HINT:
            self.commit_index = max(self.commit_index, min(records.index_of(data), self.last_index))
        elif kind == records.TRUNCATION:
            truncation = records.decode_trusted(data)
            assert self.commit_index <= truncation.index, f"truncated at {truncation.index}, below the commit index"
            assert self.digest_at(truncation.index) == truncation.payload, "the truncation belongs to another log"
            del self.log[truncation.index - self.base :]
            while self.configurations[-1][0] > truncation.index:
                self.configurations.pop()
        else:
            assert kind == records.SNAPSHOT, f"a record of kind {kind}"
            self._install(data)
        return kind

    def _install(self, data: bytes) -> None:
        snapshot = records.decode_trusted(data)
        self.base, self.base_term, self.base_snapshot = snapshot.index, snapshot.term, data
        self.base_digest = snapshot.payload[: records.DIGEST_BYTES]
        self.log = []
        configuration, generation = read_membership(data)
        if self.damaged or generation != self.generation:  # A rebuilt replica does not know the old one's votes.
            self.votes = {self.current_term: self.voted_for} if self.voted_for else {}
        self.configurations, self.generation = [(snapshot.index, configuration)], generation
        self.commit_index, self.damaged = snapshot.index, False

    def trim(self, snapshot: bytes) -> None:
        """Drop the entries that a snapshot of this log covers."""
        record = records.decode_trusted(snapshot)
        index = record.index
        if index <= self.base:
            return
        assert self.digest_at(index) == record.payload[: records.DIGEST_BYTES], f"a snapshot at {index} of another log"
        term, digest, _ = self.log[index - self.base - 1]
        del self.log[: index - self.base]
        self.base, self.base_term, self.base_digest, self.base_snapshot = index, term, digest, snapshot
        self.commit_index = max(self.commit_index, index)
        while len(self.configurations) > 1 and self.configurations[1][0] <= index:
            del self.configurations[0]


_verified_chains: dict[bytes, bytes] = {}


def _is_chained(previous: bytes, data: bytes) -> bool:
    """Whether a record is intact and chained to the previous digest. It is cached, because records recur often."""
    digest = data[-records.DIGEST_BYTES :]
    if _verified_chains.get(digest) == previous:
        return True
    if records.compute_digest(previous, data[: -records.DIGEST_BYTES]) != digest:
        return False
    if len(_verified_chains) > 100_000:
        _verified_chains.clear()
    _verified_chains[digest] = previous
    return True


def count_syncs(batch: Iterable[bytes]) -> int:
    """Return how many syncs an open replica needs for a batch of records."""
    kinds = {records.kind_of(data) for data in batch}
    syncs = FILE_SYNCS if records.HARD_STATE in kinds else 0
    if records.SNAPSHOT in kinds:
        syncs += INSTALLATION_SYNCS
    elif kinds - {records.HARD_STATE}:
        syncs += APPEND_SYNCS
    return syncs


class SingleServerDisk(Disk):
    """The disk of an only server, which is never rebuilt. It keeps its writes as they are."""

    def next_batch(self) -> tuple[int, int]:
        """Return the last pending write, and the syncs of all of them together."""
        return self.pending[-1][0], count_syncs(data for _, write in self.pending for data in write)


class ReplicaDisk(Disk):
    """One server's disk. `on_durable` is called for each record that becomes durable."""

    def __init__(self, random: Random) -> None:
        super().__init__()
        self.random = random
        self.replica = ReplicaModel()
        self.local_snapshots: list[bytes] = []  # Newest last.
        self.full = False
        self.damage: tuple[Damage, ...] = (NOT_SEEDED,)
        self.rebuilds = 0  # How often a snapshot replaced the log.
        self.on_durable: Callable[[bytes, int], None] = lambda data, kind: None

    def next_batch(self) -> tuple[int, int]:
        """Return the last write of the next batch, and that batch's syncs. A rebuild is a batch of its own."""
        number, write = self.pending[0]
        if syncs := self._count_rebuild_syncs(write):
            return number, syncs
        batch = list(takewhile(lambda pending: not self._count_rebuild_syncs(pending[1]), self.pending))
        return batch[-1][0], count_syncs(data for _, write in batch for data in write)

    def _count_rebuild_syncs(self, write: list[bytes]) -> int:
        """Return the syncs of a write that replaces the whole replica, or 0 for any other."""
        snapshot = next((data for data in write if records.kind_of(data) == records.SNAPSHOT), None)
        if snapshot is None:
            return 0
        if self.damage == (NOT_SEEDED,):
            return REBUILD_SYNCS
        if self.damage:
            return QUARANTINE_SYNCS + REBUILD_SYNCS
        _, generation = read_membership(bytes(snapshot))
        if generation != self.replica.generation:
            return CLOSE_SYNCS + QUARANTINE_SYNCS + REBUILD_SYNCS
        return 0

    def make_durable(self, data: bytes) -> None:
        """Make one record durable."""
        data = bytes(data)  # A received snapshot is not a bytes object.
        kind = self.replica.apply_record(data)
        if kind == records.SNAPSHOT:
            self.damage, self.local_snapshots = (), []
            self.rebuilds += 1
        self.on_durable(data, kind)

    def sync(self, number: int) -> Any:
        """Make the writes up to `number` durable, unless the disk is full."""
        if self.full:
            self.pending = []
            return messages.DiskSpaceExhausted("no space left on device")
        for write_number, batch in self.pending:
            if write_number <= number:
                for data in batch:
                    self.make_durable(data)
        self.pending = [(write_number, batch) for write_number, batch in self.pending if write_number > number]
        return Persisted(number)

    def crash(self, random: Random) -> None:
        """Lose the unsynced records from a random one on. A later hard state may survive, because it has its own file.

        A rebuild, including its hard state, is one rename and therefore atomic.
        """
        units = [data for _, batch in self.pending for data in _atomic_units(batch)]
        survivors = random.randint(0, len(units)) if not self.full else 0
        for unit in units[:survivors]:
            for data in unit:
                self.make_durable(data)
        later_hard_states = [
            unit[0] for unit in units[survivors:] if len(unit) == 1 and unit[0][8] == records.HARD_STATE
        ]
        if later_hard_states and not self.full and not self.replica.damaged and random.random() < 0.5:
            self.make_durable(random.choice(later_hard_states))
        self.pending = []

    def corrupt(self, damage: Damage = CORRUPT_LOG) -> None:
        """Destroy the replica, so that the next start finds it damaged."""
        self.damage, self.replica, self.local_snapshots = (damage,), ReplicaModel(), []

    def write_local_snapshot(self, snapshot: bytes) -> bool:
        """Store a snapshot and trim the log to the previous one. Return False if the replica was replaced meanwhile."""
        record = records.decode_trusted(snapshot)
        if self.replica.damaged or record.index < self.replica.base:
            return False
        self.local_snapshots = [*self.local_snapshots, snapshot][-2:]
        if (
            len(self.local_snapshots) == 2
            and self.replica.digest_at(records.index_of(self.local_snapshots[0])) is not None
        ):
            self.replica.trim(self.local_snapshots[0])
        return True

    def load(self) -> Loaded:
        """Return what a server that starts now would load."""
        if self.damage:
            return Loaded(damaged=self.damage)
        replica, base = self.replica, self.replica.base_snapshot
        for snapshot in self.local_snapshots:
            record = records.decode_trusted(snapshot)
            if replica.digest_at(record.index) == record.payload[: records.DIGEST_BYTES] and self.random.random() < 0.9:
                base = snapshot  # Otherwise it counts as unreadable, and the previous one is used.
        start = records.index_of(base)
        log_records = tuple(records.decode_trusted(data) for _, _, data in replica.log[start - replica.base :])
        current_term, voted_for = replica.current_term, replica.voted_for
        if replica.last_term > current_term:
            current_term, voted_for = replica.last_term, 0
        commit_index = max(replica.commit_index, start)
        snapshot = records.decode_trusted(base)
        return Loaded(None, current_term, voted_for, commit_index, snapshot, log_records)


def _atomic_units(batch: list[bytes]) -> list[list[bytes]]:
    """Split a batch into units that become durable atomically: single records, or a hard state with its snapshot."""
    if any(data[8] == records.SNAPSHOT for data in batch):
        position = next(i for i, data in enumerate(batch) if data[8] == records.SNAPSHOT)
        return [batch[: position + 1], *([data] for data in batch[position + 1 :])]
    return [[data] for data in batch]

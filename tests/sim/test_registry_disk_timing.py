"""The simulated disk syncs as often as the real store, and the registry makes progress on slow disks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from covey.components.registry.raft.states import State
from covey.components.registry.state import entries, records
from covey.components.registry.storage.write_ahead_log import Disk
from support.registry.cluster import CLIENT_NODES, SETTINGS, RegistryCluster, initial_snapshot
from support.registry.simulated_disk import LOCAL_SNAPSHOT_SYNCS, ReplicaDisk, SingleServerDisk

TERM = records.encode_hard_state(1)
VOTE = records.encode_hard_state(2, 3)
SNAPSHOT = initial_snapshot([1, 2, 3], [1, 2, 3])
NEXT_GENERATION = initial_snapshot([1, 2, 3], [1, 2, 3], generation=1)
DIGEST = records.payload_of(SNAPSHOT)[: records.DIGEST_BYTES]
ENTRY = entries.encode(entries.Entry(1, 2, 0, entries.Transaction("a", (), (), ())), DIGEST)
TRUNCATION = records.encode_truncation(1, 1, DIGEST)
COMMIT_HINT = records.encode_commit_hint(1)

BATCHES = {
    "an entry": [[ENTRY]],
    "a commit hint": [[COMMIT_HINT]],
    "a truncation": [[TRUNCATION]],
    "several writes to the log": [[ENTRY], [TRUNCATION, ENTRY], [COMMIT_HINT]],
    "a vote": [[VOTE]],
    "a term and then a vote": [[records.encode_hard_state(2)], [VOTE]],
    "a vote with an entry": [[VOTE, ENTRY]],
    "a snapshot": [[TERM, SNAPSHOT]],
    "a snapshot between entries": [[ENTRY], [TERM, SNAPSHOT], [ENTRY]],
}
"""The writes that wait for the disk together."""

Syncs = list[int]


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> Syncs:
    """The descriptor of each sync since the list was last cleared."""
    descriptors: Syncs = []
    monkeypatch.setattr(os, "fsync", descriptors.append)
    monkeypatch.setattr(os, "fdatasync", descriptors.append)
    return descriptors


def rebuild(parent: Path, snapshot: bytes = SNAPSHOT, generation: int = 0) -> Disk:
    return Disk.rebuild(parent / "registry", "c", SETTINGS, TERM, snapshot, generation=generation)


@pytest.fixture
def real(tmp_path: Path, syncs: Syncs) -> Iterator[Disk]:
    disk = rebuild(tmp_path)
    syncs.clear()
    yield disk
    disk.abandon()


@pytest.fixture
def simulated() -> ReplicaDisk:
    disk = ReplicaDisk(Random(0))
    disk.make_durable(TERM)
    disk.make_durable(SNAPSHOT)
    return disk


@pytest.mark.parametrize("writes", BATCHES.values(), ids=BATCHES)
def test_a_batch_takes_as_many_syncs_as_in_the_real_store(
    writes: list[list[bytes]], real: Disk, simulated: ReplicaDisk, syncs: Syncs
) -> None:
    real.append([record for write in writes for record in write])
    for disk in (simulated, SingleServerDisk()):
        disk.pending = list(enumerate(writes, 1))
        assert disk.next_batch() == (len(writes), len(syncs))


def test_a_local_snapshot_takes_as_many_syncs_as_in_the_real_store(real: Disk, syncs: Syncs) -> None:
    real.write_snapshot(SNAPSHOT)
    real.trim()
    assert len(syncs) == LOCAL_SNAPSHOT_SYNCS


def test_seeding_takes_as_many_syncs_as_in_the_real_store(tmp_path: Path, syncs: Syncs) -> None:
    rebuild(tmp_path).abandon()
    simulated = ReplicaDisk(Random(0))
    simulated.pending = [(1, [TERM, SNAPSHOT]), (2, [ENTRY])]
    assert simulated.next_batch() == (1, len(syncs))


def test_replacing_a_corrupt_replica_takes_as_many_syncs_as_in_the_real_store(
    real: Disk, simulated: ReplicaDisk, syncs: Syncs, tmp_path: Path
) -> None:
    real.abandon()
    rebuild(tmp_path).abandon()
    simulated.corrupt()
    simulated.pending = [(1, [TERM, SNAPSHOT])]
    assert simulated.next_batch() == (1, len(syncs))


def test_replacing_an_old_generation_takes_as_many_syncs_as_in_the_real_store(
    real: Disk, simulated: ReplicaDisk, syncs: Syncs, tmp_path: Path
) -> None:
    simulated.pending = [(1, [ENTRY]), (2, [TERM, NEXT_GENERATION])]
    real.append([ENTRY])
    assert simulated.next_batch() == (1, len(syncs))
    simulated.sync(1)
    syncs.clear()
    real.close()
    rebuild(tmp_path, NEXT_GENERATION, generation=1).abandon()
    assert simulated.next_batch() == (2, len(syncs))


def test_an_election_waits_for_the_syncs_of_the_candidate_and_then_of_a_voter() -> None:
    """Each needs two syncs for its vote, and one for the commit index that it writes with it."""
    cluster = RegistryCluster(0, 3)
    primary = cluster.wait_writable()
    cluster.settle()
    cluster.slow_disks(0.02, 0.02)
    cluster.transfer_leadership()
    cluster.world.eventually(
        lambda: any(cluster.server(number).state is State.CANDIDATE for number in cluster.servers), 1.0, "a campaign"
    )
    seconds = cluster.world.eventually(lambda: cluster.primary not in (0, primary), 1.0, "the election")
    assert 6 * 0.02 < seconds < 7 * 0.02


class NoLeaderElected(Exception):
    """No server became the leader. Other violations raise AssertionError, which an expected failure must not hide."""


endless_elections = pytest.mark.xfail(
    strict=True,
    raises=NoLeaderElected,
    reason="a candidate starts its next election after at most 0.6 s, before its own vote and another are on disk",
)


@pytest.mark.parametrize(
    "sync_seconds", [0.02, pytest.param(0.16, marks=endless_elections), pytest.param(1.0, marks=endless_elections)]
)
@pytest.mark.parametrize("seed", range(2))
def test_a_killed_primary_is_replaced_while_all_disks_stay_slow(seed: int, sync_seconds: float) -> None:
    cluster = RegistryCluster(seed, 3)
    world, primary = cluster.world, cluster.wait_writable()
    cluster.settle()
    cluster.slow_disks(sync_seconds, sync_seconds)
    cluster.crash(primary)

    give_up_at = world.now + 30 + 60 * sync_seconds
    while not cluster.primary:
        if world.now > give_up_at:
            raise NoLeaderElected(world.story())
        world.run(0.1)

    cluster.wait_writable(10 + 10 * sync_seconds)
    write = cluster.probe(CLIENT_NODES[0])
    world.eventually(lambda: write.is_over, 10 + 10 * sync_seconds, "a write on slow disks")
    assert isinstance(write.result, dict), write
    cluster.finish()

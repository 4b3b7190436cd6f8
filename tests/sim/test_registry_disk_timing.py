"""The simulated disk syncs as often as the real store, and the registry makes progress on slow disks."""

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from covey.bus.machine import Received
from covey.components.registry import messages
from covey.components.registry.messages import SERVICE
from covey.components.registry.raft.peer_messages import TimeoutNow, server_address
from covey.components.registry.raft.states import State
from covey.components.registry.raft.write_latency import SAMPLE_EXPIRY_SECONDS, WriteLatency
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
    """Each needs two syncs for its vote, and writes nothing else with it."""
    cluster = RegistryCluster(0, 3)
    primary = cluster.wait_writable()
    cluster.settle()
    cluster.slow_disks(0.02, 0.02)
    cluster.transfer_leadership()
    cluster.world.eventually(
        lambda: any(cluster.server(number).state is State.CANDIDATE for number in cluster.servers), 1.0, "a campaign"
    )
    seconds = cluster.world.eventually(lambda: cluster.primary not in (0, primary), 1.0, "the election")
    assert 4 * 0.02 < seconds < 5 * 0.02


def settled_cluster(seed: int, servers: int = 3) -> RegistryCluster:
    cluster = RegistryCluster(seed, servers)
    cluster.wait_writable()
    cluster.settle()
    return cluster


def write(cluster: RegistryCluster) -> None:
    call = cluster.probe(CLIENT_NODES[0])
    cluster.world.eventually(lambda: call.is_over, 20, "a write")
    assert isinstance(call.result, dict), call


def write_latencies(cluster: RegistryCluster, number: int) -> dict[int, float | None]:
    """Return the write latency of each server, according to one of them."""
    request = cluster.world.ask(number, SERVICE, messages.Status())
    cluster.world.eventually(lambda: request.done, 1, "the status")
    return {server.number: server.write_seconds or None for server in request.result.servers}


@pytest.mark.slow
@pytest.mark.parametrize("sync_seconds", [0.02, 0.16, 1.0])
@pytest.mark.parametrize(("seed", "servers", "power"), [(0, 3, False), (1, 3, True), (2, 5, False)])
def test_a_killed_primary_is_replaced_while_all_disks_stay_slow(
    seed: int, servers: int, power: bool, sync_seconds: float
) -> None:
    """The first campaign succeeds, and its winner stays the primary."""
    cluster = settled_cluster(seed, servers)
    epoch = cluster.server(cluster.primary).epoch
    cluster.slow_disks(sync_seconds, sync_seconds)
    cluster.crash(cluster.primary, power=power)

    cluster.wait_writable(2.5 + 8 * sync_seconds)
    for _ in range(5):
        write(cluster)
        cluster.world.run(1)
    assert cluster.server(cluster.primary).epoch == epoch + 1
    cluster.finish()


@pytest.mark.parametrize("seed", range(3))
def test_a_candidate_waits_longer_each_time_for_a_voter_with_a_slower_disk(seed: int) -> None:
    cluster = settled_cluster(seed)
    slow, fast = (number for number in cluster.servers if number != cluster.primary)
    cluster.world.partition([cluster.primary], [slow])  # It misses a write, so only the other can win.
    write(cluster)
    cluster.slow_disk(slow, 2.0, 2.0)
    cluster.crash(cluster.primary)
    assert cluster.wait_writable(30) == fast
    assert cluster.server(fast).raft.election.backoff == 0


def test_a_split_vote_on_fast_disks_does_not_wait_for_an_election_timeout() -> None:
    cluster = settled_cluster(0)
    followers = [number for number in cluster.servers if number != cluster.primary]
    epoch = cluster.server(cluster.primary).epoch
    for number in followers:
        request = TimeoutNow(cluster.generation, epoch)
        cluster.world.feed(number, SERVICE, Received(server_address(cluster.primary), request))
    cluster.crash(cluster.primary)
    cluster.wait_writable(SETTINGS.max_election_retry_seconds + 0.1)
    assert cluster.server(cluster.primary).epoch == epoch + 2


def test_a_single_server_elects_itself_on_a_slow_disk() -> None:
    cluster = settled_cluster(0, servers=1)
    cluster.slow_disks(2.0, 2.0)
    cluster.crash(1, down=0.1)
    cluster.wait_writable(9)


def test_leadership_is_transferred_on_slow_disks() -> None:
    cluster = settled_cluster(0)
    primary = cluster.primary
    cluster.slow_disks(1.0, 1.0)
    write(cluster)
    transfer = cluster.world.ask(primary, SERVICE, messages.TransferLeadership(0))
    cluster.world.eventually(lambda: transfer.done, 10, "the transfer")
    assert transfer.error is None
    assert transfer.result.primary == cluster.primary != primary


def test_the_primary_reports_a_slow_disk_until_it_recovers() -> None:
    cluster = settled_cluster(0)
    slow = next(number for number in cluster.servers if number != cluster.primary)
    for sync_seconds, expected in ((0.16, {slow}), (0.001, set())):
        cluster.slow_disk(slow, sync_seconds, sync_seconds)
        for _ in range(2):
            write(cluster)
            cluster.world.run(1)
        latencies = write_latencies(cluster, cluster.primary)
        assert {number for number, seconds in latencies.items() if seconds and seconds > 0.1} == expected


def test_a_server_reports_its_stalled_disk_while_there_is_no_primary() -> None:
    cluster = settled_cluster(0)
    survivors = [number for number in cluster.servers if number != cluster.primary]
    cluster.slow_disks(60, 60)
    cluster.crash(cluster.primary)
    cluster.world.run(5)
    assert not cluster.primary
    assert all((write_latencies(cluster, number)[number] or 0) > 3 for number in survivors)


def test_the_write_latency_ignores_one_late_write_and_expires() -> None:
    latency = WriteLatency()
    for seconds in (0.001, 0.002, 0.5):
        latency.record(0.0, seconds)
    assert latency.seconds == 0.002
    latency.update(SAMPLE_EXPIRY_SECONDS, is_writing=False)
    assert latency.seconds is None

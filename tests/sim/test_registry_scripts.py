"""Scripted faults on the simulated registry that random runs rarely reach."""

from typing import Any

import pytest
from covey.bus.sim.simulation import Link
from covey.components.interfaces.registry import Operation
from covey.components.registry.messages import Get, Transact
from covey.components.registry.raft.states import State
from covey.errors import Busy, CoveyError, DiskFull
from msgspec.structs import replace
from support.registry.clients import Call
from support.registry.cluster import CLIENT_NODES, SETTINGS, RegistryCluster


def put(cluster: RegistryCluster, node: int, value: str, key: str = "/app/a") -> Call:
    return cluster.clients.call(node, Transact(cluster.clients.new_request_id(), (), (Operation("put", key, value),)))


def wait_for_result(cluster: RegistryCluster, call: Call, within: float = 10.0) -> Any:
    cluster.world.eventually(lambda: call.is_over, within, f"a response to {call.request}")
    assert not call.unknown, call
    return call.result


def other_voters(cluster: RegistryCluster, *excluded: int) -> list[int]:
    return [number for number in cluster.voters if number not in excluded]


# --- replication and full disks ---


@pytest.mark.slow
def test_reordering_on_a_slow_link_does_not_multiply_messages() -> None:
    """Repeated rejections of the same append must cause only one probe."""
    cluster = RegistryCluster(1, 3)
    world, primary = cluster.world, cluster.wait_writable()
    lagging = other_voters(cluster, primary)[0]
    slow = Link(low=0.3, high=0.6, reorder=0.3, late=2.0)
    world.set_link(primary, lagging, slow)
    world.set_link(lagging, primary, slow)
    for node in cluster.servers:
        cluster.clients.start(node, 10.0)
    world.run(5.0)
    before = world.counts["sent"]
    world.run(20.0)
    assert cluster.primary == primary
    assert world.counts["sent"] - before < 20 * 200, "more than 200 messages per second"
    cluster.finish()


@pytest.mark.slow
def test_a_new_leader_sends_a_snapshot_before_its_first_commit() -> None:
    """That commit may need the follower that waits for the snapshot."""
    cluster = RegistryCluster(2, 3)
    world, first = cluster.world, cluster.wait_writable()
    second, lagging = other_voters(cluster, first)
    world.crash(lagging, power=True)
    for n in range(150):
        put(cluster, first, f"{n}" * 20)
        world.run(0.05)
    assert min(cluster.disks[n].replica.base for n in (first, second)) > cluster.disks[lagging].replica.last_index
    world.crash(first, power=True)
    cluster.damage(second, 0.2)
    cluster.start(first)
    cluster.start(lagging)
    cluster.finish()
    assert cluster.checker.counts["snapshots installed"]


def test_a_single_server_that_starts_on_a_full_disk_keeps_acknowledged_writes() -> None:
    """Durable entries must not be rolled back, although this run has not committed them yet."""
    cluster = RegistryCluster(3, 1)
    world, server = cluster.world, cluster.wait_writable()
    world.run(0.5)
    call = put(cluster, server, "kept")
    world.eventually(lambda: call.is_over, 1.0)
    disk = cluster.disks[server]
    world.crash(server, power=True)
    current_term = disk.replica.current_term
    cluster.start(server)
    world.eventually(lambda: disk.replica.current_term > current_term, 1.0, "its own vote is durable")
    cluster.fill_disk(server, 2.0)
    world.run(1.0)
    assert cluster.checker.counts["full disks"]
    cluster.finish()
    assert cluster.model.lookup("/app/a")[0] == "kept"


@pytest.mark.parametrize("seed", range(4))
def test_a_single_voter_with_a_learner_rolls_nothing_back_on_a_full_disk(seed: int) -> None:
    """The learner may already hold the entries."""
    cluster = RegistryCluster(seed, 1, 2)
    world, server = cluster.world, cluster.wait_writable()
    world.run(0.5)
    cluster.fill_disk(server, 1.5)
    if seed % 2:
        put(cluster, server, "before")
        world.run(0.1)
    change = cluster.change_servers("define", 2)
    world.run(0.2)
    put(cluster, server, "meanwhile")
    world.run(3.0)
    assert change.is_over
    cluster.finish()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_majority_of_full_disks_disables_writes_but_not_reads(seed: int) -> None:
    """With even seeds, the primary's own disk is among them."""
    cluster = RegistryCluster(seed, 3)
    world, primary = cluster.world, cluster.wait_writable()
    wait_for_result(cluster, put(cluster, primary, "before"))
    for number in other_voters(cluster, primary)[:2] if seed % 2 else (primary, other_voters(cluster, primary)[0]):
        cluster.fill_disk(number, 12.0)
    pending = put(cluster, primary, "waits for room", "/app/b")
    world.eventually(
        lambda: cluster.server(primary).state is State.DISK_FULL_LEADER, 2.0, "the primary detects the full disks"
    )
    for node in (primary, *CLIENT_NODES):
        assert type(wait_for_result(cluster, put(cluster, node, "refused"), 1.0)) is DiskFull
        assert wait_for_result(cluster, cluster.clients.call(node, Get("/app/a")), 1.0)["value"] == "before"
    world.run(5.0)
    assert cluster.primary == primary and not pending.returned
    cluster.finish()
    assert cluster.model.lookup("/app/b")[0] == "waits for room"
    assert cluster.model.entry_counts["WritesOpened"] == 2, "writes are enabled again exactly once"


# --- classic Raft hazards ---


def run_figure_eight(seed: int, **machines: Any) -> RegistryCluster:
    """Run Raft's figure 8, in which an entry of an old term is on a majority of disks and is still overwritten.

    A leader replicates an entry only to `second` and dies. `fifth` leads, writes its first entry only to its own disk
    and dies. A holder of the old entry leads next, replicates it to a third disk, and dies before an entry of its own
    term is there. Then `fifth` leads again.
    """
    cluster = RegistryCluster(seed, 5, settings=replace(SETTINGS, append_bytes=1), **machines)
    world, first = cluster.world, cluster.wait_writable()
    second, third, fourth, fifth = other_voters(cluster, first)
    world.run(1.0)
    before = cluster.model.last_index
    world.partition([first, second], [third, fourth, fifth])
    put(cluster, first, "old")
    world.run(0.02)
    assert [cluster.disks[n].replica.last_index - before for n in (first, second, third, fourth, fifth)] == [
        1,
        1,
        0,
        0,
        0,
    ]
    world.crash(first, power=True)
    world.crash(second, power=True)
    for number in (third, fourth):  # Neither may start an election itself.
        cluster.server(number).raft.election.deadline += 1000.0
    world.eventually(lambda: fifth == cluster.primary, 8.0, "the fifth server leads")
    world.partition([fifth], [third, fourth])
    world.run(0.02)
    assert [cluster.disks[n].replica.last_index - before for n in (third, fourth, fifth)] == [0, 0, 1]
    world.crash(fifth, power=True)
    world.mend([(a, b) for a in cluster.server_nodes for b in cluster.server_nodes])
    cluster.start(first)
    cluster.start(second)
    world.eventually(lambda: cluster.primary in (first, second), 8.0, "a server with the old entry leads")
    next_leader, old = cluster.primary, cluster.model.last_index
    leadership = cluster.server(next_leader).raft.leadership

    def on_a_majority() -> bool:
        return any(leadership.followers[n].match_index == before + 1 for n in (third, fourth))

    world.eventually(on_a_majority, 3.0, "the old entry is on three disks")
    assert cluster.model.last_index == old
    world.crash(next_leader, power=True)
    for number in (first, second):
        if number != next_leader:
            world.crash(number, power=True)
    cluster.start(fifth)
    world.eventually(lambda: cluster.primary not in (0, next_leader), 12.0, "there is a primary")
    cluster.finish()
    return cluster


def test_an_entry_of_an_old_term_is_not_committed_by_counting_replicas() -> None:
    cluster = run_figure_eight(1)
    assert cluster.checker.counts["logs truncated"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_vote_survives_a_crash_of_the_voter(seed: int) -> None:
    """A server that voted and restarted must not vote for another candidate in that term."""
    cluster = RegistryCluster(seed, 3)
    world = cluster.world
    for number in cluster.servers:
        cluster.disks[number].low = cluster.disks[number].high = 0.05
    for step in range(40):
        world.after(0.1 * step, lambda n=cluster.servers[step % 3]: cluster.crash(n, power=True, down=0.02))  # type: ignore[misc]
    world.run(5.0)
    cluster.finish()


def cluster_with_deposed_primary(seed: int, **machines: Any) -> tuple[RegistryCluster, int]:
    """Return a cluster whose primary is paused and isolated, while another leads and has changed /app/a."""
    cluster = RegistryCluster(seed, 3, **machines)
    world, old = cluster.world, cluster.wait_writable()
    wait_for_result(cluster, put(cluster, old, "old"))
    world.run(0.5)
    world.pause(old)
    world.partition([old], other_voters(cluster, old))
    world.eventually(lambda: cluster.primary not in (0, old), 10.0, "another primary")
    new = cluster.primary
    world.eventually(lambda: cluster.server(new).state is State.WRITABLE_LEADER, 5.0)
    wait_for_result(cluster, put(cluster, new, "new"))
    return cluster, old


@pytest.mark.parametrize("seed", range(6))
def test_a_deposed_primary_that_resumes_serves_no_stale_read(seed: int) -> None:
    """Reads are queued for it before any message that would depose it."""
    cluster, old = cluster_with_deposed_primary(seed)
    reads = [cluster.clients.call(old, Get("/app/a")) for _ in range(5)]
    cluster.world.run(0.1)
    cluster.world.resume(old)
    cluster.world.run(0.3)
    cluster.world.heal()
    for read in reads:
        assert wait_for_result(cluster, read)["value"] == "new"
    cluster.finish()


@pytest.mark.parametrize("seed", range(4))
def test_a_read_waits_for_a_round_that_began_after_it(seed: int) -> None:
    """Delayed responses to an older round must not confirm it."""
    cluster = RegistryCluster(seed, 3)
    world, old = cluster.world, cluster.wait_writable()
    wait_for_result(cluster, put(cluster, old, "old"))
    for other in other_voters(cluster, old):
        world.set_link(other, old, Link(low=1.9, high=1.95))
    world.run(0.25)  # A round is in flight, and its responses are slow.
    for other in other_voters(cluster, old):
        world.cut(old, other, one_way=True)
    world.eventually(
        lambda: any(cluster.server(n).raft.is_leader for n in other_voters(cluster, old)), 5.0, "another primary"
    )
    new = next(n for n in other_voters(cluster, old) if cluster.server(n).raft.is_leader)
    world.eventually(lambda: cluster.server(new).state is State.WRITABLE_LEADER, 5.0)
    wait_for_result(cluster, put(cluster, new, "new"))
    read = cluster.clients.call(old, Get("/app/a"))
    world.run(2.0)
    cluster.world.heal()
    assert wait_for_result(cluster, read)["value"] == "new"
    cluster.finish()


def test_an_isolated_primary_steps_down_and_serves_only_stale_reads() -> None:
    cluster = RegistryCluster(4, 3)
    world, old = cluster.world, cluster.wait_writable()
    world.run(1.0)
    world.partition([old], other_voters(cluster, old))
    isolated_write = put(cluster, old, "never seen by the others")
    world.eventually(lambda: not cluster.server(old).raft.is_leader, 5.0, "the isolated primary steps down")
    read = cluster.clients.call(old, Get("/app/a"))
    stale = cluster.clients.call(old, Get("/app/a", "stale"))
    world.run(9.0)
    assert isolated_write.unknown
    assert read.unknown
    assert isinstance(stale.result, CoveyError | dict)
    assert not stale.unknown
    cluster.finish()
    assert cluster.model.lookup("/app/a")[0] is None or isolated_write.request.id in cluster.model.outcomes


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_two_of_five_damaged_replicas_are_rebuilt_without_loss(seed: int) -> None:
    cluster = RegistryCluster(seed, 5)
    world, primary = cluster.world, cluster.wait_writable()
    written = [put(cluster, CLIENT_NODES[0], f"v{n}", f"/app/{n}") for n in range(20)]
    world.run(0.5)
    damaged = other_voters(cluster, primary)[:2] if seed % 2 else [primary, other_voters(cluster, primary)[0]]
    for number in damaged:
        cluster.damage(number, 0.3)
    cluster.finish()
    for n, call in enumerate(written):
        assert cluster.model.lookup(f"/app/{n}")[0] == f"v{n}" or call.unknown
    assert cluster.checker.counts["replicas rebuilt"] >= 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_rebuilt_replica_does_not_vote_twice_in_a_term(seed: int) -> None:
    """It votes, is damaged and restarts at once under the old leader. Then its old vote arrives."""
    cluster = RegistryCluster(
        seed, 3, settings=replace(SETTINGS, min_election_retry_seconds=1.5, max_election_retry_seconds=2.0)
    )
    world, old = cluster.world, cluster.wait_writable()
    world.run(0.5)
    rival, victim = other_voters(cluster, old)
    world.partition([old], [rival])
    world.cut(old, victim, one_way=True)
    world.eventually(
        lambda: State.CANDIDATE in (cluster.server(n).state for n in (rival, victim)), 5.0, "a server campaigns"
    )
    if cluster.server(victim).state is State.CANDIDATE:
        rival, victim = victim, rival
        world.heal()
        world.partition([old], [rival])
    world.set_link(victim, rival, Link(low=1.0, high=1.1))
    world.eventually(lambda: cluster.disks[victim].replica.voted_for == rival, 1.0, "the victim votes for the rival")
    world.run(0.001)
    cluster.damage(victim, 0.01)
    world.mend([(old, victim)])
    isolated_writes = [put(cluster, old, f"after the vote {n}") for n in range(20)]
    world.run(4.0)
    world.heal()
    cluster.finish()
    assert all(call.is_over for call in isolated_writes)


# --- membership changes ---


def test_the_membership_grows_to_five_and_shrinks_to_one_under_load() -> None:
    cluster = RegistryCluster(5, 1, 4)
    world = cluster.world
    cluster.wait_writable()
    for node in (1, *CLIENT_NODES):
        cluster.clients.start(node, 8.0)
    for number in (2, 3, 4, 5):
        wait_for_result(cluster, cluster.change_servers("define", number))
        world.eventually(lambda n=number: n in cluster.voters, 10.0, f"{number} is a voter")  # type: ignore[misc]
    assert sorted(cluster.voters) == [1, 2, 3, 4, 5]
    for number in (1, 2, 3, 4):
        call = cluster.change_servers("undefine", number)
        wait_for_result(cluster, call)
        assert number not in cluster.voters
    assert cluster.voters == [5]
    cluster.finish()
    refused = [
        client_call
        for client_call in cluster.clients.calls
        if isinstance(client_call.request, Transact) and isinstance(client_call.result, CoveyError)
    ]
    assert not [client_call for client_call in refused if client_call.result.code not in ("registry.read_only",)], (
        refused
    )


def test_a_learner_votes_before_it_knows_of_its_promotion() -> None:
    """The next election needs its vote."""
    cluster = RegistryCluster(6, 2, 1)
    world, primary = cluster.world, cluster.wait_writable()
    other = other_voters(cluster, primary)[0]
    wait_for_result(cluster, cluster.change_servers("define", 3))
    world.eventually(lambda: cluster.disks[3].replica.last_index > 1, 5.0, "the learner is being seeded")

    def promoted() -> bool:
        return 3 in cluster.checker.written[primary].configuration.voters

    world.eventually(promoted, 5.0, "the primary's log promotes the learner")
    world.cut(primary, 3, one_way=True)  # The learner never receives its promotion.
    world.eventually(lambda: 3 in cluster.voters, 5.0, "the promotion is committed")
    knows_of_promotion = 3 in cluster.checker.written[3].configuration.voters
    world.crash(primary, power=True)
    world.eventually(lambda: cluster.primary == other, 10.0, "the third server's vote counts")
    assert not knows_of_promotion
    cluster.finish()


def test_the_primary_transfers_leadership_before_it_is_removed() -> None:
    cluster = RegistryCluster(7, 3)
    old = cluster.wait_writable()
    wait_for_result(cluster, cluster.change_servers("undefine", old))
    assert old not in cluster.voters
    assert cluster.primary not in (0, old)
    assert cluster.checker.counts["transfer elections"]
    cluster.finish()
    assert not cluster.server(old).raft.is_leader


def test_a_new_primary_reports_busy_for_a_removal_until_a_slow_server_responds() -> None:
    cluster = RegistryCluster(7, 3)
    old = cluster.wait_writable()
    first, second = other_voters(cluster, old)
    for pair in ((first, second), (second, first)):
        cluster.world.set_link(*pair, Link(low=0.3, high=0.3))
    assert isinstance(wait_for_result(cluster, cluster.change_servers("undefine", old)), Busy), (
        "a node retries this error"
    )
    cluster.world.run(1.0)
    result = wait_for_result(cluster, cluster.change_servers("undefine", old))
    assert old not in cluster.voters, result
    cluster.finish()


# --- idle heartbeats ---


def test_the_heartbeat_rate_halves_while_idle_and_all_followers_respond() -> None:
    cluster = RegistryCluster(1, 3)
    world, primary = cluster.world, cluster.wait_writable()
    leadership = cluster.server(primary).raft.leadership

    def rounds() -> int:
        world.run(3.0)
        before = leadership.round
        world.run(40 * SETTINGS.heartbeat_seconds)
        return leadership.round - before

    assert rounds() == pytest.approx(20, abs=1)
    world.crash(other_voters(cluster, primary)[0])
    assert rounds() == pytest.approx(40, abs=1)


@pytest.mark.parametrize("offset", range(4))
def test_followers_learn_of_a_commit_within_one_heartbeat_after_an_idle_period(offset: int) -> None:
    cluster = RegistryCluster(1, 3)
    world, primary = cluster.world, cluster.wait_writable()
    world.run(3.0 + offset * SETTINGS.heartbeat_seconds / 2)
    wait_for_result(cluster, put(cluster, primary, "x"))
    world.run(1.1 * SETTINGS.heartbeat_seconds)
    assert len({cluster.server(number).raft.log.commit_index for number in cluster.voters}) == 1

"""Schedules for the classic Raft hazards in elections, logs and reads, which random simulation rarely reaches.

`test_registry_schedules.py` runs them on the real state machines, and `test_registry_mutants.py` on mutants. The
stepper checks the invariants at every step; a schedule asserts only what is specific to it.
"""

from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.raft.states import State
from covey.components.registry.settings import Settings
from covey.errors import KeyNotFound, NoQuorum, NotPrimary, ReadOnly
from msgspec.structs import replace

from support.registry.stepper import SETTINGS, InFlight, Stepper

# --- elections and votes ----------------------------------------------------------------------------------------------


def figure_eight() -> None:
    """An entry of an old term is on a majority of disks, is still not committed, and is overwritten (figure 8)."""
    sim = Stepper(5)
    sim.elect(1, 2, 3)
    _replicate_to(sim, 1, 2, 2)  # Entry 2 of term 2 is on servers 1 and 2.
    sim.crash(1)
    sim.elect(5, 3, 4)  # Entry 2 of term 3 is only on server 5.
    sim.crash(5)
    sim.network.clear()
    sim.start(1)
    sim.elect(1, 2, 3)
    _replicate_to(sim, 1, 2, 3)
    _replicate_to(sim, 1, 3, 2)
    commit_index = sim.commit_index(1)
    assert [sim.durable_index(n) for n in (1, 2, 3)] == [3, 3, 2], [sim.describe_log(n) for n in (1, 2, 3)]
    sim.crash(1)
    sim.start(5)
    sim.elect(5, 3, 4)
    sim.deliver_all(3, 4, 5)
    assert commit_index == 1, "INV-4: an entry of an old term was committed by counting replicas"
    sim.heal_and_settle()
    assert sim.checker.counts["logs truncated"]


def _replicate_to(sim: Stepper, primary: int, to: int, index: int) -> None:
    """Replicate the leader's entries up to an index to one follower, and deliver its responses."""
    while sim.durable_index(to) < index:
        sim.deliver(primary, to, peer_messages.AppendEntries)
        sim.deliver(to, primary, peer_messages.AppendEntriesResponse)


def vote_survives_a_crash() -> None:
    """A voter that crashes right after voting does not vote again in that term."""
    sim = Stepper(3)
    sim.start_election(1, 2)
    sim.start_election(3, 2)
    sim.deliver(1, 2, peer_messages.RequestVote)
    sim.restart(2)
    sim.deliver(3, 2, peer_messages.RequestVote)
    sim.deliver_all()
    assert sim.is_leader(1)
    assert not sim.is_leader(3)
    sim.heal_and_settle()


def vote_waits_for_the_disk() -> None:
    """A vote is not sent until it is durable, so a crash before then leaves the voter free."""
    sim = Stepper(3)
    sim.start_election(1, 2)
    sim.start_election(3, 2)
    sim.manual_sync.add(2)
    sim.deliver(1, 2, peer_messages.RequestVote)
    assert not sim.in_flight(2, 1, peer_messages.RequestVoteResponse), "INV-7: a vote was sent before it was durable"
    sim.restart(2)
    sim.manual_sync.clear()
    sim.deliver(3, 2, peer_messages.RequestVote)
    sim.deliver_all()
    assert sim.is_leader(3)
    assert not sim.is_leader(1)
    sim.heal_and_settle()


def candidate_waits_for_its_disk() -> None:
    """A candidate requests votes only once its own vote is durable."""
    sim = Stepper(3)
    sim.manual_sync.add(1)
    sim.expire_election_timer(1)
    sim.forget_leader_contact(2)
    sim.deliver(1, 2, peer_messages.PreVote)
    sim.deliver(2, 1, peer_messages.PreVoteResponse)
    assert not sim.in_flight(1, 0, peer_messages.RequestVote), (
        "INV-7: a candidate requested votes before its own vote was durable"
    )
    sim.restart(1)
    sim.manual_sync.clear()
    sim.elect(3, 2)
    sim.heal_and_settle()


def vote_from_an_earlier_term() -> None:
    """A delayed vote does not count in the candidate's next term."""
    sim = Stepper(3)
    sim.start_election(1, 2)
    for voter in (2, 3):
        sim.deliver(1, voter, peer_messages.RequestVote)
    delayed = sim.intercept(2, 1, peer_messages.RequestVoteResponse)
    sim.drop(3, 1)
    sim.restart(1)
    sim.start_election(3, 2)
    sim.start_election(1, 2)
    sim.deliver(3, 2, peer_messages.RequestVote)
    sim.deliver(2, 3, peer_messages.RequestVoteResponse)
    assert sim.is_leader(3)
    sim.inject(delayed)
    assert not sim.is_leader(1), "INV-1: a vote of an earlier term was counted"
    sim.heal_and_settle()


def outdated_log_gets_no_vote() -> None:
    """A candidate that lacks a committed entry gets no vote from a server that has it."""
    sim = Stepper(3)
    sim.establish_leader(1)
    written = sim.put(1, "kept")
    sim.deliver_all(1, 2)
    assert sim.result_of(written)
    sim.crash(1)
    sim.drop()
    sim.try_elect(3, 2)
    assert sim.try_elect(2, 3) or sim.is_leader(3)
    sim.heal_and_settle()
    assert sim.value() == "kept"


def half_is_no_majority() -> None:
    """When four servers are split into two pairs, neither pair elects a leader."""
    sim = Stepper(4)
    for candidate, voter in ((1, 2), (3, 4)):
        sim.try_elect(candidate, voter)
    assert not sim.is_leader(1)
    assert not sim.is_leader(3)
    sim.heal_and_settle()


def rejoining_server_causes_no_election() -> None:
    """Because of pre-vote, a server that returns from a long partition does not cause an election."""
    sim = Stepper(3)
    sim.establish_leader(1)
    term = sim.raft(1).current_term
    sim.cuts = {(1, 3), (3, 1), (2, 3), (3, 2)}
    sim.run(20.0)
    sim.cuts = set()
    sim.run(3.0)
    assert sim.is_leader(1) and sim.raft(1).current_term == term, "PreVote: a healthy primary was deposed"
    sim.heal_and_settle()


def partial_partition() -> None:
    """When two servers can reach only a third, elections stop and writes stay enabled."""
    for primary in (1, 3):
        sim = Stepper(3)
        sim.establish_leader(primary)
        sim.cuts = {(1, 2), (2, 1)}
        sim.run(30.0)
        assert len(sim.checker.leader_history) <= 2, f"{len(sim.checker.leader_history)} leaders"
        leader = next(number for number in sim.server_nodes if sim.is_leader(number))
        written = sim.put(leader, "through")
        sim.run(1.0)
        assert sim.result_of(written)
        sim.heal_and_settle()


def isolated_leader_steps_down() -> None:
    """An isolated leader steps down, fails its pending requests and rejects new ones."""
    sim = Stepper(3)
    sim.establish_leader(1)
    pending_write, pending_read = sim.put(1, "doubtful"), sim.read(1)
    sim.drop()
    sim.cuts = {(1, 2), (1, 3), (2, 1), (3, 1)}
    sim.wait(1, 3 * sim.settings.max_election_seconds)
    assert not sim.is_leader(1), "CheckQuorum: a primary kept leading without a majority"
    assert sim.has_unknown_outcome(pending_write)
    assert isinstance(sim.error_of(pending_read), NotPrimary)
    assert isinstance(sim.error_of(sim.put(1, "refused")), NotPrimary)
    assert isinstance(sim.error_of(sim.read(1)), NotPrimary)
    stale = sim.responses[sim.submit(1, messages.Get("/app/a", "stale"))]
    assert isinstance(stale, KeyNotFound), stale
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    sim.heal_and_settle()
    assert sim.value() is None


def all_start_at_once() -> None:
    """Servers that start at the same instant elect a leader."""
    for size in (2, 3, 4, 5):
        Stepper(size).heal_and_settle(30.0)


# --- the log ----------------------------------------------------------------------------------------------------------


def reordered_and_duplicated_messages() -> None:
    """Reordered and duplicated appends and responses neither truncate the log nor count twice."""
    sim = Stepper(3)
    sim.establish_leader(1)
    for value in "abc":
        sim.put(1, value)
    first, second = sim.in_flight(1, 2, peer_messages.AppendEntries)
    sim.drop(1, 2)
    sim.inject(second)
    sim.inject(first)
    sim.inject(second)
    last_index = sim.last_index(2)
    assert last_index == sim.last_index(1) - 1, sim.describe_log(2)
    sim.inject(first)
    assert sim.last_index(2) == last_index, "INV-9: an old append truncated the log"
    responses = sim.in_flight(2, 1, peer_messages.AppendEntriesResponse)
    sim.drop(2, 1)
    for response in [*reversed(responses), *responses]:
        sim.inject(response)
    assert sim.commit_index(1) == last_index
    sim.inject(first)
    assert sim.last_index(2) == last_index, "an old append truncated committed entries"
    sim.deliver_all()
    sim.heal_and_settle()
    assert sim.value() == "c"


def _create_conflicting_tail(sim: Stepper) -> int:
    """Give server 2 two entries that the next leader, server 3, lacks. Return the last index that they share."""
    sim.establish_leader(1)
    common_index = sim.last_index(1)
    for value in ("never", "was"):
        sim.put(1, value)
        sim.deliver(1, 2, peer_messages.AppendEntries)
        sim.deliver(2, 1, peer_messages.AppendEntriesResponse)
    assert sim.last_index(2) == common_index + 2
    sim.crash(1)
    sim.network.clear()
    sim.elect(3, 4, 5)
    sim.deliver_all(3, 4, 5)
    sim.put(3, "is")
    sim.deliver_all(3, 4, 5)
    assert sim.commit_index(3) > common_index + 2
    sim.drop(3, 2)
    return common_index


def leader_commit_beyond_the_match() -> None:
    """A follower with a conflicting tail does not commit it, whatever commit index a heartbeat carries."""
    sim = Stepper(5)
    common_index = _create_conflicting_tail(sim)
    sim.send_heartbeat(3)
    sim.deliver(3, 2, peer_messages.AppendEntries, at=-1)
    # The loss check is rejected, so the leader sends earlier entries.
    sim.deliver(2, 3, peer_messages.AppendEntriesResponse)
    probe = sim.intercept(3, 2, peer_messages.AppendEntries, at=-1)
    sim.drop(3, 2)
    assert probe.message.leader_commit > common_index == probe.message.prev_log_index, probe
    # Without its entries, the probe is a heartbeat whose commit index lies beyond the match.
    sim.inject(probe._replace(message=replace(probe.message, entries=())))
    assert sim.commit_index(2) == common_index
    sim.heal_and_settle()
    assert sim.value() == "is"


def crash_during_truncation() -> None:
    """A follower recovers from a power loss before, during or after the truncation of a conflicting tail."""
    for surviving_records in (0, 1, 2):
        sim = Stepper(5)
        common_index = _create_conflicting_tail(sim)
        sim.send_heartbeat(3)
        sim.deliver(3, 2, peer_messages.AppendEntries)
        sim.deliver(2, 3, peer_messages.AppendEntriesResponse)
        sim.manual_sync.add(2)
        sim.deliver_all(2, 3)
        sim.restart(2, surviving_records)
        sim.manual_sync.clear()
        assert sim.durable_index(2) == (common_index + 2, common_index, common_index + 1)[surviving_records], (
            f"{surviving_records} records: {sim.describe_log(2)}"
        )
        sim.restart(2)
        sim.heal_and_settle()
        assert sim.value() == "is"


def acknowledged_entries_are_durable() -> None:
    """Followers acknowledge only durable entries, and the leader counts its own log only once it is durable."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.manual_sync.add(1)
    first_write = sim.put(1, "fast")
    sim.deliver_all(1, 2)
    assert first_write not in sim.responses
    sim.deliver_all(1, 3)
    assert sim.result_of(first_write), "a majority of others is enough"
    sim.sync(1)
    sim.manual_sync.add(2)
    written = sim.put(1, "slow")
    sim.deliver(1, 2, peer_messages.AppendEntries)
    sim.deliver_all(1, 2)
    assert sim.commit_index(1) < sim.last_index(1)
    sim.crash(2)
    sim.crash(1)
    sim.network.clear()
    assert written not in sim.responses
    sim.manual_sync.clear()
    sim.start(2)
    sim.elect(2, 3)
    sim.heal_and_settle()
    assert sim.value() == "fast"


def snapshot_interleaved_with_appends() -> None:
    """A follower that installs a snapshot while older and newer entries arrive acknowledges only what is durable."""
    for surviving_records in (0, 1, 2):
        sim = Stepper(3, settings=_frequent_snapshots())
        sim.establish_leader(1)
        early: list[InFlight] = []
        for number in range(8):
            sim.put(1, f"{number} {'x' * 300}")
            early += sim.in_flight(1, 3, peer_messages.AppendEntries)
            sim.drop(1, 3)
            sim.deliver_all(1, 2)
            sim.send_heartbeat(1)
        assert sim.raft(1).log.base.index > sim.last_index(3), (
            "the primary has compacted the entries that server 3 lacks"
        )
        sim.manual_sync.add(3)
        for _ in range(6):
            sim.send_heartbeat(1)
            while not any(
                isinstance(item.message, peer_messages.InstallSnapshot) for item in sim.network
            ) and sim.in_flight(1, 3):
                sim.deliver(1, 3)
                sim.deliver_all(3, 1)
        sim.deliver_all(1, 3)
        sim.put(1, "behind the snapshot")
        sim.deliver_all(1, 2)
        for item in early:
            sim.inject(item)
        sim.deliver_all(1, 3)
        sim.restart(3, surviving_records)
        sim.manual_sync.clear()
        for item in early:
            sim.inject(item)
        sim.deliver_all(1, 3)
        sim.heal_and_settle()
        assert sim.value() == "behind the snapshot"
        assert sim.checker.counts["snapshots installed"] >= 1


def commit_hint_survives_a_restart() -> None:
    """A restart does not move the commit index below the hint on disk."""
    sim = Stepper(3)
    sim.establish_leader(1)
    for value in ("one", "two"):
        sim.put(1, value)
        sim.deliver_all()
        sim.send_heartbeat(1)
        sim.deliver_all()
    commit_index = sim.disks[2].replica.commit_index
    assert commit_index > 2
    sim.restart(2)
    assert sim.commit_index(2) >= commit_index, (
        f"INV-6: the commit index decreased from {commit_index} to {sim.commit_index(2)} over a restart"
    )
    sim.heal_and_settle()


def proposals_of_a_deposed_leader() -> None:
    """A deposed leader fails its proposals, and does not answer them with the entries that replace them."""
    sim = Stepper(3)
    sim.establish_leader(1)
    lost = sim.put(1, "lost")
    sim.drop()
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    sim.put(2, "is")
    sim.send_heartbeat(2)
    sim.deliver_all()
    assert sim.has_unknown_outcome(lost)
    sim.heal_and_settle()
    assert sim.value() == "is"


# --- reads ------------------------------------------------------------------------------------------------------------


def _depose_unnoticed(sim: Stepper) -> None:
    """Write "old" on server 1, then elect server 2 and write "new" without server 1 noticing."""
    sim.put(1, "old")
    sim.deliver_all()
    sim.send_heartbeat(1)
    sim.deliver_all()
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    written = sim.put(2, "new")
    sim.deliver_all(2, 3)
    assert sim.result_of(written)
    sim.drop(2, 1)


def deposed_primary_reads() -> None:
    """A leader that was paused while another was elected serves no linearizable read."""
    sim = Stepper(3)
    sim.establish_leader(1)
    _depose_unnoticed(sim)
    assert sim.is_leader(1)
    read = sim.read(1)
    watch = sim.submit(1, messages.Watch("/app/", sim.model.revisions[-1], 1.0))
    assert read not in sim.responses, f"INV-10: a deposed primary reads {sim.responses[read]}"
    sim.deliver_all()
    assert isinstance(sim.error_of(read), NotPrimary), "INV-10: a deposed primary reads"
    assert isinstance(sim.error_of(watch), NotPrimary)
    sim.heal_and_settle()


def response_to_an_older_round() -> None:
    """A response to a heartbeat that was sent before a read arrived does not confirm that read."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.put(1, "old")
    sim.deliver_all()
    sim.send_heartbeat(1)
    sim.deliver(1, 3, peer_messages.AppendEntries)
    # Server 3 sent this before it followed another leader.
    early = sim.intercept(3, 1, peer_messages.AppendEntriesResponse)
    sim.drop()
    _write_in_a_later_term(sim)
    read = sim.read(1)
    sim.inject(early)
    assert read not in sim.responses, f"INV-10: a deposed primary reads {sim.responses[read]}"
    sim.deliver_all()
    assert isinstance(sim.error_of(read), NotPrimary)
    sim.heal_and_settle()


def _write_in_a_later_term(sim: Stepper) -> None:
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    written = sim.put(2, "new")
    sim.deliver_all(2, 3)
    assert sim.result_of(written)
    sim.drop(2, 1)
    sim.drop(3, 1)


def append_from_an_earlier_term() -> None:
    """The rejection of a delayed append from the leader's earlier term confirms no round of its current term."""
    sim = Stepper(3)
    sim.establish_leader(1)
    for _ in range(20):
        sim.deliver_all()
        sim.send_heartbeat(1)
    delayed = sim.intercept(1, 2, peer_messages.AppendEntries, -1)
    sim.deliver_all()
    sim.put(1, "old")
    sim.deliver_all()
    sim.elect(1, 2, 3)
    sim.deliver_all()
    sim.send_heartbeat(1)
    sim.deliver_all()
    sim.inject(delayed)  # Server 2 already follows server 1 in the later term.
    sim.deliver_all()
    _write_in_a_later_term(sim)
    read = sim.read(1)
    assert read not in sim.responses, f"INV-10: a deposed primary reads {sim.responses[read]}"
    sim.deliver_all()
    assert isinstance(sim.error_of(read), NotPrimary)
    sim.heal_and_settle()


def read_before_the_first_commit() -> None:
    """A new leader serves no read until it has committed an entry, because its commit index may be outdated."""
    sim = Stepper(3)
    sim.establish_leader(1)
    written = sim.put(1, "new")
    sim.deliver_all(1, 2)
    assert sim.result_of(written)
    sim.crash(1)
    sim.network.clear()
    sim.elect(2, 3)
    assert sim.commit_index(2) < sim.model.last_index, "its commit index is outdated"
    read = sim.read(2)
    sim.send_heartbeat(2)
    sim.deliver(2, 3, peer_messages.AppendEntries, -1)
    sim.deliver(3, 2, peer_messages.AppendEntriesResponse)
    if (response := sim.responses.get(read)) is not None:
        assert isinstance(response, NoQuorum), f"INV-10: read before the epoch's first commit: {response}"
    assert isinstance(sim.error_of(sim.put(2, "early")), ReadOnly)
    sim.deliver_all(2, 3)
    second_read = sim.read(2)
    sim.deliver_all(2, 3)
    assert sim.result_of(second_read)["value"] == "new"
    sim.heal_and_settle()


def writes_wait_for_the_group() -> None:
    """Until the group sys.registry has formed, the leader serves reads but no user writes."""
    sim = Stepper(3, group=False)
    sim.elect(1, 2, 3)
    sim.deliver_all()
    assert sim.machines[1].state is State.READ_ONLY_LEADER, "INV-13: writes opened without the group"
    assert isinstance(sim.error_of(sim.put(1, "early")), ReadOnly)
    sim.step(1, messages.GroupFormed())
    assert isinstance(sim.error_of(sim.put(1, "early")), ReadOnly)
    sim.deliver_all()
    written = sim.put(1, "open")
    sim.deliver_all()
    assert sim.result_of(written)


def _frequent_snapshots() -> Settings:
    return replace(SETTINGS, snapshot_interval_bytes=500)


SCHEDULES = (
    figure_eight,
    vote_survives_a_crash,
    vote_waits_for_the_disk,
    candidate_waits_for_its_disk,
    vote_from_an_earlier_term,
    outdated_log_gets_no_vote,
    half_is_no_majority,
    rejoining_server_causes_no_election,
    partial_partition,
    isolated_leader_steps_down,
    all_start_at_once,
    reordered_and_duplicated_messages,
    leader_commit_beyond_the_match,
    crash_during_truncation,
    acknowledged_entries_are_durable,
    snapshot_interleaved_with_appends,
    commit_hint_survives_a_restart,
    proposals_of_a_deposed_leader,
    deposed_primary_reads,
    response_to_an_older_round,
    append_from_an_earlier_term,
    read_before_the_first_commit,
    writes_wait_for_the_group,
)

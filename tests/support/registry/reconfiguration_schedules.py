"""Schedules for membership changes, damaged replicas, leadership transfer and retries. See `schedules.py`."""

from typing import Any

from covey.bus.sim.linearizability import check_watch
from covey.components.registry import messages
from covey.components.registry.raft import peer_messages
from covey.components.registry.raft.states import State
from covey.components.registry.state import entries
from covey.errors import Busy, CoveyError, NoQuorum, NotPrimary, RequestExpired
from msgspec.structs import replace

from support.registry.stepper import SETTINGS, Stepper

# --- membership changes ---


def _add_and_promote(sim: Stepper, number: int, *excluded: int) -> None:
    """Add a server and let it catch up, until only server 1 has the entry that promotes it."""
    request = sim.change_servers(1, number)
    sim.deliver_all(*(n for n in sim.voters if n not in excluded))
    assert number in sim.result_of(request)["learners"]
    for _ in range(8):
        if number in sim.raft(1).log.configuration.voters:
            return
        sim.send_heartbeat(1)
        while sim.in_flight(1, number) or sim.in_flight(number, 1):
            for item in sim.in_flight(1, number) or sim.in_flight(number, 1):
                sim.deliver(item.source, item.to)
                if number in sim.raft(1).log.configuration.voters:
                    return
    raise AssertionError(f"{number} is never made a voter: {sim.describe_log(1)}")


def membership_changes_across_terms() -> None:
    """A new leader may not change the membership before its first commit, or two majorities could be disjoint."""
    sim = Stepper(4, 1)
    sim.establish_leader(1)
    _add_and_promote(sim, 5)
    sim.drop(1)
    sim.elect(2, 3, 4)
    premature = sim.change_servers(2, 1, "undefine")
    for _ in range(4):
        sim.deliver_all(2, 3)
        sim.send_heartbeat(2)
    if not isinstance(sim.responses.get(premature), CoveyError):
        sim.try_elect(1, 4, 5)
    assert isinstance(sim.error_of(premature), NoQuorum), (
        "INV-16: the membership changes before the leader's first commit"
    )
    sim.deliver_all(2, 3, 4)
    accepted = sim.change_servers(2, 1, "undefine")
    sim.deliver_all(2, 3, 4)
    assert sim.result_of(accepted)["servers"] == [2, 3, 4]
    assert not sim.try_elect(1, 4, 5), "INV-4"
    sim.heal_and_settle()
    assert 1 not in sim.model.servers.voters


def concurrent_membership_changes() -> None:
    """A membership change is refused while another is uncommitted."""
    sim = Stepper(3, 2)
    sim.establish_leader(1)
    first = sim.change_servers(1, 4)
    second = sim.change_servers(1, 5)
    third = sim.change_servers(1, 3, "undefine")
    assert isinstance(sim.error_of(second), Busy)
    assert isinstance(sim.error_of(third), Busy)
    sim.deliver_all(1, 2, 3)
    assert sim.result_of(first)["learners"] == [4]
    sim.heal_and_settle()


def membership_applies_when_appended() -> None:
    """A removed server stops counting as soon as the entry is appended, before it is committed."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.change_servers(1, 3, "undefine")
    sim.deliver_all(1, 3)
    assert sim.commit_index(1) < sim.last_index(1), "INV-16: committed with the vote of the removed server"
    sim.deliver_all(1, 2)
    assert sim.model.servers.voters == (1, 2)
    sim.heal_and_settle()


def learner_does_not_count() -> None:
    """A learner's log does not count toward a commit."""
    sim = Stepper(3, 1, settings=replace(SETTINGS, max_promotion_lag=-1))
    sim.establish_leader(1)
    sim.change_servers(1, 4)
    sim.deliver_all(1, 2, 3)
    sim.send_heartbeat(1)
    sim.deliver_all(1, 4)
    sim.drop()
    sim.put(1, "held by a learner")
    sim.deliver_all(1, 4)
    sim.send_heartbeat(1)
    sim.deliver_all(1, 4)
    assert sim.durable_index(4) == sim.last_index(1)
    assert sim.commit_index(1) < sim.last_index(1), "INV-9: a learner was counted"
    sim.crash(1)
    sim.elect(2, 3)
    sim.deliver_all(2, 3)


def learner_votes_before_it_knows_of_its_promotion() -> None:
    """A learner that does not know of its promotion still votes, because its vote may be needed."""
    sim = Stepper(3, 1)
    sim.establish_leader(1)
    _add_and_promote(sim, 4)
    sim.drop(1, 4)
    sim.deliver_all(1, 2, 3)
    sim.send_heartbeat(1)
    sim.drop(1, 4)
    sim.deliver_all(1, 2, 3)
    assert 4 in sim.model.servers.voters
    assert 4 in sim.raft(4).log.configuration.learners
    sim.crash(1)
    sim.crash(3)
    _expect_pre_vote(sim, 2, 4)
    sim.start(3)
    sim.elect(2, 3, 4)  # Server 1 is down, so three of four votes include that of server 4.
    sim.heal_and_settle()


def _expect_pre_vote(sim: Stepper, candidate: int, voter: int) -> None:
    sim.forget_leader_contact(voter)
    sim.expire_election_timer(candidate)
    sim.deliver(candidate, voter, peer_messages.PreVote)
    responses = sim.in_flight(voter, candidate, peer_messages.PreVoteResponse)
    assert responses and responses[0].message.vote_granted, "INV-31: a promoted learner withholds its vote"


def removed_primary() -> None:
    """A leader that is removed transfers leadership first, and does not disturb its successor afterwards."""
    sim = Stepper(3)
    sim.establish_leader(1)
    request = sim.change_servers(1, 1, "undefine")
    assert isinstance(sim.error_of(request), NotPrimary)
    sim.deliver_all()
    leader = next(number for number in (2, 3) if sim.is_leader(number))
    sim.send_heartbeat(leader)
    sim.deliver_all()
    retry = sim.change_servers(leader, 1, "undefine")
    sim.deliver_all(2, 3)
    assert sim.result_of(retry)["servers"] == [2, 3]
    sim.run(10.0)
    assert sim.is_leader(leader), "a removed server deposed the primary"
    assert not sim.is_leader(1)
    sim.heal_and_settle()


# --- damaged replicas ---


def damaged_replica_does_not_vote() -> None:
    """A replica that has lost its vote does not vote again until it is rebuilt."""
    sim = Stepper(3)
    sim.start_election(1, 2)
    sim.start_election(3, 2)
    sim.deliver(1, 2, peer_messages.RequestVote)
    sim.damage(2)
    sim.deliver(3, 2, peer_messages.RequestVote)
    for _ in range(3):
        sim.expire_election_timer(2)
    sim.inject(type(sim.network[0])(1, 2, peer_messages.TimeoutNow(0, 2)))
    assert not sim.in_flight(2, 3), "INV-8: a damaged replica votes"
    sim.deliver_all()
    assert sim.is_leader(1)
    assert not sim.is_leader(3)
    sim.heal_and_settle()
    assert sim.checker.counts["replicas rebuilt"] == 1


def lost_acknowledgement() -> None:
    """A delayed acknowledgement from a replica that has since been damaged does not count."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.put(1, "held once")
    index = sim.last_index(1)
    sim.deliver(1, 2, peer_messages.AppendEntries)
    delayed = sim.intercept(2, 1, peer_messages.AppendEntriesResponse)
    sim.damage(2)
    sim.drop(1)
    sim.send_heartbeat(1)
    sim.deliver(1, 2, peer_messages.AppendEntries)
    sim.deliver(2, 1, peer_messages.RebuildRequest)
    sim.inject(delayed)
    assert sim.commit_index(1) < index, "INV-8: a lost replica's acknowledgement was counted"
    assert any("ReplicaDamaged" in kind for kind in sim.describe_log(1))
    for _ in range(5):
        sim.deliver_all(1, 2)
        sim.send_heartbeat(1)
    assert sim.machines[2].state is State.DAMAGED, "INV-8: rebuilt before its damage record was committed"
    sim.deliver_all()
    sim.heal_and_settle()
    assert sim.value() == "held once"
    assert sim.checker.counts["damage recorded"]


def damaged_replica_gets_an_old_append() -> None:
    """A damaged replica is rebuilt even if the leader first learns of it through the rejection of an old append."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.put(1, "kept")
    delayed = sim.intercept(1, 2, peer_messages.AppendEntries)
    sim.deliver_all()
    sim.elect(1, 3)
    sim.deliver_all(1, 3)
    sim.drop()
    sim.damage(2)
    sim.send_heartbeat(1)
    sim.deliver(1, 2, peer_messages.AppendEntries)
    sim.drop(2, 1)  # The rebuild request is lost.
    sim.inject(delayed)
    sim.heal_and_settle(10.0)
    assert sim.checker.counts["replicas rebuilt"] == 1
    assert sim.checker.counts["damage recorded"], "INV-8: a damaged replica was rebuilt without a damage record"


def lost_vote_in_a_later_term() -> None:
    """A leader cannot rebuild, without a quorum, a replica that voted in a later term.

    Server 2 votes for server 3 in term 3, and is damaged while that vote is in flight. If server 1, the leader of term
    2, could rebuild it alone, server 2 could vote a second time in term 3.
    """
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.start_election(3, 2)
    sim.deliver(3, 2, peer_messages.RequestVote)
    delayed = sim.intercept(2, 3, peer_messages.RequestVoteResponse)
    sim.damage(2)
    sim.drop()
    for _ in range(5):
        sim.send_heartbeat(1)
        sim.deliver_all(1, 2)
        sim.drop(1, 3)
    rebuilt = sim.machines[2].state is not State.DAMAGED
    if rebuilt:
        sim.crash(1)
        sim.start(1)
        sim.try_elect(2, 1)
    sim.inject(delayed)
    assert not rebuilt, "INV-8: rebuilt from a snapshot without its damage record"
    assert sim.is_leader(3)
    sim.heal_and_settle()


def two_of_five_replicas_damaged() -> None:
    """No acknowledged write is lost when two of five replicas are damaged."""
    sim = Stepper(5)
    sim.establish_leader(1)
    written = [sim.put(1, value, key=f"/app/{value}") for value in "abc"]
    sim.deliver_all()
    assert all(sim.result_of(item) for item in written)
    sim.damage(2)
    sim.damage(1)
    sim.drop()
    sim.heal_and_settle()
    assert [sim.value(f"/app/{value}") for value in "abc"] == ["a", "b", "c"]
    assert sim.checker.counts["replicas rebuilt"] == 2


def lower_generation() -> None:
    """A replica of an older generation is ignored, and is rebuilt once it learns of the newer one."""
    sim = Stepper(3, generation=1, old=3)
    sim.expire_election_timer(3)
    for other in (1, 2):
        sim.forget_leader_contact(other)
    sim.deliver_all()
    assert not sim.is_leader(3), "INV-17: a server of a lower generation leads"
    sim.elect(1, 2)
    sim.deliver_all(1, 2)
    written = sim.put(1, "new")
    sim.deliver_all(1, 2)
    assert sim.result_of(written)
    sim.send_heartbeat(1)
    sim.deliver(1, 3, peer_messages.AppendEntries, -1)
    assert sim.machines[3].state is State.DAMAGED, "INV-17: a replica of a lower generation is merged"
    sim.heal_and_settle()
    assert sim.value("/app/only-here") is None
    assert sim.machines[3].store.get("/app/only-here") is None
    assert sim.raft(3).generation == 1


# --- leadership transfer ---


def transfer_to_a_lagging_follower() -> None:
    """The target takes over only after it has caught up, and no write is accepted meanwhile."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.put(1, "it lacks this")
    sim.deliver_all(1, 2)
    request = sim.submit(1, messages.TransferLeadership(3))
    assert not sim.in_flight(1, 3, peer_messages.TimeoutNow), "Transfer catch-up: the target lacks entries"
    assert isinstance(sim.error_of(sim.put(1, "meanwhile")), NotPrimary)
    sim.deliver_all()
    assert sim.is_leader(3)
    sim.send_heartbeat(3)
    sim.deliver_all()
    assert sim.result_of(request)["primary"] == 3
    sim.heal_and_settle()
    assert sim.value() == "it lacks this"


def transfer_that_times_out() -> None:
    """The leader resumes if the target is silent, and the target ignores a TimeoutNow that arrives too late."""
    sim = Stepper(3)
    sim.establish_leader(1)
    request = sim.submit(1, messages.TransferLeadership(3))
    delayed = sim.intercept(1, 3, peer_messages.TimeoutNow)
    sim.cuts = {(1, 3), (3, 1)}
    sim.drop()
    sim.run(2 * sim.settings.transfer_timeout_seconds)
    sim.error_of(request)
    leader = next(number for number in (1, 2) if sim.is_leader(number))
    sim.cuts = set()
    successor = 3 - leader
    sim.elect(successor, 3)
    sim.deliver_all(successor, 3)
    assert sim.is_leader(successor)
    sim.inject(delayed)
    assert not sim.in_flight(3, 0, peer_messages.RequestVote), "Epoch fencing: an old TimeoutNow was obeyed"
    sim.heal_and_settle()


# --- retries and watches ---


def retry_after_a_failover() -> None:
    """The retry of a write whose response was lost with the leader gets the original result from the next one."""
    sim = Stepper(3)
    sim.establish_leader(1)
    sim.put(1, "once", request_id="x")
    revision = sim.model.revisions[-1]
    sim.deliver(1, 2, peer_messages.AppendEntries)
    sim.crash(1)
    sim.network.clear()
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    retry = sim.put(2, "once", request_id="x")
    sim.deliver_all(2, 3)
    second_retry = sim.put(2, "once", request_id="x")
    sim.deliver_all(2, 3)
    assert sim.result_of(retry) == sim.result_of(second_retry) == {"revision": revision + 1, "succeeded": True}
    sim.heal_and_settle()


def retry_at_a_rebuilt_replica() -> None:
    """A leader that was rebuilt from a snapshot still deduplicates earlier requests."""
    sim = Stepper(3)
    sim.establish_leader(1)
    first = sim.put(1, "once", request_id="x")
    sim.deliver_all()
    sim.damage(3)
    for _ in range(6):
        sim.send_heartbeat(1)
        sim.deliver_all()
    assert sim.machines[3].state is State.FOLLOWER
    sim.elect(3, 2)
    sim.deliver_all(2, 3)
    overwritten = sim.put(3, "newer")
    sim.deliver_all(2, 3)
    retry = sim.put(3, "once", request_id="x")
    sim.deliver_all(2, 3)
    assert sim.result_of(retry) == sim.result_of(first), "INV-14: a retry was applied again"
    assert sim.result_of(overwritten)
    sim.heal_and_settle()
    assert sim.value() == "newer"


def retry_after_its_outcome_is_evicted() -> None:
    """A retry whose outcome has been evicted fails and is not applied again, while new requests succeed."""
    sim = Stepper(3, settings=replace(SETTINGS, max_request_ids=3))
    sim.establish_leader(1)
    since = sim.commit_index(1)
    sim.put(1, "first", request_id="x", since=since)
    for number in range(6):
        sim.put(1, number)
    sim.deliver_all()
    delayed = sim.put(1, "first", request_id="x", since=since)
    sim.deliver_all()
    assert isinstance(sim.error_of(delayed), RequestExpired), "INV-14: an old retry was applied again"
    fresh = sim.put(1, "last", request_id="y", since=sim.commit_index(1))
    sim.deliver_all()
    assert sim.result_of(fresh)
    sim.elect(2, 3)
    sim.deliver_all()
    assert isinstance(sim.error_of(_retry_first_write(sim, 2, since)), RequestExpired)
    sim.heal_and_settle()
    assert sim.value() == "last"


def _retry_first_write(sim: Stepper, number: int, since: int) -> int:
    sim.send_heartbeat(number)
    sim.deliver_all()
    request = sim.put(number, "first", request_id="x", since=since)
    sim.deliver_all()
    return request


def watch_across_a_failover() -> None:
    """A watch resumes at the next leader without gaps, duplicates or reordering."""
    sim = Stepper(3)
    sim.establish_leader(1)
    batches: list[dict[str, Any]] = []
    start = first = sim.model.revisions[-1] + 1

    def poll(number: int) -> None:
        nonlocal start
        batch = sim.result_of(sim.submit(number, messages.Watch("/app/", start, 0.0)))
        assert batch["from"] == start, f"INV-15: a watch resumes at {batch['from']}, not at {start}"
        batches.append(batch)
        start = batch["to"] + 1

    for value in range(3):
        sim.put(1, value)
        sim.deliver_all()
    poll(1)
    sim.put(1, "told nobody")
    sim.deliver_all(1, 2)
    sim.crash(1)
    sim.network.clear()
    sim.elect(2, 3)
    sim.deliver_all(2, 3)
    sim.put(2, "behind")
    sim.deliver_all(2, 3)
    poll(2)
    sim.heal_and_settle()
    reached = check_watch("/app/", first, batches, sim.model.changes_from(first))
    assert reached == start - 1
    assert sum(len(batch["events"]) for batch in batches) == 5, "INV-15: a change was not delivered"


def system_entry_of_an_earlier_epoch() -> None:
    """A system entry for an earlier epoch is refused, unless it is the retry of one that was committed."""
    sim = Stepper(3)
    sim.establish_leader(1)
    epoch = sim.raft(1).current_term
    original = sim.submit(1, messages.AppendSystem("a", epoch, "kind", "", b"1"))
    sim.deliver_all()
    sim.elect(2, 3)
    sim.deliver_all()
    stale = sim.submit(2, messages.AppendSystem("b", epoch, "kind", "", b"2"))
    assert isinstance(sim.error_of(stale), CoveyError)
    retry = sim.submit(2, messages.AppendSystem("a", epoch, "kind", "", b"1"))
    assert sim.result_of(retry) == sim.result_of(original)
    assert isinstance(sim.entry(2, sim.result_of(original)["index"]).body, entries.SystemEntry)  # type: ignore[union-attr]
    sim.heal_and_settle()


SCHEDULES = (
    membership_changes_across_terms,
    concurrent_membership_changes,
    membership_applies_when_appended,
    learner_does_not_count,
    learner_votes_before_it_knows_of_its_promotion,
    removed_primary,
    damaged_replica_does_not_vote,
    lost_acknowledgement,
    damaged_replica_gets_an_old_append,
    lost_vote_in_a_later_term,
    two_of_five_replicas_damaged,
    lower_generation,
    transfer_to_a_lagging_follower,
    transfer_that_times_out,
    retry_after_a_failover,
    retry_at_a_rebuilt_replica,
    retry_after_its_outcome_is_evicted,
    watch_across_a_failover,
    system_entry_of_an_earlier_epoch,
)
